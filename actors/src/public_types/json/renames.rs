//! Detects a renamed field in a received text whose type hides its names from the type check.
//!
//! With `tag`, `untagged` or `flatten`, serde reads into a buffer, and reveals no names to the tracer. The receiver of
//! such a type therefore writes each value again, and compares the fields of the two texts.

use std::any::TypeId;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};

use memberlist_protocol::wire::schema::Shape;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Json, errors, writer};

/// Maximum number of fields that are tested in one text, because each test decodes the text again.
const MAX_TESTS: usize = 8;

thread_local! {
    /// For each received type, whether it hides any names.
    static HIDES_NAMES: RefCell<BTreeMap<TypeId, bool>> = const { RefCell::new(BTreeMap::new()) };
}

/// The values in a text, by the path of their object and their key. A path has no positions in arrays, because a set
/// reorders its elements.
type Fields<'a> = BTreeMap<(Vec<&'a str>, &'a str), Vec<&'a Value>>;

/// Fails if reading `text` as `value` has ignored one field of an object, and has filled in another.
pub(super) fn check<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
    text: &[u8],
) -> serde_json::Result<()> {
    if !hides_names::<T>() {
        return Ok(());
    }
    match writer::to_vec(value) {
        // A hash map only reorders the bytes.
        Ok(own_text) if own_text != text && count_bytes(&own_text) != count_bytes(text) => {
            compare::<T>(text, &own_text)
        }
        _ => Ok(()),
    }
}

fn hides_names<T: DeserializeOwned + 'static>() -> bool {
    let id = TypeId::of::<T>();
    HIDES_NAMES.with_borrow(|types| types.get(&id).copied()).unwrap_or_else(|| {
        let is_hidden = |part: &Shape| [Shape::Unknown, Shape::HIDDEN].contains(part);
        let has_hidden_part =
            |part: &Shape| matches!(part, Shape::Json(content) if content.has_part(&is_hidden));
        let hides_names = Shape::of::<Json<T>>().has_part(&has_hidden_part);
        HIDES_NAMES.with_borrow_mut(|types| types.insert(id, hides_names));
        hides_names
    })
}

pub(super) fn count_bytes(text: &[u8]) -> [u32; 256] {
    let mut counts = [0; 256];
    for byte in text {
        counts[usize::from(*byte)] += 1;
    }
    counts
}

fn compare<T: Serialize + DeserializeOwned>(sent_text: &[u8], own_text: &[u8]) -> serde_json::Result<()> {
    let parsed: [Value; 2] =
        [sent_text, own_text].map(|text| serde_json::from_slice(text).unwrap_or_default());
    let [sent, own] = parsed.each_ref().map(|value| {
        let mut fields = Fields::new();
        collect(value, &mut Vec::new(), &mut fields);
        fields
    });
    let count = |fields: &Fields<'_>, field| fields.get(field).map_or(0, Vec::len);

    let missing = own.iter().filter(|(field, values)| values.len() > count(&sent, field));
    let missing_keys: HashMap<_, _> = missing.clone().map(|((object, key), _)| (object, *key)).collect();
    // The values of an alias reappear under the field's own name.
    let reappeared: HashSet<_> = missing.map(|(_, values)| values).collect();

    let suspects = sent.iter().filter(|(field @ (object, _), values)| {
        let has_vanished = values.len() > count(&own, field) && !reappeared.contains(values);
        has_vanished && missing_keys.contains_key(object) && values.iter().any(|value| !value.is_null())
    });

    // A type may also move or convert a value. It ignores a field only if it reads the same without that field.
    for ((object, key), _) in suspects.take(MAX_TESTS) {
        let mut reduced = parsed[0].clone();
        remove(&mut reduced, object, key);
        let reduced_text = T::deserialize(reduced).and_then(|value| writer::to_vec(&value));
        if reduced_text.is_ok_and(|text| count_bytes(&text) == count_bytes(own_text)) {
            return Err(errors::renamed(key, missing_keys[object]));
        }
    }
    Ok(())
}

/// Removes `key` from all objects at `path`.
fn remove(value: &mut Value, path: &[&str], key: &str) {
    match (value, path) {
        (Value::Array(elements), _) => {
            for element in elements {
                remove(element, path, key);
            }
        }
        (Value::Object(fields), []) => drop(fields.remove(key)),
        (Value::Object(fields), [first, rest @ ..]) => {
            if let Some(content) = fields.get_mut(*first) {
                remove(content, rest, key);
            }
        }
        _ => {}
    }
}

fn collect<'a>(value: &'a Value, path: &mut Vec<&'a str>, fields: &mut Fields<'a>) {
    for element in value.as_array().into_iter().flatten() {
        collect(element, path, fields);
    }
    for (key, content) in value.as_object().into_iter().flatten() {
        fields.entry((path.clone(), key)).or_default().push(content);
        path.push(key);
        collect(content, path, fields);
        path.pop();
    }
}
