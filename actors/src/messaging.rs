//! Users' messages on their way between callers and actors: the queues for datagrams and links, the
//! handlers, and the reports to their senders.

pub(crate) mod answers;
pub(crate) mod broadcasts;
pub(crate) mod datagrams;
pub(crate) mod delivery;
pub(crate) mod handlers;
pub(crate) mod link;
pub(crate) mod own_broadcasts;
pub(crate) mod requests;
pub(crate) mod senders;
pub(crate) mod upload_handler;
