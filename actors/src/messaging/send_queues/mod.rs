//! The send queues of links. A link carries reliable messages between two nodes over streams, with
//! acknowledgements, retries and backpressure.
//!
//! ```text
//!   Peer::send ──► Link: queue, requests  ──► outbound ═════ connection ═════► inbound: serving ──► handlers
//! ```
//!
//! Each connection runs as a separate task. The queue belongs to the link and outlives the connections.
//!
//! [`Links`] holds one [`Link`] for each peer. The other modules contain the parts of a link's state.

mod actor_messages;
pub(crate) mod budget;
pub(crate) mod delivery;
pub(crate) mod links;
pub(crate) mod losses;
pub(crate) mod message;
pub(crate) mod peer_clock;
pub(crate) mod peer_queue;
mod shares;
pub(crate) mod stalls;
pub(crate) mod types;
pub(crate) mod waiters;

pub(crate) use self::actor_messages::ToLink;
pub(crate) use self::links::Links;
pub(crate) use self::message::{MessageKind, Order, OutboundMessage};
pub(crate) use self::peer_queue::Link;
pub use self::peer_queue::LinkStatus;
pub(crate) use self::shares::WhenFull;
pub(crate) use self::types::ReceivedTypes;
