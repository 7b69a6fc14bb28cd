//! Determines the "last sync" of a map's file: the time until which all other holders received its writes.
//!
//! An entry of an outdated file is dropped if it is older than the last sync and a more recent copy lacks it.
//! The last sync must therefore not advance while a holder is absent that may return with its own file.
//!
//! A holder that has left or failed counts as absent until it returns or `dead_retention` has passed. The
//! last sync also does not advance while this node is isolated.

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::{MemberState, Name, View};

use super::holders::{Holders, Presence};

/// Maximum number of holders that are tracked for one map. Only the earliest absence matters, so further
/// holders are ignored.
const MAX_TRACKED: usize = 1024;

/// The holders that this node has been in sync with. Times are microseconds since 1970.
#[derive(Default)]
pub(super) struct Absences {
    /// The holders by name, because a holder that restarts with its file usually keeps its name.
    holders: SortedMap<Name, Contact>,
    /// The last sync of the restored file, if that file had later writes.
    before_restart: Option<u64>,
}

struct Contact {
    /// The holder has all writes up to this time.
    last_sync: u64,
    is_absent: bool,
    /// Whether the holder was declared dead, in which case it may be running on the other side of a partition.
    is_dead: bool,
}

impl Absences {
    pub(super) fn after_restart(before_restart: Option<u64>) -> Self {
        Self { holders: SortedMap::new(), before_restart }
    }

    /// Returns the time since which some holder has missed writes, or `None` if no holder is absent.
    pub(super) fn earliest(&self) -> Option<u64> {
        let absent = self.holders.values().filter(|contact| contact.is_absent);
        absent.map(|contact| contact.last_sync).chain(self.before_restart).min()
    }

    /// Records which holders are in sync at `now`. `log_end` is the end of this node's write log.
    pub(super) fn update(&mut self, holders: &Holders, view: &View, log_end: u64, now: u64, retention: u64) {
        self.holders.values_mut().for_each(|contact| contact.is_absent = true);
        for (id, holder) in &holders.all {
            if holder.presence != Presence::Reachable
                || holder.is_suspect
                || holder.failure.is_some()
                || !holder.is_required()
            {
                continue;
            }
            // A write may follow within the same microsecond.
            let in_sync = Contact { last_sync: now.saturating_sub(1), is_absent: false, is_dead: false };
            // Broadcasts are not confirmed.
            let has_all = holder.confirmed >= log_end || holder.is_legacy || holders.are_many();
            let has_room = self.holders.len() < MAX_TRACKED;
            match self.holders.get_mut(id.name()) {
                Some(contact) if has_all => *contact = in_sync,
                // An absence ends only when the holder has caught up.
                Some(contact) => contact.is_absent = holder.has_gap(),
                None if has_room => drop(self.holders.insert(id.shared_name().clone(), in_sync)),
                None => {}
            }
        }
        for (name, contact) in self.holders.iter_mut().filter(|(_, contact)| contact.is_absent) {
            contact.is_dead =
                view.get(name).map_or(contact.is_dead, |member| member.state == MemberState::Dead);
        }
        let is_isolated = self.holders.values().all(|contact| contact.is_absent)
            && self.holders.values().any(|contact| contact.is_dead);
        // After the retention, the absent holder's own file is outdated, and cannot cause entries to be dropped.
        let is_recent = |last_sync: u64| is_isolated || last_sync >= now.saturating_sub(retention);
        self.holders.retain(|_, contact| !contact.is_absent || is_recent(contact.last_sync));
        self.before_restart = self.before_restart.filter(|last_sync| is_recent(*last_sync));
    }
}
