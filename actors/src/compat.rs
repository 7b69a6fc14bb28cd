//! The names of earlier releases, which programs may still use.

// `cargo semver-checks` guards hidden names only if they are deprecated; on a re-export that attribute
// warns nobody.
#[doc(hidden)]
#[deprecated]
pub use crate::{AccusationOutcome as Outcome, EncryptionMode as Sealing, MemberAccusations as Why};
