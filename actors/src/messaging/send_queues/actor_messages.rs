//! Messages for the PeerLink actor, which establishes the connections to one peer. A [`Carrier`] identifies one of
//! those connections: the main connection, or the bulk connection for large messages.

use memberlist_protocol::link::Carrier;

use crate::runtime::inbox::{Item, Named, messages};

messages! {
    /// A message to the PeerLink of one peer.
    ToLink;

    /// Asks the actor to establish the given connection, because a message has been queued for that
    /// connection. Sent by the code that queues the message.
    "wanted" Wanted(Carrier),
    /// Reports that a connection has been established. Sent by the connection's task.
    "up" Up(Carrier),
    /// Reports that a connection has ended. `up` is the time at which the connection was established, or
    /// `None` if connecting failed. Sent by the connection's task.
    "ended" Ended { carrier: Carrier, up: Option<std::time::Instant> },
    /// Resets the backoff. Sent by NodeState if the peer is alive or has a new address, and by a connection's task
    /// after a timeout or after closing an idle bulk connection.
    "alive" Alive,
    /// Reports that the peer is dead or has left the cluster. Sent by NodeState.
    "gone" Gone,
}

impl Item for ToLink {}
