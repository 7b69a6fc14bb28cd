//! The queues in which outgoing user messages and answers wait for the network, and the delivery reports that
//! their senders receive.

pub(crate) mod answers;
pub(crate) mod datagrams;
pub(crate) mod delivery;
pub(crate) mod link;
