//! Recovers a group from a single voter's file.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use redb::Database;

use super::disk::{self, Owner, Write};
use super::random::Random;
use super::types::{Entry, LogId, Membership, Node, Vote};

/// Turns a voter's file into the log of a new group that has only this voter. The function appends a
/// membership entry as if this voter had been elected leader. The voter and the group get new ids, so that
/// the former voters cannot interfere.
///
/// On failure, the error string is worded to follow the prefix "the voter's file".
pub(super) fn recover(database: &Database, owner: Owner, random: &Random) -> Result<(), String> {
    let contents = disk::load(database, owner.clone(), random)?;
    let last_in_log = contents.entries.last().map(|entry| entry.log_id);
    let last_in_snapshot = contents.snapshot.and_then(|snapshot| snapshot.meta.last_log_id);
    let last = last_in_log.max(last_in_snapshot).ok_or("contains no log")?;

    let id = random.number();
    let node = Node { name: owner.node.clone(), group: random.number() };
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node)]));
    let membership = membership.map_err(|error| error.to_string())?;

    let voted_term = contents.vote.map_or(0, |vote| vote.leader_id.term);
    let new_term = voted_term.max(last.leader_id.term) + 1;
    let vote = Vote::new_committed(new_term, id);
    let log_id = LogId::new(vote.leader_id, last.index + 1);
    let entry = Entry { log_id, payload: EntryPayload::Membership(membership) };

    let mut writes = vec![Write::Identity(id, owner), Write::Vote(vote)];
    let is_log_behind_snapshot = last_in_log < last_in_snapshot;
    if is_log_behind_snapshot {
        // The voter stopped after installing a leader's snapshot, but before removing its own entries. Remove
        // them all, so that the log resumes right after the snapshot.
        writes.extend([Write::Truncate(0), Write::Purge(last)]);
    }
    writes.push(Write::Append(vec![entry]));
    disk::commit(database, &writes)
}
