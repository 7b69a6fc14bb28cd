//! The handoff protocol between hosts. The new owner of a slot asks the previous owners to release it. A
//! previous owner that cannot release the slot yet notifies the new owner when to ask again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{AskError, Cause, Cluster, NotSent, Peer};

use super::{Host, Source};
use crate::keyed::clock::{self, TICK_INTERVAL};
use crate::keyed::handoff::messages::{
    BusyList, EarlyRelease, HandoffState, HostUpdate, Release, Releases, StatesRefused, TypedRelease,
};
use crate::keyed::handoff::slot::Phase;
use crate::keyed::handoff::slot::conflict::Winner;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::saved_state::MAX_SLOT_STATES;
use crate::placement::hashing::{HostId, Slot, slot_of};
use crate::placement::offers::peer_of;

/// How long to wait for a slot's previous owner to respond to a release request. The timeout is long because
/// the response may contain megabytes of actor state.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a host keeps waiting for a previous owner whose lease has expired. The timeout starts again each
/// time that owner releases a slot, so that a transfer of actor states can finish. Used only in fenced
/// placement.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of hosts that are remembered as waiting for this host to release slots. Any further
/// hosts are not notified, and retry on a timer instead.
const MAX_WAITING_HOSTS: usize = 4096;

pub(super) const NO_HANDLER: AskError = AskError::NotSent(NotSent::Never(Cause::NoHandler));

/// Tracks the release requests that this host sends to one previous owner of its slots.
#[derive(Default)]
struct Requests {
    /// The slots named in the release request that is in flight, if any. Each slot maps to the value of its
    /// `SlotState::wait` counter when the request was sent.
    in_flight: Option<BTreeMap<Slot, u64>>,
    /// When to repeat the release request, unless a `HostUpdate` from the previous owner triggers a retry
    /// earlier.
    retry_at: Option<Instant>,
    unanswered_since: Option<Instant>,
    last_release: Option<Instant>,
    dialect: Dialect,
}

#[derive(Default)]
pub(super) struct Handoffs {
    requests: BTreeMap<HostId, Requests>,
    /// The hosts that are waiting for this host to release slots. Each has requested a slot that could not be
    /// released yet.
    waiting: BTreeSet<HostId>,
    /// The hosts to which the next call of `advance` will send a `HostUpdate`. Each value lists the handoffs
    /// that the update acknowledges, as pairs of slot and generation.
    updates: BTreeMap<HostId, Vec<(Slot, u64)>>,
    /// The number of times that a peer could not respond to a release request because the response was too
    /// large. This host does not know the peer's `max_message_size`, so it halves the requested response size
    /// after each such failure.
    too_large: u32,
    /// When this host last reminded other hosts to fetch the slots that have moved to them. Used only in
    /// best-effort placement.
    reminded: Option<Instant>,
}

impl Handoffs {
    /// Restarts all pending handoffs after the placement has changed. Release requests are retried
    /// immediately, and the hosts that are waiting for this host are notified.
    pub(super) fn start_over(&mut self) {
        self.requests.values_mut().for_each(|requests| requests.retry_at = None);
        self.has_more();
    }

    /// Notifies the hosts that are waiting for slots from this host that they should repeat their release
    /// requests.
    pub(super) fn has_more(&mut self) {
        let waiting = std::mem::take(&mut self.waiting);
        self.notify(waiting);
    }

    pub(super) fn notify(&mut self, hosts: impl IntoIterator<Item = HostId>) {
        hosts.into_iter().for_each(|host| _ = self.updates.entry(host).or_default());
    }

    pub(super) fn is_expecting_states(&self) -> bool {
        self.requests.values().any(|requests| requests.in_flight.is_some())
    }

    /// Remembers to notify a host whose request could not be met in full.
    pub(super) fn add_waiting(&mut self, host: HostId) {
        if self.waiting.len() < MAX_WAITING_HOSTS {
            self.waiting.insert(host);
        }
    }

    pub(super) fn is_expecting(&self, slot: Slot) -> bool {
        self.requests.values().flat_map(|requests| &requests.in_flight).any(|slots| slots.contains_key(&slot))
    }

    pub(super) fn is_transferring(&self, host: &HostId, now: Instant) -> bool {
        let last_release = self.requests.get(host).and_then(|requests| requests.last_release);
        last_release.is_some_and(|at| now < at + TRANSFER_TIMEOUT)
    }
}

/// The variants of the release request, newest first.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Dialect {
    #[default]
    Early,
    Typed,
    /// Version 0.1.2 of this library sends actor states without their schemas.
    Untyped,
}

type Response = Result<(Releases, BusyList), AskError>;

/// Sends a release request, and falls back to older variants if the peer does not support it. Returns the
/// response, and the variant that was used.
async fn request_release(peer: Peer, request: EarlyRelease, dialect: Dialect) -> (Response, Dialect) {
    if dialect == Dialect::Early {
        match peer.ask(&request, RELEASE_TIMEOUT).await {
            Err(NO_HANDLER) => {}
            response => return (response.map(|releases| releases.unpack(clock::now())), Dialect::Early),
        }
    }
    if dialect != Dialect::Untyped {
        match peer.ask(&TypedRelease(request.release.clone()), RELEASE_TIMEOUT).await {
            Err(NO_HANDLER) => {}
            response => return (response.map(|releases| (releases.into(), Vec::new())), Dialect::Typed),
        }
    }
    (
        peer.ask(&request.release, RELEASE_TIMEOUT).await.map(|releases| (releases, Vec::new())),
        Dialect::Untyped,
    )
}

impl Host {
    /// Returns the latest lease store version that this host has read, or 0 in best-effort placement.
    pub(super) fn number(&self) -> u64 {
        if let Source::Lease(by_lease) = &self.source { by_lease.lease.number } else { 0 }
    }

    pub(super) fn learn_number(&mut self, number: u64) {
        if let Source::Lease(by_lease) = &mut self.source {
            by_lease.learn_number(number, clock::now());
        }
    }

    pub(super) fn ask_previous_owners(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let (wanted, number) = (self.slots.wanted(), self.number());
        self.handoffs
            .requests
            .retain(|host, requests| requests.in_flight.is_some() || wanted.contains_key(host));
        for (host, waits) in wanted {
            let requests = self.handoffs.requests.entry(host.clone()).or_default();
            if requests.in_flight.is_some() || requests.retry_at.is_some_and(|at| now < at) {
                continue;
            }
            let Some(peer) = peer_of(node, &host) else { continue };
            let (slots, max_bytes) =
                (waits.keys().copied().collect(), MAX_SLOT_STATES.unbounded_shr(self.handoffs.too_large));
            (requests.in_flight, requests.retry_at) = (Some(waits), Some(now + TICK_INTERVAL));
            requests.unanswered_since.get_or_insert(now);
            let release = Release { from: self.slots.me.clone(), number, slots, max_bytes };
            let request = EarlyRelease { release, has_store: self.store.is_some() };
            let response = request_release(peer, request, requests.dialect).into_actor(self);
            ctx.spawn(response.map(move |(response, dialect), this, ctx| {
                this.handle_response(&host, response, dialect);
                this.take_steps(ctx);
                this.publish();
                this.advance_soon();
            }));
        }
    }

    fn handle_response(&mut self, host: &HostId, response: Response, dialect: Dialect) {
        let Some(requests) = self.handoffs.requests.get_mut(host) else { return };
        let (waits, now) = (requests.in_flight.take().unwrap_or_default(), clock::now());
        match response {
            Ok((releases, busy)) => {
                (requests.unanswered_since, requests.dialect) = (None, dialect);
                // Ask again immediately, because the size limit may have excluded some slots.
                if !releases.0.is_empty() {
                    (requests.retry_at, requests.last_release) = (None, Some(now));
                }
                let (received, until) = (self.receive_slots(host, releases, &waits, dialect), self.number());
                for (key, host) in busy.into_iter().filter(|(key, _)| received.contains(&slot_of(key))) {
                    self.busy_keys.wait_for((slot_of(&key), key), host, until);
                }
            }
            Err(AskError::Reply(_)) if self.handoffs.too_large < usize::BITS => {
                self.handoffs.too_large += 1;
                requests.retry_at = None;
            }
            // The node is running, but the host and all its actors have stopped.
            Err(NO_HANDLER) => self.slots.forget_previous_owners(|owner| owner.period.host == *host),
            Err(error) if requests.unanswered_since.is_some_and(|since| since + RELEASE_TIMEOUT <= now) => {
                let (own, other, slots) = (self.slots.me.node(), host.node(), waits.len());
                let cause = format_args!(
                    "{own} received no response from {other} for {slots} slots ({error}); check the \
                        network between them"
                );
                self.warn("keyed actors are waiting for their previous host", &cause);
            }
            Err(error) => tracing::debug!(?host, %error, "previous owner did not release its slots"),
        }
        if waits.keys().any(|slot| self.slots.phase(*slot) == Phase::Elsewhere) {
            self.handoffs.has_more();
        }
    }

    /// Applies the releases, and returns the slots for which that was possible.
    fn receive_slots(
        &mut self,
        host: &HostId,
        releases: Releases,
        waits: &BTreeMap<Slot, u64>,
        dialect: Dialect,
    ) -> BTreeSet<Slot> {
        // The previous owner is reachable, so wait for it however long its slots take to drain.
        let owners = self.slots.iter_mut().flat_map(|slot| &mut slot.previous_owners);
        owners.filter(|owner| owner.period.host == *host).for_each(|owner| owner.is_precaution = false);
        let (mut refused, mut received) = (0, BTreeSet::new());
        let winner =
            self.settings.state_types.has_state().then(|| match self.partitions.winner(&host.node()) {
                // The slots are paused only when the contact resumes.
                Winner::Unpaused if !self.permit.may_begin() => Winner::Sender,
                winner => winner,
            });
        for released in releases.0 {
            let (slot, generation) = (released.slot, released.handoff.generation);
            let drop_unreadable = |handoff: &mut HandoffState| {
                let is_fresh = handoff.is_fresh;
                handoff.states.retain(|_, state| {
                    // A store keeps what this release cannot read.
                    if self.store.is_some() {
                        return true;
                    }
                    let Err(why) = self.settings.state_types.check(state) else { return true };
                    // Report the loss only if this handoff made this host responsible for the states. If the
                    // states are only a copy, the responsible host reports the loss.
                    refused += u32::from(is_fresh);
                    let details = || format!("a state from {}: {why}", host.node());
                    self.reporter.borrow_mut().count_lost(Loss::Incompatible, is_fresh.into(), details);
                    false
                });
            };
            let Some(wait) = waits.get(&slot) else { continue };
            if self.slots.released(host, released, *wait, drop_unreadable, winner, clock::now()) {
                self.handoffs.updates.entry(host.clone()).or_default().push((slot, generation));
                received.insert(slot);
            }
        }
        if refused > 0
            && dialect != Dialect::Untyped
            && let Some(peer) = self.inner.node.upgrade().and_then(|node| peer_of(&node, host))
        {
            // The loss is counted here in any case. This only completes the sender's `LeaveReport`.
            let _ = peer.send(&StatesRefused { from: self.slots.me.clone(), count: refused });
        }
        received
    }

    /// Sends the pending updates to other hosts. Hosts that are waiting for slots from this host are told to
    /// repeat their requests.
    ///
    /// In best-effort placement, the new owner of a slot may not know that this host was the previous owner.
    /// Such new owners are notified too.
    pub(super) fn send_updates(&mut self, node: &Cluster, now: Instant) {
        let mut unclaimed = BTreeMap::new();
        if matches!(self.source, Source::View(_))
            && self.handoffs.reminded.is_none_or(|last| now >= last + TICK_INTERVAL)
        {
            unclaimed = self.slots.unclaimed();
            self.handoffs.reminded = (!unclaimed.is_empty()).then_some(now);
            self.handoffs.notify(unclaimed.keys().cloned());
        }
        for (host, acknowledged) in std::mem::take(&mut self.handoffs.updates) {
            let unclaimed = unclaimed.remove(&host).unwrap_or_default();
            let update =
                HostUpdate { from: self.slots.me.clone(), number: self.number(), unclaimed, acknowledged };
            // A host that misses the update retries, or reads the lease store, slightly later.
            let _ = peer_of(node, &host).filter(|_| host != self.slots.me).map(|peer| peer.send(&update));
        }
    }
}

impl Handler<HostUpdate> for Host {
    type Result = ();

    fn handle(
        &mut self,
        HostUpdate { from, number, unclaimed, acknowledged }: HostUpdate,
        _: &mut Context<Self>,
    ) {
        self.learn_number(number);
        if matches!(self.source, Source::View(_)) {
            self.slots.ask_for(&from, &unclaimed, clock::now());
        }
        self.slots.acknowledged(&from, &acknowledged);
        if let Some(requests) = self.handoffs.requests.get_mut(&from) {
            requests.retry_at = None;
        }
        self.busy_keys.ask_again(&from);
        self.advance_soon();
    }
}

impl Handler<StatesRefused> for Host {
    type Result = ();

    fn handle(&mut self, StatesRefused { from, count }: StatesRefused, _: &mut Context<Self>) {
        self.reporter.borrow_mut().count_refused_by(from.node().name(), count);
    }
}
