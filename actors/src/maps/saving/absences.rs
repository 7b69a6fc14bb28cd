//! Determines the "last sync" of a map's file: the time until which all holders received its writes.
//!
//! An entry of an outdated file is dropped if it is older than the last sync and a more recent copy lacks it.
//! The last sync must therefore not advance while a holder is absent that may return with its own file.
//!
//! A holder that has left or failed counts as absent until it returns or `dead_retention` has passed. The
//! last sync also does not advance while this node is isolated. A node that has just started does not know the absent
//! holders, so it assumes that there is one until it is in sync with some holder.

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::{MemberState, Name, View};

use crate::maps::holders::Holders;

/// Maximum number of holders that are tracked for one map. Only the earliest absence matters, so further
/// holders are ignored.
const MAX_TRACKED: usize = 1024;

/// The holders that this node has been in sync with. Times are microseconds since 1970.
pub(super) struct Absences {
    /// The holders by name, because a holder that restarts with its file usually keeps its name.
    contacts: SortedMap<Name, Contact>,
    /// The last sync of the restored file, if that file had later writes.
    last_sync_before_restart: Option<u64>,
    /// The last sync when the map was opened, until some holder has all writes.
    alone_since: Option<u64>,
}

/// The last contact with one holder.
struct Contact {
    /// The holder has all writes up to this time.
    last_sync: u64,
    is_absent: bool,
    /// Whether the holder was declared dead, in which case it may be running on the other side of a partition.
    is_dead: bool,
}

impl Absences {
    /// `has_later_writes` is true if the file has writes from after its `last_sync`, which peers may have missed.
    pub(super) fn after_restart(last_sync: u64, has_later_writes: bool) -> Self {
        Self {
            contacts: SortedMap::new(),
            last_sync_before_restart: has_later_writes.then_some(last_sync),
            alone_since: Some(last_sync),
        }
    }

    /// Returns the time since which some holder has missed writes, or `None` if no holder is absent.
    pub(super) fn earliest(&self) -> Option<u64> {
        let absent = self.contacts.values().filter(|contact| contact.is_absent);
        let last_syncs = absent.map(|contact| contact.last_sync);
        last_syncs.chain(self.last_sync_before_restart).chain(self.alone_since).min()
    }

    /// Records which holders are in sync at `now`. `log_end` is the end of this node's write log.
    pub(super) fn update(&mut self, holders: &Holders, view: &View, log_end: u64, now: u64, retention: u64) {
        // Every holder counts as absent unless the next step finds it present.
        for contact in self.contacts.values_mut() {
            contact.is_absent = true;
        }
        self.record_present_holders(holders, log_end, now);
        self.record_deaths(view);

        // After the retention, the absent holder's own file is outdated, and cannot cause entries to be dropped.
        if !self.is_isolated() {
            self.forget_absences_before(now.saturating_sub(retention));
        }
    }

    fn record_present_holders(&mut self, holders: &Holders, log_end: u64, now: u64) {
        for (id, holder) in holders.reachable() {
            // `is_required` excludes a holder that has reported its copy as unsynced.
            let is_healthy = !holder.is_suspect && holder.failure.is_none() && holder.is_required();
            if !is_healthy {
                continue;
            }

            // Broadcasts are not confirmed, so they are assumed to arrive.
            let has_all_writes = holder.confirmed >= log_end || holders.are_many();
            if has_all_writes {
                self.alone_since = None;
            }

            // The last sync excludes the current microsecond, in which another write may follow.
            let in_sync = Contact { last_sync: now.saturating_sub(1), is_absent: false, is_dead: false };
            let has_room = self.contacts.len() < MAX_TRACKED;
            match self.contacts.get_mut(id.name()) {
                Some(contact) if has_all_writes => *contact = in_sync,
                // The holder is behind. It counts as absent if it lacks writes that are no longer being sent to it.
                Some(contact) => contact.is_absent = holder.has_gap(),
                None if has_room => {
                    self.contacts.insert(id.shared_name().clone(), in_sync);
                }
                None => {}
            }
        }
    }

    fn record_deaths(&mut self, view: &View) {
        for (name, contact) in self.contacts.iter_mut() {
            if contact.is_absent
                && let Some(member) = view.get(name)
            {
                contact.is_dead = member.state == MemberState::Dead;
            }
        }
    }

    /// Returns whether this node may be cut off by a partition from all holders.
    fn is_isolated(&self) -> bool {
        self.contacts.values().all(|contact| contact.is_absent)
            && self.contacts.values().any(|contact| contact.is_dead)
    }

    fn forget_absences_before(&mut self, cutoff: u64) {
        self.contacts.retain(|_, contact| !contact.is_absent || contact.last_sync >= cutoff);
        self.last_sync_before_restart.take_if(|last_sync| *last_sync < cutoff);
        self.alone_since.take_if(|last_sync| *last_sync < cutoff);
    }
}

#[cfg(test)]
mod tests {
    use memberlist_protocol::membership::NodeId;

    use super::*;
    use crate::maps::holders::{Holder, Presence};

    const LOG_END: u64 = 5;

    /// Records at `now` that one holder is reachable, and has confirmed the writes before `confirmed`.
    fn meet_holder(absences: &mut Absences, confirmed: u64, now: u64) {
        let mut holder = Holder::new(LOG_END);
        holder.presence = Presence::Reachable;
        holder.confirm_up_to(confirmed);
        let mut holders = Holders::new(0);
        holders.all.insert(NodeId::new("peer", 1), holder);
        absences.record_present_holders(&holders, LOG_END, now);
    }

    #[test]
    fn restarted_node_assumes_an_absence_until_a_holder_has_all_writes() {
        let mut absences = Absences::after_restart(10, false);
        meet_holder(&mut absences, LOG_END - 1, 20);
        assert_eq!(absences.earliest(), Some(10));
        meet_holder(&mut absences, LOG_END, 30);
        assert_eq!(absences.earliest(), None);
    }

    #[test]
    fn writes_after_the_last_sync_of_a_file_count_as_missed_for_the_whole_retention() {
        let mut absences = Absences::after_restart(10, true);
        meet_holder(&mut absences, LOG_END, 30);
        absences.forget_absences_before(10);
        assert_eq!(absences.earliest(), Some(10));
        absences.forget_absences_before(11);
        assert_eq!(absences.earliest(), None);
    }

    #[test]
    fn holder_with_a_gap_is_absent_since_it_last_had_all_writes() {
        let mut absences = Absences::after_restart(10, false);
        meet_holder(&mut absences, LOG_END, 30);
        meet_holder(&mut absences, LOG_END - 1, 40);
        absences.forget_absences_before(29);
        assert_eq!(absences.earliest(), Some(29));
        absences.forget_absences_before(30);
        assert_eq!(absences.earliest(), None);
    }

    #[test]
    fn node_is_isolated_if_all_holders_are_absent_and_one_is_dead() {
        let is_isolated = |states: &[[bool; 2]]| {
            let mut absences = Absences::after_restart(0, false);
            for (name, &[is_absent, is_dead]) in ["a", "b"].into_iter().zip(states) {
                absences.contacts.insert(name.into(), Contact { last_sync: 0, is_absent, is_dead });
            }
            absences.is_isolated()
        };
        assert!(is_isolated(&[[true, true], [true, false]]));
        assert!(!is_isolated(&[[true, true], [false, false]]));
        assert!(!is_isolated(&[[true, false], [true, false]]));
    }
}
