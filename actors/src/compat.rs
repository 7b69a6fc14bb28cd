//! Names from earlier releases, kept for compatibility.

// `cargo semver-checks` checks hidden names only if they are deprecated. On a re-export, `#[deprecated]`
// causes no warning for users.
#[doc(hidden)]
#[deprecated]
pub use crate::{AccusationOutcome as Outcome, EncryptionMode as Sealing, MemberAccusations as Why};
