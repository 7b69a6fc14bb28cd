//! The description of a type, which nodes send to each other and store in their files.
//!
//! 0.1.7 traces some types only in part, and refuses a schema that shows more than its own. A description therefore
//! has two schemas: the *baseline* schema that 0.1.7 traces, and the *complete* schema. The same bytes serve peers of
//! both versions, and files that a rollback opens.
//!
//! 0.1.7 rejects trailing bytes, but ignores a field without content. So a description is encoded as the baseline
//! schema, whose result has further empty fields. The names of these *carriers* hold the extension.
//!
//! ```text
//! name of a carrier:  0x00, then a piece of the extension in Base64
//! extension:          depth(1), then the complete schema as an LZ4 block, unless it equals the baseline schema
//! ```

use data_encoding::BASE64;
use lz4_flex::block;
use serde::de::DeserializeOwned;

use super::compare::{Difference, Mismatch};
use super::trace::{Mode, trace};
use super::{Label, MAX_DEPTH, MAX_NAME, MAX_SCHEMA, Scalar, Schema, Shape};
use crate::wire::WireError;

/// The first character in the name of a carrier.
const CARRIER_MARK: char = '\0';

/// The number of bytes whose Base64 text fits into a name, after the mark.
const BYTES_PER_CARRIER: usize = (MAX_NAME - 1) / 4 * 3;

/// Maximum size of a complete schema before its compression, in bytes.
const MAX_COMPLETE: usize = 8 * MAX_SCHEMA;

/// Maximum depth of both schemas. The carriers may need one more level.
const FULL_DEPTH: u8 = MAX_DEPTH as u8 - 1;

/// Everything that is known about a message type and its result, or about the keys and values of a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The schema that 0.1.7 traces.
    pub baseline: Schema,
    /// `None` if 0.1.7 has written the description.
    complete: Option<Schema>,
    /// The depth below which the parts of `complete` are sealed.
    depth: u8,
}

impl Description {
    /// Traces the message type `M` and the result type `R`.
    pub fn of<M: DeserializeOwned, R: DeserializeOwned>(name: &str) -> Self {
        let schema = |mode| Schema { name: name.into(), message: trace::<M>(mode), result: trace::<R>(mode) };
        Self { baseline: schema(Mode::Baseline), complete: Some(schema(Mode::Complete)), depth: FULL_DEPTH }
    }

    /// Removes the fields inside JSON texts, which do not matter for stored values.
    #[must_use]
    pub fn without_json_fields(self) -> Self {
        Self { complete: self.complete.map(|schema| schema.map(without_json_fields)), ..self }
    }

    /// Returns the description that 0.1.7 gives the same types.
    #[must_use]
    pub fn in_baseline(&self) -> Self {
        Self { baseline: self.baseline.clone(), complete: None, depth: FULL_DEPTH }
    }

    /// Returns the schema that shows the most.
    pub fn schema(&self) -> &Schema {
        self.complete.as_ref().unwrap_or(&self.baseline)
    }

    /// Passes comparable schemas of `self` and `other` to `compare`, in this order, and returns its verdict.
    pub fn compare(&self, other: &Self, compare: impl Fn(&Schema, &Schema) -> Mismatch) -> Mismatch {
        if self.complete.is_some() && other.complete.is_some() {
            let depth = self.depth.min(other.depth);
            return compare(&self.sealed_below(depth), &other.sealed_below(depth));
        }

        // One schema is from 0.1.7, and may end early. Only a baseline schema ends at the same place.
        let mut mismatch = compare(&self.baseline, &other.baseline);

        // A baseline schema lacks the names beside an alias, which the complete schema has. But beside
        // `#[serde(other)]`, 0.1.7 takes an alias for a variant, so its names contradict the true ones.
        let has_true_names = |description: &Self| {
            let Mismatch { message, result, .. } = compare(&description.baseline, description.schema());
            !message.iter().chain(&result).any(Difference::is_in_names)
        };
        if has_true_names(self) && has_true_names(other) {
            let Mismatch { message, result, .. } = compare(self.schema(), other.schema());
            mismatch.message = mismatch.message.or(message.filter(Difference::is_in_names));
            mismatch.result = mismatch.result.or(result.filter(Difference::is_in_names));
        }
        mismatch
    }

    /// Encodes the description in at most [`MAX_SCHEMA`] bytes. If it is too large, the baseline schema loses its
    /// deepest parts first. After that, the deepest parts of the complete schema are sealed.
    pub fn to_bytes(&self) -> Vec<u8> {
        if self.complete.is_none() {
            let mut attempts = (0..=MAX_DEPTH as u8).rev().map(|depth| self.baseline_above(depth).to_bytes());
            return attempts.find(|bytes| bytes.len() <= MAX_SCHEMA).unwrap_or_default();
        }

        let baseline = self.baseline_above(FULL_DEPTH);
        if baseline == self.sealed_below(FULL_DEPTH)
            && let Some(bytes) = encode(baseline, &[FULL_DEPTH])
        {
            return bytes;
        }

        let encode_at = |depth| {
            let complete = Schema { name: "".into(), ..self.sealed_below(depth) }.to_bytes();
            let extension = [vec![depth], block::compress(&complete)].concat();
            if complete.len() > MAX_COMPLETE || extension.len() > MAX_SCHEMA {
                return None;
            }
            (0..=depth).rev().find_map(|depth| encode(self.baseline_above(depth), &extension))
        };
        // Two digests always fit.
        (0..=FULL_DEPTH).rev().find_map(encode_at).unwrap_or_default()
    }

    /// Decodes a description that occupies all of `bytes`.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the description is malformed.
    pub fn read(bytes: &[u8]) -> Result<Self, WireError> {
        if bytes.len() > MAX_SCHEMA {
            return Err(WireError::TooLong);
        }
        let mut baseline = Schema::read(bytes)?;
        let extension = take_extension(&mut baseline.result)?;

        let (depth, complete) = match extension.split_first() {
            None => (FULL_DEPTH, None),
            Some((&depth, [])) => (depth, Some(baseline.clone())),
            Some((&depth, block)) => {
                let complete = block::decompress(block, MAX_COMPLETE).map_err(|_| WireError::Malformed)?;
                (depth, Some(Schema { name: baseline.name.clone(), ..Schema::read(&complete)? }))
            }
        };
        Ok(Self { baseline, complete, depth })
    }

    fn sealed_below(&self, depth: u8) -> Schema {
        self.schema().map(|shape| cut(shape, depth, seal))
    }

    fn baseline_above(&self, depth: u8) -> Schema {
        self.baseline.map(|shape| cut(shape, depth, |_| Shape::Unknown))
    }
}

/// Keeps `depth` nesting levels of a shape, and applies `replace` to the parts that would need another level.
fn cut(shape: &Shape, depth: u8, replace: fn(&Shape) -> Shape) -> Shape {
    match (shape, depth) {
        (Shape::Unknown | Shape::Scalar(_) | Shape::Sealed(_), _) => shape.clone(),
        (_, 0) => replace(shape),
        _ => shape.map_parts(&|part| cut(part, depth - 1, replace)),
    }
}

/// Replaces a shape by its digest. The digest is built from the digests of the parts, so it does not depend on
/// whether they have already been sealed.
fn seal(shape: &Shape) -> Shape {
    if let Shape::Json(_) = shape {
        // The fields of a JSON text may change.
        return Shape::Scalar(Scalar::Bytes);
    }
    let mut bytes = Vec::new();
    cut(shape, 1, seal).write(&mut bytes);
    Shape::Sealed(crc32fast::hash(&bytes))
}

fn without_json_fields(shape: &Shape) -> Shape {
    if let Shape::Json(_) = shape {
        Shape::Scalar(Scalar::Bytes)
    } else {
        shape.map_parts(&without_json_fields)
    }
}

/// Encodes the baseline schema with the carriers of `extension`. Returns `None` if that exceeds [`MAX_SCHEMA`].
fn encode(mut baseline: Schema, extension: &[u8]) -> Option<Vec<u8>> {
    let mut fields = match baseline.result {
        Shape::Fields(fields) => fields,
        result => vec![(CARRIER_MARK.to_string().into(), result)],
    };
    for piece in extension.chunks(BYTES_PER_CARRIER) {
        let name = format!("{CARRIER_MARK}{}", BASE64.encode(piece));
        fields.push((name.into(), Shape::Fields(Vec::new())));
    }
    baseline.result = Shape::Fields(fields);

    let bytes = baseline.to_bytes();
    (bytes.len() <= MAX_SCHEMA).then_some(bytes)
}

/// Removes the carriers from a result, and returns the extension that they hold.
fn take_extension(result: &mut Shape) -> Result<Vec<u8>, WireError> {
    let Shape::Fields(fields) = result else { return Ok(Vec::new()) };
    let carriers: Vec<(Label, Shape)> =
        fields.extract_if(.., |(name, _)| name.starts_with(CARRIER_MARK)).collect();

    let mut text = String::new();
    for (name, content) in carriers {
        match &name[1..] {
            // A result without fields has been wrapped, to make room for the carriers.
            "" => *result = content,
            piece => text.push_str(piece),
        }
    }
    BASE64.decode(text.as_bytes()).map_err(|_| WireError::Malformed)
}
