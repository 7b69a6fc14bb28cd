//! A JSON value that keeps the order of its fields and the exact text of its numbers, and notes a role for each field.

use std::collections::BTreeMap;

use serde_json::Value;
use serde_json::value::RawValue;

#[derive(Clone)]
pub(super) enum Tree {
    Object(Vec<Field>),
    Array(Vec<Self>),
    Scalar(Box<str>),
}

#[derive(Clone)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) value: Tree,
    pub(super) role: Role,
}

/// The meaning of a stored field for the type that reads it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Known,
    /// The type does not write the field, and may not read it either.
    Untested,
    Unknown,
    /// The type declares the field only to drop it, whatever it contains.
    Removed,
    /// The stored text lacks the field, and the value is still the type's default.
    Defaulted,
}

impl Tree {
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.starts_with('{') {
            let by_name: BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
            let mut fields = Vec::from_iter(by_name);
            // The values are slices of the text, so their addresses have its order.
            fields.sort_by_key(|(_, value)| value.get().as_ptr());
            let parse = |(name, value): (String, &RawValue)| {
                Some(Field { name, value: Self::parse(value.get())?, role: Role::Known })
            };
            fields.into_iter().map(parse).collect::<Option<_>>().map(Self::Object)
        } else if text.starts_with('[') {
            let elements: Vec<&RawValue> = serde_json::from_str(text).ok()?;
            elements
                .into_iter()
                .map(|element| Self::parse(element.get()))
                .collect::<Option<_>>()
                .map(Self::Array)
        } else {
            Some(Self::Scalar(text.into()))
        }
    }

    pub(super) fn text(&self) -> String {
        self.write(false, &|_| true)
    }

    pub(super) fn text_without_defaults(&self) -> String {
        self.write(false, &|role| role != Role::Defaulted)
    }

    /// Returns a text of the known fields that depends on no order, because hash maps and sets reorder their entries.
    pub(super) fn fingerprint(&self) -> String {
        self.write(true, &|role| !matches!(role, Role::Unknown | Role::Removed))
    }

    fn write(&self, sorts: bool, includes: &dyn Fn(Role) -> bool) -> String {
        let write_field =
            |field: &Field| format!("{}:{}", Value::from(&*field.name), field.value.write(sorts, includes));
        let (open, mut parts, close): (_, Vec<_>, _) = match self {
            Self::Object(fields) => {
                ('{', fields.iter().filter(|field| includes(field.role)).map(write_field).collect(), '}')
            }
            Self::Array(elements) => {
                ('[', elements.iter().map(|element| element.write(sorts, includes)).collect(), ']')
            }
            Self::Scalar(text) => return text.to_string(),
        };
        if sorts {
            parts.sort_unstable();
        }
        format!("{open}{}{close}", parts.join(","))
    }

    /// Calls `visit` with the path and the fields of each object, except those inside a field that is not known. A
    /// path has no positions in arrays.
    pub(super) fn for_each_object(
        &mut self,
        path: &mut Vec<String>,
        visit: &mut dyn FnMut(&[String], &mut Vec<Field>),
    ) {
        match self {
            Self::Object(fields) => {
                for field in fields.iter_mut().filter(|field| field.role == Role::Known) {
                    path.push(field.name.clone());
                    field.value.for_each_object(path, visit);
                    path.pop();
                }
                visit(path, fields);
            }
            Self::Array(elements) => {
                for element in elements {
                    element.for_each_object(path, visit);
                }
            }
            Self::Scalar(_) => {}
        }
    }

    /// Returns the first unknown field whose value satisfies `is_relevant`.
    pub(super) fn find_unknown(&self, is_relevant: fn(&Self) -> bool) -> Option<&Field> {
        match self {
            Self::Object(fields) => fields.iter().find_map(|field| match field.role {
                Role::Unknown => is_relevant(&field.value).then_some(field),
                Role::Known => field.value.find_unknown(is_relevant),
                Role::Untested | Role::Removed | Role::Defaulted => None,
            }),
            Self::Array(elements) => elements.iter().find_map(|element| element.find_unknown(is_relevant)),
            Self::Scalar(_) => None,
        }
    }

    pub(super) fn has_unknown(&self) -> bool {
        self.find_unknown(|_| true).is_some()
    }
}
