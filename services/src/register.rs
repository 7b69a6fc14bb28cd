//! The register: a number and a value outside of gossip, on which all nodes agree.

use std::error::Error;

mod memory;
#[cfg(feature = "postgres")]
mod postgres;

pub use self::memory::MemoryRegister;
#[cfg(feature = "postgres")]
pub use self::postgres::PostgresRegister;

/// The reason why a register has not answered. It is logged and shown to other nodes, so it must
/// contain no secret.
pub type RegisterFailure = Box<dyn Error + Send + Sync>;

/// A store with compare-and-swap, which says which nodes may own the keys of a name: see
/// [`Services::numbered`](crate::Services::numbered).
///
/// Each name has a value of some 30 bytes for each host, and a number that grows by one with each
/// write. Both calls have to be linearizable: a read returns the last write that has succeeded, so it
/// goes to no replica or cache, and no write is lost in a failover.
///
/// The calls run on the thread of the actors, where they must not block. They may overlap, and one
/// that takes longer than the lease is dropped.
pub trait Register: 'static {
    /// The number and the value of a name: 0 and no bytes if nothing was written yet.
    fn read(&self, name: &str) -> impl Future<Output = Result<(u64, Vec<u8>), RegisterFailure>>;

    /// Writes the value, with the number `number + 1`, if the name's number is `number`. Returns
    /// whether it was. After an error the value may have been written or not.
    fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> impl Future<Output = Result<bool, RegisterFailure>>;
}
