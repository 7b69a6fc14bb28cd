//! The public API of a running node: the handle, peers, subscriptions and shared values.

pub(crate) mod channel;
pub(crate) mod client_streams;
pub(crate) mod cluster;
mod events;
pub(crate) mod fanout;
pub(crate) mod handle;
mod handlers;
mod hooks;
pub(crate) mod key_rotation;
pub(crate) mod library_handlers;
pub(crate) mod member_states;
pub(crate) mod node;
pub(crate) mod peer;
pub(crate) mod pump;
pub(crate) mod readiness;
pub(crate) mod recipient;
pub(crate) mod registration;
pub(crate) mod requests;
pub(crate) mod rotation;
pub(crate) mod shared_types;
pub(crate) mod shared_value;
pub(crate) mod shutdown;
pub(crate) mod signals;
pub(crate) mod simulation;
pub(crate) mod subscription;
pub(crate) mod traced_addr;
pub(crate) mod traced_response;
