//! Protocol versions and compatibility checks between nodes.

use serde::{Deserialize, Serialize};

/// The range of versions that a node supports, and the version that it currently uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VersionRange {
    /// The lowest supported version.
    pub min: u8,
    /// The highest supported version.
    pub max: u8,
    /// The version in use.
    pub current: u8,
}

impl VersionRange {
    /// Returns `true` if the range includes the version in use.
    #[doc(alias = "is_valid")]
    pub fn is_sound(self) -> bool {
        self.supports(self.current)
    }

    fn supports(self, version: u8) -> bool {
        self.min <= version && version <= self.max
    }
}

/// The versions that a node supports, for the membership protocol and for the application's protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The membership protocol versions. Valid versions start at 1.
    pub protocol: VersionRange,
    /// The application's protocol versions. All fields are zero if the application does not set them.
    pub delegate: VersionRange,
}

impl Versions {
    /// The versions that this library supports. Peers require the range to include the version that they use, which
    /// is always 1, so only `max` identifies what a node supports.
    /// See [`Wire::is_too_old`](crate::wire::Wire::is_too_old).
    pub const CURRENT: Self = Self {
        protocol: VersionRange { min: 1, max: 6, current: 1 },
        delegate: VersionRange { min: 0, max: 0, current: 0 },
    };

    /// Placeholder for a node whose versions are not known yet.
    pub(crate) const UNKNOWN: Self = Self {
        protocol: VersionRange { min: 0, max: 0, current: 0 },
        delegate: VersionRange { min: 0, max: 0, current: 0 },
    };

    /// Returns `true` if both the membership protocol range and the application protocol range are valid.
    #[doc(alias = "is_valid")]
    pub fn is_sound(self) -> bool {
        self.protocol.min > 0 && self.protocol.is_sound() && self.delegate.is_sound()
    }

    /// Returns `true` if two nodes have compatible versions. Each node must support the versions that the
    /// other node uses.
    #[doc(alias = "is_compatible")]
    pub fn can_talk_to(self, other: Self) -> bool {
        self.protocol.supports(other.protocol.current)
            && other.protocol.supports(self.protocol.current)
            && self.delegate.supports(other.delegate.current)
            && other.delegate.supports(self.delegate.current)
    }

    pub(crate) fn to_bytes(self) -> [u8; 6] {
        let Self { protocol, delegate } = self;
        [protocol.min, protocol.max, protocol.current, delegate.min, delegate.max, delegate.current]
    }

    pub(crate) fn from_bytes(bytes: [u8; 6]) -> Self {
        Self {
            protocol: VersionRange { min: bytes[0], max: bytes[1], current: bytes[2] },
            delegate: VersionRange { min: bytes[3], max: bytes[4], current: bytes[5] },
        }
    }
}

impl Default for Versions {
    fn default() -> Self {
        Self::CURRENT
    }
}

/// The versions of a group of nodes, reduced to what decides whether all of them can talk to all of another group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupVersions {
    protocol: GroupRange,
    delegate: GroupRange,
}

impl GroupVersions {
    pub(crate) fn add(&mut self, versions: Versions) {
        self.protocol.add(versions.protocol);
        self.delegate.add(versions.delegate);
    }

    pub(crate) fn can_talk_to(self, other: Self) -> bool {
        self.protocol.supports(other.protocol)
            && other.protocol.supports(self.protocol)
            && self.delegate.supports(other.delegate)
            && other.delegate.supports(self.delegate)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct GroupRange {
    /// The lowest version that all nodes support.
    min: u8,
    /// The highest version that all nodes support.
    max: u8,
    lowest_in_use: u8,
    highest_in_use: u8,
}

/// An empty group supports every version, and uses none.
impl Default for GroupRange {
    fn default() -> Self {
        Self { min: 0, max: u8::MAX, lowest_in_use: u8::MAX, highest_in_use: 0 }
    }
}

impl GroupRange {
    fn add(&mut self, range: VersionRange) {
        self.min = self.min.max(range.min);
        self.max = self.max.min(range.max);
        self.lowest_in_use = self.lowest_in_use.min(range.current);
        self.highest_in_use = self.highest_in_use.max(range.current);
    }

    fn supports(self, other: Self) -> bool {
        self.min <= other.lowest_in_use && other.highest_in_use <= self.max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_range_must_contain_the_current_version() {
        assert!(Versions::CURRENT.is_sound());
        for bytes in [[0, 0, 0, 0, 0, 0], [2, 1, 1, 0, 0, 0], [1, 2, 3, 0, 0, 0], [1, 1, 1, 2, 1, 1]] {
            assert!(!Versions::from_bytes(bytes).is_sound(), "{bytes:?}");
        }
        let newer = Versions::from_bytes([2, 3, 3, 0, 0, 0]);
        assert!(!Versions::CURRENT.can_talk_to(newer));
    }

    #[test]
    fn groups_are_compatible_if_each_pair_of_their_nodes_is() {
        let ranges = [[1, 1, 1], [1, 2, 1], [1, 2, 2], [2, 3, 2], [1, 3, 3]];
        let by_delegate =
            ranges.map(|[min, max, current]| Versions::from_bytes([1, 1, 1, min, max, current]));
        let by_protocol =
            ranges.map(|[min, max, current]| Versions::from_bytes([min, max, current, 0, 0, 0]));

        for nodes in [by_delegate, by_protocol] {
            let subset = |mask: u32| (0..nodes.len()).filter(move |i| mask >> i & 1 == 1).map(|i| nodes[i]);
            let group = |mask| {
                let mut group = GroupVersions::default();
                subset(mask).for_each(|versions| group.add(versions));
                group
            };
            for (left, right) in (0..32).flat_map(|left| (0..32).map(move |right| (left, right))) {
                let expected = subset(left).all(|own| subset(right).all(|other| own.can_talk_to(other)));
                assert_eq!(group(left).can_talk_to(group(right)), expected, "{left:05b} and {right:05b}");
            }
        }
    }
}
