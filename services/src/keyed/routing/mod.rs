//! Carries a request from its caller to the queue of its key, and carries the outcome back.
//!
//! | side | files |
//! |---|---|
//! | the caller | `redirects` sends and retries, `destinations` finds the host, `answers` awaits late outcomes |
//! | the key's host | `queue` holds the requests, `responses` sends the outcomes, `unsent` limits their backlog |
//! | both | `messages`, `payload` and `error` |

pub(super) mod answers;
mod destinations;
pub(super) mod error;
pub(super) mod messages;
pub(super) mod payload;
pub(super) mod queue;
pub(super) mod redirects;
pub(super) mod responses;
mod unsent;
