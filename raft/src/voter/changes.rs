//! Changes of the voters, which the leader makes: those of an operator, and the return of a voter
//! with a new file.
//!
//! ```text
//! the new one is a learner ── it has the log ──► old and new voters decide together ──► the new ones alone
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, LogIdOptionExt, RaftMetrics};
use tokio::time::{Instant, sleep, timeout_at};

use super::MAX_VOTERS;
use super::session::Session;
use super::types::{Membership, Node, Types};
use crate::messages::Failure;
use crate::status::Role;

/// The time that a returning voter has to get the log. After that it begins anew.
const RETURN: Duration = Duration::from_secs(600);

/// Takes a voter out, takes one in, or both. A voter with the name of the new one is taken out too.
pub(super) async fn change(
    session: &Session,
    remove: Option<&str>,
    add: Option<&str>,
    until: Instant,
) -> Result<(), Failure> {
    let refused = |why: String| Err(Failure::Refused(why));
    let Ok(_changing) = session.changing.try_lock() else {
        return refused("another change of the voters is under way".to_owned());
    };
    // The list is only known to be the group's once a majority has answered.
    session.confirm_lead().await?;
    tidy(session).await?;
    let list = list(session);
    let is_named = |id: &u64, name| list.get_node(id).map(|node| node.name.as_str()) == name;
    if let Some(name) = remove.filter(|_| !list.voter_ids().any(|id| is_named(&id, remove))) {
        return refused(format!("{name} is no voter"));
    }
    let mut voters: BTreeSet<_> =
        list.voter_ids().filter(|id| !is_named(id, remove) && !is_named(id, add)).collect();
    let new = match add {
        Some(name) => Some(newcomer(session, &list, name).await.map_err(Failure::Refused)?),
        None => None,
    };
    let heard =
        session.metrics(|metrics| voters.iter().filter(|id| session.hears_from(metrics, **id)).count());
    let heard = heard + usize::from(new.is_some());
    voters.extend(new.as_ref().map(|(id, _)| *id));
    if !(1..=MAX_VOTERS).contains(&voters.len()) {
        return refused(format!("a group has 1 to {MAX_VOTERS} voters"));
    }
    if 2 * heard <= voters.len() {
        return refused(format!(
            "only {heard} of the {} voters would answer, which is no majority",
            voters.len()
        ));
    }
    if let Some((id, node)) = new {
        teach(session, id, node, until).await?;
    }
    // The second step may meet a new leader after the first has taken effect.
    let changed = session.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false).await;
    changed.map_err(|error| Failure::Unknown(format!("the change was interrupted: {error}")))?;
    tracing::info!(group = &*session.group.name, removed = remove, added = add, "the voters have changed");
    Ok(())
}

fn list(session: &Session) -> Membership {
    session.metrics(|metrics| metrics.membership_config.membership().clone())
}

/// The id and the entry in the list of the voter on that node, if it can be taken in.
async fn newcomer(session: &Session, list: &Membership, name: &str) -> Result<(u64, Node), String> {
    let not_ready = |why| format!("{name} cannot become a voter: {why}");
    let state = session.group.inquire(name, session.timing.absence()).await.map_err(not_ready)?;
    let group = session.group_id().unwrap_or_default();
    if state.role == Role::Failed {
        Err(not_ready(state.problem.unwrap_or_default()))
    } else if list.voter_ids().any(|id| id == state.id) {
        Err(format!("{name} is a voter already"))
    } else if state.group.is_some_and(|own| own != group) {
        Err(not_ready("its file is that of another group with this name; start it with a new one".to_owned()))
    } else {
        session.check_commands_of(name).await.map_err(not_ready)?;
        Ok((state.id, Node { name: name.to_owned(), group }))
    }
}

/// Makes a node a learner, and waits until it has the log.
async fn teach(session: &Session, id: u64, node: Node, until: Instant) -> Result<(), Failure> {
    let name = node.name.clone();
    // A learner has no part in decisions, so the change can be made again whatever became of this step.
    let added = session.raft.add_learner(id, node, false).await.map_err(|_| Failure::NotLeader)?;
    let (since, absence) = (Instant::now(), session.timing.absence());
    // Some time is left for the last steps, or for the refusal.
    let until = until - until.saturating_duration_since(since) / 10;
    loop {
        let progress = |metrics: &RaftMetrics<Types>| {
            let matched = metrics.replication.as_ref()?.get(&id)?.index();
            Some((matched >= Some(added.log_id.index), session.hears_from(metrics, id)))
        };
        let (has_log, is_heard) = session.metrics(progress).ok_or(Failure::NotLeader)?;
        if has_log {
            return Ok(());
        }
        if !is_heard && since.elapsed() > 5 * absence {
            return Err(Failure::Refused(format!("{name} has stopped answering before it had the log")));
        }
        if Instant::now() >= until {
            return Err(Failure::Refused(format!("{name} has not got the log in time")));
        }
        sleep(session.timing.heartbeat / 4).await;
    }
}

/// Ends what an interrupted change has left: two sets of voters become the newer one, and learners go.
/// Fails on a leader that is no voter any more.
async fn tidy(session: &Session) -> Result<(), Failure> {
    let change = async |change| {
        let changed: Result<_, RaftError<Types, ClientWriteError<Types>>> =
            session.raft.change_membership(change, false).await;
        changed.map(drop).map_err(|_| Failure::NotLeader)
    };
    if let [_, .., newer] = &list(session).get_joint_config()[..] {
        change(ChangeMembers::ReplaceAllVoters(newer.clone())).await?;
    }
    let list = list(session);
    // A leader that has taken itself out leads for a moment longer, and openraft does not refuse its changes.
    list.get_node(&session.store.id).ok_or(Failure::NotLeader)?;
    let learners: BTreeSet<_> = list.learner_ids().collect();
    if learners.is_empty() { Ok(()) } else { change(ChangeMembers::RemoveNodes(learners)).await }
}

/// While this voter leads, tidies up, and takes in voters that have returned with another file.
pub(super) async fn keep_up(session: &Session) -> ! {
    let (group, absence) = (&*session.group.name, session.timing.absence());
    let mut last_refusal = None;
    loop {
        sleep(absence).await;
        let Some(changing) = session.changing.try_lock().ok().filter(|_| session.raft.is_leader()) else {
            continue;
        };
        let _ = timeout_at(Instant::now() + absence, tidy(session)).await;
        drop(changing);
        for (id, Node { name, .. }) in list(session).nodes() {
            if session.metrics(|metrics| session.hears_from(metrics, *id)) {
                continue;
            }
            let state = session.group.inquire(name, absence).await;
            if !state.is_ok_and(|state| state.id != *id && state.role != Role::Failed) {
                continue;
            }
            let until = Instant::now() + RETURN;
            // Under its own name: an operator may have removed it meanwhile.
            if let Ok(Err(Failure::Refused(why))) =
                timeout_at(until, change(session, Some(name), Some(name), until)).await
                && last_refusal.replace(why.clone()).as_ref() != Some(&why)
            {
                tracing::warn!(group, voter = name, why, "a voter with another file is not taken in");
            }
        }
    }
}
