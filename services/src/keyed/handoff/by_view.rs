//! Best-effort placement, in which each host computes which slots it owns from the offers in its local registry.
//!
//! The new owner of a slot waits until each previous owner has either released the slot or been declared
//! dead.
//!
//! If a host loses contact with its peers, the peers may take over its slots. The host therefore stops
//! polling its actors. When contact resumes, the host checks with all other hosts before they continue.

use std::time::{Duration, Instant};

use actix_memberlist::discover::JoinState;
use actix_memberlist::internal::{is_barred_from_work, is_presumed_alone};
use actix_memberlist::{Cluster, View};

use super::slot::PreviousOwner;
use super::slots::Slots;
use crate::placement::hashing::HostId;
use crate::placement::offers::Hosts;
use crate::placement::versions::{Offer, Placement, VersionHistory};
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
pub(crate) struct ByView {
    /// The version of `placement`.
    version: u64,
    pub(crate) placement: Placement,
    /// For each recent version, the time at which the owners of all earlier versions are assumed to have stopped.
    versions: VersionHistory,
    /// When the host started, or when its node joined the cluster if that is later.
    started: Instant,
    join_gate: JoinGate,
    /// The time by which peers are assumed to know that this host has withdrawn its offer.
    pub(crate) withdrawal_known_at: Option<Instant>,
    /// The end of a new host's startup delay. Until then, the host serves only the slots that another host
    /// has handed off to it.
    pub(crate) startup_delay_end: Instant,
    /// Whether the node had not yet joined the cluster when the host last checked.
    pub(crate) is_detached: bool,
    /// Whether the node has become ready without a peer, because its seeds were gone or by a bootstrap. A cluster may
    /// still be running, and its states must then win.
    pub(crate) is_presumed_alone: bool,
    /// The incarnation of this node when it was last in contact with its peers.
    pub(crate) incarnation: u32,
}

impl ByView {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            version: 0,
            placement: Placement::default(),
            versions: VersionHistory::default(),
            started: now,
            join_gate: JoinGate::default(),
            withdrawal_known_at: None,
            startup_delay_end: now + SETTLING_TIME,
            is_detached: false,
            is_presumed_alone: false,
            incarnation: 0,
        }
    }

    /// Returns whether this host joined so recently that it may not know all previous owners of its slots.
    pub(crate) fn is_new(&self, now: Instant) -> bool {
        self.is_detached || now < self.startup_delay_end + PREVIOUS_OWNER_RETENTION
    }

    /// Applies a new placement to the slots if the `offers` have changed, and returns whether they have.
    pub(crate) fn update(&mut self, offers: &[Offer], slots: &mut Slots, now: Instant) -> bool {
        let oldest = self.versions.effective_version(now);
        if self.placement.lists_exactly(offers) {
            return false;
        }

        self.version += 1;
        self.placement = self.placement.next(self.version, offers, oldest);
        self.versions.record(self.version, now + PREVIOUS_OWNER_RETENTION);
        slots.apply(self.version, &self.placement, self.is_new(now), now);
        true
    }

    /// Updates `is_detached` and `is_presumed_alone`. Returns whether the node has joined its peers since the last
    /// call, in which case the startup delay begins again.
    pub(crate) fn follow_join(&mut self, node: &Cluster, now: Instant) -> bool {
        let join_state = node.join_state();
        let was_detached = self.is_detached;
        self.is_detached = !join_state.is_ready() || is_barred_from_work(node);
        let has_attached = was_detached && !self.is_detached;

        // The node stops being presumed alone when it joins, possibly just after `join_state` was read. This host's
        // flag therefore stays set until this host has seen the join.
        let has_peers = join_state == JoinState::Joined;
        let has_found_peers = self.is_presumed_alone && has_peers;
        self.is_presumed_alone = !has_peers && (self.is_presumed_alone || is_presumed_alone(node));

        let has_joined = has_attached || has_found_peers;
        if has_joined {
            self.started = now;
            self.startup_delay_end = now + LATE_JOIN_SETTLING_TIME;
        }
        has_joined
    }

    pub(crate) fn may_offer(&mut self, node: &Cluster, name: &str, hosts: &Hosts, now: Instant) -> bool {
        let is_known_to_peers = self.started + OFFER_DELAY <= now;
        let is_first_host = hosts.offers.is_empty();
        self.join_gate.is_open(node, name) && (is_known_to_peers || is_first_host)
    }

    /// Makes the slots in which no actor has run wait for the hosts that are in `hosts`, but not in `before`.
    /// `may_be_leaving` tells whether a host without an offer may have given it up.
    pub(crate) fn follow_hosts(
        &self,
        before: &Hosts,
        hosts: &Hosts,
        may_be_leaving: impl Fn(&HostId) -> bool,
        slots: &mut Slots,
        now: Instant,
    ) {
        let is_discovered =
            |host: &&HostId| **host != slots.local_host && before.all.binary_search(host).is_err();
        let (owners, mut others): (Vec<_>, Vec<_>) =
            hosts.all.iter().filter(is_discovered).cloned().partition(|host| hosts.has_offer(host));

        // A discovered host without an offer is usually just starting, and owns nothing. But if this host is new or
        // was alone, it may also be a leaving host that still holds states.
        let was_alone = before.all.len() <= 1;
        others.retain(|host| was_alone || (self.is_new(now) && may_be_leaving(host)));

        // An established host must not stall its slots for an unknown host that it cannot reach.
        if !owners.is_empty() {
            let is_precaution = !self.is_new(now);
            slots.reconsider_unused(&owners, is_precaution, now);
        }
        if !others.is_empty() {
            let is_precaution = self.startup_delay_end <= now && !self.is_detached;
            slots.reconsider_unused(&others, is_precaution, now);
        }
    }
}

/// Stops waiting for the previous owners that are gone, or whose grace period has ended.
pub(crate) fn forget_gone_owners(slots: &mut Slots, view: &View, now: Instant) {
    slots.forget_previous_owners(|PreviousOwner { period, grace_until, is_precaution }| {
        if *is_precaution && grace_until.is_some_and(|until| until <= now) {
            return true;
        }

        let id = period.host.node();
        match view.get(id.name()).filter(|member| member.id == id) {
            Some(member) => member.state.is_gone(),
            // The node may only be unknown so far, and gets the grace period to appear.
            None => grace_until.is_none_or(|until| until <= now),
        }
    });
}
