//! The state of messaging that any thread may use.

use std::sync::Arc;

use memberlist_protocol::membership::NodeId;

use crate::context::NodeShared;
use crate::context::actor_messages::ToTransport;
use crate::messaging::address_tables::{ExposedActors, WatchedAddresses};
use crate::messaging::forwarder::Forwarders;
use crate::messaging::send_queues::{Link, Links};
use crate::messaging::transfers::Transfers;
use crate::public_types::SendError;
use crate::runtime::Core;

/// The state that is needed to send messages. Each `Peer` and each shared map holds this context.
pub(crate) struct MessagingContext {
    pub(crate) core: Arc<Core>,
    pub(crate) shared: Arc<NodeShared>,
    /// The links to peers, which carry user messages over streams.
    pub(crate) links: Links,
    /// The tasks that forward the messages of `Recipient`s to their remote destinations.
    pub(crate) forwarders: Arc<Forwarders>,
    /// The local actors that have an address.
    pub(crate) exposed: Arc<ExposedActors>,
    /// The addresses whose end the application waits for.
    pub(crate) watched: WatchedAddresses,
    /// The uploads and other outgoing transfers for which a leave waits.
    pub(crate) transfers: Arc<Transfers>,
    /// Counts this node's own broadcasts that are queued for gossip. Each of them holds a clone of this `Arc`.
    pub(crate) broadcasts: Arc<()>,
}

impl MessagingContext {
    pub(crate) fn new(shared: Arc<NodeShared>) -> Self {
        Self {
            core: shared.core.clone(),
            links: Links::new(shared.core.config.total_queue_bytes),
            forwarders: Arc::default(),
            exposed: Arc::default(),
            watched: WatchedAddresses::default(),
            transfers: Arc::default(),
            broadcasts: Arc::default(),
            shared,
        }
    }

    /// Returns the link to a peer. If the link is new, starts its PeerLink.
    ///
    /// # Errors
    /// Returns [`SendError`] if the peer is gone, or if this node is leaving or has stopped.
    #[inline]
    pub(crate) fn link_to(&self, peer: &NodeId) -> Result<Arc<Link>, SendError> {
        let (link, is_new) = self.links.get_or_create(&self.core, peer)?;
        if is_new {
            let start = ToTransport::Link { peer: peer.clone() };
            self.shared.mailboxes.transport.push_unbounded(start).map_err(|_| SendError::Stopped)?;
        }
        Ok(link)
    }

    /// Returns whether BroadcastQueue still has any of this node's own broadcasts.
    pub(crate) fn has_queued_broadcasts(&self) -> bool {
        Arc::strong_count(&self.broadcasts) > 1
    }
}
