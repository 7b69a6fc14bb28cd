//! The lease store: a linearizable compare-and-swap store that is independent of gossip.

use std::error::Error;
use std::time::Duration;

#[cfg(feature = "kubernetes")]
mod kubernetes;
mod memory;
#[cfg(feature = "postgres")]
mod postgres;

#[cfg(feature = "kubernetes")]
pub use self::kubernetes::KubernetesLeaseStore;
pub use self::memory::MemoryLeaseStore;
#[cfg(feature = "postgres")]
pub use self::postgres::PostgresLeaseStore;

/// The error returned by a [`LeaseStore`] call. It is logged and sent to peers, so it must not contain
/// secrets.
pub type LeaseStoreError = Box<dyn Error + Send + Sync>;

/// The error of a lease store whose server has asked for a pause.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Throttled {
    pub(crate) message: String,
    pub(crate) retry_after: Duration,
}

/// A compare-and-swap store for [fencing](crate::Services::fenced). It records which nodes run each group of
/// keyed actors, each singleton and each scheduled job, and the progress of the jobs.
///
/// The names in the store are `keyed/NAME` for keyed actors, `job/NAME` for the owner of a singleton or a
/// scheduled job, and `schedule/NAME` for the progress of a scheduled job.
///
/// For each name, the store holds a value and a version number. The value takes about 30 bytes per
/// host. The version number increases by one with each write.
///
/// Every host reads the value of an actor name three times per lease duration. One of the hosts rewrites the value at
/// intervals of two thirds of the lease duration.
///
/// Both methods must be linearizable. A read must return the last successful write, so it must not be served
/// by a replica or a cache. A failover must not lose writes.
///
/// To implement the trait with etcd, use the key's version as the version number.
///
/// The methods run on the actors' thread and must not block. Calls may overlap. A call that takes longer than
/// the lease duration is cancelled.
#[doc(alias = "compare-and-swap store")]
pub trait LeaseStore: 'static {
    /// Returns the version number and value of `name`, or 0 and an empty value if it was never written.
    ///
    /// A lease store may also start a name at a higher number, to stay above the numbers of lost writes.
    fn read(&self, name: &str) -> impl Future<Output = Result<(u64, Vec<u8>), LeaseStoreError>>;

    /// Stores `value` under `name` with the version number `number + 1`, provided that the current version
    /// number is `number`. Returns whether the value was stored.
    ///
    /// After an error, it is unknown whether the value was stored.
    fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> impl Future<Output = Result<bool, LeaseStoreError>>;
}
