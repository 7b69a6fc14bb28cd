//! Cluster security: keys, labels, their rotation at run time, and TLS.

pub(crate) mod keyring;
#[cfg(any(test, feature = "tls"))]
mod lifetime;
pub(crate) mod mismatch;
pub(crate) mod revocation;
pub(crate) mod rotations;
#[cfg(feature = "tls")]
pub mod tls;

pub(crate) use self::keyring::{Credentials, Keyring};
