//! The statistics, metrics and warnings of a host, including its lost states.

pub(super) mod loss;
pub(super) mod notices;
pub(super) mod reporter;
pub(super) mod stats;
