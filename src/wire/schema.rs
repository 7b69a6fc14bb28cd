//! Schemas of message types: their fields, field order and encodings.
//!
//! Values are encoded with [bincode](super::native), which omits field names. A receiver with a different
//! type could therefore misread one field as another. To prevent this, the sender sends a [`Schema`] before
//! the values, as part of a [description]. The schema is [traced](trace) from the calls that the type's
//! `Deserialize` makes. It is then [compared](compare) with the receiver's schema.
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
//!          36 digest(4)                   a sealed part
//!          37 shape                       a JSON text
//! ```

use std::fmt;

use super::{WireError, take};

pub mod compare;
pub mod description;
pub mod trace;

#[cfg(test)]
mod tests;

/// Maximum size of an encoded [description], in bytes.
pub const MAX_SCHEMA: usize = 8 << 10;

/// Maximum nesting depth of a `Shape`, which describes the structure of a type.
const MAX_DEPTH: usize = 32;

/// Maximum length of a name in a schema, in bytes. Longer names are truncated.
const MAX_NAME: usize = u8::MAX as usize;

/// Separates the names in the [`Label`] of a field or variant that has aliases.
const ALIAS_SEPARATOR: &str = "\x1f";

/// The name of a field or variant, followed by its aliases. Empty if it is unnamed.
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
    /// A type that reads nothing or anything, or a part that 0.1.7 could not trace. It matches every shape.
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
    /// A part that is not spelled out, and matches only the same number. The number is the digest of a part that is
    /// too deep, a reference to another occurrence of the type, or that of [`Shape::HIDDEN`].
    Sealed(u32),
    /// The bytes of a JSON text, with the shape of the type that it encodes.
    Json(Box<Self>),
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
            Self::Sealed(_) => f.write_str("a recursive or undescribed value"),
            Self::Json(_) => Scalar::Bytes.fmt(f),
        }
    }
}

// The wire codes of the shapes other than scalars.
const UNKNOWN: u8 = 0;
const OPTIONAL: u8 = 32;
const LIST: u8 = 33;
const FIELDS: u8 = 34;
const VARIANTS: u8 = 35;
const SEALED: u8 = 36;
const JSON: u8 = 37;

impl Schema {
    /// Encodes the schema, whatever its size and depth.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        write_name(&self.name, &mut out);
        self.message.write(&mut out);
        self.result.write(&mut out);
        out
    }

    /// Returns a copy in which `change` has replaced both shapes.
    fn map(&self, change: impl Fn(&Shape) -> Shape) -> Self {
        Self { name: self.name.clone(), message: change(&self.message), result: change(&self.result) }
    }

    /// Decodes a schema that occupies all of `bytes`.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the schema is malformed.
    pub fn read(bytes: &[u8]) -> Result<Self, WireError> {
        let mut rest = bytes;
        let name = read_name(&mut rest)?;
        let message = Shape::read(&mut rest, MAX_DEPTH)?;
        let result = Shape::read(&mut rest, MAX_DEPTH)?;
        if rest.is_empty() { Ok(Self { name, message, result }) } else { Err(WireError::Trailing) }
    }
}

impl Shape {
    /// A part that no sample value leads to.
    pub const HIDDEN: Self = Self::Sealed(0);

    /// Returns whether this shape, or any shape that is nested in it, satisfies `is_wanted`. Does not look into JSON.
    pub fn has_part(&self, is_wanted: &impl Fn(&Self) -> bool) -> bool {
        let has_nested_part = match self {
            Self::Unknown | Self::Scalar(_) | Self::Sealed(_) | Self::Json(_) => false,
            Self::Optional(inner) | Self::List(inner) => inner.has_part(is_wanted),
            Self::Fields(parts) | Self::Variants(parts) => {
                parts.iter().any(|(_, part)| part.has_part(is_wanted))
            }
        };
        has_nested_part || is_wanted(self)
    }

    /// Returns a copy in which `change` has replaced each shape that is directly nested in this one.
    fn map_parts(&self, change: &dyn Fn(&Self) -> Self) -> Self {
        let change_all =
            |parts: &[(Label, Self)]| parts.iter().map(|(name, part)| (name.clone(), change(part))).collect();
        match self {
            Self::Unknown | Self::Scalar(_) | Self::Sealed(_) => self.clone(),
            Self::Optional(inner) => Self::Optional(change(inner).into()),
            Self::List(element) => Self::List(change(element).into()),
            Self::Json(content) => Self::Json(change(content).into()),
            Self::Fields(fields) => Self::Fields(change_all(fields)),
            Self::Variants(variants) => Self::Variants(change_all(variants)),
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Scalar(scalar) => out.push(*scalar as u8),
            Self::Unknown => out.push(UNKNOWN),
            Self::Optional(inner) => inner.write_after(OPTIONAL, out),
            Self::List(element) => element.write_after(LIST, out),
            Self::Json(content) => content.write_after(JSON, out),
            Self::Fields(fields) => write_named_shapes(FIELDS, fields, out),
            Self::Variants(variants) => write_named_shapes(VARIANTS, variants, out),
            Self::Sealed(digest) => {
                out.push(SEALED);
                out.extend_from_slice(&digest.to_le_bytes());
            }
        }
    }

    fn write_after(&self, code: u8, out: &mut Vec<u8>) {
        out.push(code);
        self.write(out);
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
        if code == SEALED {
            let digest = take(rest, 4)?;
            return Ok(Self::Sealed(u32::from_le_bytes([digest[0], digest[1], digest[2], digest[3]])));
        }

        let inner_depth = depth.checked_sub(1).ok_or(WireError::Malformed)?;
        match code {
            OPTIONAL => Self::read(rest, inner_depth).map(Box::new).map(Self::Optional),
            LIST => Self::read(rest, inner_depth).map(Box::new).map(Self::List),
            JSON => Self::read(rest, inner_depth).map(Box::new).map(Self::Json),
            FIELDS => read_named_shapes(rest, inner_depth).map(Self::Fields),
            VARIANTS => read_named_shapes(rest, inner_depth).map(Self::Variants),
            _ => Err(WireError::Kind),
        }
    }
}

/// Appends a list of fields or variants.
fn write_named_shapes(code: u8, shapes: &[(Label, Shape)], out: &mut Vec<u8>) {
    out.push(code);
    // A list that overflows the count is too long for a description, so only its digest is used.
    out.extend_from_slice(&(shapes.len() as u16).to_le_bytes());
    for (name, shape) in shapes {
        write_name(name, out);
        shape.write(out);
    }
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
