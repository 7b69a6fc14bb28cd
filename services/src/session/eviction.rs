//! Decides which entries a full map of sessions drops first.

use actix_memberlist::internal::{Policy, Rank};

use super::layout::RawRecord;
use super::record::Summary;

/// The order of eviction. Replicas compare their copies by these rules, so the rules must not change.
pub(super) static EVICTION: Policy = Policy::new(rank, other_entry_key);

fn rank(value: &[u8]) -> Rank {
    let (is_unused, expires) = if let Some(record) = RawRecord::of(value) {
        (record.is_unused, record.last_expiry())
    } else if let Some(summary) = Summary::of(value) {
        (summary.is_unused, summary.expires.max(summary.keep_until))
    } else {
        // A later release may be able to read the entry.
        (false, u64::MAX)
    };
    if is_unused { Rank::Unprotected { expires } } else { Rank::Protected { expires } }
}

fn other_entry_key(key: &[u8]) -> Vec<u8> {
    let mut other = key.to_vec();
    other.last_mut().into_iter().for_each(|slot| *slot ^= 1);
    other
}
