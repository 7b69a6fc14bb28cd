//! Fenced placement: the host reads its slots from the lease store, and takes turns with other hosts to
//! propose changes.

use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::internal::panic_error;
use actix_memberlist::{Cluster, JoinError, MemberState, View};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::time::timeout;

use super::successors::Successors;
use super::{Host, Source};
use crate::keyed::clock;
use crate::keyed::fencing::lease::{CallStart, Lease, PeerView, Renewal};
use crate::keyed::fencing::permit::Basis;
use crate::keyed::fencing::row::{Fencing, LeaseStoreResponse, PlacementRow};
use crate::keyed::fencing::token::FencingToken;
use crate::keyed::reporting::loss::Loss;
use crate::keyed::turns::LeaseStoreCall;
use crate::placement::hashing::HostId;
use crate::placement::offers::{Hosting, Hosts};
use crate::placement::versions::{Offer, Placement};
use crate::singleton::join_gate::{JoinGate, refusal};

/// The state of a host in fenced placement.
pub(super) struct ByLease {
    pub(super) lease: Lease,
    row: PlacementRow,
    next_read: Instant,
    /// The highest lease store version that a peer has reported. If a lease store read returns an older
    /// version, the host resets this field to 0 and repeats the read.
    peers_number: u64,
    is_proposing: bool,
    /// Whether this host's copy of the placement may be stale. This is the case from a failed write to the
    /// lease store until the next read.
    is_behind: bool,
    /// The number of actors that this host has started since the lease store version last changed.
    starts: u64,
    /// An explanation of why the host has no lease, used in errors and logs.
    pub(super) problem: String,
    /// When the host last checked its lease for expiry. `longest_block` holds the longest gap between two
    /// such checks since the last lease renewal.
    last_turn: Instant,
    longest_block: Duration,
    join_gate: JoinGate,
    pub(super) successors: Successors,
}

impl ByLease {
    pub(super) fn new(fencing: Fencing, hosting: Hosting, name: &str, now: Instant) -> Self {
        Self {
            lease: Lease::new(fencing.lease, hosting.rule(), now),
            row: PlacementRow::new(fencing, hosting, name),
            next_read: now,
            peers_number: 0,
            is_proposing: false,
            is_behind: false,
            starts: 0,
            problem: "the lease store has not answered yet".into(),
            last_turn: now,
            longest_block: Duration::ZERO,
            join_gate: JoinGate::default(),
            successors: Successors::default(),
        }
    }

    pub(super) fn read_at(&mut self, at: Instant) {
        self.next_read = self.next_read.min(at);
    }

    /// Schedules an immediate read of the lease store if `number`, the lease store version reported by a
    /// peer, is newer than any version this host knows of.
    pub(super) fn learn_number(&mut self, number: u64, now: Instant) {
        if number > self.peers_number.max(self.lease.number) {
            self.peers_number = number;
            self.read_at(now);
        }
    }

    /// Returns whether peers may still be waiting for this host to release its slots.
    ///
    /// A host confirms the release by writing to the lease store. A host that has lost its lease cannot write
    /// that confirmation, so this method then returns `false`.
    pub(super) fn may_be_awaited(&self, me: &HostId) -> bool {
        self.lease.end.is_some() && self.lease.placement.waits_for(me)
    }

    /// Returns the fencing token for the next actor that this host starts.
    pub(super) fn next_token(&mut self) -> Option<FencingToken> {
        self.starts += 1;
        FencingToken::new(self.lease.number, self.starts)
    }
}

/// Summarizes the health of the hosts listed in the placement. A host whose node has left or restarted is not
/// treated as unreachable, because it cannot be on the other side of a partition.
fn peer_view<'a>(view: &View, placement: &Placement, hosts: &'a Hosts, is_in_touch: bool) -> PeerView<'a> {
    let (mut unreachable, mut is_abandoned) = (0, true);
    for Offer { host, .. } in placement.listed() {
        let node = host.node();
        match view.get(node.name()).map(|member| (member.state, member.id == node)) {
            Some((MemberState::Left, _) | (MemberState::Alive, false)) => {}
            Some((MemberState::Alive, true)) if hosts.is_replaced(host) => {}
            Some((MemberState::Alive, true)) => is_abandoned = false,
            _ => (unreachable, is_abandoned) = (unreachable + 1, false),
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

impl Host {
    /// Performs the periodic work of fenced placement:
    ///
    /// - Ends the lease if it has expired.
    /// - Opens the slots that no other host can still own.
    /// - Reads or writes the lease store when that is due.
    pub(super) fn follow_lease_store(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        self.expire_lease(now, ctx);
        let Source::Lease(by_lease) = &mut self.source else { return };
        let (lease, has_lease) = (by_lease.lease.length, by_lease.lease.end.is_some());
        let oldest = by_lease.lease.oldest(now);
        let placement = &by_lease.lease.placement;
        for slot in self.slots.unless_settled_mut() {
            slot.forget_released(|period| placement.is_released(period));
        }
        self.slots.forget_previous_owners(|owner| {
            owner.period.until <= oldest && !self.handoffs.is_transferring(&owner.period.host, now)
        });
        // If the cluster refused to let this node join, a running node may have the same name. This host
        // would then treat that node's slots as abandoned.
        let has_joined = match self.settings.hosting {
            Hosting::Job => self.leaving.is_some() || by_lease.join_gate.is_open(node, &self.settings.name),
            _ => match refusal(&node.join_state()) {
                Some(error @ JoinError::Refused(_)) => {
                    self.reporter
                        .borrow_mut()
                        .warn("not hosting keyed actors while the cluster refuses this node", error);
                    false
                }
                _ => true,
            },
        };
        self.slots.open_ready(true, now);
        let read = (by_lease.next_read <= now).then(|| {
            // Repeat the read at short intervals until one succeeds.
            by_lease.next_read = now + lease / if has_lease { 10 } else { 5 };
            by_lease.row.read()
        });
        let next = by_lease.lease.next_change().into_iter().fold(by_lease.next_read, Instant::min);
        self.advance_at(next.min(now + lease / 20));
        if let Some(read) = read {
            self.call(read, false, ctx);
        }
        self.set_offer((has_lease && has_joined).then_some(lease));
        if has_lease {
            self.propose(node, now, ctx);
        }
    }

    fn expire_lease(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let Source::Lease(by_lease) = &mut self.source else { return };
        let blocked = now.saturating_duration_since(std::mem::replace(&mut by_lease.last_turn, now));
        by_lease.longest_block = by_lease.longest_block.max(blocked);
        if by_lease.lease.expire(now) {
            let blocked = by_lease.longest_block;
            if blocked > by_lease.lease.length / 3 {
                by_lease.problem =
                    format!("the actors' thread was blocked, or the process was paused, for {blocked:.1?}");
            }
            self.lose_lease(now, ctx);
        }
    }

    fn lose_lease(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let Source::Lease(by_lease) = &self.source else { return };
        let problem = by_lease.problem.clone();
        self.reporter.borrow_mut().stats.lost_leases += 1;
        self.warn("lease lost; stopping fenced actors", &problem);
        self.slots.lose_all(Loss::LostLease, now);
        self.take_steps(ctx);
        self.set_lease_end(None);
    }

    fn set_lease_end(&self, end: Option<Instant>) {
        if let Basis::Lease { end: permit, .. } = &self.permit.basis {
            permit.store(end);
        }
    }

    fn propose(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let Source::Lease(by_lease) = &self.source else { return };
        if by_lease.is_proposing || by_lease.is_behind || self.awaits_successor(now) {
            return;
        }
        let gives_way = self.gives_way() && by_lease.lease.placement.lists(&self.slots.me);
        let resigns = gives_way || self.leaving.is_some();
        let Some(unresponsive) =
            (if resigns { self.unresponsive_hosts(node, now, ctx) } else { Some(Vec::new()) })
        else {
            return;
        };
        let Source::Lease(by_lease) = &mut self.source else { return };
        let (me, offers, lease) = (&self.slots.me, &self.hosts.offers, &mut by_lease.lease);
        let has_successor = |next: &Placement| next.listed().next().is_some();
        let proposal = match &self.leaving {
            Some(leaving) => {
                let mut resign =
                    |skipped| lease.resignation(me, offers, skipped, leaving.is_drained(now), now);
                // A slow successor is better than none.
                resign(&unresponsive).filter(has_successor).or_else(|| resign(&[]))
            }
            // Without a successor, this host keeps serving.
            None if gives_way => {
                lease.resignation(me, offers, &unresponsive, false, now).filter(has_successor)
            }
            None => {
                let is_in_touch = node.is_in_touch() && *self.inner.complete.borrow();
                let peer_view = peer_view(&node.view(), &lease.placement, &self.hosts, is_in_touch);
                lease.proposal(me, &peer_view, now)
            }
        };
        if let Some(placement) = proposal {
            by_lease.is_proposing = true;
            let call = by_lease.row.propose(by_lease.lease.number, placement);
            self.call(call, true, ctx);
        }
    }

    fn call(
        &mut self,
        call: LocalBoxFuture<'static, LeaseStoreResponse>,
        is_proposal: bool,
        ctx: &mut Context<Self>,
    ) {
        let Source::Lease(by_lease) = &self.source else { return };
        let (asked, limit) = (by_lease.lease.ask(clock::now()), by_lease.lease.length);
        let in_flight = LeaseStoreCall::begin();
        let answered = async move {
            let _in_flight = in_flight;
            match timeout(limit, AssertUnwindSafe(call).catch_unwind()).await {
                Ok(answered) => answered.unwrap_or_else(|panic| Err(panic_error(panic))),
                Err(_) => Err(format!("the lease store has not answered within {limit:?}")),
            }
        };
        ctx.spawn(answered.into_actor(self).map(move |answered, host, ctx| {
            host.answered(asked, answered, is_proposal, ctx);
            host.advance(ctx);
        }));
    }

    fn answered(
        &mut self,
        asked: CallStart,
        answered: LeaseStoreResponse,
        is_proposal: bool,
        ctx: &mut Context<Self>,
    ) {
        let now = clock::now();
        self.expire_lease(now, ctx);
        let Source::Lease(by_lease) = &mut self.source else { return };
        if is_proposal {
            (by_lease.is_proposing, by_lease.is_behind) = (false, true);
        }
        let (number, placement) = match answered {
            Ok(Some(found)) => found,
            Ok(None) => return by_lease.read_at(now),
            Err(why) => {
                by_lease.problem.clone_from(&why);
                self.reporter.borrow_mut().stats.register_errors += 1;
                return self.warn("lease store call failed", &why);
            }
        };
        let lease = &mut by_lease.lease;
        let (known, had_lease) = (lease.number, lease.end.is_some());
        let has_changed = !placement.has_hosts_of(&lease.placement);
        match lease.answered(asked, number, placement, now) {
            Renewal::Late => {}
            Renewal::WentBack => {
                by_lease.problem =
                    format!("the lease store has lost writes: its number went back from {known} to {number}");
                self.reporter.borrow_mut().stats.register_errors += 1;
                let problem = by_lease.problem.clone();
                self.warn("the lease store cannot be used until its number is raised", &problem);
                if had_lease {
                    self.lose_lease(now, ctx);
                }
            }
            Renewal::Granted => {
                let end = lease.end;
                by_lease.next_read = end.map_or(now, |end| end - lease.length * 2 / 3);
                // If the read was already in flight when a peer reported a newer lease store version, the
                // read may have missed that version, so read again.
                if by_lease.peers_number > number && std::mem::take(&mut by_lease.peers_number) > 0 {
                    by_lease.next_read = now;
                }
                (by_lease.is_behind, by_lease.longest_block) = (false, Duration::ZERO);
                by_lease.starts *= u64::from(number == known);
                by_lease.problem = "the lease store has not answered in time".into();
                if has_changed {
                    self.slots.apply(number, &lease.placement, false, now);
                } else {
                    self.slots.renew(number, &lease.placement, now);
                }
                // Stop the actors of moved slots first, so that the old lease limits their stop time.
                self.take_steps(ctx);
                self.set_lease_end(end);
                if has_changed {
                    self.handoffs.start_over();
                    if is_proposal {
                        self.handoffs.notify(self.hosts.all.iter().cloned());
                    }
                } else if number > known {
                    self.handoffs.has_more();
                }
            }
        }
    }
}
