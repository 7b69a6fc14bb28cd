//! The host's periodic work with best-effort placement, in which each node derives the placement from its own view.
//!
//! The slots are divided among the hosts with offers. A host that has been out of touch with its peers may have been
//! replaced. Its permit to run actors is then suspended until the peers have confirmed its slots.

use std::time::{Duration, Instant};

use actix_memberlist::Cluster;
use actix_memberlist::internal::{is_barred_from_work, with_view};
use crossbeam_utils::atomic::AtomicCell;

use super::{Host, PlacementSource};
use crate::keyed::fencing::permit::Basis;
use crate::keyed::handoff::by_view::forget_gone_owners;
use crate::keyed::handoff::leaving::ANNOUNCEMENT_TIME;
use crate::placement::versions::Offer;

/// The lease duration in an offer. Best-effort placement has no leases.
const NO_LEASE: Duration = Duration::ZERO;

impl Host {
    /// Recomputes the placement if the set of ready hosts has changed, and opens the slots that no other host
    /// can still own.
    pub(super) fn update_best_effort_placement(&mut self, node: &Cluster, now: Instant) {
        // The clone keeps `was_out_of_touch` from borrowing the host.
        let permit = self.permit.clone();
        let Basis::View { was_out_of_touch, .. } = &permit.basis else { return };
        self.update_offer_after_join(node, now);
        with_view(node, |view| self.partitions.follow(view, now));

        let offers = self.effective_offers(now);
        let PlacementSource::View(by_view) = &mut self.source else { return };
        let has_placement_changed = by_view.update(&offers, &mut self.slots, now);
        if has_placement_changed {
            self.handoffs.restart();
        }
        let startup_delay_end = by_view.startup_delay_end;

        // A host that is out of touch cannot tell which previous owners are gone, so it opens no slot.
        let is_out_of_touch = !self.registry.is_up_to_date() || self.awaits_stores_after_partition(node, now);
        if is_out_of_touch {
            was_out_of_touch.store(true);
            return;
        }
        let view = node.view();
        self.pause_slots_after_lost_contact(was_out_of_touch, view.local().incarnation);

        self.slots.wait_for_all(&self.hosts.all);
        forget_gone_owners(&mut self.slots, &view, now);

        // The startup delay lets hosts that start together discover each other.
        let knows_all_owners =
            self.has_synced_registry() && (startup_delay_end <= now || view.alive_count() == 1);
        if !self.refuses_handed_states {
            self.slots.open_ready(knows_all_owners);
        }
        if now < startup_delay_end {
            self.timer.advance_at(startup_delay_end);
        }
    }

    /// Updates this host's offer. A host that has not joined publishes no offer, and therefore opens no slot.
    fn update_offer_after_join(&mut self, node: &Cluster, now: Instant) {
        let had_offer = self.has_offer();
        let PlacementSource::View(by_view) = &mut self.source else { return };

        let has_just_joined = by_view.follow_join(node, now);
        if has_just_joined {
            // The peers may own the slots in which this host has not run an actor, so those slots wait again.
            let discovered_hosts = &[];
            let is_precaution = false;
            self.slots.reconsider_unused(discovered_hosts, is_precaution, now);

            // This host has served keys alone, which the cluster may have served too.
            if had_offer {
                self.permit.require_confirmation();
            }
        }

        // An existing offer skips `by_view.may_offer`, unless the node must give up its work.
        let keeps_offer = had_offer && !(by_view.is_detached && is_barred_from_work(node));
        if keeps_offer || by_view.may_offer(node, &self.settings.name, &self.hosts, now) {
            self.offer_if_allowed(NO_LEASE);
        } else {
            self.withdraw_offer();
        }

        // Peers need some time to learn that the offer was withdrawn.
        let has_offer = self.has_offer();
        if let PlacementSource::View(by_view) = &mut self.source
            && had_offer != has_offer
        {
            by_view.withdrawal_known_at = if has_offer { None } else { Some(now + ANNOUNCEMENT_TIME) };
        }
    }

    /// Returns the hosts that are ready to own slots.
    ///
    /// Peers do not take over the slots of this host until they learn that it has withdrawn its offer. Until
    /// then, the host still includes itself in the result, and schedules the update that removes it.
    fn effective_offers(&mut self, now: Instant) -> Vec<Offer> {
        let mut offers = self.hosts.offers.clone();
        let PlacementSource::View(by_view) = &self.source else { return offers };
        let Some(mut withdrawal_known_at) = by_view.withdrawal_known_at else { return offers };
        if let Some(leaving) = &self.leaving {
            withdrawal_known_at = withdrawal_known_at.min(leaving.withdrawal_known_at);
        }

        let has_other_hosts = self.hosts.all.len() > 1;
        if now < withdrawal_known_at && has_other_hosts {
            offers.push(Offer { host: self.slots.local_host.clone(), lease: NO_LEASE });
            offers.sort();
            self.timer.advance_at(withdrawal_known_at);
        }
        offers
    }

    /// Returns whether this host has returned from a partition, and may not know the other side's stores of kept
    /// states yet.
    fn awaits_stores_after_partition(&mut self, node: &Cluster, now: Instant) -> bool {
        if !self.keeps_state() {
            return false;
        }
        let knows_all_hosts = self.partitions.has_returned(&self.registry.node) && self.knows_all_hosts();
        self.partitions.awaits_reunion(node, knows_all_hosts, now)
    }

    /// If the host has just regained contact, pauses its slots until its peers have confirmed them.
    fn pause_slots_after_lost_contact(&mut self, was_out_of_touch: &AtomicCell<bool>, incarnation: u32) {
        let PlacementSource::View(by_view) = &mut self.source else { return };
        // A node that was declared dead returns with a higher incarnation.
        let may_have_failed_over = incarnation != by_view.incarnation;
        by_view.incarnation = incarnation;
        if !was_out_of_touch.load() {
            return;
        }

        self.slots.pause_all();
        self.handoffs.restart();

        // Actors on other threads must see their own flags before the permit lets them run.
        for activation in self.keys.activations() {
            activation.record_regained_contact(may_have_failed_over);
        }
        was_out_of_touch.store(false);

        // Stopping actors do not wait for their slots to be confirmed.
        for activation in self.keys.activations().filter(|activation| activation.is_stopping()) {
            activation.wake();
        }
    }
}
