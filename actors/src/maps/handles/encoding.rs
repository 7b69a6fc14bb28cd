//! Encodes the keys and values of shared maps. This module also performs two checks: a key must always encode
//! to the same bytes, and a value must be decodable.

use memberlist_protocol::wire::native;
use memberlist_protocol::wire::schema::{Scalar, Shape};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::maps::local_map::LocalMap;
use crate::metrics::DropReason;
use crate::public_types::{SendError, readable};
use crate::runtime::{LogLine, Subject, log};

/// The number of times that a map key is decoded and re-encoded. These round trips test whether the key's
/// encoding is deterministic. Each `HashMap` iterates in a different order, so a few round trips are very
/// likely to detect a `HashMap` inside a key.
const ROUND_TRIPS: usize = 4;

/// This capacity saves several reallocations for a typical key or value.
const INITIAL_CAPACITY: usize = 256;

/// A type that can be a key or a value of a [`SharedMap`](crate::SharedMap). It is implemented for every
/// serde type, and has the same encoding limits as a [`PeerMessage`](trait@crate::PeerMessage).
///
/// Wrap values in [`Json`](crate::Json) if their type may change between releases.
pub trait Shareable: Serialize + DeserializeOwned + 'static {}

impl<T: Serialize + DeserializeOwned + 'static> Shareable for T {}

pub(super) fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, SendError> {
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    native::encode_payload(&value, &mut bytes).map_err(SendError::Encode)?;
    Ok(bytes)
}

/// Encodes a key or value for an insertion, and checks that it would be read back as it is.
pub(super) fn encode_readable<T: Shareable>(value: &T) -> Result<Vec<u8>, SendError> {
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    readable::write_stored(value, &mut bytes).map_err(SendError::Encode)?;
    Ok(bytes)
}

/// Decodes a key or a value. A failure is counted and logged.
pub(super) fn decode<T: DeserializeOwned>(local_map: &LocalMap, bytes: &[u8]) -> Option<T> {
    if let Ok(decoded) = native::decode_payload(bytes) {
        return Some(decoded);
    }

    let core = &local_map.node().core;
    core.counters.count_drop(DropReason::Undecodable);
    log!(
        core,
        LogLine::Undecodable,
        warn,
        name = &*local_map.name,
        read = std::any::type_name::<T>(),
        why = readable::why_not::<T>(bytes),
        "cannot decode an entry of a shared value"
    );
    None
}

/// Returns whether a type may contain a collection with no defined iteration order, such as a `HashSet`.
/// Lists of bytes are assumed to be ordered, because they are so common.
pub(super) fn may_be_unordered(shape: &Shape) -> bool {
    shape.has_part(&|part| match part {
        Shape::List(element) => **element != Shape::Scalar(Scalar::U8),
        part => matches!(part, Shape::Unknown | Shape::Sealed(_)),
    })
}

/// Returns whether the type name of `K` contains `HashMap` or `HashSet`. This detects such a collection in
/// generic arguments, but not in the fields of a struct.
pub(crate) fn names_unordered_collection<K>() -> bool {
    ["::HashMap<", "::HashSet<"].iter().any(|collection| std::any::type_name::<K>().contains(collection))
}

/// Logs a warning if decoding and re-encoding `key` produces different bytes. Keys are compared by their
/// encoding, so a lookup could fail to find such a key.
pub(super) fn warn_if_unordered<K: Shareable>(local_map: &LocalMap, key: &[u8]) {
    let is_unstable = (0..ROUND_TRIPS).any(|_| changes_in_round_trip::<K>(key));
    if !is_unstable {
        return;
    }

    let name = &*local_map.name;
    let key_type = std::any::type_name::<K>();
    let line = LogLine::MapKeys.of(Subject::Map(local_map.name.clone(), None));
    log!(
        local_map.node().core,
        line,
        warn,
        name,
        key_type,
        "equal keys have different encodings, so lookups will miss; replace HashMap and HashSet in the key by BTreeMap \
         and BTreeSet"
    );
}

fn changes_in_round_trip<K: Shareable>(key: &[u8]) -> bool {
    let Ok(decoded) = native::decode_payload::<K>(key) else { return false };
    encode(&decoded).is_ok_and(|encoded| encoded != key)
}
