//! Queues, rate limits and text formatting shared by several modules.

pub mod bounded_queue;
pub(crate) mod elapsed;
pub(crate) mod number_window;
pub mod rate_limit;
pub(crate) mod reasons;
pub mod text;
pub mod timer_queue;
