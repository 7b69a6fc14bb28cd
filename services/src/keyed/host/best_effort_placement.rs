//! Connects best-effort placement with the host's offer, permit and slots.

use std::time::{Duration, Instant};

use actix_memberlist::Cluster;
use actix_memberlist::internal::is_barred_from_work;
use crossbeam_utils::atomic::AtomicCell;

use super::{Host, Source};
use crate::keyed::fencing::permit::Basis;
use crate::keyed::handoff::by_view::{ByView, forget_gone_owners};
use crate::keyed::handoff::leaving::ANNOUNCEMENT_TIME;
use crate::placement::versions::Offer;

impl Host {
    /// Recomputes the placement if the set of ready hosts has changed, and opens the slots that no other host
    /// can still own.
    pub(super) fn follow_view(&mut self, node: &Cluster, now: Instant) {
        let permit = self.permit.clone();
        let Basis::View { was_out_of_touch, .. } = &permit.basis else { return };
        self.follow_join(node, now);
        node.with_view(|view| self.partitions.follow(view, now));
        let offers = self.offers_by_view(now);
        let Source::View(by_view) = &mut self.source else { return };
        if by_view.update(&offers, &mut self.slots, now) {
            self.handoffs.start_over();
        }
        let settles = by_view.settles;
        if !self.inner.is_up_to_date() || self.backups.is_some() && self.awaits_reunion(node, now) {
            return was_out_of_touch.store(true);
        }

        let view = node.view();
        self.follow_contact(was_out_of_touch, view.local().incarnation);
        self.slots.ask_all(&self.hosts.all);
        forget_gone_owners(&mut self.slots, &view, now);
        let is_settled = *self.inner.complete.borrow() && (settles <= now || view.alive_count() == 1);
        self.slots.open_ready(is_settled, now);
        if now < settles {
            self.advance_at(settles);
        }
    }

    /// Pauses the slots of a host that is in contact again, until its peers have confirmed them.
    fn follow_contact(&mut self, was_out_of_touch: &AtomicCell<bool>, incarnation: u32) {
        let Source::View(by_view) = &mut self.source else { return };
        // A node that was declared dead returns with a higher incarnation.
        let may_have_failed_over = std::mem::replace(&mut by_view.incarnation, incarnation) != incarnation;
        if !was_out_of_touch.load() {
            return;
        }

        self.slots.pause_all();
        self.handoffs.start_over();

        // Actors on other threads must see their own flags before the permit lets them run.
        self.keys.activations().for_each(|actor| actor.record_return(may_have_failed_over));
        was_out_of_touch.store(false);
        self.keys.activations().filter(|actor| actor.is_stopping()).for_each(|actor| actor.wake());
    }

    fn awaits_reunion(&mut self, node: &Cluster, now: Instant) -> bool {
        let knows_all_hosts = self.partitions.has_returned(&self.inner.node) && self.knows_all_hosts();
        self.partitions.awaits_reunion(node, knows_all_hosts, now)
    }

    /// Updates this host's offer. A host that has not joined publishes no offer, and therefore opens no slot.
    fn follow_join(&mut self, node: &Cluster, now: Instant) {
        let had_offer = self.has_offer();
        let Source::View(by_view) = &mut self.source else { return };
        if by_view.follow_join(node, now) {
            self.slots.reconsider_unused(&[], false, now);
            // This host has served keys alone, which the cluster may have served too.
            if had_offer {
                self.permit.doubt();
            }
        }
        let keeps_offer = had_offer && !(by_view.is_detached && is_barred_from_work(node));
        let may_offer = keeps_offer || by_view.may_offer(node, &self.settings.name, &self.hosts, now);
        self.set_offer(may_offer.then_some(Duration::ZERO));
        let has_offer = self.has_offer();
        if let Source::View(by_view) = &mut self.source
            && had_offer != has_offer
        {
            by_view.announced = had_offer.then(|| now + ANNOUNCEMENT_TIME);
        }
    }

    /// Returns the hosts that are ready to own slots.
    ///
    /// Peers do not take over the slots of this host until they learn that it has withdrawn its offer. Until
    /// then, the host still includes itself in the result.
    fn offers_by_view(&mut self, now: Instant) -> Vec<Offer> {
        let mut offers = self.hosts.offers.clone();
        let Source::View(ByView { announced: Some(announced), .. }) = self.source else { return offers };
        let announced = self.leaving.as_ref().map_or(announced, |leaving| leaving.announced.min(announced));
        if now < announced && self.hosts.all.len() > 1 {
            offers.push(Offer { host: self.slots.me.clone(), lease: Duration::ZERO });
            offers.sort();
            self.advance_at(announced);
        }
        offers
    }
}
