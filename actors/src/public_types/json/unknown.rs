//! Keeps the fields of a stored text that a type does not know, so that an older release does not erase them.
//!
//! Three texts take part: the *stored* text, the *known* text, which the type writes after it has read the stored
//! text, and the *new* text. A field that only the stored text has is copied into the same object of the new text.
//! Values are copied as text, because parsing would round large numbers.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use memberlist_protocol::wire::native::{decode_payload, encode_payload};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use super::position::shown_name;
use super::{MARKER, writer};
use crate::supervisor::catch;

/// Maximum number of field names that are tested one by one, because each test decodes the text again.
const MAX_TESTS: usize = 64;

/// A value that fits hardly any type.
const MISFIT: &str = r#"[{},"",0]"#;

/// A field's depth and name, which stand for that field in all elements of a collection.
type Field = (usize, String);

/// The fields of a stored [`Json`](super::Json) that its reader does not know.
pub struct UnknownFields {
    fields: BTreeSet<Field>,
    stored: String,
    known: String,
}

impl UnknownFields {
    /// Finds the fields of an encoded `Json` that `S` does not know. Returns `None` if there are none.
    pub fn of<S: Serialize + DeserializeOwned>(stored: &[u8]) -> Option<Self> {
        let stored = text_of(stored)?;
        let rewrite = || writer::to_vec(&serde_json::from_str::<S>(&stored)?);
        let known = String::from_utf8(catch(rewrite).ok()?.ok()?).ok()?;

        let accepts = |text: &str| catch(|| serde_json::from_str::<S>(text).is_ok()).unwrap_or(false);
        let fields = ignored_fields(&stored, &known, &accepts);
        (!fields.is_empty()).then_some(Self { fields, stored, known })
    }

    /// Adds the unknown fields to the reader's `new` encoding of the value, and returns the result.
    ///
    /// # Errors
    /// Returns the reason if an element of an array has unknown fields, and cannot be found in the new array.
    pub fn add_to(&mut self, new: &[u8]) -> Result<Vec<u8>, String> {
        let new = text_of(new).ok_or("the value is not JSON")?;
        if new != self.known {
            self.stored = self.merge_into(&new)?;
            self.known = new;
        }

        let mut encoded = Vec::new();
        encode_payload(&(MARKER, &self.stored), &mut encoded)?;
        Ok(encoded)
    }

    fn merge_into(&self, new: &str) -> Result<String, String> {
        let mut merge = Merge { only: Some(&self.fields), ..Merge::default() };
        merge.value(&self.stored, &self.known, new, 0);
        if let Some((_, name)) = &merge.endangered {
            return Err(format!(
                "the change would erase the field `{}` from an element of a list; deploy a release that knows the \
                 field, or remove it on purpose by declaring it with `#[serde(default, skip_serializing)]`",
                shown_name(name)
            ));
        }
        Ok(insert(new, merge.additions.iter().map(|addition| (addition, addition.value))))
    }
}

/// Returns the fields that only the stored text has, except those that the type reads but does not write, such as an
/// alias or a field with `skip_serializing`.
fn ignored_fields(stored: &str, known: &str, accepts: &dyn Fn(&str) -> bool) -> BTreeSet<Field> {
    let mut merge = Merge::default();
    merge.value(stored, known, known, 0);
    let candidates: BTreeSet<_> = merge.additions.iter().map(|addition| addition.field.clone()).collect();

    // A struct refuses a field that it knows if the field appears twice, and a map refuses the value.
    let ignores = |field: Option<&Field>| {
        let selected =
            merge.additions.iter().filter(|addition| field.is_none_or(|field| addition.field == *field));
        accepts(&insert(known, selected.flat_map(|addition| [(addition, MISFIT); 2])))
    };
    if candidates.is_empty() || ignores(None) {
        return candidates;
    }
    candidates.into_iter().take(MAX_TESTS).filter(|field| ignores(Some(field))).collect()
}

/// A stored field that the new text lacks.
struct Addition<'t> {
    /// The part of the new text that gets the field.
    object: &'t str,
    field: Field,
    value: &'t str,
}

#[derive(Default)]
struct Merge<'t> {
    /// The fields to copy, or `None` for all that the known text lacks.
    only: Option<&'t BTreeSet<Field>>,
    additions: Vec<Addition<'t>>,
    /// A field that has a value, but no certain place in the new text.
    endangered: Option<Field>,
}

impl<'t> Merge<'t> {
    fn value(&mut self, stored: &'t str, known: &'t str, new: &'t str, depth: usize) {
        if stored == known {
            return;
        }
        if let [Some(stored), Some(known), Some(new_fields)] = [stored, known, new].map(fields_of) {
            for (name, value) in stored {
                match (known.get(&name), new_fields.get(&name)) {
                    (Some(known), Some(new)) => self.value(value.get(), known.get(), new.get(), depth + 1),
                    (None, None) => self.add(new, (depth, name), value.get()),
                    // The reader has removed or set the field itself.
                    _ => {}
                }
            }
        } else if let [Some(stored), Some(known), Some(new)] = [stored, known, new].map(elements_of) {
            self.array(&stored, &known, &new, depth + 1);
        }
    }

    fn add(&mut self, object: &'t str, field: Field, value: &'t str) {
        if self.only.is_none_or(|only| only.contains(&field)) {
            self.additions.push(Addition { object, field, value });
        }
    }

    /// Elements have no names, so an element is recognized only if it is unchanged, wherever it has moved.
    fn array(&mut self, stored: &[&'t str], known: &[&'t str], new: &[&'t str], depth: usize) {
        let parse = |text| serde_json::from_str::<Value>(text).unwrap_or_default();
        let mut equal_elements = HashMap::<Value, (Vec<usize>, Vec<&str>)>::new();
        for (index, element) in known.iter().enumerate() {
            equal_elements.entry(parse(element)).or_default().0.push(index);
        }
        for element in new {
            equal_elements.entry(parse(element)).or_default().1.push(element);
        }
        let has_new_elements =
            equal_elements.values().any(|(indexes, successors)| successors.len() > indexes.len());

        for (index, (stored_element, known_element)) in stored.iter().zip(known).enumerate() {
            let known_value = parse(known_element);
            let (indexes, successors) = &equal_elements[&known_value];
            let successor = successors.get(indexes.partition_point(|earlier| *earlier < index));
            // A missing element may have been changed instead of removed, and any of several equal elements may be the
            // missing one. A set may have reordered the stored elements.
            let is_removed = successors.is_empty() && !has_new_elements;
            let is_certain = (successors.len() >= indexes.len() || is_removed)
                && (new.is_empty() || is_same_element(&parse(stored_element), &known_value));

            let first_addition = self.additions.len();
            self.value(stored_element, known_element, successor.unwrap_or(known_element), depth);
            let needs_place = self.only.is_some() && !is_certain;
            if needs_place
                && let Some(lost) = self.additions[first_addition..].iter().find(|lost| lost.value != "null")
            {
                self.endangered = Some(lost.field.clone());
            }
            if needs_place || successor.is_none() {
                self.additions.truncate(first_addition);
            }
        }
    }
}

/// Returns whether two values agree in all fields that they share.
fn is_same_element(stored: &Value, known: &Value) -> bool {
    match (stored, known) {
        (Value::Object(stored), Value::Object(known)) => known
            .iter()
            .all(|(name, known)| stored.get(name).is_none_or(|stored| is_same_element(stored, known))),
        (Value::Array(stored), Value::Array(known)) => {
            stored.len() == known.len()
                && stored.iter().zip(known).all(|(stored, known)| is_same_element(stored, known))
        }
        _ => stored == known,
    }
}

/// Returns `text` with each field at the end of its object, and with the value that is given beside the field.
fn insert<'t>(text: &str, additions: impl Iterator<Item = (&'t Addition<'t>, &'t str)>) -> String {
    let closing_brace = |object: &str| object.as_ptr().addr() - text.as_ptr().addr() + object.len() - 1;
    let mut additions: Vec<_> = additions.collect();
    additions.sort_by_key(|(addition, _)| closing_brace(addition.object));

    let mut result = String::with_capacity(text.len());
    let mut copied = 0;
    for (Addition { object, field: (_, name), .. }, value) in additions {
        result.push_str(&text[copied..closing_brace(object)]);
        copied = closing_brace(object);
        if !result.ends_with('{') {
            result.push(',');
        }
        result.extend([&Value::from(name.as_str()).to_string(), ":", value]);
    }
    result + &text[copied..]
}

fn text_of(encoded: &[u8]) -> Option<String> {
    let Ok((MARKER, text)) = decode_payload(encoded) else { return None };
    Some(text)
}

fn fields_of(text: &str) -> Option<BTreeMap<String, &RawValue>> {
    text.starts_with('{').then(|| serde_json::from_str(text).ok())?
}

fn elements_of(text: &str) -> Option<Vec<&str>> {
    let elements: Vec<&RawValue> = text.starts_with('[').then(|| serde_json::from_str(text).ok())??;
    Some(elements.into_iter().map(RawValue::get).collect())
}
