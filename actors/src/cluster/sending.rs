//! The methods of `Cluster` that address peers and send to all of them.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use memberlist_protocol::membership::{NodeId, canonical};

use super::Cluster;
use crate::cluster::fanout::{Select, peer_or_loopback};
use crate::context::actor_messages::{AfterPing, ToDetector, WhenAlone};
use crate::context::datagrams::{Target, UntypedDatagram};
use crate::messaging::own_broadcasts::{Broadcast, BroadcastSent};
use crate::messaging::peer::Peer;
use crate::messaging::send_queues::WhenFull;
use crate::public_types::SendError;
use crate::public_types::peer_message::{NoResult, PeerMessage};

/// The message kind of untyped bytes.
const UNTYPED: &str = "";

impl Cluster {
    /// Returns a handle to the member instance identified by `id`. Returns `None` if that instance is neither
    /// alive nor suspect, or if `id` identifies this node.
    pub fn peer(&self, id: &NodeId) -> Option<Peer> {
        let is_peer = {
            let view = self.node().core.view.borrow();
            let member = view.get(id.name())?;
            member.id == *id && member.state.is_present() && view.local().id != *id
        };
        is_peer.then(|| Peer::new(id.clone(), self.node().messaging.clone()))
    }

    /// Returns a [`Peer`] that refers to this node. With this handle, the same code can send messages to both
    /// local and remote members.
    ///
    /// Messages go to the local handlers without a network connection. Ordering, delivery results and
    /// backpressure are the same as for a remote peer.
    pub fn loopback(&self) -> Peer {
        let view = self.node().core.view.borrow();
        peer_or_loopback(&self.node().messaging, &view, &view.local().id)
    }

    /// Returns a handle to every other member that is alive or suspect.
    pub fn peers(&self) -> Vec<Peer> {
        self.peers_of(&Select::Others)
    }

    /// Sends untyped bytes in one datagram to the node at `addr`, like `SendToAddress` in HashiCorp
    /// memberlist. The target need not be a member. Prefer [`Peer::cast`].
    ///
    /// The target's [`serve_bytes`](Self::serve_bytes) handlers receive the bytes. Delivery is at most once
    /// and unordered.
    ///
    /// With encryption, this node first pings the address to identify the instance there. It then encrypts
    /// the bytes for that instance only, so that a recorded datagram cannot be replayed to other nodes. If
    /// the ping times out, the bytes are dropped and counted as `memberlist_dropped{reason="nobody_there"}`.
    ///
    /// # Errors
    /// Returns [`SendError::TooLarge`] if the bytes do not fit into a datagram. May also return
    /// [`SendError::NotAllowed`], [`SendError::Full`] or [`SendError::Stopped`].
    #[doc(alias = "SendToAddress")]
    pub fn send_to_address(&self, addr: SocketAddr, bytes: Bytes) -> Result<(), SendError> {
        let node = self.node();
        let addr = canonical(addr);
        if !node.core.config.allows(addr.ip()) {
            return Err(SendError::NotAllowed(addr));
        }

        // The node at the address is unknown, so the target is any instance of any node.
        let target = Target { addr, id: None, run: NodeId::ANY_RUN };
        let datagrams = &node.shared.datagrams;
        datagrams.check(&target, UNTYPED, bytes.len(), node.shared.longest_datagram())?;

        // Not every network path can carry a datagram above the usual size. Use a link instead, if the target is a
        // member.
        let usual_size = node.shared.max_broadcast.load(Relaxed);
        let is_oversized = datagrams.check(&target, UNTYPED, bytes.len(), usual_size).is_err();
        if is_oversized && let Some(peer) = self.peer_at_address(addr) {
            peer.send_bytes(bytes)?;
            return Ok(());
        }

        // An encrypted datagram is for one instance, which a ping must identify first. HashiCorp's wire protocol is the
        // exception, because it encrypts for the whole cluster.
        let must_identify_receiver =
            node.shared.credentials.encrypts() && node.core.config.wire.encrypts_for_one_receiver();
        if must_identify_receiver {
            let datagram = UntypedDatagram { to: target, bytes };
            let ping = ToDetector::Ping {
                target: Box::new((NodeId::anybody(), addr)),
                after_ping: Box::new(AfterPing::Send(datagram)),
            };
            return node.shared.mailboxes.detector.command(ping).map_err(SendError::from);
        }

        node.shared.cast(&target, &bytes)
    }

    fn peer_at_address(&self, addr: SocketAddr) -> Option<Peer> {
        self.peers().into_iter().find(|peer| peer.member().is_some_and(|member| member.addr == addr))
    }

    /// Broadcasts untyped bytes to the [`serve_bytes`](Self::serve_bytes) handlers of all other members, like
    /// a user broadcast in HashiCorp memberlist.
    ///
    /// Prefer `Topic::publish` or [`broadcast`](Self::broadcast). The documentation of `broadcast` describes
    /// the delivery guarantees.
    ///
    /// # Errors
    /// - [`SendError::TooLarge`] if the payload exceeds
    ///   [`Config::max_message_size`](crate::Config::max_message_size), or the broadcast's names are too
    ///   long.
    /// - [`SendError::Full`] if the node is overloaded, or too many large broadcasts are in flight.
    /// - [`SendError::Stopped`] if the node has stopped.
    #[doc(alias = "GetBroadcasts", alias = "QueueBroadcast", alias = "TransmitLimitedQueue")]
    pub fn broadcast_bytes(&self, broadcast: Broadcast) -> Result<BroadcastSent, SendError> {
        self.node().messaging.broadcast_or_hold(UNTYPED, broadcast)
    }

    /// Broadcasts a message to the [handlers](Cluster::serve) of its type on all other members.
    ///
    /// The usual way to publish to many nodes is `Topic::publish` in `actix-memberlist-services`. Prefer
    /// `broadcast` to send small notifications to every node, if an occasional loss is acceptable. Broadcasts
    /// have no responses, so the message's result type must be `()`. Use [`Cluster::ask_all`] for queries.
    ///
    /// Each member receives the message at most once. Delivery is highly probable but not guaranteed, and it
    /// is unordered. Local handlers do not receive the message. The message's [`LANE`](PeerMessage::LANE) is
    /// ignored, and a newer broadcast never replaces an older one.
    ///
    /// A message of up to [`Config::gossiped_broadcast_size`](crate::Config::gossiped_broadcast_size) bytes
    /// travels in datagrams: the members form a ring, and each receiver relays the message to a segment of
    /// that ring. A larger message is sent to each member over its link. Large broadcasts of up to
    /// [`Config::total_queue_bytes`](crate::Config::total_queue_bytes) may be in flight. A broadcast is in flight until
    /// every member has it, so one unreachable member can use up that limit. A topic has no such limit.
    ///
    /// A node that knows no other member, not even a dead or left member, holds its broadcasts until it has a
    /// peer. It holds the newest broadcasts that fit into
    /// [`Config::max_user_broadcasts`](crate::Config::max_user_broadcasts) and
    /// [`Config::max_user_broadcast_bytes`](crate::Config::max_user_broadcast_bytes), each for at most
    /// [`Config::link_window`](crate::Config::link_window). When the first peer joins, the evicted broadcasts are counted as `pruned`.
    ///
    /// # Errors
    /// - [`SendError::TooLarge`] if the message exceeds
    ///   [`Config::max_message_size`](crate::Config::max_message_size).
    /// - [`SendError::Encode`] if the message cannot be encoded.
    /// - [`SendError::Full`] if the node is overloaded, or too many large broadcasts are in flight.
    /// - [`SendError::Stopped`] if the node has stopped.
    pub fn broadcast<M: PeerMessage<Result: NoResult>>(&self, msg: &M) -> Result<BroadcastSent, SendError> {
        self.node().messaging.broadcast_message(msg, WhenAlone::Hold, WhenFull::Overflow)
    }
}
