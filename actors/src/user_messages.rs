//! Sends and receives the application's messages on behalf of a node: requests, broadcasts, sender verification,
//! and the dispatch of incoming messages to their [handlers](crate::handlers).

pub(crate) mod broadcasts;
mod dispatch;
pub(crate) mod fingerprints;
pub(crate) mod own_broadcasts;
pub(crate) mod requests;
pub(crate) mod senders;
