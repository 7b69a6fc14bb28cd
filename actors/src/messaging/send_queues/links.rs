//! The registry of a node's links, with one link for each peer that the node sends messages to.
//!
//! A peer is one instance of a node, which its name and a random number (its *run*) identify. A restarted node
//! therefore gets a new link.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Instant;

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::membership::table::Change;

use super::budget::Budgets;
use super::peer_queue::Link;
use crate::messaging::send_queues::ToLink;
use crate::messaging::type_mismatches::TypeMismatches;
use crate::public_types::{Cause, SendError};
use crate::runtime::Core;

/// The size of the cache of recently used links. It holds most of the links in a cluster of twenty replicas.
const RECENT_LINKS: usize = 32;

/// All links of a node, by peer.
pub(crate) struct Links {
    registry: Mutex<Registry>,
    /// Whether the node is leaving. Changes only while `registry` is locked.
    is_leaving: AtomicBool,
    pub(crate) budgets: Arc<Budgets>,
    /// The message types of which a peer has an incompatible version.
    pub(crate) mismatches: Arc<TypeMismatches>,
}

#[derive(Default)]
struct Registry {
    links: SortedMap<NodeId, Arc<Link>>,
    /// A cache of recently used entries of `links`, indexed by [`recent_index`]. It avoids the search in `links`, which
    /// compares names and costs as much as queueing the message.
    recent: [Option<Arc<Link>>; RECENT_LINKS],
    /// The links that a leave has removed. The node may stop before their actors have ended them.
    drained: Vec<Weak<Link>>,
    /// Whether the node has stopped.
    is_closed: bool,
}

impl Registry {
    /// Removes all links, and marks them as unregistered, so that handles stop using their cached links.
    fn take_all(&mut self) -> SortedMap<NodeId, Arc<Link>> {
        self.recent = Default::default();
        for link in self.links.values() {
            link.is_registered.store(false, SeqCst);
        }
        std::mem::take(&mut self.links)
    }
}

fn recent_index(peer: &NodeId) -> usize {
    peer.run() as usize % RECENT_LINKS
}

impl Links {
    /// Creates an empty registry whose links may queue `max_bytes` in total.
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            registry: Mutex::default(),
            is_leaving: AtomicBool::new(false),
            budgets: Arc::new(Budgets::new(max_bytes)),
            mismatches: Arc::default(),
        }
    }

    /// Returns the link to a peer, creating it if necessary. The returned flag is true if the link is new. In
    /// that case, the caller must start the link's actor.
    #[inline]
    pub(crate) fn get_or_create(&self, core: &Core, peer: &NodeId) -> Result<(Arc<Link>, bool), SendError> {
        let mut registry = self.lock();
        match &registry.recent[recent_index(peer)] {
            Some(link) if link.peer == *peer && !self.is_leaving() => Ok((link.clone(), false)),
            _ => self.get_or_create_uncached(&mut registry, core, peer),
        }
    }

    #[cold]
    fn get_or_create_uncached(
        &self,
        registry: &mut Registry,
        core: &Core,
        peer: &NodeId,
    ) -> Result<(Arc<Link>, bool), SendError> {
        if registry.is_closed {
            return Err(SendError::Stopped);
        }
        // A node can send messages to itself even after it has left.
        let is_this_node = || core.view.borrow().local().id == *peer;
        if self.is_leaving() && !is_this_node() {
            return Err(SendError::Leaving);
        }

        if let Some(link) = registry.links.get(peer) {
            registry.recent[recent_index(peer)] = Some(link.clone());
            return Ok((link.clone(), false));
        }

        // Do not create a link to a peer that is gone. The caller's own check did not hold this lock.
        if core.live_member(peer).is_none() && !is_this_node() {
            return Err(SendError::Gone);
        }
        let link = Arc::new(Link::new(core, peer.clone(), self.budgets.clone(), self.mismatches.clone()));
        registry.links.insert(peer.clone(), link.clone());
        Ok((link, true))
    }

    /// Returns whether [`get_or_create`](Self::get_or_create) would return this link for its peer. This takes no lock.
    #[inline]
    pub(crate) fn is_current(&self, link: &Link) -> bool {
        link.is_registered.load(SeqCst) && !self.is_leaving()
    }

    /// Returns the link to a peer, if it exists.
    pub(crate) fn get(&self, peer: &NodeId) -> Option<Arc<Link>> {
        self.lock().links.get(peer).cloned()
    }

    /// Removes a link that has ended.
    pub(crate) fn remove(&self, link: &Arc<Link>) {
        let mut registry = self.lock();
        let is_registered = registry.links.get(&link.peer).is_some_and(|known| Arc::ptr_eq(known, link));
        if is_registered {
            link.is_registered.store(false, SeqCst);
            registry.links.remove(&link.peer);
            registry.recent[recent_index(&link.peer)] = None;
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<Link>> {
        self.lock().links.values().cloned().collect()
    }

    /// Updates the links after a membership change. If a peer has died, left or been replaced, its link is
    /// ended. If a peer is alive again, its link reconnects immediately.
    pub(crate) fn apply(&self, change: &Change) {
        match change {
            Change::Joined(member) | Change::Updated { member, .. } | Change::Refuted(member) => {
                self.update_instances(member.name(), Some(&member.id), Cause::Replaced);
            }
            Change::Left { member, .. } => self.update_instances(member.name(), None, Cause::PeerLeft),
            Change::Dead { member, .. } => self.update_instances(member.name(), None, Cause::PeerDead),
            Change::Reaped(id) => self.update_instances(id.name(), None, Cause::PeerDead),
            Change::Suspected { .. } | Change::Conflict { .. } => {}
        }
    }

    /// Updates the links to all instances of the node `name`. The link to the instance `alive` reconnects, and the
    /// other links end with `cause`.
    fn update_instances(&self, name: &str, alive: Option<&NodeId>, cause: Cause) {
        // IDs are ordered by name first, so the instances of one name are adjacent.
        let lowest_id = NodeId::new(name, 0);
        let registry = self.lock();
        let instances = registry.links.iter_from(&lowest_id).take_while(|(id, _)| id.name() == name);

        for (id, link) in instances {
            if Some(id) == alive {
                let _ = link.inbox.push_unbounded(ToLink::Alive);
            } else {
                link.mark_gone(cause);
            }
        }
    }

    /// Waits until all queued messages are acknowledged or `deadline` passes. Any remaining messages are then
    /// abandoned. New sends to peers are rejected until the next join.
    ///
    /// Returns the number of acknowledged messages and the number of abandoned messages.
    pub(crate) async fn drain(&self, core: &Core, deadline: Instant) -> (u64, u64) {
        self.set_leaving(true);
        let undo_if_cancelled = UndoLeaving { links: self };

        let links = self.all();
        let queued_before = total_queued(&links);
        let dropped_before = total_dropped(&links);
        for link in &links {
            let _ = tokio::time::timeout_at(deadline.into(), wait_until_empty(link)).await;
        }
        // The wait was not cancelled, so disarm the guard.
        std::mem::forget(undo_if_cancelled);

        // A queue also empties when its messages fail, for example because the peer is declared dead.
        let still_queued = total_queued(&links);
        let newly_dropped = total_dropped(&links) - dropped_before;
        let abandoned = still_queued + newly_dropped;
        let acknowledged = queued_before.saturating_sub(abandoned);

        if let Some(observer) = core.link_observer.get() {
            let unfinished_peers: Vec<_> =
                links.iter().filter(|link| link.status().queued > 0).map(|link| link.peer.clone()).collect();
            observer.after_drain(&unfinished_peers);
        }
        self.remove_drained();
        (acknowledged, abandoned)
    }

    /// Removes all links from the registry, and makes their actors end them.
    fn remove_drained(&self) {
        let mut registry = self.lock();
        let links = registry.take_all();
        registry.drained.retain(|link| link.strong_count() > 0);
        registry.drained.extend(links.values().map(Arc::downgrade));
        drop(registry);

        for link in links.into_values() {
            link.mark_gone(Cause::Stopped);
        }
    }

    /// Returns whether the node is leaving or has left.
    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(SeqCst)
    }

    pub(crate) fn set_leaving(&self, is_leaving: bool) {
        let _registry = self.lock();
        self.is_leaving.store(is_leaving, SeqCst);
    }

    /// Ends all links and prevents new links.
    pub(crate) fn close(&self, core: &Core) {
        let mut registry = self.lock();
        registry.is_closed = true;
        let links = registry.take_all();
        let drained = std::mem::take(&mut registry.drained);
        drop(registry);

        let drained_links = drained.iter().filter_map(Weak::upgrade);
        for link in links.into_values().chain(drained_links) {
            link.end(core, Cause::Stopped);
            link.inbox.close();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        lock(&self.registry)
    }
}

fn total_queued(links: &[Arc<Link>]) -> u64 {
    links.iter().map(|link| link.status().queued as u64).sum()
}

fn total_dropped(links: &[Arc<Link>]) -> u64 {
    links.iter().map(|link| link.status().dropped).sum()
}

/// Waits until the link has no queued or unacknowledged messages.
async fn wait_until_empty(link: &Link) {
    loop {
        // Subscribe before the check, so that no notification is missed.
        let mut capacity_freed = pin!(link.capacity_freed.notified());
        capacity_freed.as_mut().enable();
        if link.status().queued == 0 {
            return;
        }
        capacity_freed.await;
    }
}

/// A guard that handles a cancelled leave. If the leave is cancelled before the links have been drained, the
/// guard allows sends to peers again.
struct UndoLeaving<'a> {
    links: &'a Links,
}

impl Drop for UndoLeaving<'_> {
    fn drop(&mut self) {
        self.links.set_leaving(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messaging::handlers::tests::{node, simulate};

    #[test]
    fn recent_link_is_returned_only_for_its_peer_and_while_it_is_registered() {
        simulate(async {
            let node = node().await;
            let own = node.core.view.borrow().local().id.clone();
            let links = Links::new(1000);
            let is_new = |peer| links.get_or_create(&node.core, peer).map(|(_, is_new)| is_new);
            assert_eq!([is_new(&own), is_new(&own)], [Ok(true), Ok(false)]);

            let stranger = NodeId::new("stranger", own.run());
            assert_eq!(is_new(&stranger), Err(SendError::Gone));

            links.remove(&links.get(&own).unwrap());
            assert_eq!([is_new(&own), is_new(&own)], [Ok(true), Ok(false)]);

            links.close(&node.core);
            assert_eq!(is_new(&own), Err(SendError::Stopped));
        });
    }

    #[test]
    fn link_is_current_only_while_it_is_registered_and_the_node_is_not_leaving() {
        simulate(async {
            let node = node().await;
            let own = node.core.view.borrow().local().id.clone();
            let links = Links::new(1000);
            let link = links.get_or_create(&node.core, &own).unwrap().0;
            assert!(links.is_current(&link));

            links.set_leaving(true);
            assert!(!links.is_current(&link));
            links.set_leaving(false);
            assert!(links.is_current(&link));

            links.remove(&link);
            assert!(!links.is_current(&link));
        });
    }

    #[test]
    fn closing_ends_a_drained_link_that_a_peer_handle_still_holds() {
        simulate(async {
            let node = node().await;
            let own = node.core.view.borrow().local().id.clone();
            let links = Links::new(1000);
            let link = links.get_or_create(&node.core, &own).unwrap().0;

            for _ in 0..2 {
                links.drain(&node.core, crate::runtime::now()).await;
                links.set_leaving(false);
            }
            assert!(!links.is_current(&link) && !link.is_ended());

            links.close(&node.core);
            assert!(link.is_ended());
        });
    }
}
