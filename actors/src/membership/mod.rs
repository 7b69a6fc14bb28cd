//! The five actors that keep the list of members. They exchange the [messages](crate::context::actor_messages) of
//! their inboxes, and none imports another.
//!
//! - [`transport`] reads packets and streams.
//! - [`node_state`] owns the member table.
//! - [`failure_detector`] probes members.
//! - [`broadcast_queue`] gossips updates and broadcasts.
//! - [`delegates`] connects the node to the application's actors.

pub(crate) mod broadcast_queue;
pub(crate) mod context;
pub(crate) mod delegates;
pub(crate) mod failure_detector;
pub(crate) mod node_state;
pub(crate) mod transport;
