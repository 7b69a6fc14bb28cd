//! Presence: the subscribers of a topic on all nodes.

use std::sync::Arc;

use actix_memberlist::PeerMessage;

use super::Topic;
use crate::registry::entry::Entry;

impl<M: PeerMessage + Sync> Topic<M> {
    /// Returns the subscribers on all nodes. Use [`Entry::is_unreachable`] to find the subscribers that are
    /// currently unreachable.
    pub fn presence(&self) -> Vec<Arc<Entry>> {
        let state = self.inner.read();
        let all = state.registry.all_of_name(&self.name);
        all.filter(|entry| entry.is_subscriber() && entry.kind() == M::KIND).cloned().collect()
    }
}
