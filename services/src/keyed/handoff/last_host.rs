//! Decides whether a host that shuts down can expect a successor for its states. If all replicas are stopping, the last
//! host need not wait for a successor until its deadline.

use std::time::{Duration, Instant};

use actix_memberlist::internal::{self, Eligibility};
use actix_memberlist::{Cluster, Member, NodeId};

use crate::eligibility;
use crate::placement::offers::Hosts;
use crate::registry::shared::Registry;

/// How long a host still waits for a successor if all hosts are stopping. A host whose server still runs needs this
/// time to publish its offer to own slots.
const OFFER_TIME: Duration = Duration::from_secs(1);

/// How long a new member counts as a replica that may be about to start its host.
const STARTUP_TIME: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct LastHost {
    /// Whether another host was stopping during this replica's shutdown. The last of them would otherwise look like
    /// a single replica whose replacement is about to start.
    stops_with_peers: bool,
    /// When the host stops waiting for a successor. `None` as long as a successor may appear.
    pub(crate) gives_up_at: Option<Instant>,
}

impl LastHost {
    /// Updates `gives_up_at`. `needs_successor` means that the host is leaving, and that no other host has an offer.
    pub(crate) fn follow(
        &mut self,
        node: &Cluster,
        registry: &Registry,
        hosts: &Hosts,
        needs_successor: bool,
        now: Instant,
    ) {
        // After Ctrl-C on a node without seeds and peers, no successor will come.
        if internal::stops_alone(node) {
            self.gives_up_at.get_or_insert(now);
            return;
        }
        if !internal::is_shutting_down(node) || !self.are_all_stopping(node, registry, hosts) {
            self.gives_up_at = None;
            return;
        }

        // The deadline keeps moving until the host needs a successor.
        if self.gives_up_at.is_none() || !needs_successor {
            self.gives_up_at = Some(now + OFFER_TIME);
        }
    }

    /// Returns whether all other hosts are stopping, and no new member may be about to start a host. Also updates
    /// `stops_with_peers`.
    fn are_all_stopping(&mut self, node: &Cluster, registry: &Registry, hosts: &Hosts) -> bool {
        let view = node.view();
        let state = registry.read();
        let is_stopping = |id: &NodeId| eligibility::of(&state, id) == Eligibility::Stopping;

        let mut peers = hosts.all.iter().map(|host| host.node()).filter(|id| *id != state.id);
        if peers.clone().any(|id| is_stopping(&id)) {
            self.stops_with_peers = true;
        }
        if !self.stops_with_peers || !peers.all(|id| is_stopping(&id)) {
            return false;
        }

        let is_new = |member: &Member| member.id != state.id && internal::now() < member.since + STARTUP_TIME;
        view.alive().filter(|member| is_new(member)).all(|member| is_stopping(&member.id))
    }
}
