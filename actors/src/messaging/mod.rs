//! The application's messages, requests, uploads and broadcasts, from the sender's handle to the receiver's handler.
//!
//! A *link* is the reliable channel to one peer.
//!
//! ```text
//!   peer ─► send_queues ─► peer_link ═══ connection ═══► peer_link ─► dispatch ─► handlers ─► the application
//! ```

pub(crate) mod address;
pub(crate) mod address_tables;
pub(crate) mod affinity;
pub(crate) mod broadcasts;
pub(crate) mod channel;
pub(crate) mod context;
pub(crate) mod detached;
pub(crate) mod dispatch;
pub(crate) mod forwarder;
pub(crate) mod function;
pub(crate) mod handlers;
pub(crate) mod local;
pub(crate) mod message_bytes;
pub(crate) mod outcome;
pub(crate) mod own_broadcasts;
pub(crate) mod peer;
pub(crate) mod peer_link;
pub(crate) mod recipients;
pub(crate) mod requests;
pub(crate) mod responses;
pub(crate) mod send_queues;
pub(crate) mod senders;
pub(crate) mod subscription;
pub(crate) mod traced_addr;
pub(crate) mod traced_response;
pub(crate) mod transfers;
pub(crate) mod type_mismatches;
pub(crate) mod uploads;
