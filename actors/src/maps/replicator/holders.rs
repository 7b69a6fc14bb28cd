//! Tracks the *holders* of a map, which are the other members that have the map open. For each holder, this
//! module records which of this node's writes the holder has received.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::{MemberState, NodeId, View, check_name};
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::job::{Job, Turn};
use crate::context::NodeShared;
use crate::public_types::MissingReason;
use crate::runtime::Core;
use crate::runtime::now;

/// Maximum number of peers to which a map's writes are sent directly. If more peers have the map open, writes
/// are broadcast instead. With that many peers, a connection from every writing node to every replica would
/// be too costly.
pub(super) const MAX_DIRECT: usize = 32;

/// How long this node tracks a peer that has the map open but is not in the member list. If the peer does not
/// become a member within this time, it is forgotten.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits the memory used to track peers that have a map open but are not in the member list. The number of
/// tracked peers per map is capped at the number of live members plus this value.
const MAX_UNKNOWN: usize = 1024;

/// Maximum number of cached results of comparing a peer's key and value types with this node's types.
const MAX_COMPARED: usize = 8;

/// How long a peer may leave this node's writes unconfirmed before flushes stop waiting for the peer.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Holders {
    pub(super) all: SortedMap<NodeId, Holder>,
    /// A cache of type comparisons. Each entry pairs the fingerprint of a peer's key and value types with a
    /// flag. The flag is true if those types are compatible with this node's types.
    compared: VecDeque<(u32, bool)>,
    /// The revision of the membership view from which each peer's `presence` was last computed.
    view_rev: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    /// The peer is not yet in this node's member list. It is forgotten unless it appears by the given time.
    Expected(Instant),
    Reachable,
    Unreachable,
}

/// The replication state of one peer that has the map open. The log positions in this struct refer to this
/// node's write log.
pub(super) struct Holder {
    pub(super) presence: Presence,
    /// Whether the peer runs version 0.1.2.
    pub(super) is_legacy: bool,
    /// Whether both nodes have wire version 5, and so notify each other when a copy becomes synced.
    pub(super) reports_sync: bool,
    pub(super) is_suspect: bool,
    /// Whether the peer's copy is synced, or `None` if the peer has not yet described its copy.
    pub(super) is_synced: Option<bool>,
    /// Whether the peer's copy was synced while this node's copy was not.
    pub(super) was_synced_first: bool,
    /// Whether this node has described its own copy to the peer as unsynced, and has not corrected that yet.
    pub(super) needs_sync_notice: bool,
    /// The expiry cutoff of the peer's copy, or `None` until the peer has responded to a greeting. It is
    /// `u64::MAX` if that copy is unsynced or the clocks disagree.
    pub(super) expired_before: Option<u64>,
    pub(super) has_other_types: bool,
    /// Whether the peer's copy of the map has a TTL, or `None` if the peer has not yet described its copy in
    /// a `Profile`.
    pub(super) has_ttl: Option<bool>,
    pub(super) max_message: usize,
    /// The memory budget of the peer's copy, if both copies evict.
    pub(super) budget: Option<u64>,
    /// Whether a pull from the peer's evicting copy has finished.
    pub(super) is_read: bool,
    opening: Option<u64>,
    /// The log position of the first write that has not yet been sent to the peer.
    pub(super) pushed: u64,
    /// The peer has acknowledged every write before this log position.
    pub(super) confirmed: u64,
    /// The peer may be missing writes before this log position. Those writes were either never sent or
    /// rejected by the peer. The peer can obtain them only by pulling from this node.
    pub(super) gap_end: u64,
    /// Why the last attempt to replicate writes to the peer failed.
    pub(super) failure: Option<MissingReason>,
    /// The time since which the peer has been failing to accept this node's writes. The next field,
    /// `pulls_fail_since`, records the same for the opposite direction: failed fetches of the peer's writes.
    pub(super) lacks_writes_since: Option<Instant>,
    pub(super) pulls_fail_since: Option<Instant>,
    /// When this node sent the first request that the peer left unanswered. It is reset once the peer has
    /// confirmed or refused all writes that were sent to it.
    pub(super) unanswered_since: Option<Instant>,
    /// The last time that the peer discarded this node's writes as already expired. A pull ignores expired
    /// writes, so it cannot detect this loss. The time is therefore recorded separately.
    pub(super) dropped_expired_at: Option<Instant>,
    pub(super) is_pull_due: bool,
    pub(super) push: Job,
    pub(super) confirm: Job,
    pub(super) pull: Job,
}

impl Holder {
    fn new(log_end: u64) -> Self {
        Self {
            presence: Presence::Expected(now() + MEMBERSHIP_TIMEOUT),
            is_legacy: false,
            reports_sync: false,
            is_suspect: false,
            is_synced: None,
            was_synced_first: false,
            needs_sync_notice: false,
            expired_before: None,
            has_other_types: false,
            has_ttl: None,
            max_message: usize::MAX,
            budget: None,
            is_read: false,
            opening: None,
            pushed: log_end,
            confirmed: 0,
            gap_end: log_end,
            failure: None,
            lacks_writes_since: None,
            pulls_fail_since: None,
            unanswered_since: None,
            dropped_expired_at: None,
            is_pull_due: false,
            push: Job::default(),
            confirm: Job::default(),
            pull: Job::default(),
        }
    }

    pub(super) fn is_member(&self) -> bool {
        !matches!(self.presence, Presence::Expected(_))
    }

    pub(super) fn opening(&self) -> Option<u64> {
        self.opening
    }

    /// Records `opening`, the id of the peer's copy of the map. A changed id means that the peer has closed
    /// and reopened the map, so its replication state is reset.
    pub(super) fn set_opening(&mut self, opening: u64, log_end: u64) {
        if self.opening.is_some_and(|known| known != opening) {
            let Self { presence, reports_sync, is_suspect, .. } = *self;
            *self = Self { presence, reports_sync, is_suspect, ..Self::new(log_end) };
        }
        self.opening = Some(opening);
    }

    pub(super) fn set_synced(&mut self, is_synced: bool) {
        // Failures from the time before the sync must not affect the flushes that now wait for the peer.
        if self.is_synced.replace(is_synced) == Some(false) && is_synced {
            (self.failure, self.unanswered_since) = (None, None);
            self.push.reset_backoff();
            self.confirm.reset_backoff();
        }
    }

    /// Returns whether a complete flush needs the peer's confirmation. An unsynced peer is left out only if it
    /// will send a notice before its application relies on the copy.
    pub(super) fn is_required(&self) -> bool {
        !self.reports_sync || self.is_synced != Some(false)
    }

    /// Returns whether the peer has left writes unconfirmed for [`STALL_TIMEOUT`].
    pub(super) fn is_stalled(&self) -> bool {
        self.unanswered_since.is_some_and(|since| since + STALL_TIMEOUT <= now())
    }

    /// Skips the writes before `position` in this node's write log, so that they are not sent to the peer.
    /// The peer must pull those writes instead.
    pub(super) fn skip_to(&mut self, position: u64) {
        if self.pushed < position {
            (self.pushed, self.gap_end) = (position, position);
        }
    }

    pub(super) fn has_gap(&self) -> bool {
        self.confirmed < self.gap_end
    }

    /// Records that the peer has every write before log position `position`.
    pub(super) fn confirm_up_to(&mut self, position: u64) {
        self.confirmed = self.confirmed.max(position);
        self.pushed = self.pushed.max(position);
        if !self.has_gap() {
            self.confirmed = self.pushed;
            (self.lacks_writes_since, self.unanswered_since) = (None, None);
        }
        self.failure = None;
    }

    /// Records that a request that was sent at `sent` has failed.
    pub(super) fn fail(&mut self, reason: MissingReason, sent: Instant) {
        self.unanswered_since =
            self.unanswered_since.or(Some(sent)).filter(|_| reason == MissingReason::Timeout);
        self.failure = Some(reason);
        self.lacks_writes_since.get_or_insert_with(now);
    }
}

impl Holders {
    /// Returns the replication state of peer `id`, creating it if necessary. Returns `None` in these cases:
    ///
    /// - `id` is this node.
    /// - The peer has left or is dead.
    /// - The peer cannot be tracked.
    pub(super) fn learn(&mut self, shared: &NodeShared, id: &NodeId, log_end: u64) -> Option<&mut Holder> {
        if !self.all.contains_key(id) {
            let view = shared.core.view();
            if id.name() == view.local().name()
                || check_name(id.name()).is_err()
                || self.all.len() >= view.alive_count() + MAX_UNKNOWN
            {
                return None;
            }
            let mut holder = Holder::new(log_end);
            if !update_presence(shared, &view, id, &mut holder) {
                return None;
            }
            self.all.insert(id.clone(), holder);
        }
        self.all.get_mut(id)
    }

    /// Updates the reachability of each tracked peer from the membership view, and removes peers that have
    /// left or are dead.
    pub(super) fn follow_view(&mut self, shared: &NodeShared, turn: &mut Turn) {
        if self.view_rev != Some(shared.core.view.borrow().rev()) {
            let view = shared.core.view();
            self.all.retain(|id, holder| update_presence(shared, &view, id, holder));
            self.view_rev = Some(view.rev());
        }
        self.all.retain(|_, holder| match holder.presence {
            Presence::Expected(until) => !turn.has_reached(until),
            Presence::Reachable | Presence::Unreachable => true,
        });
    }

    pub(super) fn are_many(&self) -> bool {
        self.all.len() > MAX_DIRECT
    }

    /// Decides at random whether this node should react to an event. This limits the reaction to a sample of
    /// the nodes that have the map open. On average, `count` of those nodes get `true`.
    pub(super) fn is_one_of(&self, count: usize, core: &Core) -> bool {
        self.all.len() <= count || lock(&core.shared_rng).random_range(0..self.all.len()) < count
    }

    /// Returns a random reachable peer that has the map open and satisfies `is_wanted`.
    pub(super) fn pick(&self, core: &Core, is_wanted: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        let reachable = self.all.iter().filter(|(_, holder)| holder.presence == Presence::Reachable);
        reachable.map(|(id, _)| id).filter(|id| is_wanted(id)).choose(&mut *lock(&core.shared_rng)).cloned()
    }

    /// Returns whether a peer's key and value types, identified by `fingerprint`, are compatible with this
    /// node's types. Returns `None` if the types have not been compared yet.
    pub(super) fn are_types_compatible(&self, fingerprint: u32) -> Option<bool> {
        self.compared.iter().find(|(known, _)| *known == fingerprint).map(|(_, is_compatible)| *is_compatible)
    }

    pub(super) fn remember_types(&mut self, fingerprint: u32, is_compatible: bool) {
        if self.are_types_compatible(fingerprint).is_none() {
            self.compared.push_front((fingerprint, is_compatible));
            self.compared.truncate(MAX_COMPARED);
        }
    }
}

/// Updates `holder.presence` from the membership view. Returns false if the peer has left, is dead, or was
/// replaced by a restarted instance.
fn update_presence(shared: &NodeShared, view: &View, id: &NodeId, holder: &mut Holder) -> bool {
    match view.get(id.name()).filter(|member| member.id == *id) {
        Some(member) if member.state.is_present() => {
            let is_unreachable = view.is_unreachable(id.name());
            holder.presence = if is_unreachable { Presence::Unreachable } else { Presence::Reachable };
            holder.is_suspect = member.state == MemberState::Suspect;
            holder.is_legacy = !shared.both_have_version_4(member);
            holder.reports_sync = shared.both_have_version_5(member);
            true
        }
        Some(_) => false,
        None => !holder.is_member(),
    }
}
