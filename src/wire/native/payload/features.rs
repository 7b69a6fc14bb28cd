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
        "JSON reads a `Some` around `None`, `()` or `null` back as `None`; use an enum, or a `deserialize_with` \
         function that tells `null` from a missing field"
    )]
    NullInSome,
    /// A variant that bincode writes as an index.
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
    /// How often each type has written each feature.
    counts: BTreeMap<(&'static str, Feature), usize>,
    keys: BTreeSet<u64>,
    /// Whether any part of the value is JSON.
    pub has_json: bool,
}

thread_local! {
    /// Keys that need no further attention, each at the index that its key determines.
    static CACHE: [Cell<u64>; CACHE_LEN] = const { [const { Cell::new(0) }; CACHE_LEN] };
    /// The keys of the features that have survived a round trip. The application's types bound their number.
    static VERIFIED: RefCell<BTreeSet<u64>> = const { RefCell::new(BTreeSet::new()) };
    /// The part of all keys that stands for the type of the whole value. It is 0 outside [`watch`].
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
        // JSON has the name of a variant, so it cannot misread one.
        Feature::Variant(_) if IS_JSON => return,
        Feature::Variant(name) | Feature::Field(name) => name.as_ptr().addr() as u64,
        Feature::Omitted(name) => !(name.as_ptr().addr() as u64),
        Feature::Content => 0,
        Feature::NullInSome => return note_unverified(None, owner, feature, IS_JSON),
    };
    let owner_key = (owner.as_ptr().addr() as u64 * 2 + u64::from(IS_JSON)).wrapping_mul(SPREAD);
    let key = owner_key.wrapping_add(name) ^ ROOT.get();
    if CACHE.with(|cache| cache[key as usize % CACHE_LEN].get()) != key {
        note_unverified(Some(key), owner, feature, IS_JSON);
    }
}

#[cold]
fn note_unverified(key: Option<u64>, owner: &'static str, feature: Feature, is_json: bool) {
    if ROOT.get() == 0 {
        return;
    }

    // The thread-locals with destructors are unavailable while the thread exits.
    let _ = RECORDING.try_with(|recording| {
        let is_verified = |key: &u64| VERIFIED.try_with(|keys| keys.borrow().contains(key)) == Ok(true);
        if let Some(features) = &mut *recording.borrow_mut() {
            // A reference is written like its target.
            *features.counts.entry((owner.trim_start_matches('&'), feature)).or_default() += 1;
            features.has_json |= is_json;
            features.keys.extend(key);
            // Their number does not matter, so the cache can skip further ones.
            if let (Some(key), Feature::Variant(_) | Feature::Content) = (key, feature) {
                add_to_cache(key);
            }
        } else if let Some(key) = key.filter(is_verified) {
            add_to_cache(key);
        } else {
            HAS_UNVERIFIED.set(true);
        }
    });
}

fn add_to_cache(key: u64) {
    CACHE.with(|cache| cache[key as usize % CACHE_LEN].set(key));
}

fn clear_cache() {
    CACHE.with(|cache| {
        for entry in cache {
            entry.set(0);
        }
    });
}

impl Features {
    /// Returns all features that `encode` writes, which must not panic. `root` is as in [`watch`].
    pub fn of(root: usize, encode: impl FnOnce()) -> Self {
        let outer = RECORDING.replace(Some(Self::default()));
        clear_cache();
        watch(root, encode);
        clear_cache();
        RECORDING.replace(outer).unwrap_or_default()
    }

    /// Returns a feature whose loss in `decoded` shows that the value was misread, with the type that has written it.
    ///
    /// Other losses are intended, because a type may remove duplicates, or have fields that it writes but never reads.
    pub fn misread_in(&self, decoded: &Self) -> Option<(&'static str, Feature)> {
        self.counts.keys().copied().find(|&(owner, feature)| {
            let [before, after] =
                [self, decoded].map(|features| move |feature| features.count(owner, feature));
            match feature {
                Feature::NullInSome => after(feature) < before(feature),
                Feature::Variant(_) => after(feature) == 0,
                Feature::Omitted(name) => after(Feature::Field(name)) > before(Feature::Field(name)),
                Feature::Field(name) => {
                    let is_gone = after(feature) + after(Feature::Omitted(name)) == 0;
                    is_gone && decoded.counts.keys().any(|(other, _)| *other == owner)
                }
                Feature::Content => false,
            }
        })
    }

    fn count(&self, owner: &'static str, feature: Feature) -> usize {
        self.counts.get(&(owner, feature)).copied().unwrap_or_default()
    }

    /// Lets later values with these features go unchecked on this thread.
    pub fn mark_verified(self) {
        VERIFIED.with_borrow_mut(|keys| keys.extend(self.keys));
    }
}
