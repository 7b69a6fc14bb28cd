//! Decides which node owns a key or a job. Keyed actors, fenced jobs and rate limiters share these rules.

pub(crate) mod hashing;
pub(crate) mod offers;
pub(crate) mod stores;
pub(crate) mod versions;
