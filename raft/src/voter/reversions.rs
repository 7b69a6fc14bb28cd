//! Detects a follower that has lost log entries which it had acknowledged, for example because its file was
//! restored from a backup.
//!
//! Such a follower may also have forgotten its votes, so the leader stops counting on it. openraft must not
//! see the follower's response, because openraft treats a log reversion as a broken invariant.
//!
//! A `Vote` identifies one leadership by its term and its leader. Later leaderships have greater votes.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use actix_memberlist::internal::lock;

use super::types::{LogId, Membership, Vote};

/// The last entry that each follower has acknowledged to this voter, keyed by voter id.
#[derive(Default)]
pub(super) struct Reversions(Mutex<BTreeMap<u64, Follower>>);

struct Follower {
    /// The leader's vote. Acknowledgements from earlier terms mean nothing, because another leader may have
    /// replaced those entries.
    vote: Vote,
    acknowledged: Option<LogId>,
    /// A description of the reversion, once one has been detected.
    problem: Option<String>,
}

impl Follower {
    fn new(vote: Vote) -> Self {
        Self { vote, acknowledged: None, problem: None }
    }
}

impl Reversions {
    fn followers(&self) -> MutexGuard<'_, BTreeMap<u64, Follower>> {
        lock(&self.0)
    }

    /// Calls `access` with the follower's record for the leadership `vote`. A record that is missing, or belongs to
    /// an earlier leadership, starts afresh. Returns `None` if the leadership `vote` has been superseded.
    fn with_follower<T>(&self, id: u64, vote: Vote, access: impl FnOnce(&mut Follower) -> T) -> Option<T> {
        let mut followers = self.followers();
        let follower = followers.entry(id).or_insert_with(|| Follower::new(vote));
        if follower.vote < vote {
            *follower = Follower::new(vote);
        }
        if follower.vote == vote { Some(access(follower)) } else { None }
    }

    /// Fails with a description of the problem if the follower's log has reverted.
    pub(super) fn check(&self, id: u64, vote: Vote) -> Result<(), String> {
        match self.with_follower(id, vote, |follower| follower.problem.clone()).flatten() {
            Some(problem) => Err(problem),
            None => Ok(()),
        }
    }

    /// Returns the last entry that the follower has acknowledged.
    pub(super) fn acknowledged(&self, id: u64, vote: Vote) -> Option<LogId> {
        self.with_follower(id, vote, |follower| follower.acknowledged).flatten()
    }

    /// Records that the follower has acknowledged the entries up to and including `last`.
    pub(super) fn acknowledge(&self, id: u64, vote: Vote, last: Option<LogId>) {
        self.with_follower(id, vote, |follower| follower.acknowledged = follower.acknowledged.max(last));
    }

    /// Records and logs that the follower's log has reverted. Returns a description of the problem.
    pub(super) fn report(&self, id: u64, vote: Vote, group: &str, name: &str) -> String {
        let why = format!(
            "{name} has lost log entries that it had acknowledged, because its file was restored from a backup \
             or its disk ignores flushes: stop {name}, delete its file and start it again"
        );

        let is_new = self.with_follower(id, vote, |follower| follower.problem.replace(why.clone()).is_none());
        if is_new.unwrap_or(false) {
            tracing::error!(group, voter = name, why, "not replicating to a voter whose log has reverted");
        }
        why
    }

    /// Forgets the followers of earlier terms, and the followers that have left the group.
    pub(super) fn retain(&self, vote: Vote, membership: &Membership) {
        self.followers().retain(|id, follower| follower.vote >= vote && membership.get_node(id).is_some());
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.followers().values().find_map(|follower| follower.problem.clone())
    }
}
