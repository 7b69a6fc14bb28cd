//! Links: reliable, ordered message channels from one node to another that survive reconnects.
//!
//! A link is unidirectional. The sending node opens the connections, and acknowledgements and responses travel
//! back over them. Both ends are state machines without I/O:
//!
//! ```text
//!   LinkSender                                                LinkReceiver
//!   urgent  ▐▐▐▐ ─┐   main connection: message n, n+1, ..      urgent   next n
//!   ordered ▐▐▐▐ ─┼──────────────────────────────────────────► ordered  next n  ──► handlers
//!                 │   ◄── ack: next n, refusals              responses ▐▐
//!   bulk    ▐▐   ─┴── bulk connection ───────────────────────► bulk     next n
//! ```
//!
//! A lane is a priority class, and a carrier is a kind of connection. Each message is numbered within its
//! lane when it is first sent. The message stays in the [`LinkSender`] until it is settled, which means that
//! the receiver has queued it for a handler or refused it. A sender with too many unsettled messages rejects
//! new ones, so a slow peer exerts backpressure.
//!
//! When a connection breaks, the link reconnects after a [backoff](RedialBackoff). The new connection starts
//! with a handshake. The sender's [`Hello`] lists its unsettled message numbers, and the receiver's
//! [`Welcome`] reports which of them arrived. The sender then resends the rest.
//!
//! As long as both ends keep their state, no message is lost or handled twice. If the [`LinkReceiver`] was
//! dropped after a long outage, the sender reports the sent but unsettled messages as in doubt, meaning that
//! their outcome is unknown.

mod receiver;
mod redial;
mod sender;
#[cfg(test)]
mod tests;

pub use receiver::{LinkAck, LinkReceiver, Received, StaleConnection};
pub use redial::RedialBackoff;
pub use sender::{DeliveryOutcome, InvalidAck, LinkSender, SendBufferFull};

pub use crate::wire::link::{
    Answer, Carrier, ConnectionId, Hello, Lane, Limits, ReceivedRange, SentRange, Welcome,
};
