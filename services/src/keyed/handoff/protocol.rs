//! The handoff protocol between hosts. The new owner of a slot asks the previous owners to release it. A
//! previous owner that cannot release the slot yet notifies the new owner when to ask again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix_memberlist::internal::unlogged;
use actix_memberlist::{AskError, Cause, Cluster, NotSent};

use super::messages::{BusyList, EarlyRelease, HostUpdate, Release, Releases};
use super::slot::{Phase, PlacementMode};
use super::slots::Slots;
use crate::keyed::clock::{self, TICK_INTERVAL};
use crate::keyed::reporting::reporter::Reporter;
use crate::keyed::saved_state::MAX_SLOT_STATES;
use crate::placement::hashing::{HostId, Slot};
use crate::placement::offers::peer_of;

/// How long to wait for a slot's previous owner to respond to a release request. The timeout is long because
/// the response may contain megabytes of keys.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a host keeps waiting for a previous owner whose lease has expired. The timeout starts again each
/// time that owner releases a slot, so that a long handoff can finish. Used only in fenced
/// placement.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of hosts that are remembered as waiting for this host to release slots. Any further
/// hosts are not notified, and retry on a timer instead.
const MAX_WAITING_HOSTS: usize = 4096;

/// The error of a request to a host that has stopped.
pub(crate) const NO_HANDLER: AskError = AskError::NotSent(NotSent::Never(Cause::NoHandler));

/// Tracks the release requests that this host sends to one previous owner of its slots.
#[derive(Default)]
struct ReleaseRequests {
    /// The slots named in the release request that is in flight, if any. Each slot maps to the value of its
    /// `SlotState::wait_id` when the request was sent.
    in_flight: Option<BTreeMap<Slot, u64>>,
    /// When to repeat the release request, unless a `HostUpdate` from the previous owner triggers a retry
    /// earlier.
    retry_at: Option<Instant>,
    unanswered_since: Option<Instant>,
    /// When the previous owner last released a slot.
    last_release: Option<Instant>,
}

/// A host's pending release requests and notifications.
#[derive(Default)]
pub(crate) struct Handoffs {
    requests: BTreeMap<HostId, ReleaseRequests>,
    /// The hosts that are waiting for this host to release slots. Each has requested a slot that could not be
    /// released yet.
    waiting_hosts: BTreeSet<HostId>,
    /// The hosts to which the next call of `send_updates` will send a `HostUpdate`. Each value lists the handoffs
    /// that the update acknowledges, as pairs of slot and generation.
    updates: BTreeMap<HostId, Vec<(Slot, u64)>>,
    /// The number of times that a peer could not respond to a release request because the response was too
    /// large. This host does not know the peer's `max_message_size`, so it halves the requested response size
    /// after each such failure.
    size_halvings: u32,
    /// When this host last reminded other hosts to fetch the slots that have moved to them. Used only in
    /// best-effort placement.
    last_reminder: Option<Instant>,
}

impl Handoffs {
    /// Restarts all pending handoffs after the placement has changed. Release requests are retried
    /// immediately, and the hosts that are waiting for this host are notified.
    pub(crate) fn restart(&mut self) {
        for requests in self.requests.values_mut() {
            requests.retry_at = None;
        }
        self.notify_waiting_hosts();
    }

    /// Notifies the hosts that are waiting for slots from this host that they should repeat their release
    /// requests.
    pub(crate) fn notify_waiting_hosts(&mut self) {
        let hosts = std::mem::take(&mut self.waiting_hosts);
        self.notify(hosts);
    }

    /// Schedules a `HostUpdate` for each of `hosts`.
    pub(crate) fn notify(&mut self, hosts: impl IntoIterator<Item = HostId>) {
        for host in hosts {
            self.updates.entry(host).or_default();
        }
    }

    pub(crate) fn is_expecting_slots(&self) -> bool {
        self.requests.values().any(|requests| requests.in_flight.is_some())
    }

    /// Remembers to notify a host whose request could not be met in full.
    pub(crate) fn add_waiting(&mut self, host: HostId) {
        if self.waiting_hosts.len() < MAX_WAITING_HOSTS {
            self.waiting_hosts.insert(host);
        }
    }

    /// Returns whether a release request for `slot` is in flight.
    pub(crate) fn is_expecting(&self, slot: Slot) -> bool {
        let mut in_flight = self.requests.values().filter_map(|requests| requests.in_flight.as_ref());
        in_flight.any(|slots| slots.contains_key(&slot))
    }

    /// Returns whether `host` has released a slot within `TRANSFER_TIMEOUT`.
    pub(crate) fn is_transferring(&self, host: &HostId, now: Instant) -> bool {
        let last_release = self.requests.get(host).and_then(|requests| requests.last_release);
        last_release.is_some_and(|released_at| now < released_at + TRANSFER_TIMEOUT)
    }

    /// Schedules the acknowledgement of a handoff from `host`.
    pub(crate) fn acknowledge(&mut self, host: &HostId, slot: Slot, generation: u64) {
        self.updates.entry(host.clone()).or_default().push((slot, generation));
    }

    pub(crate) fn ask_again(&mut self, host: &HostId) {
        if let Some(requests) = self.requests.get_mut(host) {
            requests.retry_at = None;
        }
    }

    /// Returns the release requests that are due, and records them as in flight. `version` is the latest lease store
    /// version.
    pub(crate) fn ask_previous_owners(
        &mut self,
        node: &Cluster,
        slots: &Slots,
        version: u64,
        now: Instant,
    ) -> Vec<impl Future<Output = ReleaseResponse> + use<>> {
        let slots_by_owner = slots.release_requests();
        self.requests
            .retain(|host, requests| requests.in_flight.is_some() || slots_by_owner.contains_key(host));
        let max_bytes = MAX_SLOT_STATES.unbounded_shr(self.size_halvings);

        let mut due = Vec::new();
        for (host, wait_ids) in slots_by_owner {
            let requests = self.requests.entry(host.clone()).or_default();
            if requests.in_flight.is_some() || requests.retry_at.is_some_and(|retry_at| now < retry_at) {
                continue;
            }
            let Some(peer) = peer_of(node, &host) else { continue };

            let requested_slots = wait_ids.keys().copied().collect();
            let release = Release {
                from: slots.local_host.clone(),
                number: version,
                slots: requested_slots,
                max_bytes,
            };
            requests.in_flight = Some(wait_ids);
            requests.retry_at = Some(now + TICK_INTERVAL);
            requests.unanswered_since.get_or_insert(now);

            due.push(async move {
                let response = peer.ask(&EarlyRelease { release, has_store: true }, RELEASE_TIMEOUT).await;
                let result = response.map(|releases| releases.unpack(clock::now()));
                ReleaseResponse { host, result }
            });
        }
        due
    }

    /// Ends a release request, decides when to repeat it, and handles its error. Returns the slots that it has named,
    /// each with its `wait_id`.
    pub(crate) fn finish_request(
        &mut self,
        ReleaseResponse { host, result }: &ReleaseResponse,
        slots: &mut Slots,
        reporter: &mut Reporter,
        now: Instant,
    ) -> BTreeMap<Slot, u64> {
        let Some(requests) = self.requests.get_mut(host) else { return BTreeMap::new() };
        let wait_ids = requests.in_flight.take().unwrap_or_default();
        let is_overdue = requests.unanswered_since.is_some_and(|since| since + RELEASE_TIMEOUT <= now);

        match result {
            Ok((releases, _)) => {
                requests.unanswered_since = None;
                // Ask again immediately, because the size limit may have excluded some slots.
                if !releases.is_empty() {
                    requests.retry_at = None;
                    requests.last_release = Some(now);
                }
            }
            // The response was too large for the peer to send.
            Err(AskError::Reply(_)) if self.size_halvings < usize::BITS => {
                self.size_halvings += 1;
                requests.retry_at = None;
            }
            // The node is running, but the host and all its actors have stopped.
            Err(NO_HANDLER) => slots.forget_previous_owners(|owner| owner.period.host == *host),
            Err(error) if is_overdue => {
                let cause = format!(
                    "{} received no response from {} for {} slots ({error}); check the network between them",
                    slots.local_host.node(),
                    host.node(),
                    wait_ids.len()
                );
                reporter.warn("keyed actors are waiting for their previous host", &cause);
            }
            Err(error) => tracing::debug!(?host, %error, "previous owner did not release its slots"),
        }

        // If a slot has moved on to a third host, this host could not release it while this request was in flight.
        if wait_ids.keys().any(|slot| slots.phase(*slot) == Phase::Elsewhere) {
            self.notify_waiting_hosts();
        }
        wait_ids
    }

    /// Sends the pending updates to other hosts. Hosts that are waiting for slots from this host are told to
    /// repeat their requests.
    ///
    /// In best-effort placement, the new owner of a slot may not know that this host was the previous owner.
    /// Such new owners are notified too.
    pub(crate) fn send_updates(&mut self, node: &Cluster, slots: &Slots, version: u64, now: Instant) {
        let mut unclaimed = BTreeMap::new();
        let is_reminder_due = self.last_reminder.is_none_or(|last| now >= last + TICK_INTERVAL);
        if slots.mode == PlacementMode::BestEffort && is_reminder_due {
            unclaimed = slots.unclaimed();
            self.last_reminder = if unclaimed.is_empty() { None } else { Some(now) };
            self.notify(unclaimed.keys().cloned());
        }

        for (host, acknowledged) in std::mem::take(&mut self.updates) {
            if host == slots.local_host {
                continue;
            }
            let Some(peer) = peer_of(node, &host) else { continue };

            let unclaimed = unclaimed.remove(&host).unwrap_or_default();
            let update =
                HostUpdate { from: slots.local_host.clone(), number: version, unclaimed, acknowledged };
            // A host that misses the update retries, or reads the lease store, slightly later.
            let _ = unlogged(peer).send(&update);
        }
    }
}

pub(crate) struct ReleaseResponse {
    pub(crate) host: HostId,
    pub(crate) result: Result<(Releases, BusyList), AskError>,
}
