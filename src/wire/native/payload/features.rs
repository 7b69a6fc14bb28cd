//! Notices when a value has a *feature*, such as a variant, that this thread has not yet seen survive a round trip in a
//! value of the same type.
//!
//! A type's `Serialize` and `Deserialize` can disagree. For example, serde counts a skipped variant when it writes an
//! index, but not when it reads one. Only decoding shows that, which is too slow for every value. So a value is read
//! back only if it has a new feature.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// The number of entries in the cache of verified features. It exceeds the fields and variants that a busy thread uses.
const CACHE_LEN: usize = 1024;

/// An odd constant that spreads addresses over the bits of a key.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// Something in an encoded value that must also be in the decoded value. Its text tells why it may not be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Feature {
    /// A `Some` whose content JSON writes as `null`. It is never verified, because one field may read it correctly
    /// while another field of the same type does not.
    #[error(
        "JSON reads `Some(None)` and `Some(())` back as `None`; use an enum, or a `deserialize_with` function that \
         tells `null` from a missing field"
    )]
    NullInSome,
    /// A variant of an enum.
    #[error(
        "the variant `{0}` is not read back as itself; move the variants that serde skips to the end of their enum"
    )]
    Variant(&'static str),
    /// A field that JSON omits.
    #[error(
        "the omitted field `{0}` is not read back as it was; give it a `default` for which `skip_serializing_if` holds"
    )]
    Omitted(&'static str),
    /// A field that JSON writes.
    #[error(
        "the field `{0}` is not read back; if it belongs to an untagged enum, let no earlier variant match it"
    )]
    Field(&'static str),
    /// A whole value, a `Some` or a filled collection. Each may be the first to reach a type that cannot be decoded.
    #[error("a value is not read back")]
    Content,
}

/// The features of one value.
#[derive(Debug, Default)]
pub struct Features {
    counts: BTreeMap<Feature, usize>,
    keys: BTreeSet<u64>,
}

thread_local! {
    /// Some of the keys in `VERIFIED`, each at the index that its key determines.
    static CACHE: [Cell<u64>; CACHE_LEN] = const { [const { Cell::new(0) }; CACHE_LEN] };
    /// The keys of the features that have survived a round trip. The application's types bound their number.
    static VERIFIED: RefCell<BTreeSet<u64>> = const { RefCell::new(BTreeSet::new()) };
    /// The part of all keys that stands for the type of the whole value.
    static ROOT: Cell<u64> = const { Cell::new(0) };
    static HAS_UNVERIFIED: Cell<bool> = const { Cell::new(false) };
    static RECORDING: RefCell<Option<Features>> = const { RefCell::new(None) };
}

/// Calls `encode` for a value whose type is identified by the number `root`. Also returns whether the value has a
/// feature that is not verified.
#[inline]
pub fn watch<R>(root: usize, encode: impl FnOnce() -> R) -> (R, bool) {
    // A `Serialize` implementation may itself send a message.
    let outer_root = ROOT.replace((root as u64).wrapping_mul(SPREAD).rotate_left(32));
    let outer_has_unverified = HAS_UNVERIFIED.replace(false);
    note::<false>("root", Feature::Content);
    let result = encode();
    ROOT.set(outer_root);
    (result, HAS_UNVERIFIED.replace(outer_has_unverified))
}

/// Notes that the type with the name `owner` writes a feature.
#[inline]
pub(super) fn note<const IS_JSON: bool>(owner: &'static str, feature: Feature) {
    // The addresses of the names identify a feature without reading them.
    let name = match feature {
        Feature::Variant(name) | Feature::Field(name) => name.as_ptr().addr() as u64,
        Feature::Omitted(name) => !(name.as_ptr().addr() as u64),
        Feature::Content => 0,
        Feature::NullInSome => return note_unverified(None, feature),
    };
    let owner = (owner.as_ptr().addr() as u64 * 2 + u64::from(IS_JSON)).wrapping_mul(SPREAD);
    let key = owner.wrapping_add(name) ^ ROOT.get();
    if CACHE.with(|cache| cache[key as usize % CACHE_LEN].get()) != key {
        note_unverified(Some(key), feature);
    }
}

#[cold]
fn note_unverified(key: Option<u64>, feature: Feature) {
    // The thread-locals with destructors are unavailable while the thread exits.
    let _ = RECORDING.try_with(|recording| {
        let is_verified = |key: &u64| VERIFIED.try_with(|keys| keys.borrow().contains(key)) == Ok(true);
        if let Some(features) = &mut *recording.borrow_mut() {
            *features.counts.entry(feature).or_default() += 1;
            features.keys.extend(key);
        } else if let Some(key) = key.filter(is_verified) {
            CACHE.with(|cache| cache[key as usize % CACHE_LEN].set(key));
        } else {
            HAS_UNVERIFIED.set(true);
        }
    });
}

impl Features {
    /// Returns all features that `encode` writes, which must not panic. `root` is as in [`watch`].
    pub fn of(root: usize, encode: impl FnOnce()) -> Self {
        CACHE.with(|cache| {
            for entry in cache {
                entry.set(0);
            }
        });
        let outer = RECORDING.replace(Some(Self::default()));
        watch(root, encode);
        RECORDING.replace(outer).unwrap_or_default()
    }

    /// Returns the features that are rarer in `decoded`, the most telling first.
    pub fn lost_in(&self, decoded: &Self) -> impl Iterator<Item = Feature> {
        let lost = self.counts.iter().filter(|(feature, count)| decoded.counts.get(feature) < Some(count));
        lost.map(|(feature, _)| *feature).filter(|feature| *feature != Feature::Content)
    }

    /// Lets later values with these features go unchecked on this thread.
    pub fn mark_verified(mut self) {
        VERIFIED.with_borrow_mut(|keys| keys.append(&mut self.keys));
    }
}
