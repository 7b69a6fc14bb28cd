//! What all subsystems share: the actors' messages, and the means to send packets and to open streams.
//!
//! [`NodeShared`] holds the parts that any thread may use. [`NodeLocal`] holds the parts that stay on the node's
//! thread and therefore need no locks.

pub(crate) mod actor_messages;
pub(crate) mod datagrams;
pub(crate) mod held_packets;
pub(crate) mod local;
pub(crate) mod packet_streams;
pub(crate) mod packets;
mod probation;
pub(crate) mod queued_broadcast;
mod routes;
pub(crate) mod shared;
pub(crate) mod state_holders;
pub(crate) mod streams;

pub(crate) use self::local::NodeLocal;
pub(crate) use self::shared::NodeShared;
