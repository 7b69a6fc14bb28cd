//! The queue of unconfirmed deaths: members that a peer's [full state](super::full_state) lists as dead or
//! suspect, although they are alive in the local table.

use std::time::Instant;

use crate::internal::SortedMap;
use crate::membership::{Name, NodeId};
use crate::util::timer_queue::TimerQueue;

/// A peer's report that a member is dead or suspect, although this node still considers the member alive.
#[derive(Clone, Debug)]
pub(super) struct UnconfirmedDeath {
    pub(super) id: NodeId,
    pub(super) incarnation: u32,
    /// Whether this node has told the member about the report, so that the member can refute it.
    pub(super) informed: bool,
}

/// The pending reports from peers that a member is dead or suspect. Each report is held so that the member
/// has time to refute it. At most one report is kept per member.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedDeaths {
    /// The pending reports, by member name.
    open: SortedMap<Name, UnconfirmedDeath>,
    timers: TimerQueue<Name>,
}

impl UnconfirmedDeaths {
    pub(super) fn due(&self) -> Option<Instant> {
        self.timers.next_due()
    }

    pub(super) fn begin(&mut self, name: Name, death: UnconfirmedDeath, due: Instant) {
        self.open.insert(name.clone(), death);
        self.timers.set(name, due);
    }

    /// Removes and returns the next unconfirmed report of a death that is due to be acted on.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<(Name, UnconfirmedDeath)> {
        let name = self.timers.pop_due(now)?;
        self.open.remove_entry(&name)
    }

    /// Returns `true` if a report about `id` is pending, at `incarnation` or higher.
    pub(super) fn covers(&self, id: &NodeId, incarnation: u32) -> bool {
        let pending = self.open.get(id.name());
        pending.is_some_and(|death| death.id == *id && death.incarnation >= incarnation)
    }
}
