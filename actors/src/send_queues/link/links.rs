//! The registry of a node's links: one for each peer that something is sent to.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::membership::table::Change;

use super::budget::QueueBudget;
use super::peer_queue::Link;
use crate::public_types::{Cause, SendError};
use crate::runtime::Core;
use crate::send_queues::link::ToLink;

/// All links of a node, by their peers.
pub(crate) struct Links {
    all: Mutex<Registry>,
    /// Room for the messages of all links together.
    pub(crate) budget: Arc<QueueBudget>,
}

#[derive(Default)]
struct Registry {
    links: BTreeMap<NodeId, Arc<Link>>,
    closed: bool,
    /// Whether the node is leaving.
    leaving: bool,
}

impl Links {
    /// A registry without links, with room for so many bytes in all.
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { all: Mutex::default(), budget: Arc::new(QueueBudget::new(max_bytes)) }
    }

    /// The link to a peer, which is made if there is none. Returns whether it is new: then it needs
    /// its actor.
    pub(crate) fn to(&self, core: &Core, peer: &NodeId) -> Result<(Arc<Link>, bool), SendError> {
        let mut all = self.lock();
        if all.closed {
            return Err(SendError::Stopped);
        }
        // A node sends messages to itself even after it has left.
        let is_own = || core.view.borrow().local().id == *peer;
        if all.leaving && !is_own() {
            return Err(SendError::Leaving);
        }
        if let Some(link) = all.links.get(peer) {
            return Ok((link.clone(), false));
        }
        // A peer that is gone gets no new link. The caller has checked that, but not under this
        // lock.
        if core.present(peer).is_none() && !is_own() {
            return Err(SendError::Gone);
        }
        let link = Arc::new(Link::new(peer.clone(), core.number(), &core.config, self.budget.clone()));
        all.links.insert(peer.clone(), link.clone());
        Ok((link, true))
    }

    /// The link to a peer, if there is one.
    pub(crate) fn get(&self, peer: &NodeId) -> Option<Arc<Link>> {
        self.lock().links.get(peer).cloned()
    }

    /// Removes a link that has ended.
    pub(crate) fn remove(&self, link: &Arc<Link>) {
        let mut all = self.lock();
        if all.links.get(&link.peer).is_some_and(|known| Arc::ptr_eq(known, link)) {
            all.links.remove(&link.peer);
        }
    }

    /// All links.
    pub(crate) fn all(&self) -> Vec<Arc<Link>> {
        self.lock().links.values().cloned().collect()
    }

    /// Applies a membership change: a link ends when its peer is gone, and retries at once when it
    /// is back.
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
        let runs = NodeId::new(name, 0)..=NodeId::new(name, u64::MAX);
        for (id, link) in self.lock().links.range(runs) {
            if Some(id) == member {
                let _ = link.inbox.insist(ToLink::Alive);
            } else {
                link.leave(gone);
            }
        }
    }

    /// Makes no more links until [`Links::open`], and waits until all messages are acknowledged,
    /// but no longer than until `deadline`. The rest is given up. Returns the numbers of messages
    /// acknowledged and given up.
    pub(crate) async fn drain(&self, deadline: Instant) -> (u64, u64) {
        self.lock().leaving = true;
        let leaving = Leaving(self);
        let links = self.all();
        let queued = || links.iter().map(|link| link.status().queued as u64).sum::<u64>();
        let before = queued();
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
        let left = queued();
        let links = std::mem::take(&mut self.lock().links);
        for link in links.into_values() {
            link.leave(Cause::Stopped);
        }
        (before.saturating_sub(left), left)
    }

    /// Whether the node is leaving or has left.
    pub(crate) fn is_leaving(&self) -> bool {
        self.lock().leaving
    }

    /// Makes links again, after a leave that was not carried out.
    pub(crate) fn open(&self) {
        self.lock().leaving = false;
    }

    /// Makes no more links, and ends those that there are.
    pub(crate) fn close(&self, core: &Core) {
        let mut all = self.lock();
        all.closed = true;
        let links = std::mem::take(&mut all.links);
        drop(all);
        for link in links.into_values() {
            link.end(core, Cause::Stopped);
            link.inbox.close();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A leave that is under way. If it is dropped before its end, since the caller has cancelled it,
/// links are made again.
struct Leaving<'a>(&'a Links);

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.open();
    }
}
