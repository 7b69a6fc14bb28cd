//! Messages for the PeerLink actor.

use memberlist_protocol::link::Carrier;

use crate::runtime::inbox::{Item, Named, messages};

messages! {
    /// A message to the PeerLink of one peer.
    ToLink;

    /// From the handle: a queued message needs a connection.
    "wanted" Wanted(Carrier),
    /// From a connection: the connection is established.
    "up" Up(Carrier),
    /// From a connection: the connection has ended. `up` is the time at which it was established, if ever.
    "ended" Ended { carrier: Carrier, up: Option<std::time::Instant> },
    /// From NodeState: the peer is alive, or has a new address.
    "alive" Alive,
    /// From NodeState: the peer is dead or has left.
    "gone" Gone,
}

impl Item for ToLink {}
