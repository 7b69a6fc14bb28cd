//! Carries a request from its caller to the queue of its key, and carries the outcome back.

pub(super) mod answers;
mod destinations;
pub(super) mod error;
pub(super) mod messages;
pub(super) mod payload;
pub(super) mod queue;
pub(super) mod redirects;
pub(super) mod responses;
mod unsent;
