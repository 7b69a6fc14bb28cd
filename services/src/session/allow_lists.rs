//! Keeps an ended session from working again after its revocation, the record of its end, was evicted.
//!
//! A replica that was cut off, or an old file, may still have such a session. Before a replica evicts the
//! revocations up to some time, it therefore lists the sessions from before that time that are still valid. On
//! every replica, an older session that is not on the list has ended. Unlike the revocations, a list does not
//! grow with the number of logouts.
//!
//! A list also lacks the sessions that expired on its side over an hour ago, although the other side has
//! extended them. A replica that is cut off from all peers therefore postpones the eviction until its budget
//! is almost full.

use std::ops::{Range, RangeInclusive};
use std::sync::RwLock;

use actix_memberlist::internal::{LocalCopy, Write, ignore_poison, max_message_size};
use actix_memberlist::{Cluster, MapOptions, ShareError, SharedMap};
use serde::{Deserialize, Serialize};

use super::id::Hash;
use super::options::MAX_CLOCK_SKEW;

/// Maximum number of sessions in one part of a list, so that a part fits into a map entry.
const MAX_PART_LEN: usize = 1 << 16;

/// The share of the maximum message size that one token needs. A token takes nine bytes, and a map entry may
/// take a quarter of a message.
const MESSAGE_BYTES_PER_TOKEN: usize = 40;

/// Stands for a session in a list. It consists of the first bytes of the hash of the session's key.
pub(super) type Token = u64;

pub(super) fn token(key: Hash) -> Token {
    u128::from_le_bytes(key) as Token
}

/// One part of a list. Each part is complete for its range of tokens, so parts may arrive in any order.
#[derive(Serialize, Deserialize)]
pub(super) struct Part {
    /// The creation times of the sessions to which the list applies, in microseconds since 1970.
    created: Range<u64>,
    tokens: RangeInclusive<Token>,
    /// The valid sessions, in ascending order.
    allowed: Vec<Token>,
}

impl Part {
    /// Returns whether the part applies to a session, and does not list it.
    fn excludes(&self, token: Token, created: u64) -> bool {
        self.created.contains(&created)
            && self.tokens.contains(&token)
            && self.allowed.binary_search(&token).is_err()
    }
}

pub(super) struct AllowLists {
    /// The parts of each list, by the ID of its writer and the number of the part.
    pub(super) map: SharedMap<(u64, u32), Part>,
    local_copy: LocalCopy,
    cache: RwLock<DecodedParts>,
    max_part_len: usize,
}

#[derive(Default)]
struct DecodedParts {
    /// The revision of the map that `parts` come from.
    revision: u64,
    parts: Vec<Part>,
}

impl AllowLists {
    pub(super) async fn open(node: &Cluster, name: &str, options: MapOptions) -> Result<Self, ShareError> {
        let map = node.shared_map_with(name, options).await?;
        let max_part_len = (max_message_size(node) / MESSAGE_BYTES_PER_TOKEN).clamp(1, MAX_PART_LEN);
        Ok(Self { local_copy: LocalCopy::of_map(&map), map, cache: RwLock::default(), max_part_len })
    }

    /// Returns whether a list shows that the session with this key and this creation time has ended.
    pub(super) fn excludes(&self, key: Hash, created: u64) -> bool {
        let token = token(key);
        self.with_parts(|parts| parts.iter().any(|part| part.excludes(token, created)))
    }

    /// Returns the time until which the existing lists cover the sessions that were created since `start`.
    /// A list may begin slightly later than `start`, because its times come from another clock.
    pub(super) fn covered_until(&self, start: u64) -> u64 {
        let latest_start = start.saturating_add(MAX_CLOCK_SKEW);
        self.with_parts(|parts| {
            let covering_parts = parts.iter().filter(|part| part.created.start <= latest_start);
            covering_parts.map(|part| part.created.end).max().unwrap_or(0)
        })
    }

    /// Returns the latest creation time that any list covers.
    pub(super) fn latest_end(&self) -> u64 {
        self.covered_until(u64::MAX)
    }

    /// Calls `read` with the parts of all lists, which are decoded again only if the map has changed.
    fn with_parts<R>(&self, read: impl FnOnce(&[Part]) -> R) -> R {
        let revision = self.local_copy.revision();
        let cache = ignore_poison(self.cache.read());
        if cache.revision >= revision {
            return read(&cache.parts);
        }
        drop(cache);

        let mut cache = ignore_poison(self.cache.write());
        if cache.revision < revision {
            let parts = self.map.to_vec().into_iter().map(|(_, part)| part).collect();
            *cache = DecodedParts { revision, parts };
        }
        read(&cache.parts)
    }

    /// Returns the parts that a new list for `creation_times` makes unnecessary. Call this before collecting
    /// that list, which must leave out what these parts exclude.
    pub(super) fn parts_covered_by(&self, creation_times: &Range<u64>) -> Vec<Write> {
        let mut covered = Vec::new();
        let mut cursor = None;
        loop {
            let page = self.local_copy.page(cursor.as_deref());
            for write in page.writes {
                if self.is_covered(&write, creation_times) {
                    covered.push(write);
                }
            }

            cursor = page.next;
            if cursor.is_none() {
                return covered;
            }
        }
    }

    /// Returns whether `creation_times` includes all sessions to which the part in `write` can still apply.
    fn is_covered(&self, write: &Write, creation_times: &Range<u64>) -> bool {
        let part = write.value().and_then(|value| self.local_copy.decode::<Part>(value));
        let age = self.local_copy.now().saturating_sub(write.time());
        let max_age = age.saturating_add(MAX_CLOCK_SKEW);
        let Some(part) = part else { return false };

        // The oldest sessions of a list reach their maximum lifetime while the list ages, so the new list need not
        // cover them. The age is increased by the clock skew, because the part's timestamp comes from another clock.
        let needed_from = part.created.start.saturating_add(max_age);
        creation_times.start <= needed_from && part.created.end <= creation_times.end
    }

    /// Publishes the `allowed` sessions among those created within `creation_times`. The new list replaces this
    /// replica's old list and the `covered` parts.
    pub(super) fn publish(
        &self,
        creation_times: Range<u64>,
        mut allowed: Vec<Token>,
        covered: &[Write],
    ) -> Result<(), ShareError> {
        allowed.sort_unstable();
        allowed.dedup();

        // The parts together span all tokens, so even an empty list has one part.
        let mut remaining = allowed.as_slice();
        let mut first_token = 0;
        for number in 0.. {
            let part_len = remaining.len().min(self.max_part_len);
            let (in_part, after_part) = remaining.split_at(part_len);
            // A part's range ends just before the first token of the next part.
            let next_token = after_part.first().copied();
            let last_token = next_token.map_or(Token::MAX, |next| next - 1);

            let make_part = || Part {
                created: creation_times.clone(),
                tokens: first_token..=last_token,
                allowed: in_part.to_vec(),
            };
            self.insert_part(number, make_part, covered)?;

            let Some(next_token) = next_token else { break };
            remaining = after_part;
            first_token = next_token;
        }

        self.remove_parts(covered);
        Ok(())
    }

    /// Inserts a part of this replica's list. The `covered` parts are removed first only if the new part has no
    /// room beside them.
    fn insert_part(
        &self,
        number: u32,
        make_part: impl Fn() -> Part,
        covered: &[Write],
    ) -> Result<(), ShareError> {
        let key = (self.local_copy.id(), number);
        match self.map.insert(key, make_part()) {
            Err(ShareError::Full { .. }) => {
                self.remove_parts(covered);
                self.map.insert(key, make_part())
            }
            result => result,
        }
    }

    fn remove_parts(&self, parts: &[Write]) {
        for write in parts {
            self.local_copy.remove_version(write);
        }
    }
}
