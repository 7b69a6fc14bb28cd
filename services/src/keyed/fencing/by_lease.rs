//! Fenced placement: the host reads its slots from the lease store, and takes turns with other hosts to
//! propose changes.
//!
//! Placement depends only on the host list in the lease store, not on gossip. Each write raises the version of that
//! list.
//!
//! - **Changes.** One second after a host publishes or withdraws its offer, one of the hosts in the current
//!   list proposes a new host list. The hosts take turns to propose, in the order in which they are listed. A
//!   host takes its turn only if it can reach at least half of the listed hosts.
//! - **Leaving.** A host that leaves or is drained removes itself from the list without that delay. It also
//!   removes the hosts that do not respond within half a second, unless they are the majority.
//! - **Partitions.** The hosts that take turns also rewrite the unchanged list periodically, as a heartbeat.
//!   Any other host may propose a list only after the heartbeat has stopped for two lease durations. This
//!   applies to unlisted hosts, and to listed hosts on the minority side of a partition. This rule keeps the
//!   two sides of a partition from repeatedly taking slots from each other. It does not apply if all listed
//!   hosts are known to have left or restarted.

use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use actix_memberlist::internal::panic_error;
use actix_memberlist::{MemberState, View};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::time::timeout;

use super::lease::{CallStart, Lease, PeerView, Renewal};
use super::row::{Fencing, LeaseStoreResponse, PlacementRow};
use super::successors::Successors;
use super::token::FencingToken;
use crate::keyed::clock;
use crate::keyed::reporting::reporter::Reporter;
use crate::keyed::turns::LeaseStoreCall;
use crate::placement::hashing::HostId;
use crate::placement::offers::{Hosting, Hosts};
use crate::placement::versions::{Offer, Placement};
use crate::singleton::join_gate::JoinGate;

/// The state of a host in fenced placement.
pub(crate) struct ByLease {
    pub(crate) lease: Lease,
    row: PlacementRow,
    next_read: Instant,
    /// The highest lease store version that a peer has reported. If a lease store read returns an older
    /// version, the host resets this field to 0 and repeats the read.
    highest_peer_version: u64,
    is_proposing: bool,
    /// Whether this host proposed the current host list, and must therefore notify the other hosts of it.
    pub(crate) is_list_author: bool,
    /// Whether this host's copy of the placement may be stale. This is the case from a failed write to the
    /// lease store until the next read.
    may_be_stale: bool,
    /// The number of actors that this host has started since the lease store version last changed.
    actor_starts: u64,
    /// An explanation of why the host has no lease, used in errors and logs.
    pub(crate) problem: String,
    last_expiry_check: Instant,
    /// The longest gap between two checks for expiry since the last lease renewal.
    longest_block: Duration,
    pub(crate) join_gate: JoinGate,
    pub(crate) successors: Successors,
}

impl ByLease {
    pub(crate) fn new(fencing: Fencing, hosting: Hosting, name: &str, now: Instant) -> Self {
        Self {
            lease: Lease::new(fencing.lease, hosting.rule(), now),
            row: PlacementRow::new(fencing, hosting, name),
            next_read: now,
            highest_peer_version: 0,
            is_proposing: false,
            is_list_author: false,
            may_be_stale: false,
            actor_starts: 0,
            problem: "the lease store has not answered yet".into(),
            last_expiry_check: now,
            longest_block: Duration::ZERO,
            join_gate: JoinGate::default(),
            successors: Successors::default(),
        }
    }

    /// Schedules a read of the lease store, unless an earlier read is scheduled.
    pub(crate) fn read_at(&mut self, time: Instant) {
        self.next_read = self.next_read.min(time);
    }

    /// Schedules an immediate read of the lease store if `version`, the lease store version reported by a
    /// peer, is newer than any version this host knows of.
    pub(crate) fn learn_version(&mut self, version: u64, now: Instant) {
        if version > self.highest_peer_version.max(self.lease.version) {
            self.highest_peer_version = version;
            self.read_at(now);
        }
    }

    /// Returns whether peers may still be waiting for this host to release its slots.
    ///
    /// A host confirms the release by writing to the lease store. A host that has lost its lease cannot write
    /// that confirmation, so this method then returns `false`.
    pub(crate) fn may_be_awaited(&self, local_host: &HostId) -> bool {
        self.lease.end.is_some() && self.lease.placement.waits_for(local_host)
    }

    /// Returns the fencing token for the next actor that this host starts.
    pub(crate) fn next_token(&mut self) -> Option<FencingToken> {
        self.actor_starts += 1;
        FencingToken::new(self.lease.version, self.actor_starts)
    }

    /// Ends the lease if it has expired, and returns whether it has just done so.
    ///
    /// Also measures the gaps between its calls. After a long gap, `problem` blames a blocked thread for the expiry.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        let since_last_check = now.saturating_duration_since(self.last_expiry_check);
        self.longest_block = self.longest_block.max(since_last_check);
        self.last_expiry_check = now;

        let has_expired = self.lease.expire(now);
        if has_expired && self.longest_block > self.lease.length / 3 {
            self.problem = format!(
                "the actors' thread was blocked, or the process was paused, for {:.1?}",
                self.longest_block
            );
        }
        has_expired
    }

    /// Returns when the host must check its lease again.
    pub(crate) fn next_check(&self, now: Instant) -> Instant {
        let periodic_check = now + self.lease.length / 20;
        let next_check = self.next_read.min(periodic_check);
        match self.lease.next_change() {
            Some(next_change) => next_check.min(next_change),
            None => next_check,
        }
    }

    pub(crate) fn read_if_due(&mut self, now: Instant) -> Option<impl Future<Output = FinishedCall> + use<>> {
        if now < self.next_read {
            return None;
        }

        // Repeat the read at short intervals until one succeeds.
        let has_lease = self.lease.end.is_some();
        let retry_interval = if has_lease { self.lease.length / 10 } else { self.lease.length / 5 };
        self.next_read = now + retry_interval;
        Some(self.call(self.row.read(), CallKind::Read))
    }

    pub(crate) fn may_propose(&self) -> bool {
        !self.is_proposing && !self.may_be_stale
    }

    pub(crate) fn propose(&mut self, placement: Placement) -> impl Future<Output = FinishedCall> + use<> {
        self.is_proposing = true;
        let write = self.row.propose(self.lease.version, placement);
        self.call(write, CallKind::Proposal)
    }

    /// Runs a lease store call. A panic or a timeout becomes an error in the response.
    fn call(
        &self,
        call: LocalBoxFuture<'static, LeaseStoreResponse>,
        kind: CallKind,
    ) -> impl Future<Output = FinishedCall> + use<> {
        let start = self.lease.start_call(clock::now());
        let limit = self.lease.length;
        let in_flight = LeaseStoreCall::begin();
        async move {
            let _in_flight = in_flight;
            let call = AssertUnwindSafe(call).catch_unwind();
            let response = match timeout(limit, call).await {
                Ok(Ok(response)) => response,
                Ok(Err(panic)) => Err(panic_error(panic)),
                Err(_) => Err(format!("the lease store has not answered within {limit:?}")),
            };
            FinishedCall { start, response, is_proposal: kind == CallKind::Proposal }
        }
    }

    /// Applies the response to a lease store call. Returns `None` if the lease is unchanged.
    pub(crate) fn finish_call(
        &mut self,
        call: FinishedCall,
        reporter: &mut Reporter,
        now: Instant,
    ) -> Option<LeaseChange> {
        if call.is_proposal {
            self.is_proposing = false;
            // `record_renewal` clears this flag again if the write has succeeded.
            self.may_be_stale = true;
        }

        let (version, placement) = match call.response {
            Ok(Some(row)) => row,
            // Another host has won the compare-and-swap.
            Ok(None) => {
                self.read_at(now);
                return None;
            }
            Err(error) => {
                self.problem = error;
                reporter.stats.register_errors += 1;
                reporter.warn("lease store call failed", &self.problem);
                return None;
            }
        };

        let known_version = self.lease.version;
        let had_lease = self.lease.end.is_some();
        let has_host_list_changed = !placement.has_hosts_of(&self.lease.placement);
        match self.lease.renew(call.start, version, placement, now) {
            Renewal::Late => None,
            Renewal::WentBack => {
                self.problem = format!(
                    "the lease store has lost writes: its number went back from {known_version} to {version}"
                );
                reporter.stats.register_errors += 1;
                reporter.warn("the lease store cannot be used until its number is raised", &self.problem);
                had_lease.then_some(LeaseChange::Lost)
            }
            Renewal::Granted => {
                self.record_renewal(known_version, now);
                Some(LeaseChange::Renewed { has_host_list_changed, is_newer: version > known_version })
            }
        }
    }

    fn record_renewal(&mut self, previous_version: u64, now: Instant) {
        // The next renewal begins while two thirds of the lease remain.
        self.next_read = self.lease.end.map_or(now, |end| end - self.lease.length * 2 / 3);

        // If the read was already in flight when a peer reported a newer lease store version, the read may have
        // missed that version, so read again.
        if self.highest_peer_version > self.lease.version {
            self.highest_peer_version = 0;
            self.next_read = now;
        }

        if self.lease.version != previous_version {
            self.actor_starts = 0;
        }
        self.may_be_stale = false;
        self.longest_block = Duration::ZERO;
        // This explanation applies if the new lease expires without any failed call.
        self.problem = "the lease store has not answered in time".into();
    }
}

#[derive(PartialEq, Eq)]
enum CallKind {
    Read,
    Proposal,
}

/// A call to the lease store, with its response.
pub(crate) struct FinishedCall {
    start: CallStart,
    response: LeaseStoreResponse,
    pub(crate) is_proposal: bool,
}

pub(crate) enum LeaseChange {
    Lost,
    Renewed {
        /// Whether the host list differs from the list that was known before.
        has_host_list_changed: bool,
        /// Whether the lease store version has increased.
        is_newer: bool,
    },
}

/// Summarizes the health of the hosts listed in the placement. A host whose node has left or restarted is not
/// treated as unreachable, because it cannot be on the other side of a partition.
pub(crate) fn peer_view<'a>(
    view: &View,
    placement: &Placement,
    hosts: &'a Hosts,
    is_in_touch: bool,
) -> PeerView<'a> {
    let mut unreachable = 0;
    // The placement is abandoned unless one of its hosts may still be running.
    let mut is_abandoned = true;
    for Offer { host, .. } in placement.listed() {
        let node = host.node();
        match view.get(node.name()) {
            Some(member) if member.state == MemberState::Left => {}
            Some(member) if member.state == MemberState::Alive => {
                let has_restarted = member.id != node;
                if !has_restarted && !hosts.is_replaced(host) {
                    is_abandoned = false;
                }
            }
            _ => {
                unreachable += 1;
                is_abandoned = false;
            }
        }
    }

    PeerView {
        offers: &hosts.offers,
        unreachable,
        is_abandoned,
        is_in_touch,
        is_alone: view.alive_count() == 1,
    }
}
