//! Keeps an ended session from working again after its revocation was evicted.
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

/// The first bytes of the hash of a session key.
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
    fn excludes(&self, token: Token, created: u64) -> bool {
        self.created.contains(&created)
            && self.tokens.contains(&token)
            && self.allowed.binary_search(&token).is_err()
    }
}

pub(super) struct AllowLists {
    /// The parts of each list, by the ID of its writer and the number of the part.
    pub(super) map: SharedMap<(u64, u32), Part>,
    copy: LocalCopy,
    /// The decoded parts, and the revision of the map that they come from.
    decoded: RwLock<(u64, Vec<Part>)>,
    part_len: usize,
}

impl AllowLists {
    pub(super) async fn open(node: &Cluster, name: &str, options: MapOptions) -> Result<Self, ShareError> {
        let map = node.shared_map_with(name, options).await?;
        // A token takes nine bytes, and an entry may take a quarter of a message.
        let part_len = (max_message_size(node) / 40).clamp(1, MAX_PART_LEN);
        Ok(Self { copy: LocalCopy::of_map(&map), map, decoded: RwLock::default(), part_len })
    }

    pub(super) fn excludes(&self, key: Hash, created: u64) -> bool {
        self.with_parts(|parts| parts.iter().any(|part| part.excludes(token(key), created)))
    }

    /// Returns the time until which the existing lists cover the sessions that were created since `start`.
    pub(super) fn covered_until(&self, start: u64) -> u64 {
        let begins_early = |part: &&Part| part.created.start <= start.saturating_add(MAX_CLOCK_SKEW);
        self.with_parts(|parts| {
            parts.iter().filter(begins_early).map(|part| part.created.end).max().unwrap_or(0)
        })
    }

    fn with_parts<R>(&self, look: impl FnOnce(&[Part]) -> R) -> R {
        let revision = self.copy.revision();
        let decoded = ignore_poison(self.decoded.read());
        if decoded.0 >= revision {
            return look(&decoded.1);
        }
        drop(decoded);

        let mut decoded = ignore_poison(self.decoded.write());
        if decoded.0 < revision {
            *decoded = (revision, self.map.to_vec().into_iter().map(|(_, part)| part).collect());
        }
        look(&decoded.1)
    }

    /// Returns the parts that a new list for the creation times `created` makes unnecessary. Call this before
    /// collecting that list, which must leave out what these parts exclude.
    pub(super) fn covered_by(&self, created: &Range<u64>) -> Vec<Write> {
        let is_covered = |write: &Write| {
            let part = write.value().and_then(|value| self.copy.decode::<Part>(value));
            // The oldest sessions of a list reach their maximum lifetime while the list ages.
            let age = self.copy.now().saturating_sub(write.time()).saturating_add(MAX_CLOCK_SKEW);
            part.is_some_and(|part| {
                created.start <= part.created.start.saturating_add(age) && part.created.end <= created.end
            })
        };
        let (mut covered, mut after) = (Vec::new(), None);
        loop {
            let page = self.copy.page(after.as_deref());
            covered.extend(page.writes.into_iter().filter(is_covered));
            after = page.next;
            if after.is_none() {
                return covered;
            }
        }
    }

    /// Replaces this replica's list and the `covered` parts.
    pub(super) fn publish(
        &self,
        created: Range<u64>,
        mut allowed: Vec<Token>,
        covered: &[Write],
    ) -> Result<(), ShareError> {
        allowed.sort_unstable();
        allowed.dedup();
        let remove_covered = || covered.iter().for_each(|write| self.copy.remove_version(write));
        let (mut rest, mut first) = (&allowed[..], 0);
        for number in 0.. {
            let (tokens, later) = rest.split_at(rest.len().min(self.part_len));
            let last = later.first().map_or(Token::MAX, |next| next - 1);
            let part = || Part { created: created.clone(), tokens: first..=last, allowed: tokens.to_vec() };
            let insert = || self.map.insert((self.copy.id(), number), part());
            // The old lists go first only if the new list has no room beside them.
            insert().or_else(|error| {
                if !matches!(error, ShareError::Full { .. }) {
                    return Err(error);
                }
                remove_covered();
                insert()
            })?;
            let Some(next) = later.first() else { break };
            (rest, first) = (later, *next);
        }
        remove_covered();
        Ok(())
    }
}
