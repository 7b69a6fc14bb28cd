//! Best-effort placement, in which each host computes which slots it owns from the list of ready hosts in its
//! local registry.

use std::time::{Duration, Instant};

use actix_memberlist::internal::is_presumed_alone;
use actix_memberlist::{Cluster, JoinState};

use super::leaving::ANNOUNCEMENT_TIME;
use super::{Host, Source};
use crate::keyed::fencing::permit::Basis;
use crate::keyed::handoff::slot::PreviousOwner;
use crate::placement::versions::{NumberHistory, Offer, Placement};
use crate::singleton::join_gate::JoinGate;

/// How long after a placement change a slot's previous owner may still be running actors. During this time,
/// the new owner asks the previous owner to release the slot.
const PREVIOUS_OWNER_RETENTION: Duration = Duration::from_secs(30);

/// How long a new host waits before it serves a slot that no other host has handed off to it. The delay lets
/// hosts that start at the same time discover each other.
const SETTLING_TIME: Duration = Duration::from_millis(500);

/// Replaces `SETTLING_TIME` if the host started before its node joined the cluster. The node's first peers
/// may still be joining too, and may not know the other hosts yet. This delay is therefore longer.
const LATE_JOIN_SETTLING_TIME: Duration = Duration::from_secs(3);

/// How long a new host waits before it takes slots from other hosts. The delay is needed because a peer
/// cannot send requests to the host until it has learned about the host's node.
const OFFER_DELAY: Duration = Duration::from_secs(1);

/// The state of a host in best-effort placement. Each host counts its placement versions independently, so
/// version numbers cannot be compared between hosts.
pub(super) struct ByView {
    number: u64,
    pub(super) placement: Placement,
    seen: NumberHistory,
    /// When the host started, or when its node joined the cluster if that is later.
    started: Instant,
    join_gate: JoinGate,
    /// The time by which peers are assumed to know that this host has withdrawn its offer.
    pub(super) announced: Option<Instant>,
    /// The end of a new host's startup delay. Until then, the host serves only the slots that another host
    /// has handed off to it.
    settles: Instant,
    /// Whether the node had not yet joined the cluster when the host last checked.
    pub(super) is_detached: bool,
    /// Whether the node has become ready without a peer, because its seeds were gone or by a bootstrap. A cluster may
    /// still be running, and its states must then win.
    pub(super) is_presumed_alone: bool,
}

impl ByView {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            number: 0,
            placement: Placement::default(),
            seen: NumberHistory::default(),
            started: now,
            join_gate: JoinGate::default(),
            announced: None,
            settles: now + SETTLING_TIME,
            is_detached: false,
            is_presumed_alone: false,
        }
    }

    /// Returns whether this host joined so recently that it may not know all previous owners of its slots.
    pub(super) fn is_new(&self, now: Instant) -> bool {
        self.is_detached || now < self.settles + PREVIOUS_OWNER_RETENTION
    }
}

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
        let oldest = by_view.seen.passed(now);
        if !by_view.placement.lists_exactly(&offers) {
            by_view.number += 1;
            by_view.placement = by_view.placement.next(by_view.number, &offers, oldest);
            by_view.seen.note(by_view.number, now + PREVIOUS_OWNER_RETENTION);
            self.slots.apply(by_view.number, &by_view.placement, by_view.is_new(now), now);
            self.handoffs.start_over();
        }
        let settles = by_view.settles;
        if !self.inner.is_up_to_date() || self.store.is_some() && self.awaits_reunion(node, now) {
            return was_out_of_touch.store(true);
        }
        if was_out_of_touch.take() {
            self.slots.pause_all();
            self.handoffs.start_over();
        }
        self.slots.ask_all(&self.hosts.all);
        let view = node.view();
        self.slots.forget_previous_owners(|PreviousOwner { period, grace_until, is_precaution }| {
            if *is_precaution && grace_until.is_some_and(|until| until <= now) {
                return true;
            }
            let id = period.host.node();
            match view.get(id.name()).filter(|member| member.id == id) {
                Some(member) => member.state.is_gone(),
                None => grace_until.is_none_or(|until| until <= now),
            }
        });
        let is_settled = *self.inner.complete.borrow() && (settles <= now || view.alive_count() == 1);
        self.slots.open_ready(is_settled, now);
        if now < settles {
            self.advance_at(settles);
        }
    }

    fn awaits_reunion(&mut self, node: &Cluster, now: Instant) -> bool {
        let knows_all_hosts = self.partitions.has_returned(&self.inner.node) && self.knows_all_hosts();
        self.partitions.awaits_reunion(node, knows_all_hosts, now)
    }

    /// Updates this host's offer. A host that has not joined publishes no offer, and therefore opens no slot.
    fn follow_join(&mut self, node: &Cluster, now: Instant) {
        let had_offer = self.has_offer();
        let Source::View(by_view) = &mut self.source else { return };
        let state = node.join_state();
        let was_detached = std::mem::replace(&mut by_view.is_detached, !state.is_ready());
        let has_found_peers = by_view.is_presumed_alone && state == JoinState::Joined;
        // The flag lasts until this host has seen the join, which may happen between two reads.
        by_view.is_presumed_alone =
            state != JoinState::Joined && (by_view.is_presumed_alone || is_presumed_alone(node));
        if was_detached && state.is_ready() || has_found_peers {
            (by_view.started, by_view.settles) = (now, now + LATE_JOIN_SETTLING_TIME);
            self.slots.reconsider_unused(&[], false, now);
            // This host has served keys alone, which the cluster may have served too.
            if had_offer {
                self.permit.doubt();
            }
        }
        let is_known = by_view.started + OFFER_DELAY <= now || self.hosts.offers.is_empty();
        let may_offer = had_offer || by_view.join_gate.is_open(node, &self.settings.name) && is_known;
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
