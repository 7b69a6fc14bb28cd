//! Bootstraps a new Raft group. The voter whose name sorts first writes the first log entry, once three
//! conditions hold:
//!
//! - All initial voters have reported the same voter list.
//! - No cluster member has a log.
//! - No running voter has seen signs of an earlier group.
//!
//! These checks prevent voters that have lost their files from bootstrapping a second group.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::discover::JoinState;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::rpc::HasSeenGroup;
use super::session::Session;
use super::types::Node;
use crate::group::why_no_state;
use crate::messages::State;
use crate::status::Role;

/// Interval at which the other initial voters are polled during bootstrap.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval at which all cluster members are polled for an existing log during bootstrap.
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// If this node is one of the initial voters, takes part in bootstrapping the group until this voter's log
/// has an entry. Otherwise, returns immediately.
pub(super) async fn run(session: &Session) {
    if !session.initial_voters.contains(&session.name) {
        return;
    }

    let group = &*session.group.name;
    let mut has_warned = false;
    // The loop also ends on an error, which means that openraft has stopped.
    while let Ok(false) = session.raft.is_initialized().await {
        let obstacle = try_to_bootstrap(session).await.err();
        if let Some(obstacle @ Obstacle::LostLog { .. }) = &obstacle
            && !has_warned
        {
            has_warned = true;
            let why = obstacle.to_string();
            tracing::warn!(group, why, "refusing to bootstrap the group a second time");
        }
        publish_obstacle(session, obstacle.as_ref());

        let interval = match obstacle {
            None | Some(Obstacle::InitialVoter(_)) => POLL_INTERVAL,
            Some(Obstacle::Member(_) | Obstacle::LostLog { .. }) => CLUSTER_POLL_INTERVAL,
        };
        sleep(interval).await;
    }
}

/// The reason why the bootstrap must wait.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    /// One of the initial voters is not ready.
    #[error("waiting for {0}")]
    InitialVoter(String),
    /// A cluster member has a log, or cannot say whether it has one.
    #[error("waiting for {0}")]
    Member(String),
    /// The voter on `witness` has seen an earlier group.
    #[error(
        "waiting for a voter that has the log: the group existed, as {witness} has seen, but no running voter has \
         its log. Restore a file and recover the group, or restart all voters to start with an empty state"
    )]
    LostLog { witness: String },
}

/// Checks that the initial voters are ready. The voter whose name sorts first also checks the rest of the
/// cluster, and writes the first log entry.
async fn try_to_bootstrap(session: &Session) -> Result<(), Obstacle> {
    let voters = ready_initial_voters(session).await.map_err(Obstacle::InitialVoter)?;
    let writes_first_entry = session.initial_voters.first() == Some(&session.name);
    if !writes_first_entry {
        return Ok(());
    }
    if let Some(witness) = find_witness(session).await.map_err(Obstacle::Member)? {
        return Err(Obstacle::LostLog { witness });
    }

    // This fails if entries from a leader have arrived in the meantime.
    if session.raft.initialize(voters).await.is_ok() {
        let group = &*session.group.name;
        tracing::info!(group, voters = ?session.initial_voters, "bootstrapped the group");
    }
    Ok(())
}

/// Shows the obstacle in the voter's status, and logs it if it has changed.
fn publish_obstacle(session: &Session, obstacle: Option<&Obstacle>) {
    let description = obstacle.map(Obstacle::to_string);
    let previous = session.bootstrap_obstacle.replace(description.clone());
    if description != previous
        && let Some(why) = description
    {
        tracing::info!(group = &*session.group.name, why, "voter is not in a group yet");
    }
}

/// Returns the initial voters, keyed by voter id, if all of them are ready to bootstrap the group. Otherwise,
/// the error describes what the bootstrap is waiting for.
async fn ready_initial_voters(session: &Session) -> Result<BTreeMap<u64, Node>, String> {
    check_sole_voter_has_joined(session)?;

    let inquiries = session.initial_voters.iter().map(|name| async move {
        let response = session.group.inquire(name, session.timing.response_timeout()).await;
        (name.clone(), response)
    });
    let responses = join_all(inquiries).await;
    check_no_log_exists(session, &responses)?;

    let group_id = session.random.number();
    let mut voters = BTreeMap::new();
    for (name, response) in responses {
        let state = running_state(response).map_err(|why| not_ready(&name, &why))?;
        if state.initial_voters != session.initial_voters {
            let listed = state.initial_voters.join(", ");
            return Err(format!("{name} to list the same voters: it lists {listed}"));
        }
        session.check_commands_of(&name).await.map_err(|why| not_ready(&name, &why))?;
        voters.insert(state.id, Node { name, group: group_id });
    }
    Ok(voters)
}

/// A sole initial voter has no other voters to ask. Only its node's join state can reveal that the voter is
/// partitioned from its group.
fn check_sole_voter_has_joined(session: &Session) -> Result<(), String> {
    let is_in_its_cluster = match session.group.node()?.join_state() {
        JoinState::Joined => true,
        // A node that has never had a peer, and has no seeds to try, is the first node of its cluster.
        JoinState::Alone { failed, was_joined: false } => failed.is_empty(),
        _ => false,
    };
    if session.initial_voters.len() <= 1 && !is_in_its_cluster {
        return Err("its node to join the cluster".to_owned());
    }
    Ok(())
}

/// Checks that no cluster member already has a log for this group. All members are queried, because the
/// voters of an existing group may differ from those in this node's configuration.
///
/// Returns the name of a voter that has seen an earlier group, if there is one. That happens when a rolling
/// restart replaces all disks faster than the voters catch up.
async fn find_witness(session: &Session) -> Result<Option<String>, String> {
    let responses = session.group.query_all_voters(session.timing.response_timeout()).await;
    check_no_log_exists(session, &responses)?;

    for (name, response) in responses {
        // A voter that has failed or does not respond may have a log, so the bootstrap waits for it.
        running_state(response).map_err(|why| not_ready(&name, &why))?;
        if has_seen_group(session, &name).await.map_err(|why| not_ready(&name, &why))? {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

async fn has_seen_group(session: &Session, name: &str) -> Result<bool, String> {
    let peer = session.group.peer(name)?;
    peer.ask(&HasSeenGroup, session.timing.response_timeout()).await.map_err(why_no_state)
}

/// Fails if one of the voters has a log. This voter then remembers that it has seen the group.
fn check_no_log_exists(
    session: &Session,
    responses: &[(String, Result<State, String>)],
) -> Result<(), String> {
    for (name, response) in responses {
        if response.as_ref().is_ok_and(|state| state.group.is_some()) {
            session.has_seen_group.set(true);
            return Err(format!(
                "a leader to add this voter: the group already exists, and {name} has its log"
            ));
        }
    }
    Ok(())
}

/// Returns the state in a response, unless the voter has failed.
fn running_state(response: Result<State, String>) -> Result<State, String> {
    let state = response?;
    if state.role == Role::Failed {
        return Err("its voter has failed".to_owned());
    }
    Ok(state)
}

/// Describes a voter that delays the bootstrap, in words that follow "waiting for".
fn not_ready(name: &str, why: &str) -> String {
    format!("{name} to bootstrap the group: {why}")
}
