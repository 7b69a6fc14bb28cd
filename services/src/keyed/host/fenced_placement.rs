//! The host's periodic work with fenced placement, in which the lease store lists the hosts that own slots.
//!
//! Each successful read of the lease store renews the host's lease, which permits the host to run actors. A host with a
//! lease publishes an offer. It also *proposes* changes, by writing a new placement to the lease store.

use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::Cluster;
use actix_memberlist::internal::is_barred_from_work;

use super::{Host, PlacementSource};
use crate::keyed::clock;
use crate::keyed::fencing::by_lease::{FinishedCall, LeaseChange, peer_view};
use crate::keyed::fencing::lease::Lease;
use crate::keyed::fencing::permit::Basis;
use crate::keyed::handoff::leaving::Leaving;
use crate::keyed::handoff::messages::Release;
use crate::placement::hashing::HostId;
use crate::placement::offers::Hosts;
use crate::placement::versions::Placement;

impl Host {
    /// Performs the periodic work of fenced placement:
    ///
    /// - Ends the lease if it has expired.
    /// - Opens the slots that no other host can still own.
    /// - Reads or writes the lease store when that is due.
    pub(super) fn update_fenced_placement(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        self.expire_lease(now, ctx);
        self.forget_finished_owners(now);
        let has_joined = self.check_joined(node);
        let PlacementSource::Lease(by_lease) = &mut self.source else { return };

        // The lease store lists every host that may own a slot, so there is no unknown host to wait for.
        let knows_all_owners = true;
        if !self.refuses_handed_states {
            self.slots.open_ready(knows_all_owners);
        }

        if let Some(read) = by_lease.read_if_due(now) {
            Self::spawn_call(read, ctx);
        }
        let has_lease = by_lease.lease.end.is_some();
        let lease_duration = by_lease.lease.length;
        let next_check = by_lease.next_check(now);
        self.timer.advance_at(next_check);

        if has_lease && has_joined {
            self.offer_if_allowed(lease_duration);
        } else {
            self.withdraw_offer();
        }
        if has_lease {
            self.propose_placement(node, now, ctx);
        }
    }

    /// Stops waiting for the previous owners that have released their slots in the lease store, or whose leases
    /// have expired.
    fn forget_finished_owners(&mut self, now: Instant) {
        let PlacementSource::Lease(by_lease) = &mut self.source else { return };
        let oldest_leased_version = by_lease.lease.oldest_in_use(now);

        let placement = &by_lease.lease.placement;
        self.slots.forget_previous_owners(|owner| {
            let has_lease_expired = owner.period.until <= oldest_leased_version;
            placement.is_released(&owner.period)
                || (has_lease_expired && !self.handoffs.is_transferring(&owner.period.host, now))
        });
    }

    /// Returns whether the node's join has progressed far enough for this host to make an offer.
    fn check_joined(&mut self, node: &Cluster) -> bool {
        let PlacementSource::Lease(by_lease) = &mut self.source else { return false };
        self.leaving.is_some() || by_lease.join_gate.is_open(node, &self.settings.name)
    }

    /// Notifies the hosts that were still unknown when this host changed the host list. They may have read the
    /// previous list, and would then redirect requests to a host that is about to stop.
    pub(super) fn notify_new_hosts(&mut self, previous: &Hosts) {
        if let PlacementSource::Lease(by_lease) = &self.source
            && by_lease.is_list_author
        {
            let new_hosts = self.hosts.all.iter().filter(|host| previous.all.binary_search(host).is_err());
            self.handoffs.notify(new_hosts.cloned());
        }
    }

    /// Gives up all slots if the lease has just expired.
    fn expire_lease(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let PlacementSource::Lease(by_lease) = &mut self.source else { return };
        let has_just_expired = by_lease.expire(now);
        if has_just_expired {
            self.lose_lease(now, ctx);
        }
    }

    fn lose_lease(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let PlacementSource::Lease(by_lease) = &self.source else { return };
        self.reporter.borrow_mut().stats.lost_leases += 1;
        self.warn("lease lost; stopping fenced actors", &by_lease.problem);

        self.slots.lose_all(now);
        self.apply_slot_actions(ctx);
        self.permit_actors_until(None);
    }

    /// Passes the end of the lease to the actors. `None` means that the host has no lease.
    fn permit_actors_until(&self, lease_end: Option<Instant>) {
        if let Basis::Lease { end, .. } = &self.permit.basis {
            end.store(lease_end);
        }
    }

    /// Writes a new placement to the lease store, if this host has a change to propose. The first case that applies
    /// determines the change:
    ///
    /// - A leaving host resigns, as soon as it has a successor or no longer waits for one.
    /// - A host whose node is barred from work, because it has not found its cluster, withdraws.
    /// - A new host that is cut off from a peer resigns. It then records its release, because that peer cannot ask it.
    /// - A host that defers to better replicas resigns, but only if it has a successor.
    /// - Any other host lists the hosts that have offers, when it is its turn.
    fn propose_placement(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let PlacementSource::Lease(by_lease) = &self.source else { return };
        let is_member = true;
        let must_wait =
            |leaving: &Leaving| leaving.awaits_successor(&self.leave_situation(node, is_member), now);
        if !by_lease.may_propose() || self.leaving.as_ref().is_some_and(must_wait) {
            return;
        }

        let is_listed = by_lease.lease.placement.lists(&self.slots.local_host);
        let is_barred = is_listed && is_barred_from_work(node);
        let is_cut_off = self.paths.has_blocked() && self.defers_to_peers();
        let defers_to_peers = is_listed && !is_cut_off && self.defers_to_peers();

        // A host that resigns must first know which of its successors respond.
        let mut unresponsive = Vec::new();
        if defers_to_peers || self.leaving.is_some() {
            let Some(hosts) = self.find_unresponsive_hosts(node, now, ctx) else { return };
            unresponsive = hosts;
        }

        let PlacementSource::Lease(by_lease) = &mut self.source else { return };
        let local_host = &self.slots.local_host;
        let offers = &self.hosts.offers;
        let lease = &mut by_lease.lease;
        let proposal = if let Some(leaving) = &self.leaving {
            let is_drained = leaving.has_stayed_drained(now);
            match lease.resignation(local_host, offers, &unresponsive, is_drained, now) {
                Some(placement) if lists_any_host(&placement) => Some(placement),
                // A slow successor is better than none.
                _ => lease.resignation(local_host, offers, &[], is_drained, now),
            }
        } else if is_barred {
            Some(lease.withdrawal(local_host, now))
        } else if is_cut_off {
            lease.resignation(local_host, offers, &[], self.slots.is_drained(), now).filter(lists_any_host)
        } else if defers_to_peers {
            // Without a successor, this host keeps serving.
            let is_drained = false;
            lease.resignation(local_host, offers, &unresponsive, is_drained, now).filter(lists_any_host)
        } else {
            let is_in_touch = node.is_in_touch() && *self.registry.is_complete.borrow();
            let peer_view = peer_view(&node.view(), &lease.placement, &self.hosts, is_in_touch);
            lease.proposal(local_host, &peer_view, now)
        };

        if let Some(placement) = proposal {
            Self::spawn_call(by_lease.propose(placement), ctx);
        }
    }

    /// Returns the hosts that should not get this host's slots. If no recent result exists, pings the hosts and
    /// returns `None` until the pings have ended.
    fn find_unresponsive_hosts(
        &mut self,
        node: &Cluster,
        now: Instant,
        ctx: &mut Context<Self>,
    ) -> Option<Vec<HostId>> {
        let needs_handoff = self.needs_handoff();
        let PlacementSource::Lease(by_lease) = &mut self.source else { return None };
        let local_host = &self.slots.local_host;
        // The pings only protect the states that this host is about to hand off.
        if !needs_handoff || !by_lease.lease.placement.lists(local_host) {
            return Some(Vec::new());
        }
        if let Some(unresponsive) = by_lease.successors.unresponsive(now) {
            return Some(unresponsive);
        }

        let offers = by_lease.lease.placement.listed().chain(&self.hosts.offers);
        let other_hosts = offers.map(|offer| offer.host.clone()).filter(|host| host != local_host).collect();
        // A release request for no slots serves as the ping. A host responds on the thread of its actors.
        let ping = Release { from: local_host.clone(), number: 0, slots: Vec::new(), max_bytes: 0 };
        let deadline = self.leaving.as_ref().and_then(Leaving::ping_deadline);
        let pings = by_lease.successors.ask(node, other_hosts, &ping, deadline, now)?;

        ctx.spawn(pings.into_actor(self).map(|successors, host, ctx| {
            if let PlacementSource::Lease(by_lease) = &mut host.source {
                by_lease.successors = successors;
            }
            host.advance(ctx);
        }));
        None
    }

    /// Runs a read or a write of the lease store, and applies its result.
    fn spawn_call(call: impl Future<Output = FinishedCall> + 'static, ctx: &mut Context<Self>) {
        ctx.spawn(fut::wrap_future(call).map(|call, host: &mut Self, ctx| {
            host.finish_call(call, ctx);
            host.advance(ctx);
        }));
    }

    /// Applies the response to a lease store call: renews or ends the lease, moves the slots, and notifies peers.
    fn finish_call(&mut self, call: FinishedCall, ctx: &mut Context<Self>) {
        // A renewal must not hide that the previous lease has expired in the meantime.
        let now = clock::now();
        self.expire_lease(now, ctx);

        let PlacementSource::Lease(by_lease) = &mut self.source else { return };
        let is_proposal = call.is_proposal;
        let Some(change) = by_lease.finish_call(call, &mut self.reporter.borrow_mut(), now) else { return };
        let (has_host_list_changed, is_newer) = match change {
            LeaseChange::Renewed { has_host_list_changed, is_newer } => (has_host_list_changed, is_newer),
            LeaseChange::Lost => return self.lose_lease(now, ctx),
        };

        let Lease { version, ref placement, end: lease_end, .. } = by_lease.lease;
        if has_host_list_changed {
            by_lease.is_list_author = is_proposal;
            // The placement names the previous owners, so even a new host need not ask all hosts.
            let waits_for_all_hosts = false;
            self.slots.apply(version, placement, waits_for_all_hosts, now);
        } else {
            self.slots.renew(version, placement, now);
        }

        // Stop the actors of moved slots first, so that the old lease limits their stop time.
        self.apply_slot_actions(ctx);
        self.permit_actors_until(lease_end);

        if has_host_list_changed {
            self.handoffs.restart();
            if is_proposal {
                self.handoffs.notify(self.hosts.all.iter().cloned());
            }
        } else if is_newer {
            // Release requests that named the newer version can now be met, so their senders should ask again.
            self.handoffs.notify_waiting_hosts();
        }
    }
}

fn lists_any_host(placement: &Placement) -> bool {
    placement.listed().next().is_some()
}
