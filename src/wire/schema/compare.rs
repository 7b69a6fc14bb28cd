//! Compatibility checks between a writer's and a reader's schema.
//!
//! Only the sequence of encoded values matters, not their grouping: `(a, (b, c))` is encoded like
//! `(a, b, c)`, and a newtype like its content. Names distinguish fields that have the same encoding.

use std::collections::HashMap;

use super::{Label, Scalar, Schema, Shape};

/// The name of the first field in the shape of a JSON value.
const JSON_MARKER: &str = "json_marker";

/// A difference between the writer's and the reader's type.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Difference {
    /// A field or variant is at a different position in the writer's type than in the reader's type.
    #[error("`{name}` is written as number {written} and read as number {read}")]
    Moved {
        /// The path of the field or variant.
        name: String,
        /// The position in the writer's type, starting at 1.
        written: usize,
        /// The position in the reader's type, starting at 1.
        read: usize,
    },
    /// A field is encoded differently in the writer's type than in the reader's type.
    #[error("`{name}` is written as {written} and read as {read}")]
    Encoding {
        /// The path of the field in the reader's type.
        name: String,
        /// The writer's encoding.
        written: String,
        /// The reader's encoding.
        read: String,
    },
    /// The field exists only in the writer's type.
    #[error("`{0}` is written, and not read")]
    Unread(String),
    /// The field exists only in the reader's type.
    #[error("`{0}` is read, and not written")]
    Unwritten(String),
    /// The writer's type and the reader's type use different names for a field or variant. The meaning may
    /// still be the same.
    #[error("`{written}` is read as `{read}`")]
    Renamed {
        /// The writer's name for the field.
        written: String,
        /// The reader's name for the field.
        read: String,
    },
}

crate::debug_as_display!(Difference);

/// The result of comparing the writer's type with the reader's type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// The first incompatible difference between the two types, if any. A difference is incompatible if the
    /// reader would misread values, or if decoding would always fail.
    pub refused: Option<Difference>,
    /// The differences that do not make the types incompatible. Each is either harmless, or makes only some
    /// values fail to decode.
    pub harmless: Vec<Difference>,
}

impl Comparison {
    /// Returns whether there are no differences.
    pub fn is_same(&self) -> bool {
        self.refused.is_none() && self.harmless.is_empty()
    }
}

/// The differences between a sender's message type and a handler's message type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mismatch {
    /// The incompatible difference between the two message types, if any. If there is one, messages must be
    /// rejected.
    pub message: Option<Difference>,
    /// The incompatible difference between the two result types, if any. If there is one, requests must be
    /// rejected.
    pub result: Option<Difference>,
    /// The differences that do not make the types incompatible. Each is either harmless, or affects only
    /// individual messages.
    pub harmless: Vec<Difference>,
}

impl Schema {
    /// Compares the sender's schema (`self`) with the schema that the handler accepts (`served`).
    ///
    /// A variant or an optional value at the end of the message may have other last fields, because the
    /// receiver rejects the affected messages individually. The result has no such exception, because a
    /// response fails to decode only after the handler has run.
    pub fn against(&self, served: &Self) -> Mismatch {
        let Comparison { refused, mut harmless } = compare(&self.message, &served.message);
        let message = json_difference(&self.message, &served.message)
            .or_else(|| carried_json_difference(&self.message, &served.message))
            .or(refused);

        // For the result, the handler is the writer.
        let result = level((&served.result, &self.result), &[], Rest::Follows, &mut harmless).err();
        Mismatch { message, result, harmless }
    }
}

/// Returns a difference if only one of two messages is JSON as a whole. It is clearer than a difference of their fields.
fn json_difference(written: &Shape, read: &Shape) -> Option<Difference> {
    let written = format_of(written)?;
    let read = format_of(read)?;
    (written != read).then(|| Difference::Encoding {
        name: name(&[], &[]),
        written: written.into(),
        read: read.into(),
    })
}

/// Applies [`json_difference`] to the messages that two enums carry after a header, as a topic's publication does.
fn carried_json_difference(written: &Shape, read: &Shape) -> Option<Difference> {
    fn carried(shape: &Shape) -> Option<&Shape> {
        let Shape::Variants(variants) = shape else { return None };
        let (variant, Shape::Fields(fields)) = variants.first()? else { return None };
        let [_header, (name, message)] = &fields[..] else { return None };
        (**variant == *"Message" && name.is_empty()).then_some(message)
    }
    json_difference(carried(written)?, carried(read)?)
}

/// Returns the name of a message's format, or `None` if the shape does not show it.
fn format_of(shape: &Shape) -> Option<&'static str> {
    match shape {
        Shape::Unknown => None,
        Shape::Fields(fields) => match &fields[..] {
            [(name, _), _] if **name == *JSON_MARKER => Some("JSON"),
            // A struct around one value has the same bytes, and may replace that value in a deploy.
            [(_, content)] => format_of(content),
            _ => Some("bincode"),
        },
        _ => Some("bincode"),
    }
}

/// Compares the writer's shape with the reader's shape. Unknown shapes are compatible with anything.
pub fn compare(written: &Shape, read: &Shape) -> Comparison {
    let mut harmless = Vec::new();
    let refused = level((written, read), &[], Rest::Ends, &mut harmless).err();
    Comparison { refused, harmless }
}

/// Describes whether more data can follow a value in the encoded message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rest {
    /// The value is always at the end of the encoded message, so missing or extra bytes are always detected.
    Ends,
    /// Only some messages contain the value, for example because it belongs to an enum variant or an optional
    /// field. When the value is present, it is at the end of the encoded message.
    MayEnd,
    /// The encoded message can contain more data after this value. The reader could misread that data as part
    /// of this value. Results are also compared in this way, because it tolerates no missing or extra field.
    Follows,
}

/// One segment of a field's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step<'a> {
    Name(&'a str),
    Number(usize),
}

type Path<'a> = Vec<Step<'a>>;

/// The values that make up a type, in the order in which they are encoded. Nested structs and tuples are
/// flattened.
#[derive(Default)]
struct Values<'a> {
    all: Vec<(Path<'a>, &'a Shape)>,
    /// The position of each named field among its siblings.
    places: HashMap<Path<'a>, usize>,
}

impl<'a> Values<'a> {
    fn of(shape: &'a Shape) -> Self {
        let mut values = Self::default();
        values.add(shape, &mut Vec::new());
        values
    }

    fn add(&mut self, shape: &'a Shape, path: &mut Path<'a>) {
        let Shape::Fields(fields) = shape else { return self.all.push((path.clone(), shape)) };
        for (at, (name, field)) in fields.iter().enumerate() {
            path.push(if name.is_empty() { Step::Number(at) } else { Step::Name(name) });
            if !name.is_empty() {
                self.places.insert(path.clone(), at + 1);
            }
            self.add(field, path);
            path.pop();
        }
    }

    /// Returns the number of consecutive values, starting at index `at`, that belong to the same enclosing
    /// field. Two values belong to the same field if the first `depth` segments of their paths are equal.
    fn within(&self, at: usize, depth: usize) -> usize {
        let (path, _) = &self.all[at];
        self.all[at..].iter().take_while(|(other, _)| other.get(..depth) == path.get(..depth)).count()
    }
}

/// Compares a writer's shape with a reader's shape. Both shapes start at the same offset in the encoding.
/// `around` is the path of the enclosing field.
fn level(
    (written, read): (&Shape, &Shape),
    around: &[&str],
    rest: Rest,
    harmless: &mut Vec<Difference>,
) -> Result<(), Difference> {
    let (ours, theirs) = (Values::of(written), Values::of(read));
    let (mut w, mut r) = (0, 0);
    loop {
        let (a, b) = match (ours.all.get(w), theirs.all.get(r)) {
            (Some(a), Some(b)) => (a, b),
            (None, None) => return Ok(()),
            (left, missing) => {
                let more = if left.is_some() { &ours.all[w..] } else { &theirs.all[r..] };
                let known = more.iter().find(|(_, shape)| **shape != Shape::Unknown);
                let Some((path, _)) = known else { return Ok(()) };
                let difference = match missing {
                    None => Difference::Unread(name(around, path)),
                    Some(_) => Difference::Unwritten(name(around, path)),
                };
                if rest != Rest::MayEnd {
                    return Err(difference);
                }
                // Only the affected messages are rejected.
                harmless.push(difference);
                return Ok(());
            }
        };
        names((&ours, &a.0), (&theirs, &b.0), around, harmless)?;
        if matches!((a.1, b.1), (Shape::Unknown, _) | (_, Shape::Unknown)) {
            // Skip the whole field that contains the unknown value.
            let depth = a.0.len().min(b.0.len());
            (w, r) = (w + ours.within(w, depth), r + theirs.within(r, depth));
            continue;
        }
        (w, r) = (w + 1, r + 1);
        let is_last = w == ours.all.len() && r == theirs.all.len();
        let rest = if is_last && rest != Rest::Follows { Rest::MayEnd } else { Rest::Follows };
        let path = name(around, &b.0);
        let within = if b.0.is_empty() { around.to_vec() } else { vec![&*path] };
        let encoding =
            || Difference::Encoding { name: path.clone(), written: a.1.to_string(), read: b.1.to_string() };
        match (a.1, b.1) {
            (Shape::Scalar(one), Shape::Scalar(other)) if one == other => {}
            (Shape::Scalar(one), Shape::Scalar(other)) if one.encoding() == other.encoding() => {
                harmless.push(encoding());
            }
            (Shape::Optional(one), Shape::Optional(other)) => level((one, other), &within, rest, harmless)?,
            (Shape::List(one), Shape::List(other)) => level((one, other), &within, Rest::Follows, harmless)?,
            // Strings and byte arrays are encoded like a list of `u8`.
            (Shape::List(list), Shape::Scalar(Scalar::Text | Scalar::Bytes))
            | (Shape::Scalar(Scalar::Text | Scalar::Bytes), Shape::List(list))
                if matches!(**list, Shape::Scalar(Scalar::U8) | Shape::Unknown) =>
            {
                harmless.push(encoding());
            }
            (Shape::Variants(one), Shape::Variants(other)) => {
                variants((one, other), &within, rest, harmless)?;
            }
            _ => return Err(encoding()),
        }
    }
}

/// Compares the names of two fields at the same position.
fn names(
    (ours, a): (&Values<'_>, &Path<'_>),
    (theirs, b): (&Values<'_>, &Path<'_>),
    around: &[&str],
    harmless: &mut Vec<Difference>,
) -> Result<(), Difference> {
    let Some(at) = a.iter().zip(b).position(|(a, b)| a != b) else { return Ok(()) };
    // Without names there is nothing to compare.
    let (Step::Name(_), Step::Name(_)) = (a[at], b[at]) else { return Ok(()) };
    let (a, b) = (&a[..=at], &b[..=at]);
    for field in [a, b] {
        if let (Some(written), Some(read)) = (ours.places.get(field), theirs.places.get(field)) {
            return Err(Difference::Moved { name: name(around, field), written: *written, read: *read });
        }
    }
    let renamed = Difference::Renamed { written: name(around, a), read: name(around, b) };
    if harmless.last() != Some(&renamed) {
        harmless.push(renamed);
    }
    Ok(())
}

/// A variant of an enum, with its fields.
type Variant = (Label, Shape);

/// Compares the writer's variants of an enum with the reader's variants. The writer may have extra variants,
/// because values of those variants simply fail to decode.
fn variants(
    (written, read): (&[Variant], &[Variant]),
    around: &[&str],
    rest: Rest,
    harmless: &mut Vec<Difference>,
) -> Result<(), Difference> {
    let place = |all: &[Variant], name: &str| all.iter().position(|(other, _)| **other == *name);
    for ((a, one), (b, other)) in written.iter().zip(read) {
        let path = name(around, &[Step::Name(b)]);
        if a != b && !a.is_empty() && !b.is_empty() {
            for variant in [a, b] {
                if let (Some(written), Some(read)) = (place(written, variant), place(read, variant)) {
                    let name = name(around, &[Step::Name(variant)]);
                    return Err(Difference::Moved { name, written: written + 1, read: read + 1 });
                }
            }
            harmless
                .push(Difference::Renamed { written: name(around, &[Step::Name(a)]), read: path.clone() });
        }
        level((one, other), &[&path], rest, harmless)?;
    }
    let common = written.len().min(read.len());
    let more = |all: &[Variant]| all.get(common).map(|(variant, _)| name(around, &[Step::Name(variant)]));
    harmless.extend(more(written).map(Difference::Unread));
    harmless.extend(more(read).map(Difference::Unwritten));
    Ok(())
}

impl Scalar {
    /// Returns the canonical scalar type that has the same encoding as this one. Multi-byte integers of
    /// different widths are compatible, because they are all encoded as varints. A value that is out of range
    /// for the reader fails to decode.
    fn encoding(self) -> Self {
        match self {
            Self::U16 | Self::U32 | Self::U64 | Self::U128 => Self::U128,
            Self::I16 | Self::I32 | Self::I64 | Self::I128 => Self::I128,
            Self::Text | Self::Bytes => Self::Bytes,
            other => other,
        }
    }
}

/// Returns the dotted path of a field.
fn name(around: &[&str], path: &[Step<'_>]) -> String {
    if around.is_empty() && path.is_empty() {
        return "it".to_owned();
    }
    let steps = path.iter().map(|step| match step {
        Step::Name(name) => (*name).to_owned(),
        Step::Number(at) => at.to_string(),
    });
    let around = around.iter().map(|name| (*name).to_owned());
    around.chain(steps).collect::<Vec<_>>().join(".")
}
