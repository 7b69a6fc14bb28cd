//! Records which of this node's writes each holder has received.
//!
//! This node pushes its writes to each holder, in the order of its write log. If a holder misses some of them, it has
//! a *gap*, which it can close only by pulling from this node. A flush skips a holder whose copy is not synced yet, so
//! such a holder sends a *sync notice* when that changes.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::{MemberState, NodeId, View, check_name};
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::job::{Job, Turn};
use crate::context::NodeShared;
use crate::public_types::MissingReason;
use crate::runtime::{Core, now};

/// Maximum number of peers to which a map's writes are sent directly. If more peers have the map open, writes
/// are broadcast instead. With that many peers, a connection from every writing node to every replica would
/// be too costly.
pub(super) const MAX_DIRECT_HOLDERS: usize = 32;

/// How long this node tracks a peer that has the map open but is not in the member list. If the peer does not
/// become a member within this time, it is forgotten.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits the memory used to track peers that have a map open but are not in the member list. The number of
/// tracked peers per map is capped at the number of live members plus this value.
const MAX_UNKNOWN_HOLDERS: usize = 1024;

/// Maximum number of cached results of comparing a peer's key and value types with this node's types.
const MAX_TYPE_COMPARISONS: usize = 8;

/// How long a peer may leave this node's writes unconfirmed before flushes stop waiting for the peer.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Holders {
    pub(super) all: SortedMap<NodeId, Holder>,
    /// The holders that were declared dead, each with its [`Holder::confirmed`]. They may be running on the other side
    /// of a partition, so they stay until they respond again, leave, restart or are no longer members.
    pub(super) dead: SortedMap<NodeId, u64>,
    /// The most recent type comparisons, newest first.
    type_comparisons: VecDeque<TypeComparison>,
    /// The revision of the membership view from which each peer's `presence` was last computed.
    view_revision: Option<u64>,
}

/// The result of comparing a peer's key and value types with this node's types.
struct TypeComparison {
    /// The hash of the peer's types.
    fingerprint: u32,
    is_compatible: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Presence {
    /// The peer is not yet in this node's member list. It is forgotten unless it appears by the given time.
    Expected(Instant),
    Reachable,
    #[default]
    Unreachable,
}

/// The replication state of one peer that has the map open. The log positions in this struct refer to this
/// node's write log.
#[derive(Default)]
pub(super) struct Holder {
    pub(super) presence: Presence,
    pub(super) is_suspect: bool,
    /// Whether the peer's copy has completed its initial sync, or `None` if the peer has not yet described its copy.
    pub(super) is_synced: Option<bool>,
    /// Whether the peer's copy was synced while this node's copy was not.
    pub(super) was_synced_first: bool,
    /// Whether this node has described its own copy to the peer as unsynced, and has not corrected that yet.
    pub(super) needs_sync_notice: bool,
    /// The time before which all writes in the peer's copy have expired, or `None` until the peer has responded to
    /// a greeting. It is `u64::MAX` if that copy is unsynced or the clocks disagree.
    pub(super) expired_before: Option<u64>,
    /// Whether the peer's key or value types are incompatible with this node's types.
    pub(super) has_other_types: bool,
    /// Whether the peer's copy of the map has a TTL, or `None` if the peer has not yet described its copy in
    /// a `Profile`.
    pub(super) has_ttl: Option<bool>,
    pub(super) max_message: usize,
    /// The memory budget of the peer's copy, if both copies evict.
    pub(super) budget: Option<u64>,
    /// Whether a pull from the peer's evicting copy has finished.
    pub(super) has_been_pulled: bool,
    /// The id of the peer's copy of the map, or `None` until the peer has reported it.
    copy_id: Option<u64>,
    /// The log position of the first write that has not yet been sent to the peer.
    pub(super) pushed: u64,
    /// The peer has acknowledged every write before this log position.
    pub(super) confirmed: u64,
    /// The peer may be missing writes before this log position. Those writes were either never sent or
    /// rejected by the peer. The peer can obtain them only by pulling from this node.
    pub(super) gap_end: u64,
    /// Why the last attempt to replicate writes to the peer failed.
    pub(super) failure: Option<MissingReason>,
    /// The time since which the peer has been failing to accept this node's writes.
    pub(super) lacks_writes_since: Option<Instant>,
    /// The time since which this node has been failing to fetch the peer's writes.
    pub(super) pulls_fail_since: Option<Instant>,
    /// When this node sent the first request that the peer left unanswered. It is reset once the peer has
    /// confirmed or refused all writes that were sent to it.
    pub(super) unanswered_since: Option<Instant>,
    /// The last time that the peer discarded this node's writes as already expired. A pull ignores expired
    /// writes, so it cannot detect this loss. The time is therefore recorded separately.
    pub(super) dropped_expired_at: Option<Instant>,
    pub(super) is_pull_due: bool,
    /// Sends batches of this node's writes to the peer.
    pub(super) push_job: Job,
    /// Asks the peer to pull the writes before `gap_end`.
    pub(super) confirm_job: Job,
    /// Fetches the peer's writes.
    pub(super) pull_job: Job,
}

impl Holder {
    /// Creates the state of a new holder. Its gap covers all earlier writes, because only later writes are pushed.
    pub(super) fn new(log_end: u64) -> Self {
        let presence = Presence::Expected(now() + MEMBERSHIP_TIMEOUT);
        Self { presence, max_message: usize::MAX, pushed: log_end, gap_end: log_end, ..Self::default() }
    }

    pub(super) fn is_member(&self) -> bool {
        !matches!(self.presence, Presence::Expected(_))
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.presence == Presence::Reachable
    }

    pub(super) fn copy_id(&self) -> Option<u64> {
        self.copy_id
    }

    /// Records the id of the peer's copy of the map. A changed id means that the peer has closed and reopened the
    /// map, so its replication state is reset.
    pub(super) fn set_copy_id(&mut self, copy_id: u64, log_end: u64) {
        let has_reopened = self.copy_id.is_some_and(|old_id| old_id != copy_id);
        if has_reopened {
            let Self { presence, is_suspect, .. } = *self;
            *self = Self { presence, is_suspect, ..Self::new(log_end) };
        }
        self.copy_id = Some(copy_id);
    }

    /// Returns whether the peer no longer has the copy that `earlier_id` identified, if that id was known.
    pub(super) fn has_replaced_copy(&self, earlier_id: Option<u64>) -> bool {
        earlier_id.is_some() && self.copy_id != earlier_id
    }

    pub(super) fn set_synced(&mut self, is_synced: bool) {
        let was_unsynced = self.is_synced == Some(false);
        self.is_synced = Some(is_synced);

        // Failures from the time before the sync must not affect the flushes that now wait for the peer.
        if was_unsynced && is_synced {
            self.failure = None;
            self.unanswered_since = None;
            self.push_job.reset_backoff();
            self.confirm_job.reset_backoff();
        }
    }

    /// Returns whether a complete flush needs the peer's confirmation. An unsynced peer is left out, because it sends
    /// a notice before its application relies on the copy.
    pub(super) fn is_required(&self) -> bool {
        self.is_synced != Some(false)
    }

    /// Returns whether the peer has left writes unconfirmed for [`STALL_TIMEOUT`].
    pub(super) fn is_stalled(&self) -> bool {
        self.unanswered_since.is_some_and(|since| since + STALL_TIMEOUT <= now())
    }

    /// Returns whether pushes can bring the peer up to date from a write log that begins at `log_start`.
    pub(super) fn can_get_pushes(&self, log_start: u64) -> bool {
        !self.has_other_types && self.pushed >= log_start
    }

    /// Skips the writes before `position` in this node's write log, so that they are not sent to the peer.
    /// The peer must pull those writes instead.
    pub(super) fn skip_to(&mut self, position: u64) {
        if self.pushed < position {
            self.pushed = position;
            self.gap_end = position;
        }
    }

    /// Returns whether the peer may lack writes that it can obtain only by pulling from this node.
    pub(super) fn has_gap(&self) -> bool {
        self.confirmed < self.gap_end
    }

    /// Records that the peer has every write before log position `position`.
    pub(super) fn confirm_up_to(&mut self, position: u64) {
        self.confirmed = self.confirmed.max(position);
        self.pushed = self.pushed.max(position);
        if !self.has_gap() {
            // The peer has already merged the batches after the gap, which could not count as confirmed until now.
            self.confirmed = self.pushed;
            self.lacks_writes_since = None;
            self.unanswered_since = None;
        }
        self.failure = None;
    }

    /// Records that the peer has merged a batch of writes that ends at log position `end`.
    pub(super) fn record_merged_batch(&mut self, end: u64) {
        if !self.has_gap() {
            self.confirm_up_to(end);
            return;
        }

        self.pushed = self.pushed.max(end);
        // The peer responds again, so it can be asked immediately to fill the gap.
        if self.failure == Some(MissingReason::Timeout) {
            self.failure = None;
            self.confirm_job.reset_backoff();
        }
    }

    /// Records that a request has failed. A timeout counts towards a [stall](Self::is_stalled). A refusal ends a stall,
    /// because the peer has responded.
    pub(super) fn record_failure(&mut self, reason: MissingReason, sent_at: Instant) {
        if reason == MissingReason::Timeout {
            self.unanswered_since.get_or_insert(sent_at);
        } else {
            self.unanswered_since = None;
        }
        self.failure = Some(reason);
        self.lacks_writes_since.get_or_insert_with(now);
    }

    /// Updates what the membership view shows about the peer `id`. Returns false if the peer has left, is dead, or
    /// was replaced by a restarted instance.
    fn update_from_view(&mut self, view: &View, id: &NodeId) -> bool {
        let Some(member) = view.get(id.name()).filter(|member| member.id == *id) else {
            // A peer that has never been a member may still become one.
            return !self.is_member();
        };
        if !member.state.is_present() {
            return false;
        }

        let is_unreachable = view.is_unreachable(id.name());
        self.presence = if is_unreachable { Presence::Unreachable } else { Presence::Reachable };
        self.is_suspect = member.state == MemberState::Suspect;
        true
    }
}

impl Holders {
    /// `local_fingerprint` is the hash of this node's key and value types.
    pub(super) fn new(local_fingerprint: u32) -> Self {
        let own_types = TypeComparison { fingerprint: local_fingerprint, is_compatible: true };
        Self {
            all: SortedMap::new(),
            dead: SortedMap::new(),
            type_comparisons: VecDeque::from([own_types]),
            view_revision: None,
        }
    }

    /// Returns the replication state of peer `id`, creating it if necessary. Returns `None` in these cases:
    ///
    /// - `id` is this node.
    /// - The peer has left or is dead.
    /// - The peer cannot be tracked.
    pub(super) fn track(&mut self, shared: &NodeShared, id: &NodeId, log_end: u64) -> Option<&mut Holder> {
        if !self.all.contains_key(id) {
            let view = shared.core.view();
            let is_this_node = id.name() == view.local().name();
            let max_holders = view.alive_count() + MAX_UNKNOWN_HOLDERS;
            if is_this_node || check_name(id.name()).is_err() || self.all.len() >= max_holders {
                return None;
            }

            let mut holder = Holder::new(log_end);
            let may_be_running = holder.update_from_view(&view, id);
            if !may_be_running {
                return None;
            }
            self.dead.remove(id);
            self.all.insert(id.clone(), holder);
        }
        self.all.get_mut(id)
    }

    /// Updates the reachability of each tracked peer from the membership view, and removes peers that have
    /// left or are dead. Also removes the peers that have not become members in time.
    pub(super) fn follow_view(&mut self, shared: &NodeShared, turn: &mut Turn) {
        let current_revision = shared.core.view.borrow().rev();
        if self.view_revision != Some(current_revision) {
            let view = shared.core.view();
            self.all.retain(|id, holder| {
                let may_be_running = holder.update_from_view(&view, id);
                if !may_be_running {
                    self.dead.insert(id.clone(), holder.confirmed);
                }
                may_be_running
            });
            self.dead.retain(|id, _| {
                view.get(id.name())
                    .is_some_and(|member| member.id == *id && member.state != MemberState::Left)
            });
            self.view_revision = Some(view.rev());
        }

        self.all.retain(|_, holder| match holder.presence {
            Presence::Expected(deadline) => !turn.is_due_or_wake_at(deadline),
            Presence::Reachable | Presence::Unreachable => true,
        });
    }

    /// Returns whether the map has too many holders to send its writes to each of them.
    pub(super) fn are_many(&self) -> bool {
        self.all.len() > MAX_DIRECT_HOLDERS
    }

    /// Returns the holders that are in this node's member list.
    pub(super) fn members(&self) -> impl Iterator<Item = (&NodeId, &Holder)> {
        self.all.iter().filter(|(_, holder)| holder.is_member())
    }

    pub(super) fn members_mut(&mut self) -> impl Iterator<Item = (&NodeId, &mut Holder)> {
        self.all.iter_mut().filter(|(_, holder)| holder.is_member())
    }

    pub(super) fn reachable(&self) -> impl Iterator<Item = (&NodeId, &Holder)> {
        self.all.iter().filter(|(_, holder)| holder.is_reachable())
    }

    /// Decides at random whether this node should react to an event. This limits the reaction to a sample of
    /// the nodes that have the map open. On average, `sample_size` of those nodes get `true`.
    pub(super) fn draw_sample(&self, sample_size: usize, core: &Core) -> bool {
        if self.all.len() <= sample_size {
            return true;
        }
        let draw = lock(&core.shared_rng).random_range(0..self.all.len());
        draw < sample_size
    }

    /// Returns a random reachable holder that satisfies `is_wanted`.
    pub(super) fn pick_random(&self, core: &Core, is_wanted: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        let candidates = self.reachable().map(|(id, _)| id).filter(|id| is_wanted(id));
        candidates.choose(&mut *lock(&core.shared_rng)).cloned()
    }

    /// Returns whether a peer's key and value types, identified by `fingerprint`, are compatible with this
    /// node's types. Returns `None` if the types have not been compared yet.
    pub(super) fn are_types_compatible(&self, fingerprint: u32) -> Option<bool> {
        let comparison = self.type_comparisons.iter().find(|types| types.fingerprint == fingerprint)?;
        Some(comparison.is_compatible)
    }

    pub(super) fn remember_types(&mut self, fingerprint: u32, is_compatible: bool) {
        if self.are_types_compatible(fingerprint).is_none() {
            self.type_comparisons.push_front(TypeComparison { fingerprint, is_compatible });
            self.type_comparisons.truncate(MAX_TYPE_COMPARISONS);
        }
    }
}
