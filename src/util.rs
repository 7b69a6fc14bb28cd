//! Queues, rate limits and text formatting shared by several modules.

pub mod bounded_queue;
pub(crate) mod elapsed;
#[doc(hidden)]
pub mod error;
pub(crate) mod number_window;
pub mod rate_limit;
pub(crate) mod reasons;
#[doc(hidden)]
pub mod secrets;
pub mod text;
pub mod timer_queue;
