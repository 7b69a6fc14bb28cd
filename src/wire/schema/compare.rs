//! Compatibility checks between a writer's and a reader's schema. The *writer* encodes a value, and the
//! *reader* decodes it. Throughout this file, `written` belongs to the writer's type and `read` to the
//! reader's type.
//!
//! Only the sequence of encoded values matters, not their grouping: `(a, (b, c))` is encoded like
//! `(a, b, c)`, and a newtype like its content. Names distinguish fields that have the same encoding.

use std::collections::HashMap;
use std::mem::discriminant;

use super::{ALIAS_SEPARATOR, Label, Scalar, Schema, Shape};

mod json;

/// The name of the first field in the shape of a JSON value.
const JSON_MARKER: &str = "json_marker";

/// The name under which a [`Difference`] reports the whole value, which has no path.
const ROOT_NAME: &str = "it";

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
    /// The writer's type and the reader's type have no name in common for a field or variant.
    #[error(
        "`{written}` is read as `{read}`; if only its name has changed, keep the earlier name with `#[serde(rename)]`"
    )]
    Renamed {
        /// The path of the field in the writer's type.
        written: String,
        /// The path of the field in the reader's type.
        read: String,
    },
    /// In a JSON text, the reader ignores one field and misses another, which may be the same field.
    #[error(
        "`{ignored}` is ignored and `{missing}` is missing; if only a name has changed, keep the earlier name with \
         `#[serde(rename)]`, and otherwise remove and add fields in separate releases"
    )]
    Replaced {
        /// The path of the field that only the writer's type has.
        ignored: String,
        /// The name of that field in the text.
        key: String,
        /// The path of the field that only the reader's type has.
        missing: String,
    },
    /// The field is [sealed](Shape::Sealed), and the other type does not have the same.
    #[error(
        "`{0}` has changed in a way that cannot be checked, because it is recursive, validated or too deep in a \
         large type"
    )]
    Unchecked(String),
}

impl Difference {
    /// Returns whether the encodings fit, but the names show that the reader would misread a value.
    pub(super) fn is_in_names(&self) -> bool {
        matches!(self, Self::Moved { .. } | Self::Renamed { .. })
    }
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
    /// The [replaced](Difference::Replaced) fields of a message. A message that [has](Difference::affects) one of
    /// them must be rejected.
    pub replaced: Vec<Difference>,
}

impl Schema {
    /// Compares the sender's schema (`self`) with the schema that the handler accepts (`served`).
    ///
    /// A variant or an optional value at the end of the message may have other last fields, because the
    /// receiver rejects the affected messages individually. The result has no such exception, because a
    /// response fails to decode only after the handler has run.
    pub fn against(&self, served: &Self) -> Mismatch {
        let Comparison { refused, mut harmless } = compare(&self.message, &served.message);
        // A mix of JSON and bincode takes precedence, because it is the cause of any differences in the fields.
        let format_difference = json_difference(&self.message, &served.message)
            .or_else(|| carried_json_difference(&self.message, &served.message));
        let message = format_difference.or(refused);

        // For the result, the handler is the writer.
        let is_replaced = |difference: &mut Difference| matches!(difference, Difference::Replaced { .. });
        let replaced = harmless.extract_if(.., is_replaced).collect();
        let result = compare_shapes(&served.result, &self.result, &[], Placement::Inner, &mut harmless).err();
        let result = result.or_else(|| harmless.extract_if(.., is_replaced).next());
        Mismatch { message, result, harmless, replaced }
    }
}

/// Returns a difference if only one of two messages is JSON as a whole. That report is clearer than a
/// difference of their fields.
fn json_difference(written: &Shape, read: &Shape) -> Option<Difference> {
    let written = format_of(written)?;
    let read = format_of(read)?;
    if written == read {
        return None;
    }
    Some(Difference::Encoding { name: ROOT_NAME.to_owned(), written: written.into(), read: read.into() })
}

/// Applies [`json_difference`] to the application's messages inside two wrapper enums. A topic sends each published
/// message in such an enum.
fn carried_json_difference(written: &Shape, read: &Shape) -> Option<Difference> {
    json_difference(carried_message(written)?, carried_message(read)?)
}

/// Returns the shape of `message` if `shape` is an enum whose first variant is `Message(header, message)`.
fn carried_message(shape: &Shape) -> Option<&Shape> {
    let Shape::Variants(variants) = shape else { return None };
    let (variant_name, Shape::Fields(fields)) = variants.first()? else { return None };
    let [_header, (field_name, message)] = &fields[..] else { return None };
    (**variant_name == *"Message" && field_name.is_empty()).then_some(message)
}

/// Returns the name of a message's format, or `None` if the shape does not show it.
fn format_of(shape: &Shape) -> Option<&'static str> {
    match shape {
        Shape::Unknown | Shape::Sealed(_) => None,
        Shape::Fields(fields) => match &fields[..] {
            [(name, _marker), _text] if **name == *JSON_MARKER => Some("JSON"),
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
    // The last field of a recursive type also occurs in the middle of a value.
    let may_be_recursive =
        [written, read].iter().any(|shape| shape.has_part(&|part| matches!(part, Shape::Sealed(_))));
    let placement = if may_be_recursive { Placement::Inner } else { Placement::AlwaysLast };
    let refused = compare_shapes(written, read, &[], placement, &mut harmless).err();
    Comparison { refused, harmless }
}

/// The place of a value in the encoded message. It determines the effect of a missing or extra last field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Placement {
    /// The value is always at the end of the encoded message, so missing or extra bytes are always detected.
    AlwaysLast,
    /// Only some messages contain the value, for example because it belongs to an enum variant or an optional
    /// field. When the value is present, it is at the end of the encoded message.
    LastIfPresent,
    /// The encoded message can contain more data after this value. The reader could misread that data as part
    /// of this value. Results are also compared in this way, because it tolerates no missing or extra field.
    Inner,
}

/// One segment of a field's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Segment<'a> {
    Name(&'a str),
    /// The index of an unnamed field.
    Index(usize),
}

impl Segment<'_> {
    /// Returns whether both segments are named, but have no name in common.
    fn contradicts(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Name(own), Self::Name(others)) if !share_name(own, others))
    }
}

/// Returns whether two labels have a name or alias in common.
fn share_name(label: &str, other: &str) -> bool {
    label.split(ALIAS_SEPARATOR).any(|name| other.split(ALIAS_SEPARATOR).any(|alias| alias == name))
}

/// Returns the name in a label without its aliases.
fn main_name(label: &str) -> &str {
    label.split_once(ALIAS_SEPARATOR).map_or(label, |(name, _aliases)| name)
}

type Path<'a> = Vec<Segment<'a>>;

/// A value that is not a struct or tuple, with the path of the fields that lead to it.
struct Value<'a> {
    path: Path<'a>,
    shape: &'a Shape,
}

/// A shape whose nested structs and tuples are flattened.
#[derive(Default)]
struct FlatShape<'a> {
    /// The values in the order in which they are encoded.
    values: Vec<Value<'a>>,
    /// The position of each named field among its siblings, starting at 1.
    positions: HashMap<Path<'a>, usize>,
}

impl<'a> FlatShape<'a> {
    fn new(shape: &'a Shape) -> Self {
        let mut flat = Self::default();
        flat.add(shape, &mut Vec::new());
        flat
    }

    fn add(&mut self, shape: &'a Shape, path: &mut Path<'a>) {
        let Shape::Fields(fields) = shape else {
            self.values.push(Value { path: path.clone(), shape });
            return;
        };

        // The fields of a JSON value are not the application's, so they cannot have been renamed.
        let is_json = fields.first().is_some_and(|(name, _)| **name == *JSON_MARKER);
        for (index, (name, field)) in fields.iter().enumerate() {
            if name.is_empty() || is_json {
                path.push(Segment::Index(index));
            } else {
                path.push(Segment::Name(name));
                self.positions.insert(path.clone(), index + 1);
            }
            self.add(field, path);
            path.pop();
        }
    }
}

/// Compares a writer's shape with a reader's shape. Both shapes start at the same offset in the encoding.
/// `parent` is the path of the enclosing field.
///
/// Returns the first incompatible difference, and appends the other differences to `harmless`. The functions
/// below do the same.
fn compare_shapes(
    written: &Shape,
    read: &Shape,
    parent: &[&str],
    placement: Placement,
    harmless: &mut Vec<Difference>,
) -> Result<(), Difference> {
    let written = FlatShape::new(written);
    let read = FlatShape::new(read);

    let mut written_rest = &written.values[..];
    let mut read_rest = &read.values[..];
    while let Some(written_value) = written_rest.first()
        && let Some(read_value) = read_rest.first()
    {
        compare_field_names(&written, &written_value.path, &read, &read_value.path, parent)?;

        if *written_value.shape == Shape::Unknown || *read_value.shape == Shape::Unknown {
            // One unknown value can stand for several values of the other type, so skip the whole field.
            let field_depth = written_value.path.len().min(read_value.path.len());
            written_rest = skip_field(written_rest, field_depth);
            read_rest = skip_field(read_rest, field_depth);
            continue;
        }

        written_rest = &written_rest[1..];
        read_rest = &read_rest[1..];
        let ends_message = written_rest.is_empty() && read_rest.is_empty() && placement != Placement::Inner;
        let content_placement = if ends_message { Placement::LastIfPresent } else { Placement::Inner };
        compare_values(written_value, read_value, parent, content_placement, harmless)?;
    }

    let Some(difference) = leftover_difference(written_rest, read_rest, parent) else { return Ok(()) };
    // A missing or extra last field breaks every message (`AlwaysLast`), or shifts the data after it (`Inner`).
    if placement != Placement::LastIfPresent {
        return Err(difference);
    }
    // Only the messages that contain the value fail to decode.
    harmless.push(difference);
    Ok(())
}

/// Skips the first value, and all following values of the same field. Two values belong to the same field if
/// the first `depth` segments of their paths are equal.
fn skip_field<'v, 'a>(values: &'v [Value<'a>], depth: usize) -> &'v [Value<'a>] {
    let field = values[0].path.get(..depth);
    let count = values.iter().take_while(|value| value.path.get(..depth) == field).count();
    &values[count..]
}

/// Returns the difference if one type has known values left after the other type has ended.
fn leftover_difference(written: &[Value<'_>], read: &[Value<'_>], parent: &[&str]) -> Option<Difference> {
    if let Some(unread) = written.iter().find(|value| *value.shape != Shape::Unknown) {
        return Some(Difference::Unread(dotted_path(parent, &unread.path)));
    }
    let unwritten = read.iter().find(|value| *value.shape != Shape::Unknown)?;
    Some(Difference::Unwritten(dotted_path(parent, &unwritten.path)))
}

/// Compares the encodings of two values at the same position. `placement` applies to their content, if they
/// are options or enums.
fn compare_values(
    written: &Value<'_>,
    read: &Value<'_>,
    parent: &[&str],
    placement: Placement,
    harmless: &mut Vec<Difference>,
) -> Result<(), Difference> {
    let name = dotted_path(parent, &read.path);
    // `name` already includes `parent`. A value without a path of its own adds nothing to it.
    let content_parent = if read.path.is_empty() { parent } else { &[name.as_str()] };

    match (written.shape, read.shape) {
        (Shape::Optional(written), Shape::Optional(read)) => {
            compare_shapes(written, read, content_parent, placement, harmless)
        }
        (Shape::List(written), Shape::List(read)) => {
            // Another element may follow, even if the list ends the message.
            compare_shapes(written, read, content_parent, Placement::Inner, harmless)
        }
        (Shape::Variants(written), Shape::Variants(read)) => {
            compare_variants(written, read, content_parent, placement, harmless)
        }
        (Shape::Json(written), Shape::Json(read)) => {
            // The path ends with the wrapper's own field.
            let owner = name.rsplit_once('.').map(|(owner, _)| owner);
            harmless.extend(json::replaced_fields(written, read, owner.as_slice()));
            Ok(())
        }
        (Shape::Json(_), Shape::Scalar(Scalar::Bytes)) | (Shape::Scalar(Scalar::Bytes), Shape::Json(_)) => {
            Ok(())
        }
        (written, read) if written == read => Ok(()),
        (Shape::Sealed(_), _) | (_, Shape::Sealed(_)) => Err(Difference::Unchecked(name)),
        (written, read) => {
            let difference =
                Difference::Encoding { name, written: written.to_string(), read: read.to_string() };
            if !have_same_encoding(written, read) {
                return Err(difference);
            }
            harmless.push(difference);
            Ok(())
        }
    }
}

/// Returns whether two different shapes are nevertheless encoded alike.
fn have_same_encoding(written: &Shape, read: &Shape) -> bool {
    match (written, read) {
        (Shape::Scalar(written), Shape::Scalar(read)) => written.encoding() == read.encoding(),
        // Strings and byte arrays are encoded like a list of `u8`.
        (Shape::List(element), Shape::Scalar(Scalar::Text | Scalar::Bytes))
        | (Shape::Scalar(Scalar::Text | Scalar::Bytes), Shape::List(element)) => {
            matches!(**element, Shape::Scalar(Scalar::U8) | Shape::Unknown)
        }
        _ => false,
    }
}

/// Compares the paths of two values at the same position. If their names differ, a field has either moved or
/// been renamed.
fn compare_field_names(
    written: &FlatShape<'_>,
    written_path: &[Segment<'_>],
    read: &FlatShape<'_>,
    read_path: &[Segment<'_>],
    parent: &[&str],
) -> Result<(), Difference> {
    // Find the outermost field at which the paths differ.
    let mut segments = written_path.iter().zip(read_path);
    let depth = segments.clone().position(|(written, read)| written.contradicts(read));
    let (written_field, read_field) = if let Some(depth) = depth {
        (&written_path[..=depth], &read_path[..=depth])
    } else {
        // If only one type wraps a struct in a tuple, the names of its fields are at different depths.
        let is_shifted = segments.any(|(written, read)| discriminant(written) != discriminant(read));
        let innermost = written_path.last().zip(read_path.last());
        if !is_shifted || !innermost.is_some_and(|(written, read)| written.contradicts(read)) {
            return Ok(());
        }
        (written_path, read_path)
    };

    // If either name exists in both types, that field has moved.
    for field in [written_field, read_field] {
        if let Some(&written_position) = written.positions.get(field)
            && let Some(&read_position) = read.positions.get(field)
        {
            let name = dotted_path(parent, field);
            return Err(Difference::Moved { name, written: written_position, read: read_position });
        }
    }

    Err(Difference::Renamed {
        written: dotted_path(parent, written_field),
        read: dotted_path(parent, read_field),
    })
}

/// A variant of an enum, with its fields.
type Variant = (Label, Shape);

/// Compares the writer's variants of an enum with the reader's variants. The writer may have extra variants,
/// because values of those variants simply fail to decode.
fn compare_variants(
    written: &[Variant],
    read: &[Variant],
    parent: &[&str],
    placement: Placement,
    harmless: &mut Vec<Difference>,
) -> Result<(), Difference> {
    for ((written_name, written_fields), (read_name, read_fields)) in written.iter().zip(read) {
        let read_path = variant_path(parent, read_name);

        let are_both_named = !written_name.is_empty() && !read_name.is_empty();
        if are_both_named && !share_name(written_name, read_name) {
            check_not_moved(written_name, written, read, parent)?;
            check_not_moved(read_name, written, read, parent)?;
            return Err(Difference::Renamed { written: variant_path(parent, written_name), read: read_path });
        }

        compare_shapes(written_fields, read_fields, &[&read_path], placement, harmless)?;
    }

    // Only the first extra variant is reported.
    let common_count = written.len().min(read.len());
    if let Some((name, _)) = written.get(common_count) {
        harmless.push(Difference::Unread(variant_path(parent, name)));
    }
    if let Some((name, _)) = read.get(common_count) {
        harmless.push(Difference::Unwritten(variant_path(parent, name)));
    }
    Ok(())
}

/// Fails if both enums have the variant `name`. The caller has found that the other enum has a different
/// variant at its position, so the variant must then have moved.
fn check_not_moved(
    name: &str,
    written: &[Variant],
    read: &[Variant],
    parent: &[&str],
) -> Result<(), Difference> {
    let has_name = |(variant_name, _): &Variant| share_name(variant_name, name);
    let Some(written_index) = written.iter().position(has_name) else { return Ok(()) };
    let Some(read_index) = read.iter().position(has_name) else { return Ok(()) };
    Err(Difference::Moved {
        name: variant_path(parent, name),
        written: written_index + 1,
        read: read_index + 1,
    })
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

fn variant_path(parent: &[&str], name: &str) -> String {
    dotted_path(parent, &[Segment::Name(name)])
}

/// Returns the path of a field as text, such as `order.items.0`.
fn dotted_path(parent: &[&str], path: &[Segment<'_>]) -> String {
    if parent.is_empty() && path.is_empty() {
        return ROOT_NAME.to_owned();
    }

    let parent_names = parent.iter().map(|name| (*name).to_owned());
    let field_names = path.iter().map(|segment| match segment {
        Segment::Name(label) => main_name(label).to_owned(),
        Segment::Index(index) => index.to_string(),
    });
    let names: Vec<_> = parent_names.chain(field_names).collect();
    names.join(".")
}
