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

use actix_memberlist::{AskError, Cause, JoinState, NotSent};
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
    let (group, mut has_warned) = (&*session.group.name, false);
    while session.initial_voters.contains(&session.name)
        && !session.raft.is_initialized().await.unwrap_or(true)
    {
        let (waits_for, pause) = match initial_voters(session).await {
            Ok(initial_voters) if session.initial_voters.first() == Some(&session.name) => {
                match find_witness(session).await {
                    Ok(Some(witness)) => {
                        let what = format!(
                            "a voter that has the log: the group existed, as {witness} has seen, but no running \
                             voter has its log. Restore a file and recover the group, or restart all voters to \
                             start with an empty state"
                        );
                        if !std::mem::replace(&mut has_warned, true) {
                            let why = format!("waiting for {what}");
                            tracing::warn!(group, why, "refusing to bootstrap the group a second time");
                        }
                        (Some(what), CLUSTER_POLL_INTERVAL)
                    }
                    Ok(None) => {
                        // This fails if entries from a leader have arrived in the meantime.
                        if session.raft.initialize(initial_voters).await.is_ok() {
                            tracing::info!(group, voters = ?session.initial_voters, "bootstrapped the group");
                        }
                        (None, POLL_INTERVAL)
                    }
                    Err(what) => (Some(what), CLUSTER_POLL_INTERVAL),
                }
            }
            answer => (answer.err(), POLL_INTERVAL),
        };
        let waits_for = waits_for.map(|what| format!("waiting for {what}"));
        if session.waits_for.replace(waits_for.clone()) != waits_for
            && let Some(why) = waits_for
        {
            tracing::info!(group, why, "voter is not in a group yet");
        }
        sleep(pause).await;
    }
}

/// Returns the initial voters, keyed by voter id, if all of them are ready to bootstrap the group. Otherwise,
/// the error describes what the bootstrap is waiting for.
async fn initial_voters(session: &Session) -> Result<BTreeMap<u64, Node>, String> {
    // A sole initial voter has no other voters to ask. Only its node's join state can reveal that the voter
    // is partitioned from its group.
    match session.group.node()?.join_state() {
        _ if session.initial_voters.len() > 1 => {}
        JoinState::Joined => {}
        JoinState::Alone { failed, was_joined: false } if failed.is_empty() => {}
        _ => return Err("its node to join the cluster".to_owned()),
    }
    let ask =
        async |name: &String| (name.clone(), session.group.inquire(name, session.timing.absence()).await);
    let answers = join_all(session.initial_voters.iter().map(ask)).await;
    check_logs(session, &answers)?;
    let group = session.random.number();
    let mut initial_voters = BTreeMap::new();
    for (name, answer) in answers {
        let state = working(&name, answer)?;
        if state.initial_voters != session.initial_voters {
            return Err(format!(
                "{name} to list the same voters: it lists {}",
                state.initial_voters.join(", ")
            ));
        }
        session
            .check_commands_of(&name)
            .await
            .map_err(|why| format!("{name} to bootstrap the group: {why}"))?;
        initial_voters.insert(state.id, Node { name, group });
    }
    Ok(initial_voters)
}

/// Checks that no cluster member already has a log for this group. All members are queried, because the
/// voters of an existing group may differ from those in this node's configuration.
///
/// Returns the name of a voter that has seen an earlier group, if there is one. That happens when a rolling
/// restart replaces all disks faster than the voters catch up.
async fn find_witness(session: &Session) -> Result<Option<String>, String> {
    let answers = session.group.query_all_voters(session.timing.absence()).await;
    check_logs(session, &answers)?;
    for (name, answer) in answers {
        working(&name, answer)?;
        let has_seen = has_seen_group(session, &name).await;
        if has_seen.map_err(|why| format!("{name} to bootstrap the group: {why}"))? {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

async fn has_seen_group(session: &Session, name: &str) -> Result<bool, String> {
    match session.group.peer(name)?.ask(&HasSeenGroup, session.timing.absence()).await {
        Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))) => Ok(false),
        answer => answer.map_err(why_no_state),
    }
}

fn check_logs(session: &Session, answers: &[(String, Result<State, String>)]) -> Result<(), String> {
    match answers.iter().find(|(_, answer)| answer.as_ref().is_ok_and(|state| state.group.is_some())) {
        Some((name, _)) => {
            session.has_seen_group.set(true);
            Err(format!("a leader to add this voter: the group already exists, and {name} has its log"))
        }
        None => Ok(()),
    }
}

fn working(name: &str, answer: Result<State, String>) -> Result<State, String> {
    let works = |state: State| {
        if state.role == Role::Failed { Err("its voter has failed".to_owned()) } else { Ok(state) }
    };
    answer.and_then(works).map_err(|why| format!("{name} to bootstrap the group: {why}"))
}
