//! Finds the host for a request. Both the owner of each slot and the reachability of each host are cached, until
//! the registry or the membership view changes.

use std::sync::Arc;

use actix_memberlist::internal::{Eligibility, peer_at, view_changes, with_view};
use actix_memberlist::{AskError, Cause, Cluster, NodeId, NotSent, Peer, SendError};
use tokio::sync::watch;

use super::error::NotHandled;
use crate::eligibility;
use crate::placement::hashing::{HostId, Rendezvous, SLOTS, Slot};
use crate::placement::offers::{Hosting, Hosts, peer_of};
use crate::registry::shared::Registry;

/// The hosts of a named group of keyed actors, as a caller knows them.
pub(super) struct Destinations {
    name: Arc<str>,
    hosts: Rendezvous,
    hosts_changed: watch::Receiver<()>,
    /// The position in `hosts` of each slot's owner, once it is known. Finding an owner takes a hash for each host.
    owners: Vec<Option<u32>>,
    /// Whether any request has been routed. The first request does without `owners`.
    is_used: bool,
    /// The last successful check of each host, in the order of `hosts`.
    reachable: Vec<Option<Reachable>>,
}

/// A node that was a reachable member in one view. This type holds no `Peer`, because a readiness check or a handler
/// that holds the route would then keep its own node in memory.
#[derive(Clone)]
struct Reachable {
    id: NodeId,
    /// The view's change counter at the time of the check.
    view_revision: u64,
}

impl Destinations {
    pub(super) fn new(registry: &Registry, name: Arc<str>) -> Self {
        let mut hosts_changed = registry.write().host_changes(&name);
        hosts_changed.mark_changed();
        Self {
            name,
            hosts: Rendezvous::default(),
            hosts_changed,
            owners: Vec::new(),
            is_used: false,
            reachable: Vec::new(),
        }
    }

    pub(super) fn owner(&mut self, registry: &Registry, slot: Slot) -> Option<&HostId> {
        self.follow_registry(registry);
        self.hosts.owner(slot)
    }

    /// Returns the [`reachable_peer`] for the owner of a slot.
    pub(super) fn peer(
        &mut self,
        registry: &Registry,
        node: &Cluster,
        slot: Slot,
    ) -> Result<Peer, NotHandled> {
        self.follow_registry(registry);
        let Some(index) = self.owner_index(slot) else { return Err(NotHandled::NoHost) };
        let host = self.hosts.host(index);

        // The revision is read before the view, so that a concurrent change causes another check.
        let view_revision = view_changes(node);
        if let Some(cached) = &self.reachable[index]
            && cached.view_revision == view_revision
        {
            return Ok(peer_at(node, cached.id.clone(), host.number));
        }

        let peer = reachable_peer(node, host)?;
        self.reachable[index] = Some(Reachable { id: peer.id().clone(), view_revision });
        Ok(peer)
    }

    fn owner_index(&mut self, slot: Slot) -> Option<usize> {
        // An application may create a handle for each request, which must not pay for the table.
        if !self.is_used {
            self.is_used = true;
            return self.hosts.owner_index(slot);
        }
        if self.owners.is_empty() {
            self.owners.resize(SLOTS.into(), None);
        }

        let cached = &mut self.owners[usize::from(slot)];
        if let Some(index) = *cached {
            return Some(index as usize);
        }
        let index = self.hosts.owner_index(slot)?;
        *cached = Some(index as u32);
        Some(index)
    }

    /// Reloads the hosts and clears the caches, if the registry has changed.
    fn follow_registry(&mut self, registry: &Registry) {
        let has_changed = self.hosts_changed.has_changed().unwrap_or(true);
        if !has_changed {
            return;
        }
        self.hosts_changed.mark_unchanged();

        let state = registry.read();
        let hosts = Hosts::read(&state, &self.name, &[Hosting::BestEffort, Hosting::Fenced]);
        // If no host is ready, route to any host, so that the caller learns the reason. A request to a peer
        // that is about to stop could end with an unknown outcome.
        let will_respond = |host: &&HostId| {
            host.node() == state.id || eligibility::of(&state, &host.node()) != Eligibility::Stopping
        };
        self.hosts = match &hosts.offers[..] {
            [] => Rendezvous::new(hosts.all.iter().filter(will_respond)),
            offers => Rendezvous::new(offers.iter().map(|offer| &offer.host)),
        };

        self.owners.clear();
        self.reachable = vec![None; hosts.all.len()];
    }
}

/// Returns the peer handle for sending to `host`. Fails if the host's node is gone or unreachable.
pub(super) fn reachable_peer(node: &Cluster, host: &HostId) -> Result<Peer, NotHandled> {
    let Some(peer) = peer_of(node, host) else {
        return Err(NotHandled::Link(AskError::Send(SendError::Gone)));
    };

    // A request sent to an unresponsive host would end with an unknown outcome. An unsent request can
    // wait for the next owner.
    if with_view(node, |view| view.is_unreachable(peer.name())) {
        return Err(NotHandled::Link(AskError::NotSent(NotSent::Never(Cause::Unreachable))));
    }
    Ok(peer)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use actix::{Actor, Context};
    use actix_memberlist::testing::TestCluster;

    use super::*;
    use crate::{Keyed, Services};

    struct Idle;

    impl Actor for Idle {
        type Context = Context<Self>;
    }

    async fn host(node: Cluster) -> (Services, Keyed) {
        let services = Services::start(&node).await.unwrap();
        let keyed = services.keyed("idle", async |_| Ok(Idle)).start().unwrap();
        (services, keyed)
    }

    /// Returns the destinations of the first slots.
    fn peers(
        destinations: &mut Destinations,
        registry: &Registry,
        node: &Cluster,
    ) -> Vec<Result<NodeId, NotHandled>> {
        let peers = (0..16).map(|slot| destinations.peer(registry, node, slot));
        peers.map(|peer| Ok(peer?.id().clone())).collect()
    }

    /// Compares long-lived destinations with new ones for ten seconds after `change`. Returns the number of errors.
    fn errors_after(change: impl AsyncFnOnce(&TestCluster)) -> usize {
        TestCluster::run(1, async |cluster| {
            cluster.start(3, host).await;
            cluster.run_for(Duration::from_secs(5)).await;

            let node = cluster.node(2);
            let registry = cluster.app::<(Services, Keyed)>(2).0.registry;
            let mut cached = Destinations::new(&registry, "idle".into());
            assert!(peers(&mut cached, &registry, &node).iter().all(Result::is_ok));

            change(&cluster).await;
            let mut errors = 0;
            for _ in 0..100 {
                let mut uncached = Destinations::new(&registry, "idle".into());
                let expected = peers(&mut uncached, &registry, &node);
                assert_eq!(peers(&mut cached, &registry, &node), expected);
                errors += expected.iter().filter(|peer| peer.is_err()).count();
                cluster.run_for(Duration::from_millis(100)).await;
            }
            errors
        })
    }

    #[test]
    fn destinations_follow_the_registry() {
        assert_eq!(
            errors_after(async |cluster| cluster.app::<(Services, Keyed)>(0).1.stop_hosting().await),
            0
        );
    }

    #[test]
    fn destinations_follow_the_view() {
        assert!(errors_after(async |cluster| cluster.partition(&[0], &[1, 2])) > 0);
    }
}
