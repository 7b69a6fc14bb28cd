//! Membership changes, which the leader performs when an operator requests one or when a voter rejoins with a
//! new file.
//!
//! A learner receives the log but does not vote. In joint consensus, a decision needs a quorum of the old voters
//! and a quorum of the new voters.
//!
//! ```text
//! add a learner ── it catches up ──► joint consensus of old and new voters ──► new voters only
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, LogIdOptionExt, RaftMetrics};
use tokio::time::{Instant, sleep, timeout_at};

use super::MAX_VOTERS;
use super::session::Session;
use super::types::{Membership, Node, Types};
use crate::messages::Failure;
use crate::status::Role;

/// Maximum time for a voter to catch up on the log after it rejoins with a new file. After this time, the
/// leader abandons the membership change and retries it.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Removes a voter, adds a voter, or both. If the added node has the same name as an existing voter, it
/// replaces that voter.
pub(super) async fn change(
    session: &Session,
    remove: Option<&str>,
    add: Option<&str>,
    deadline: Instant,
) -> Result<(), Failure> {
    let Ok(_changing) = session.changing.try_lock() else {
        return Err(Failure::Refused("another membership change is in progress".to_owned()));
    };

    // The local membership is only known to be current after a quorum has confirmed this leader.
    session.confirm_leadership().await?;
    finish_interrupted_change(session).await?;
    let membership = current_membership(session);

    let mut voters = remaining_voters(&membership, remove, add).map_err(Failure::Refused)?;
    let new_voter = match add {
        Some(name) => Some(check_new_voter(session, &membership, name).await.map_err(Failure::Refused)?),
        None => None,
    };

    let mut responsive =
        session.metrics(|metrics| voters.iter().filter(|id| session.is_responsive(metrics, **id)).count());
    if let Some((id, _)) = &new_voter {
        // The new voter has just responded to the check.
        responsive += 1;
        voters.insert(*id);
    }
    check_quorum(voters.len(), responsive).map_err(Failure::Refused)?;

    if let Some((id, node)) = new_voter {
        catch_up_learner(session, id, node, deadline).await?;
    }

    // Leadership may change after the first step of joint consensus has taken effect.
    let result = commit_change(session, ChangeMembers::ReplaceAllVoters(voters)).await;
    result.map_err(|error| Failure::Unknown(format!("the change was interrupted: {error}")))?;
    tracing::info!(group = &*session.group.name, removed = remove, added = add, "membership changed");
    Ok(())
}

fn current_membership(session: &Session) -> Membership {
    session.metrics(|metrics| metrics.membership_config.membership().clone())
}

async fn commit_change(
    session: &Session,
    change: ChangeMembers<u64, Node>,
) -> Result<(), RaftError<Types, ClientWriteError<Types>>> {
    let keep_removed_voters_as_learners = false;
    session.raft.change_membership(change, keep_removed_voters_as_learners).await?;
    Ok(())
}

/// Returns the ids of the voters that are neither removed nor replaced. Fails if `remove` is not a voter.
fn remaining_voters(
    membership: &Membership,
    remove: Option<&str>,
    add: Option<&str>,
) -> Result<BTreeSet<u64>, String> {
    let name_of = |id: &u64| membership.get_node(id).map(|node| node.name.as_str());
    if let Some(name) = remove
        && !membership.voter_ids().any(|id| name_of(&id) == remove)
    {
        return Err(format!("{name} is not a voter"));
    }
    Ok(membership.voter_ids().filter(|id| name_of(id) != remove && name_of(id) != add).collect())
}

/// Checks that a group can work with this many voters, of which only `responsive` are responding.
fn check_quorum(voters: usize, responsive: usize) -> Result<(), String> {
    if !(1..=MAX_VOTERS).contains(&voters) {
        return Err(format!("a group must have 1 to {MAX_VOTERS} voters"));
    }
    if 2 * responsive <= voters {
        return Err(format!(
            "only {responsive} of the {voters} resulting voters are responding, which is not a quorum"
        ));
    }
    Ok(())
}

/// Returns the id and membership entry of the voter on the named node, if that voter can be added.
async fn check_new_voter(
    session: &Session,
    membership: &Membership,
    name: &str,
) -> Result<(u64, Node), String> {
    let not_ready = |why| format!("{name} cannot become a voter: {why}");
    let state = session.group.inquire(name, session.timing.response_timeout()).await.map_err(not_ready)?;
    let group = session.group_id().unwrap_or_default();

    if state.role == Role::Failed {
        return Err(not_ready(state.problem.unwrap_or_default()));
    }
    if membership.voter_ids().any(|id| id == state.id) {
        return Err(format!("{name} is already a voter"));
    }
    if state.group.is_some_and(|group_in_file| group_in_file != group) {
        let why = "its file belongs to another group with the same name; start it with a new file";
        return Err(not_ready(why.to_owned()));
    }

    session.check_commands_of(name).await.map_err(not_ready)?;
    Ok((state.id, Node { name: name.to_owned(), group }))
}

/// Adds a node as a learner, and waits until it has caught up.
async fn catch_up_learner(session: &Session, id: u64, node: Node, deadline: Instant) -> Result<(), Failure> {
    let name = node.name.clone();
    let is_blocking = false;
    // A learner does not vote, so the change can be retried whatever the outcome of this step.
    let added = session.raft.add_learner(id, node, is_blocking).await.map_err(|_| Failure::NotLeader)?;

    // Reserve a tenth of the time for the remaining steps, or for returning the refusal.
    let start = Instant::now();
    let deadline = deadline - deadline.saturating_duration_since(start) / 10;
    // A new learner counts as unresponsive until it has acknowledged its first heartbeat.
    let grace_period = 5 * session.timing.response_timeout();

    // Returns `None` if this voter no longer replicates to the learner, which means that it has lost leadership.
    let read_progress = |metrics: &RaftMetrics<Types>| {
        let matched = metrics.replication.as_ref()?.get(&id)?.index();
        let has_caught_up = matched.is_some_and(|index| index >= added.log_id.index);
        Some((has_caught_up, session.is_responsive(metrics, id)))
    };
    loop {
        let (has_caught_up, is_responsive) = session.metrics(read_progress).ok_or(Failure::NotLeader)?;
        if has_caught_up {
            return Ok(());
        }

        if !is_responsive && start.elapsed() > grace_period {
            let why = format!("{name} stopped responding before it caught up with the log");
            return Err(Failure::Refused(why));
        }
        if Instant::now() >= deadline {
            return Err(Failure::Refused(format!("timed out waiting for {name} to catch up with the log")));
        }
        sleep(session.timing.heartbeat / 4).await;
    }
}

/// Cleans up after an interrupted membership change. If the group is in joint consensus, completes the switch
/// to the new set of voters. Then removes any remaining learners. Fails if this leader has been removed from
/// the membership.
async fn finish_interrupted_change(session: &Session) -> Result<(), Failure> {
    // The membership has more than one set of voters only in joint consensus.
    if let [_old_voters, .., new_voters] = &current_membership(session).get_joint_config()[..] {
        let change = ChangeMembers::ReplaceAllVoters(new_voters.clone());
        commit_change(session, change).await.map_err(|_| Failure::NotLeader)?;
    }

    // A leader that removed itself remains leader briefly, and openraft does not refuse its changes.
    let membership = current_membership(session);
    if membership.get_node(&session.store.id).is_none() {
        return Err(Failure::NotLeader);
    }

    let learners: BTreeSet<_> = membership.non_write_voter_ids().collect();
    if !learners.is_empty() {
        commit_change(session, ChangeMembers::RemoveNodes(learners)).await.map_err(|_| Failure::NotLeader)?;
    }
    Ok(())
}

/// Returns `true` if the named node runs a voter whose id differs from the `id` in the membership.
async fn has_new_file(session: &Session, name: &str, id: u64, timeout: Duration) -> bool {
    let response = session.group.inquire(name, timeout).await;
    response.is_ok_and(|state| state.id != id && state.role != Role::Failed)
}

/// Waits until no other voter is rejoining with a new file. A rejoining voter does not count towards the
/// quorum, so the group would be stuck if this voter left as well.
pub(super) async fn wait_for_rejoining_voters(session: &Session, deadline: Instant) {
    let is_still_voter = || current_membership(session).voter_ids().any(|id| id == session.store.id);
    let mut awaited_voter = None;
    let wait = async {
        while is_still_voter() {
            let Some(name) = find_rejoining_voter(session).await else { break };
            awaited_voter = Some(name);
            sleep(session.timing.heartbeat / 2).await;
        }
    };

    let has_timed_out = timeout_at(deadline, wait).await.is_err();
    if has_timed_out && let Some(voter) = awaited_voter {
        let group = &*session.group.name;
        tracing::warn!(group, voter, "leaving while a voter with a new file has not caught up");
    }
}

async fn find_rejoining_voter(session: &Session) -> Option<String> {
    let voters = session.state().voters;
    let checks =
        voters.iter().map(|voter| has_new_file(session, &voter.name, voter.id, session.timing.lease()));
    let index = join_all(checks).await.into_iter().position(|is_rejoining| is_rejoining)?;
    Some(voters[index].name.clone())
}

/// Runs the leader's background maintenance of the group's membership. While this voter is the leader, it
/// cleans up after interrupted membership changes. It also re-adds any voter that has restarted with a
/// different file.
pub(super) async fn maintain_membership(session: &Session) -> ! {
    let mut last_refusal = None;
    loop {
        sleep(session.timing.lease()).await;
        forget_former_followers(session);

        let Ok(changing) = session.changing.try_lock() else { continue };
        if !session.raft.is_leader() {
            continue;
        }
        let deadline = Instant::now() + session.timing.response_timeout();
        let _ = timeout_at(deadline, finish_interrupted_change(session)).await;

        // Adding a voter calls `change`, which takes the lock itself.
        drop(changing);
        add_voters_with_new_files(session, &mut last_refusal).await;
    }
}

/// Discards the recorded acknowledgements of followers from earlier terms, and of removed voters.
fn forget_former_followers(session: &Session) {
    session.metrics(|metrics| {
        session.reversions.retain(metrics.vote, metrics.membership_config.membership());
    });
}

/// Re-adds each voter that has restarted with a new file, and therefore no longer responds under its old id.
///
/// Logs a refusal only if it differs from `last_refusal`, because each round of maintenance tries again.
async fn add_voters_with_new_files(session: &Session, last_refusal: &mut Option<String>) {
    let group = &*session.group.name;
    for (&id, Node { name, .. }) in current_membership(session).nodes() {
        let is_responsive = session.metrics(|metrics| session.is_responsive(metrics, id));
        if is_responsive || !has_new_file(session, name, id, session.timing.response_timeout()).await {
            continue;
        }

        // Replace the voter with itself, so that the change is refused if an operator has removed it in the
        // meantime.
        let deadline = Instant::now() + REJOIN_TIMEOUT;
        let result = timeout_at(deadline, change(session, Some(name), Some(name), deadline)).await;
        if let Ok(Err(Failure::Refused(why))) = result
            && last_refusal.as_ref() != Some(&why)
        {
            tracing::warn!(group, voter = name, why, "cannot re-add a voter that has a new file");
            *last_refusal = Some(why);
        }
    }
}
