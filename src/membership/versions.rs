//! Protocol versions: which nodes understand each other.

use serde::{Deserialize, Serialize};

/// The versions that a node can speak, and the one that it speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VersionRange {
    /// Lowest version understood.
    pub min: u8,
    /// Highest version understood.
    pub max: u8,
    /// The version spoken.
    pub current: u8,
}

impl VersionRange {
    /// Whether the range includes the version spoken.
    pub fn is_sound(self) -> bool {
        self.min <= self.current && self.current <= self.max
    }
}

/// A node's versions: of the membership protocol, and of what the application speaks on top of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The membership protocol. None is below 1.
    pub protocol: VersionRange,
    /// The application's own protocol; all zero when it names none.
    pub delegate: VersionRange,
}

impl Versions {
    /// The versions of this library. It speaks version 1 of the protocol with all nodes, and also
    /// sends the messages of versions 2 to 4 to nodes that understand them.
    pub const CURRENT: Self = Self {
        protocol: VersionRange { min: 1, max: 4, current: 1 },
        delegate: VersionRange { min: 0, max: 0, current: 0 },
    };

    /// The versions of a node that has not named any yet.
    pub(crate) const UNKNOWN: Self = Self {
        protocol: VersionRange { min: 0, max: 0, current: 0 },
        delegate: VersionRange { min: 0, max: 0, current: 0 },
    };

    /// Whether the ranges are valid.
    pub fn is_sound(self) -> bool {
        self.protocol.min > 0 && self.protocol.is_sound() && self.delegate.is_sound()
    }

    /// Whether two nodes understand each other.
    pub fn can_talk_to(self, other: Self) -> bool {
        let fits = |a: VersionRange, b: VersionRange| a.min <= b.current && b.current <= a.max;
        fits(self.protocol, other.protocol)
            && fits(other.protocol, self.protocol)
            && fits(self.delegate, other.delegate)
            && fits(other.delegate, self.delegate)
    }

    pub(crate) fn to_bytes(self) -> [u8; 6] {
        let Self { protocol: p, delegate: d } = self;
        [p.min, p.max, p.current, d.min, d.max, d.current]
    }

    pub(crate) fn from_bytes(b: [u8; 6]) -> Self {
        Self {
            protocol: VersionRange { min: b[0], max: b[1], current: b[2] },
            delegate: VersionRange { min: b[3], max: b[4], current: b[5] },
        }
    }
}

impl Default for Versions {
    fn default() -> Self {
        Self::CURRENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_must_be_a_range_that_holds_the_spoken_one() {
        assert!(Versions::CURRENT.is_sound());
        for bytes in [[0, 0, 0, 0, 0, 0], [2, 1, 1, 0, 0, 0], [1, 2, 3, 0, 0, 0], [1, 1, 1, 2, 1, 1]] {
            assert!(!Versions::from_bytes(bytes).is_sound(), "{bytes:?}");
        }
        let newer = Versions::from_bytes([2, 3, 3, 0, 0, 0]);
        assert!(!Versions::CURRENT.can_talk_to(newer));
    }
}
