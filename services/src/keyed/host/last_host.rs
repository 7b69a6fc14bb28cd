//! Decides whether a host that shuts down can expect a successor for its states.

use std::time::{Duration, Instant};

use actix_memberlist::internal::{self, Eligibility};
use actix_memberlist::{Cluster, Member};

use super::Host;
use crate::eligibility;

/// How long a host still waits for a successor if all hosts are stopping. A host whose server still runs needs this
/// time to offer itself.
const OFFER_TIME: Duration = Duration::from_secs(1);

/// How long a new member counts as a replica that may be about to start its host.
const STARTUP_TIME: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct LastHost {
    /// Whether another host was stopping during this replica's shutdown. The last of them would otherwise look like
    /// a single replica whose replacement is about to start.
    stops_with_peers: bool,
    /// When the host stops waiting for a successor. `None` as long as a successor may appear.
    pub(super) gives_up: Option<Instant>,
}

impl Host {
    pub(super) fn follow_stopping_peers(&mut self, node: &Cluster, now: Instant) {
        if internal::stops_alone(node) {
            self.last_host.gives_up.get_or_insert(now);
        } else if !internal::is_shutting_down(node) || !self.are_all_stopping(node) {
            self.last_host.gives_up = None;
        } else if self.last_host.gives_up.is_none() || self.leaving.is_none() || self.has_successor() {
            self.last_host.gives_up = Some(now + OFFER_TIME);
        }
    }

    fn are_all_stopping(&mut self, node: &Cluster) -> bool {
        let (view, state) = (node.view(), self.inner.read());
        let is_stopping = |id: &_| eligibility::of(&state, id) == Eligibility::Stopping;
        let mut peers = self.hosts.all.iter().map(|host| host.node()).filter(|id| *id != state.id);
        self.last_host.stops_with_peers |= peers.clone().any(|id| is_stopping(&id));
        let is_new = |member: &Member| member.id != state.id && internal::now() < member.since + STARTUP_TIME;
        self.last_host.stops_with_peers
            && peers.all(|id| is_stopping(&id))
            && view.alive().all(|member| !is_new(member) || is_stopping(&member.id))
    }
}
