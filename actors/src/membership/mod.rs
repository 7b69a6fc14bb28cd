//! The five actors that keep the list of members. They exchange the [messages](crate::context::actor_messages) of
//! their inboxes, and none imports another.
//!
//! - [`transport`] reads packets and streams.
//! - [`node_state`] owns the member table.
//! - [`failure_detector`] probes members.
//! - [`broadcast_queue`] gossips updates and broadcasts.
//! - [`delegates`] connects the node to the application's actors.
//!
//! These terms recur in all five actors:
//!
//! - An *instance* is one lifetime of a node, until it restarts or rejoins. Its number is called `run`.
//! - A *view* is an immutable snapshot of the member table.
//! - A *push/pull* is an exchange of member tables and application states with one peer, over a stream.
//! - A *turn* is one wake-up of an actor, in which the actor handles a batch of messages and then its timer.

pub(crate) mod broadcast_queue;
pub(crate) mod context;
pub(crate) mod delegates;
pub(crate) mod failure_detector;
pub(crate) mod node_state;
pub(crate) mod transport;
