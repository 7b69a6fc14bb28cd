//! Presence: the subscribers of a topic on all nodes.

use std::sync::Arc;

use actix_memberlist::PeerMessage;

use super::Topic;
use crate::registry::entry::{Entry, Role};

impl<M: PeerMessage + Sync> Topic<M> {
    /// Returns the subscribers on all nodes. Use [`Entry::is_unreachable`] to find the subscribers that are
    /// currently unreachable.
    pub fn presence(&self) -> Vec<Arc<Entry>> {
        let state = self.inner.read();
        let all = state.registry.of_name(&self.name).iter();
        all.filter(|entry| entry.record.role == Role::Subscriber && entry.kind() == M::KIND)
            .cloned()
            .collect()
    }
}
