//! Keeps the fields of a stored text that a type does not know, so that an older release does not erase them.
//!
//! serde does not reveal those fields inside tagged enums and flattened structs, so they are found by experiment: a
//! field is unknown if the type reads the same although the field appears twice, with a nonsensical value. The fields
//! are then *grafted* onto each text that the type writes.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use memberlist_protocol::wire::native::{decode_payload, encode_payload};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::position::shown_name;
use super::renames::count_bytes;
use super::tree::{Field, Role, Tree};
use super::{MARKER, writer};
use crate::supervisor::catch;

/// Maximum number of fields that are tested one by one, because each test decodes the text again.
const MAX_TESTS: usize = 64;

/// A value that fits hardly any type.
const MISFIT: &str = r#"[{},"",0]"#;

/// The fields of a stored [`Json`](super::Json) that its reader does not know.
pub struct UnknownFields {
    reader: Reader,
    /// The reader's last text with the unknown fields, or the error if they have no place in that text.
    latest: Result<Tree, String>,
}

impl UnknownFields {
    /// Finds the fields of an encoded `Json` that `S` does not know. Returns `None` if there are none.
    pub fn of<S: Serialize + DeserializeOwned>(stored: &[u8]) -> Option<Self> {
        let reader = Reader(|text| {
            let rewrite = || writer::to_vec(&serde_json::from_str::<S>(text)?);
            String::from_utf8(catch(rewrite).ok()?.ok()?).ok()
        });
        let text = text_of(stored)?;
        let known_text = reader.0(&text)?;
        // A hash map only reorders the bytes.
        if count_bytes(known_text.as_bytes()) == count_bytes(text.as_bytes()) {
            return None;
        }

        let mut stored = Tree::parse(&text)?;
        let mut known = Tree::parse(&known_text)?;
        mark_unwritten_fields(&mut stored, &mut known);
        reader.test_fields(&mut stored, &text);
        if !stored.has_unknown() {
            return None;
        }
        let latest = graft(&stored, &mut known, Step::Restore).map(|()| known);
        Some(Self { reader, latest })
    }

    /// Adds the unknown fields to the reader's `new` encoding of the value, and returns the result.
    ///
    /// # Errors
    /// Returns the reason if an unknown field has no certain place in the new value.
    pub fn add_to(&mut self, new: &[u8]) -> Result<Vec<u8>, String> {
        let latest = self.latest.as_mut().map_err(|why| why.clone())?;
        let new_text = text_of(new).ok_or("the value is not JSON")?;
        let mut new = Tree::parse(&new_text).ok_or("the value is not JSON")?;
        graft(latest, &mut new, Step::Change)?;

        // A defaulted field may be the old name of an unknown one, and the next release would then refuse both.
        let mut texts = [Tree::text_without_defaults, Tree::text].into_iter().map(|write| write(&new));
        let Some(text) = texts.find(|text| self.reader.reads_alike(text, &new_text)) else {
            return Err(refusal(new.find_unknown(|_| true)));
        };
        *latest = new;

        let mut encoded = Vec::new();
        encode_payload(&(MARKER, text), &mut encoded)?;
        Ok(encoded)
    }
}

fn text_of(encoded: &[u8]) -> Option<String> {
    let Ok((MARKER, text)) = decode_payload(encoded) else { return None };
    Some(text)
}

fn refusal(field: Option<&Field>) -> String {
    format!(
        "the change would erase the field `{}`; deploy a release that knows the field, or remove it on purpose by \
         declaring it with `#[serde(default, skip_serializing)]`",
        shown_name(field.map_or("", |field| &field.name))
    )
}

/// Marks the fields that `stored` has more often than `known` as untested.
fn mark_unwritten_fields(stored: &mut Tree, known: &mut Tree) {
    let mut surplus = HashMap::<u64, isize>::new();
    for (tree, weight) in [(&mut *stored, 1), (known, -1)] {
        tree.for_each_object(&mut Vec::new(), &mut |path, fields| {
            for field in fields {
                *surplus.entry(hash((path, &field.name))).or_default() += weight;
            }
        });
    }

    stored.for_each_object(&mut Vec::new(), &mut |path, fields| {
        for field in fields.iter_mut().filter(|field| surplus[&hash((path, &field.name))] > 0) {
            field.role = Role::Untested;
        }
    });
}

fn hash(value: impl std::hash::Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Calls `visit` with the fields of each object, and the index and the class of each untested field. The fields of a
/// class have the same name, depth and neighbours, so they probably belong to one struct, and share one test.
fn for_each_untested(tree: &mut Tree, mut visit: impl FnMut(&mut Vec<Field>, usize, u64)) {
    tree.for_each_object(&mut Vec::new(), &mut |path, fields| {
        let object = hash((path.len(), Vec::from_iter(fields.iter().map(|field| &field.name))));
        for index in 0..fields.len() {
            if fields[index].role == Role::Untested {
                let class = hash((object, index));
                visit(fields, index, class);
            }
        }
    });
}

/// Decodes a text as the state type, and encodes it again.
#[derive(Clone, Copy)]
struct Reader(fn(&str) -> Option<String>);

impl Reader {
    /// Returns whether the type reads the same value from `text` as from `original`.
    fn reads_alike(self, text: &str, original: &str) -> bool {
        let Some(rewritten) = self.0(text) else { return false };
        if rewritten == original {
            return true;
        }

        let fingerprint = |text: &str| Some(Tree::parse(text)?.fingerprint());
        let read_original = || fingerprint(&self.0(original)?);
        let expected = read_original();
        // A default can be a random ID, and then no two readings are equal.
        fingerprint(&rewritten) == expected || read_original() != expected
    }

    /// Gives the untested fields their roles. `text` is the text of `stored`.
    fn test_fields(self, stored: &mut Tree, text: &str) {
        for _ in 0..MAX_TESTS {
            let mut first_class = None;
            for_each_untested(stored, |_, _, class| _ = first_class.get_or_insert(class));
            let Some(class) = first_class else { return };

            let accepts = |only: Option<u64>, twice: bool| {
                let mut probe = stored.clone();
                for_each_untested(&mut probe, |fields, index, class| {
                    if only.is_none_or(|only| only == class) {
                        fields[index].value = Tree::Scalar(MISFIT.into());
                        fields.extend(twice.then(|| fields[index].clone()));
                    }
                });
                self.reads_alike(&probe.text(), text)
            };
            // Usually all of the fields are unknown.
            let (only, role) = if accepts(None, true) {
                (None, Role::Unknown)
            } else if accepts(Some(class), true) {
                (Some(class), Role::Unknown)
            } else if accepts(Some(class), false) {
                (Some(class), Role::Removed)
            } else {
                (Some(class), Role::Known)
            };

            for_each_untested(stored, |fields, index, class| {
                if only.is_none_or(|only| only == class) {
                    fields[index].role = role;
                }
            });
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The type has only read and written the value, so nothing is removed on purpose.
    Restore,
    Change,
}

/// Copies the unknown fields of `old` to the same places in `new`.
fn graft(old: &Tree, new: &mut Tree, step: Step) -> Result<(), String> {
    match (old, new) {
        _ if !old.has_unknown() => Ok(()),
        (Tree::Object(old), Tree::Object(new)) => graft_object(old, new, step),
        (Tree::Array(old), Tree::Array(new)) => graft_array(old, new, step),
        _ if step == Step::Restore => check_dispensable(old),
        _ => Ok(()),
    }
}

/// Fails if `tree`, which has no place in the new value, has an unknown field other than `null`.
fn check_dispensable(tree: &Tree) -> Result<(), String> {
    let lost = tree.find_unknown(|value| !matches!(value, Tree::Scalar(text) if &**text == "null"));
    if lost.is_some() { Err(refusal(lost)) } else { Ok(()) }
}

fn graft_object(old: &[Field], new: &mut Vec<Field>, step: Step) -> Result<(), String> {
    let mut unmatched: HashMap<_, _> = old.iter().map(|field| (&*field.name, field)).collect();
    let has_unknown = old.iter().any(|field| field.role == Role::Unknown);
    for field in new.iter_mut() {
        let is_defaulted = match unmatched.remove(&*field.name) {
            Some(old) if old.role == Role::Known => {
                graft(&old.value, &mut field.value, step).map(|()| false)?
            }
            Some(old) => old.role == Role::Defaulted && old.value.text() == field.value.text(),
            None => has_unknown && step == Step::Restore,
        };
        if is_defaulted {
            field.role = Role::Defaulted;
        }
    }

    for field in old.iter().filter(|field| unmatched.contains_key(&*field.name)) {
        match field.role {
            Role::Unknown => new.push(field.clone()),
            Role::Known if step == Step::Restore => check_dispensable(&field.value)?,
            _ => {}
        }
    }
    Ok(())
}

/// The indexes of the old and the new elements that have one fingerprint.
#[derive(Default)]
struct EqualElements {
    old: Vec<usize>,
    new: Vec<usize>,
}

/// Elements have no names, so an element is recognized only if it is unchanged, wherever it has moved.
fn graft_array(old: &[Tree], new: &mut [Tree], step: Step) -> Result<(), String> {
    let mut groups = HashMap::<String, EqualElements>::new();
    for (index, element) in old.iter().enumerate() {
        groups.entry(element.fingerprint()).or_default().old.push(index);
    }
    for (index, element) in new.iter().enumerate() {
        groups.entry(element.fingerprint()).or_default().new.push(index);
    }
    let has_additions = groups.values().any(|group| group.new.len() > group.old.len());

    for (index, element) in old.iter().enumerate().filter(|(_, element)| element.has_unknown()) {
        let group = &groups[&element.fingerprint()];
        if group.new.len() >= group.old.len() {
            let rank = group.old.partition_point(|earlier| *earlier < index);
            graft(element, &mut new[group.new[rank]], step)?;
        } else if step == Step::Restore && old.len() == new.len() && agree(element, &new[index]) {
            // The type has filled in or renamed a field.
            graft(element, &mut new[index], step)?;
        } else if step == Step::Restore || has_additions || !group.new.is_empty() {
            // The element may have changed, and any of several equal elements may be the missing one.
            check_dispensable(element)?;
        }
    }
    Ok(())
}

/// Returns whether two values share a field, and agree in all fields that they share.
fn agree(old: &Tree, new: &Tree) -> bool {
    match (old, new) {
        (Tree::Object(old), Tree::Object(new)) => {
            let by_name: HashMap<_, _> = new.iter().map(|field| (&field.name, &field.value)).collect();
            let mut shared =
                old.iter().filter_map(|field| Some((&field.value, *by_name.get(&field.name)?))).peekable();
            (shared.peek().is_some() || new.is_empty()) && shared.all(|(old, new)| agree(old, new))
        }
        (Tree::Array(olds), Tree::Array(news)) if olds.len() == news.len() => {
            olds.iter().zip(news).all(|(old, new)| agree(old, new)) || old.fingerprint() == new.fingerprint()
        }
        _ => old.fingerprint() == new.fingerprint(),
    }
}
