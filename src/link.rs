//! Links: ordered, acknowledged messages from one node to another, over whatever connections exist
//! at the moment.
//!
//! A link goes one way. The node that has messages dials; messages travel there, and
//! acknowledgements and answers come back. Both ends are values without I/O:
//!
//! ```text
//!   LinkSender                                                LinkReceiver
//!   urgent  ▐▐▐▐ ─┐   main connection: message n, n+1, ..      urgent   next n
//!   ordered ▐▐▐▐ ─┼──────────────────────────────────────────► ordered  next n  ──► handlers
//!                 │   ◄── ack: below n, all taken but ..       answers ▐▐
//!   bulk    ▐▐   ─┴── bulk connection ───────────────────────► bulk     next n
//! ```
//!
//! A lane is a priority class, a carrier is a kind of connection. The messages of a lane are
//! numbered when they are first sent, and stay in [`LinkSender`] until they are settled: queued for
//! a handler, or refused. While too many wait there, no more are accepted: that is the backpressure
//! of a slow peer. When a connection breaks, the link reconnects after a [back-off](RedialBackoff).
//! The new connection begins with a [`Hello`], with the numbers from which on the sender still has
//! its messages, and a [`Welcome`], with those that the receiver has; the rest is sent again. So no
//! message is lost or handled twice as long as both ends keep their state. When one end has
//! forgotten it (its [`LinkReceiver`] was dropped after a long outage), the sender reports messages
//! that were sent and not settled as in doubt: their delivery is unknown.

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

old_names!(link);
