//! Sends and receives the application's messages on behalf of a node. This module implements requests,
//! broadcasts and sender verification. It also dispatches incoming messages to their
//! [handlers](crate::handlers).

pub(crate) mod broadcasts;
pub(crate) mod dispatch;
pub(crate) mod established;
pub(crate) mod fingerprints;
pub(crate) mod local;
pub(crate) mod node;
pub(crate) mod own_broadcasts;
pub(crate) mod requests;
pub(crate) mod senders;
pub(crate) mod transfers;
