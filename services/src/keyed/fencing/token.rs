//! The token with which storage rejects the writes of an outdated actor, singleton or scheduled job.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The fencing token of a [fenced](crate::Fenced) actor, singleton or scheduled job.
///
/// Each later actor for the same key, and each later owner of the same singleton or job, has a higher token,
/// regardless of the node on which it runs. Store one token *for each key*. Raise the stored token when an
/// actor starts, and then reject writes whose token differs from the stored token. A token fits in an `i64`
/// (`BIGINT` in SQL).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "i64", into = "i64")]
#[doc(alias = "Term")]
pub struct FencingToken(u64);

impl FencingToken {
    /// The number of low bits of a fencing token that hold the count of actors started by one host. The
    /// remaining bits hold the lease store version.
    const START_BITS: u32 = 22;

    /// The highest lease store version that fits in a fencing token. At one lease store write per second, it
    /// would be reached after 69,000 years.
    pub(crate) const MAX_NUMBER: u64 = i64::MAX as u64 >> Self::START_BITS;

    /// Builds a fencing token. `version` is the lease store version, and `starts` is the number of actors that
    /// the host has started under that version. Returns `None` if `starts` does not fit in the token.
    pub(crate) fn new(version: u64, starts: u64) -> Option<Self> {
        if starts >= 1 << Self::START_BITS {
            return None;
        }
        Some(Self((version << Self::START_BITS) | starts))
    }
}

/// Converts a value loaded from storage into a token. Fails if the value is negative.
impl TryFrom<i64> for FencingToken {
    type Error = std::num::TryFromIntError;

    fn try_from(token: i64) -> Result<Self, Self::Error> {
        token.try_into().map(Self)
    }
}

impl From<FencingToken> for u64 {
    fn from(FencingToken(token): FencingToken) -> Self {
        token
    }
}

impl From<FencingToken> for i64 {
    fn from(FencingToken(token): FencingToken) -> Self {
        token.cast_signed()
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
