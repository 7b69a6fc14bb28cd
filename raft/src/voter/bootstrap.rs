//! Bootstraps a new Raft group. The voter whose name sorts first writes the first log entry, once two
//! conditions hold:
//!
//! - All initial voters have reported the same voter list.
//! - No cluster member has a log.
//!
//! These checks prevent voters that have lost their files from bootstrapping a second group.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::JoinState;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::session::Session;
use super::types::Node;
use crate::messages::State;
use crate::status::Role;

/// Interval at which the other initial voters are polled during bootstrap.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval at which all cluster members are polled for an existing log during bootstrap.
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// If this node is one of the initial voters, takes part in bootstrapping the group until this voter's log
/// has an entry. Otherwise, returns immediately.
pub(super) async fn run(session: &Session) {
    let group = &*session.group.name;
    while session.initial_voters.contains(&session.name)
        && !session.raft.is_initialized().await.unwrap_or(true)
    {
        let (waits_for, pause) = match initial_voters(session).await {
            Ok(initial_voters) if session.initial_voters.first() == Some(&session.name) => {
                match is_first(session).await {
                    Ok(()) => {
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
    check_logs(&answers)?;
    let (group, mut initial_voters) = (rand::random(), BTreeMap::new());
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
async fn is_first(session: &Session) -> Result<(), String> {
    let answers = session.group.query_all_voters(session.timing.absence()).await;
    check_logs(&answers)?;
    answers.into_iter().try_for_each(|(name, answer)| working(&name, answer).map(drop))
}

fn check_logs(answers: &[(String, Result<State, String>)]) -> Result<(), String> {
    match answers.iter().find(|(_, answer)| answer.as_ref().is_ok_and(|state| state.group.is_some())) {
        Some((name, _)) => {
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
