//! Decides which entries a full map of sessions drops first.
//!
//! *Unprotected* sessions are dropped before *protected* sessions. A renewal, as at a login, protects a session. Any
//! other session becomes protected when its cookie comes back, unless the protected sessions already use a quarter of
//! the budget. Version 0.1.7 lacks that limit.

use actix_memberlist::internal::{Policy, Rank};

use super::layout::RawRecord;
use super::record::Summary;

/// The order of eviction. Replicas compare their copies by these rules, so the rules must not change.
pub(super) static EVICTION: Policy = Policy::new(rank, other_entry_key);

/// Ranks the encoded record of an entry.
fn rank(value: &[u8]) -> Rank {
    // `RawRecord` reads only the usual layout, but is faster than `Summary`, which uses serde.
    let (is_unprotected, expires) = if let Some(record) = RawRecord::of(value) {
        (record.is_unprotected, record.last_expiry())
    } else if let Some(summary) = Summary::of(value) {
        (summary.is_unprotected, summary.expires.max(summary.keep_until))
    } else {
        // A later release may be able to read the entry.
        return Rank::Protected { expires: u64::MAX };
    };

    if is_unprotected { Rank::Unprotected { expires } } else { Rank::Protected { expires } }
}

/// Each session has two entries. Given the map key of one entry, returns the map key of the other.
fn other_entry_key(key: &[u8]) -> Vec<u8> {
    let mut other_key = key.to_vec();
    // The last byte is the entry's `Slot`, which is 0 or 1.
    if let Some(slot) = other_key.last_mut() {
        *slot ^= 1;
    }
    other_key
}
