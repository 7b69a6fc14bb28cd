//! The registry of a node's links, with one link for each peer that the node sends messages to.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Instant;

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::membership::table::Change;

use super::budget::QueueBudget;
use super::peer_queue::Link;
use crate::messaging::send_queues::ToLink;
use crate::public_types::{Cause, SendError};
use crate::runtime::Core;

/// Enough for most of the links in a cluster of twenty replicas.
const RECENT_LINKS: usize = 32;

/// All links of a node, by peer.
pub(crate) struct Links {
    all: Mutex<Registry>,
    /// Whether the node is leaving. Changes only while `all` is locked.
    is_leaving: AtomicBool,
    /// The memory budget that all links share.
    pub(crate) budget: Arc<QueueBudget>,
}

#[derive(Default)]
struct Registry {
    links: SortedMap<NodeId, Arc<Link>>,
    /// Recently used entries of `links`, by the random instance number of their peer. A search compares names,
    /// which costs as much as queueing the message.
    recent: [Option<Arc<Link>>; RECENT_LINKS],
    /// The links that a leave has removed. The node may stop before their actors have ended them.
    drained: Vec<Weak<Link>>,
    closed: bool,
}

impl Registry {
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
        let budget = Arc::new(QueueBudget::new(max_bytes));
        Self { all: Mutex::default(), is_leaving: AtomicBool::new(false), budget }
    }

    /// Returns the link to a peer, creating it if necessary. The returned flag is true if the link is new. In
    /// that case, the caller must start the link's actor.
    #[inline]
    pub(crate) fn to(&self, core: &Core, peer: &NodeId) -> Result<(Arc<Link>, bool), SendError> {
        let mut all = self.lock();
        match &all.recent[recent_index(peer)] {
            Some(link) if link.peer == *peer && !self.is_leaving() => Ok((link.clone(), false)),
            _ => self.find_or_create(&mut all, core, peer),
        }
    }

    #[cold]
    fn find_or_create(
        &self,
        all: &mut Registry,
        core: &Core,
        peer: &NodeId,
    ) -> Result<(Arc<Link>, bool), SendError> {
        if all.closed {
            return Err(SendError::Stopped);
        }
        // A node can send messages to itself even after it has left.
        let is_own = || core.view.borrow().local().id == *peer;
        if self.is_leaving() && !is_own() {
            return Err(SendError::Leaving);
        }
        if let Some(link) = all.links.get(peer) {
            all.recent[recent_index(peer)] = Some(link.clone());
            return Ok((link.clone(), false));
        }
        // Do not create a link to a peer that is gone. The caller's own check did not hold this lock.
        if core.present(peer).is_none() && !is_own() {
            return Err(SendError::Gone);
        }
        let link = Arc::new(Link::new(peer.clone(), core.number(), self.budget.clone()));
        all.links.insert(peer.clone(), link.clone());
        Ok((link, true))
    }

    /// Returns whether [`to`](Self::to) would return this link for a peer. This takes no lock.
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
        let mut all = self.lock();
        if all.links.get(&link.peer).is_some_and(|known| Arc::ptr_eq(known, link)) {
            link.is_registered.store(false, SeqCst);
            all.links.remove(&link.peer);
            all.recent[recent_index(&link.peer)] = None;
        }
    }

    pub(crate) fn all(&self) -> Vec<Arc<Link>> {
        self.lock().links.values().cloned().collect()
    }

    /// Updates the links after a membership change. If a peer has died, left or been replaced, its link is
    /// ended. If a peer is alive again, its link reconnects immediately.
    pub(crate) fn apply(&self, change: &Change) {
        let (name, member, gone) = match change {
            Change::Joined(member) | Change::Updated { member, .. } | Change::Refuted(member) => {
                (member.name(), Some(&member.id), Cause::Replaced)
            }
            Change::Left { member, .. } => (member.name(), None, Cause::PeerLeft),
            Change::Dead { member, .. } => (member.name(), None, Cause::PeerDead),
            Change::Reaped(id) => (id.name(), None, Cause::PeerDead),
            Change::Suspected { .. } | Change::Conflict { .. } => return,
        };
        let first_run = NodeId::new(name, 0);
        for (id, link) in self.lock().links.iter_from(&first_run).take_while(|(id, _)| id.name() == name) {
            if Some(id) == member {
                let _ = link.inbox.push_unbounded(ToLink::Alive);
            } else {
                link.leave(gone);
            }
        }
    }

    /// Waits until all queued messages are acknowledged or `deadline` passes. Any remaining messages are then
    /// abandoned. New sends to peers are rejected until the next join.
    ///
    /// Returns the number of acknowledged messages and the number of abandoned messages.
    pub(crate) async fn drain(&self, core: &Core, deadline: Instant) -> (u64, u64) {
        self.set_leaving(true);
        let leaving = Leaving(self);
        let links = self.all();
        let queued = || links.iter().map(|link| link.status().queued as u64).sum::<u64>();
        let dropped = || links.iter().map(|link| link.status().dropped).sum::<u64>();
        let (before, dropped_before) = (queued(), dropped());
        for link in &links {
            let acknowledged = async {
                loop {
                    let mut room = std::pin::pin!(link.room.notified());
                    room.as_mut().enable();
                    if link.status().queued == 0 {
                        return;
                    }
                    room.await;
                }
            };
            let _ = tokio::time::timeout_at(deadline.into(), acknowledged).await;
        }
        std::mem::forget(leaving);
        // A queue also empties when its messages fail, for example because the peer is declared dead.
        let left = queued() + (dropped() - dropped_before);
        if let Some(observer) = core.link_observer.get() {
            let unfinished = links.iter().filter(|link| link.status().queued > 0);
            observer.after_drain(&unfinished.map(|link| link.peer.clone()).collect::<Vec<_>>());
        }
        let mut all = self.lock();
        let links = all.take_all();
        all.drained.retain(|link| link.strong_count() > 0);
        all.drained.extend(links.values().map(Arc::downgrade));
        drop(all);
        for link in links.into_values() {
            link.leave(Cause::Stopped);
        }
        (before.saturating_sub(left), left)
    }

    /// Returns whether the node is leaving or has left.
    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(SeqCst)
    }

    pub(crate) fn set_leaving(&self, is_leaving: bool) {
        let _all = self.lock();
        self.is_leaving.store(is_leaving, SeqCst);
    }

    /// Ends all links and prevents new links.
    pub(crate) fn close(&self, core: &Core) {
        let mut all = self.lock();
        all.closed = true;
        let links = all.take_all();
        let drained = std::mem::take(&mut all.drained);
        drop(all);
        for link in links.into_values().chain(drained.iter().filter_map(Weak::upgrade)) {
            link.end(core, Cause::Stopped);
            link.inbox.close();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        lock(&self.all)
    }
}

/// A guard that handles a cancelled leave. If the leave is cancelled before the links have been drained, the
/// guard allows sends to peers again.
struct Leaving<'a>(&'a Links);

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.set_leaving(false);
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
            let is_new = |peer| links.to(&node.core, peer).map(|(_, is_new)| is_new);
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
            let link = links.to(&node.core, &own).unwrap().0;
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
            let link = links.to(&node.core, &own).unwrap().0;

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
