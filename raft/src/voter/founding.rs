//! The founding of a group. The first voter by name writes the first entry, once all of them have
//! answered with the same list and no member of the cluster has a log: voters that have lost their
//! files must not found a second group beside the first.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::JoinState;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::session::Session;
use super::types::Node;
use crate::messages::State;
use crate::status::Role;

/// The pause between two inquiries of the other founders.
const PAUSE: Duration = Duration::from_millis(250);

/// The pause between two inquiries of all members.
const LONG_PAUSE: Duration = Duration::from_secs(5);

/// Waits until the log is not empty any more, if this node is among the founders.
pub(super) async fn found(session: &Session) {
    let group = &*session.group.name;
    while session.founders.contains(&session.name) && !session.raft.is_initialized().await.unwrap_or(true) {
        let (waits_for, pause) = match founders(session).await {
            Ok(founders) if session.founders.first() == Some(&session.name) => {
                match is_first(session).await {
                    Ok(()) => {
                        // It fails if a leader's entries have come meanwhile.
                        if session.raft.initialize(founders).await.is_ok() {
                            tracing::info!(group, voters = ?session.founders, "this voter founds the group");
                        }
                        (None, PAUSE)
                    }
                    Err(what) => (Some(what), LONG_PAUSE),
                }
            }
            answer => (answer.err(), PAUSE),
        };
        let waits_for = waits_for.map(|what| format!("it waits for {what}"));
        if session.waits_for.replace(waits_for.clone()) != waits_for
            && let Some(why) = waits_for
        {
            tracing::info!(group, why, "this voter is in no group yet");
        }
        sleep(pause).await;
    }
}

/// The founders by their ids, if all are ready; else what is waited for.
async fn founders(session: &Session) -> Result<BTreeMap<u64, Node>, String> {
    // The only founder has no others by which it could tell that it is cut off from its group.
    match session.group.node()?.join_state() {
        _ if session.founders.len() > 1 => {}
        JoinState::Joined => {}
        JoinState::Alone { failed, was_joined: false } if failed.is_empty() => {}
        _ => return Err("its node to join the cluster".to_owned()),
    }
    let ask =
        async |name: &String| (name.clone(), session.group.inquire(name, session.timing.absence()).await);
    let answers = join_all(session.founders.iter().map(ask)).await;
    check_logs(&answers)?;
    let (group, mut founders) = (rand::random(), BTreeMap::new());
    for (name, answer) in answers {
        let state = working(&name, answer)?;
        if state.founders != session.founders {
            return Err(format!("{name} to name the same voters: it names {}", state.founders.join(", ")));
        }
        session.check_commands_of(&name).await.map_err(|why| format!("{name} to found the group: {why}"))?;
        founders.insert(state.id, Node { name, group });
    }
    Ok(founders)
}

/// Checks that no member has a log. The voters of today need not be those that this node names.
async fn is_first(session: &Session) -> Result<(), String> {
    let answers = session.group.inquire_of_all(session.timing.absence()).await;
    check_logs(&answers)?;
    answers.into_iter().try_for_each(|(name, answer)| working(&name, answer).map(drop))
}

fn check_logs(answers: &[(String, Result<State, String>)]) -> Result<(), String> {
    match answers.iter().find(|(_, answer)| answer.as_ref().is_ok_and(|state| state.group.is_some())) {
        Some((name, _)) => Err(format!("a leader to take it in: the group exists, and {name} has its log")),
        None => Ok(()),
    }
}

fn working(name: &str, answer: Result<State, String>) -> Result<State, String> {
    let works =
        |state: State| if state.role == Role::Failed { Err("it has failed".to_owned()) } else { Ok(state) };
    answer.and_then(works).map_err(|why| format!("{name} to found the group: {why}"))
}
