//! Keeps a new host from taking slots while it is cut off from a host that owns some. [`Paths`] has the reasons.
//!
//! [`Paths`]: crate::keyed::handoff::paths::Paths

use std::collections::BTreeSet;
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::internal::Eligibility;
use actix_memberlist::{Cluster, Member, MemberState, NodeId};

use super::Host;
use crate::eligibility::{self, Standing};
use crate::keyed::clock;
use crate::placement::offers::Hosting;
use crate::registry::exchange::test_path;

impl Host {
    /// Starts the tests that are due, and reports the blocked paths.
    pub(super) fn test_paths(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        if self.paths.is_finished() {
            return;
        }

        // A singleton moves only when its owner gives it up.
        let has_arrived = self.has_its_slots() && self.paths.are_all_open();
        if has_arrived || self.settings.hosting == Hosting::Singleton {
            self.paths.finish();
        } else {
            let peers = self.peers_to_test(node);
            for id in self.paths.follow(peers, now) {
                self.start_path_test(node, id, ctx);
            }
        }

        let names = self.paths.blocked().map(|peer| peer.name().to_owned()).collect();
        self.reporter.borrow_mut().report_blocked_peers(names);
    }

    fn peers_to_test(&self, node: &Cluster) -> BTreeSet<NodeId> {
        // A replica can stand by for a long time, after which its results would be outdated.
        let needs_no_slots = self.standing == Standing::Outranked && !self.paths.has_blocked();
        if needs_no_slots || self.leaving.is_some() {
            return BTreeSet::new();
        }

        let view = node.view();
        let member_of = |id: &NodeId| view.get(id.name()).filter(|member| member.id == *id);

        // A suspected member does not respond to anybody. Waiting for it would delay the handoffs from all others.
        let mut peers = BTreeSet::from_iter(self.possible_owners());
        peers.retain(|id| member_of(id).is_some_and(|member| member.state == MemberState::Alive));

        let stays_blocked = |id: &&NodeId| member_of(id).is_some_and(|member| self.stays_blocked(member));
        peers.extend(self.paths.blocked().filter(stays_blocked).cloned());
        peers
    }

    /// Returns whether a blocked path still counts, even if its member has no offer or is not alive.
    fn stays_blocked(&self, member: &Member) -> bool {
        match member.state {
            // Two new hosts that are cut off from each other would otherwise withdraw and renew their offers forever.
            MemberState::Alive => self.hosts.all.iter().any(|host| host.node() == member.id),
            // Without a third replica that relays its pings, a running member looks dead too.
            MemberState::Suspect | MemberState::Dead => !self.has_reached_eligible_owner_since(member.since),
            MemberState::Left => false,
        }
    }

    fn has_reached_eligible_owner_since(&self, time: Instant) -> bool {
        let state = self.registry.read();
        let is_eligible = |id: &NodeId| eligibility::of(&state, id) == Eligibility::Eligible;
        let mut owners = self.hosts.offers.iter().map(|offer| offer.host.node());
        owners.any(|id| self.paths.has_passed_since(&id, time) && is_eligible(&id))
    }

    /// Returns the other nodes that have an offer, or whose registry entries have not arrived yet.
    fn possible_owners(&self) -> Vec<NodeId> {
        let mut nodes = self.hosts.competitors(&self.slots.local_host.node());
        nodes.extend(self.registry.read().table.unconfirmed());
        nodes
    }

    fn start_path_test(&mut self, node: &Cluster, id: NodeId, ctx: &mut Context<Self>) {
        let Some(peer) = node.peer(&id) else { return self.paths.record(&id, false, clock::now()) };
        ctx.spawn(test_path(peer).into_actor(self).map(move |has_passed, host, _| {
            host.paths.record(&id, has_passed, clock::now());
            host.timer.advance_soon();
        }));
    }

    /// Returns whether this host must leave the slots to its peers until its paths are open.
    pub(super) fn awaits_paths(&self) -> bool {
        if self.paths.are_all_open() {
            return false;
        }
        if !self.has_offer() {
            return !self.possible_owners().is_empty();
        }

        // Only a host that responds can take the slots back.
        let has_successor = self.hosts.offers.iter().any(|offer| self.paths.is_open(&offer.host.node()));
        self.paths.has_blocked() && has_successor
    }
}
