//! Addresses that travel in messages. An address identifies a node and a handler with a random number, so it needs
//! neither the registry nor its own wire version.

mod exposed;
mod remote;
pub(crate) mod watch;

pub use self::exposed::Exposed;
pub use self::remote::Remote;
