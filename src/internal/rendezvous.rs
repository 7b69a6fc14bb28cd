//! Rendezvous hashing, in which each pair of a key and a member has a pseudo-random [`weight`], and the member with the
//! highest weight owns the key. The results must be identical on all nodes and in all versions of this library.

use siphasher::sip::SipHasher13;

/// Returns the hash of a key or of a member's name.
#[inline]
pub fn hash(text: &str) -> u64 {
    SipHasher13::new().hash(text.as_bytes())
}

/// Returns how strongly a key prefers a member. `key` is the key's [`hash`] or its slot. This is the SplitMix64 finalizer.
#[inline]
pub fn weight(name_hash: u64, key: impl Into<u64>) -> u64 {
    let increment = key.into().wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = name_hash.wrapping_add(increment);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
