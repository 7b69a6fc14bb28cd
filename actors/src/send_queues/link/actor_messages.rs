//! The messages to the PeerLink of one peer.

use memberlist_protocol::link::Carrier;

use crate::runtime::inbox::{Item, Named, messages};

messages! {
    /// A message to the PeerLink of one peer.
    ToLink;

    /// From the handle: a message waits for a connection.
    "wanted" Wanted(Carrier),
    /// From a connection: it is up.
    "up" Up(Carrier),
    /// From a connection: it has ended. `up` is the time when it came up, if it did.
    "ended" Ended { carrier: Carrier, up: Option<std::time::Instant> },
    /// From NodeState: the peer is alive, or has another address.
    "alive" Alive,
    /// From NodeState: the peer is dead or has left.
    "gone" Gone,
}

impl Item for ToLink {}
