//! Schemas of message types: their fields, field order and encodings.
//!
//! Values are encoded with [bincode](super::native), which omits field names. A receiver with a different
//! type could therefore misread one field as another. To prevent this, the sender sends a [`Schema`] before
//! the values. The schema is [traced](trace) from the calls that the type's `Deserialize` makes. It is then
//! [compared](compare) with the receiver's schema.
//!
//! ```text
//! schema:  name, shape of the message, shape of its result
//! name:    length(1) text
//! shape:   0                              unknown
//!          1 to 16                        a scalar
//!          32 shape                       an optional value
//!          33 shape                       a list of any length; a map is a list of pairs
//!          34 count(2) { name shape }     fields, in order
//!          35 count(2) { name shape }     variants, with the fields of each
//! ```

use std::fmt;

use super::native::DoesNotFit;
use super::{WireError, take};

pub mod compare;
pub mod trace;

#[cfg(test)]
mod tests;

/// Maximum size of an encoded schema, in bytes. If a schema would be larger, its most deeply nested parts are
/// encoded as unknown.
pub const MAX_SCHEMA: usize = 8 << 10;

/// Maximum nesting depth of a `Shape`, which describes the structure of a type.
const MAX_DEPTH: usize = 32;

/// Maximum length of a name in a schema, in bytes. Longer names are truncated.
const MAX_NAME: usize = u8::MAX as usize;

/// The name of a field or variant. Empty if it is unnamed.
pub type Label = Box<str>;

/// The schema of a message type. It also describes the result type that the message's handler returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    /// The full path of the type. Ignored in comparisons.
    pub name: Box<str>,
    /// The shape of the message.
    pub message: Shape,
    /// The shape of the result that a request returns.
    pub result: Shape,
}

/// The structure of a type's encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A type whose structure could not be determined. It is treated as compatible with every shape.
    Unknown,
    /// A primitive value.
    Scalar(Scalar),
    /// An optional value.
    Optional(Box<Self>),
    /// A length-prefixed list of values with the same shape.
    List(Box<Self>),
    /// A fixed sequence of values without framing: a struct, tuple or array.
    Fields(Vec<(Label, Self)>),
    /// An enum: a variant index followed by the variant's fields.
    Variants(Vec<(Label, Self)>),
}

/// Defines [`Scalar`] from rows of a variant, its wire code, and its name in error messages.
macro_rules! scalars {
    ($($name:ident $byte:literal $text:literal)*) => {
        /// A primitive type.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "the variants are named after their types")]
        pub enum Scalar { $($name = $byte,)* }

        impl Scalar {
            const ALL: &'static [Self] = &[$(Self::$name,)*];
        }

        impl fmt::Display for Scalar {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $(Self::$name => $text,)* })
            }
        }
    };
}

scalars! {
    Bool 1 "bool"
    U8 2 "u8"
    U16 3 "u16"
    U32 4 "u32"
    U64 5 "u64"
    U128 6 "u128"
    I8 7 "i8"
    I16 8 "i16"
    I32 9 "i32"
    I64 10 "i64"
    I128 11 "i128"
    F32 12 "f32"
    F64 13 "f64"
    Char 14 "char"
    Text 15 "text"
    Bytes 16 "bytes"
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("something unknown"),
            Self::Scalar(scalar) => scalar.fmt(f),
            Self::Optional(_) => f.write_str("an optional value"),
            Self::List(_) => f.write_str("a list"),
            Self::Fields(fields) => write!(f, "{} fields", fields.len()),
            Self::Variants(_) => f.write_str("an enum"),
        }
    }
}

// The wire codes of the shapes other than scalars.
const UNKNOWN: u8 = 0;
const OPTIONAL: u8 = 32;
const LIST: u8 = 33;
const FIELDS: u8 = 34;
const VARIANTS: u8 = 35;

impl Schema {
    /// Encodes the schema.
    pub fn to_bytes(&self) -> Vec<u8> {
        // Drop one nesting level after another until the schema fits.
        for depth in (0..=MAX_DEPTH).rev() {
            if let Ok(bytes) = self.encode_to_depth(depth) {
                return bytes;
            }
        }
        // Unreachable, because unknown shapes at depth 0 always fit.
        Vec::new()
    }

    fn encode_to_depth(&self, depth: usize) -> Result<Vec<u8>, DoesNotFit> {
        let mut out = Vec::new();
        write_name(&self.name, &mut out);
        self.message.write(depth, &mut out)?;
        self.result.write(depth, &mut out)?;
        Ok(out)
    }

    /// Decodes a schema that occupies all of `bytes`.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the schema is malformed.
    pub fn read(bytes: &[u8]) -> Result<Self, WireError> {
        if bytes.len() > MAX_SCHEMA {
            return Err(WireError::TooLong);
        }

        let mut rest = bytes;
        let name = read_name(&mut rest)?;
        let message = Shape::read(&mut rest, MAX_DEPTH)?;
        let result = Shape::read(&mut rest, MAX_DEPTH)?;
        if rest.is_empty() { Ok(Self { name, message, result }) } else { Err(WireError::Trailing) }
    }
}

impl Shape {
    /// Appends the shape, encoding parts deeper than `depth` as unknown. Fails if the output exceeds
    /// [`MAX_SCHEMA`].
    fn write(&self, depth: usize, out: &mut Vec<u8>) -> Result<(), DoesNotFit> {
        match self {
            Self::Scalar(scalar) => out.push(*scalar as u8),
            Self::Unknown => out.push(UNKNOWN),
            _ if depth == 0 => out.push(UNKNOWN),
            Self::Optional(inner) => {
                out.push(OPTIONAL);
                inner.write(depth - 1, out)?;
            }
            Self::List(element) => {
                out.push(LIST);
                element.write(depth - 1, out)?;
            }
            Self::Fields(fields) => {
                out.push(FIELDS);
                write_named_shapes(fields, depth - 1, out)?;
            }
            Self::Variants(variants) => {
                out.push(VARIANTS);
                write_named_shapes(variants, depth - 1, out)?;
            }
        }
        if out.len() <= MAX_SCHEMA { Ok(()) } else { Err(DoesNotFit) }
    }

    /// Reads a shape that has at most `depth` nesting levels.
    fn read(rest: &mut &[u8], depth: usize) -> Result<Self, WireError> {
        let code = take(rest, 1)?[0];
        if let Some(scalar) = Scalar::ALL.iter().find(|scalar| **scalar as u8 == code) {
            return Ok(Self::Scalar(*scalar));
        }
        if code == UNKNOWN {
            return Ok(Self::Unknown);
        }

        let inner_depth = depth.checked_sub(1).ok_or(WireError::Malformed)?;
        match code {
            OPTIONAL => Self::read(rest, inner_depth).map(Box::new).map(Self::Optional),
            LIST => Self::read(rest, inner_depth).map(Box::new).map(Self::List),
            FIELDS => read_named_shapes(rest, inner_depth).map(Self::Fields),
            VARIANTS => read_named_shapes(rest, inner_depth).map(Self::Variants),
            _ => Err(WireError::Kind),
        }
    }
}

/// Appends a list of fields or variants.
fn write_named_shapes(shapes: &[(Label, Shape)], depth: usize, out: &mut Vec<u8>) -> Result<(), DoesNotFit> {
    let count = u16::try_from(shapes.len()).map_err(|_| DoesNotFit)?;
    out.extend_from_slice(&count.to_le_bytes());
    for (name, shape) in shapes {
        write_name(name, out);
        shape.write(depth, out)?;
    }
    Ok(())
}

/// Reads a list of fields or variants.
fn read_named_shapes(rest: &mut &[u8], depth: usize) -> Result<Vec<(Label, Shape)>, WireError> {
    let count = take(rest, 2)?;
    let count = u16::from_le_bytes([count[0], count[1]]);

    // Each entry consumes at least two bytes, so the input size bounds the allocation.
    let mut shapes = Vec::new();
    for _ in 0..count {
        let name = read_name(rest)?;
        let shape = Shape::read(rest, depth)?;
        shapes.push((name, shape));
    }
    Ok(shapes)
}

/// Appends a name, truncated to the whole characters that fit in [`MAX_NAME`] bytes.
fn write_name(name: &str, out: &mut Vec<u8>) {
    let mut len = name.len().min(MAX_NAME);
    while !name.is_char_boundary(len) {
        len -= 1;
    }
    out.push(len as u8);
    out.extend_from_slice(&name.as_bytes()[..len]);
}

fn read_name(rest: &mut &[u8]) -> Result<Box<str>, WireError> {
    let len = usize::from(take(rest, 1)?[0]);
    let bytes = take(rest, len)?;
    let name = std::str::from_utf8(bytes).map_err(|_| WireError::Name)?;
    Ok(name.into())
}
