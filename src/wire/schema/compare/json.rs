//! Finds the fields of a JSON text that may have been renamed.
//!
//! A reader ignores a field that it does not know, and gives a missing optional field its default. Either is how a
//! type evolves. Both together lose the value of a renamed field, and no error would show it.

use super::{Difference, Shape, main_name, share_name, variant_path};

/// A field that only one of the two types has.
struct Unmatched<'a> {
    /// The path of the struct that has the field.
    owner: Vec<&'a str>,
    name: &'a str,
}

#[derive(Default)]
struct UnmatchedFields<'a> {
    ignored: Vec<Unmatched<'a>>,
    missing: Vec<Unmatched<'a>>,
}

/// Returns each ignored field for which the reader misses a field of the same struct, or a field with the same name.
pub(super) fn replaced_fields(written: &Shape, read: &Shape, parent: &[&str]) -> Vec<Difference> {
    let mut unmatched = UnmatchedFields::default();
    unmatched.collect(written, read, parent);

    let replace = |ignored: &Unmatched<'_>| {
        let missing = unmatched
            .missing
            .iter()
            .find(|field| field.owner == ignored.owner || field.name == ignored.name)?;
        Some(Difference::Replaced {
            ignored: variant_path(&ignored.owner, ignored.name),
            key: ignored.name.to_owned(),
            missing: variant_path(&missing.owner, missing.name),
        })
    };
    unmatched.ignored.iter().filter_map(replace).collect()
}

impl<'a> UnmatchedFields<'a> {
    fn collect(&mut self, written: &'a Shape, read: &'a Shape, path: &[&'a str]) {
        match (written, read) {
            (Shape::Optional(written), read) => self.collect(written, read, path),
            (written, Shape::Optional(read)) => self.collect(written, read, path),
            (Shape::List(written), Shape::List(read)) => self.collect(written, read, path),
            (Shape::Variants(written), Shape::Variants(read)) => {
                for (label, content) in written {
                    if let Some((_, read)) = read.iter().find(|(other, _)| share_name(label, other)) {
                        self.collect(content, read, &[path, &[main_name(label)]].concat());
                    }
                }
            }
            (Shape::Fields(written), Shape::Fields(read)) => {
                let mut missing: Vec<_> = read.iter().collect();
                for (label, content) in written {
                    // The writer never uses an alias. The unnamed elements of a tuple match in their order.
                    let name = main_name(label);
                    let Some(index) = missing.iter().position(|(other, _)| share_name(name, other)) else {
                        self.ignored.push(Unmatched { owner: path.to_vec(), name });
                        continue;
                    };
                    let (_, read) = missing.remove(index);
                    self.collect(content, read, &[path, &[name]].concat());
                }
                let missing = missing
                    .iter()
                    .map(|(label, _)| Unmatched { owner: path.to_vec(), name: main_name(label) });
                self.missing.extend(missing);
            }
            _ => {}
        }
    }
}

impl Difference {
    /// Returns whether this is a [replaced](Self::Replaced) field, and `bytes` have a value other than `null` for it.
    ///
    /// The bytes are searched without parsing them, because the text may lie anywhere in a message, or be split
    /// over several. Another field with the same name counts too.
    pub fn affects(&self, bytes: &[u8]) -> bool {
        let Self::Replaced { key, .. } = self else { return false };
        let key = format!("\"{key}\":").into_bytes();

        let mut starts = (1..=bytes.len()).filter(|start| matches!(bytes[start - 1], b'{' | b','));
        starts.any(|start| match bytes[start..].strip_prefix(&key[..]) {
            Some(value) => !value.starts_with(b"null"),
            // The key may continue in the next piece of the text.
            None => key.starts_with(&bytes[start..]),
        })
    }
}
