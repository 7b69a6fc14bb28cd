//! Property test with random types and random changes: if the comparison accepts a change, values decode to
//! what was encoded.

use std::cell::RefCell;
use std::collections::BTreeMap;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, RngExt, SeedableRng};
use serde::de::{DeserializeSeed, EnumAccess, Error, SeqAccess, VariantAccess, Visitor};
use serde::ser::{SerializeSeq, SerializeTuple};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::*;
use crate::wire::native::{decode_payload, encode_payload};

/// A value of any shape.
#[derive(Clone, Debug, PartialEq)]
enum Value {
    Number(Scalar, u64),
    Text(String),
    Optional(Option<Box<Value>>),
    List(Vec<Value>),
    Fields(Vec<(Label, Value)>),
    Variant { index: u32, name: Label, content: Box<Value> },
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Number(Scalar::Bool, number) => serializer.serialize_bool(*number == 1),
            Self::Number(Scalar::U8, number) => serializer.serialize_u8(*number as u8),
            Self::Number(Scalar::U16, number) => serializer.serialize_u16(*number as u16),
            Self::Number(Scalar::I32, number) => serializer.serialize_i32(*number as i32),
            Self::Number(_, number) => serializer.serialize_u64(*number),
            Self::Text(text) => serializer.serialize_str(text),
            Self::Optional(value) => value.serialize(serializer),
            Self::List(values) => {
                let mut list = serializer.serialize_seq(Some(values.len()))?;
                for value in values {
                    list.serialize_element(value)?;
                }
                list.end()
            }
            Self::Fields(fields) => {
                let mut tuple = serializer.serialize_tuple(fields.len())?;
                for (_, value) in fields {
                    tuple.serialize_element(value)?;
                }
                tuple.end()
            }
            Self::Variant { index, content, .. } => {
                serializer.serialize_newtype_variant("", *index, "", content)
            }
        }
    }
}

thread_local! {
    /// The shape used to decode the next value.
    static EXPECTED: RefCell<Shape> = const { RefCell::new(Shape::Unknown) };
}

/// A value that is decoded with the shape in [`EXPECTED`], because `decode_payload` takes no seed.
#[derive(Debug)]
struct Decoded(Value);

impl<'de> Deserialize<'de> for Decoded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let shape = EXPECTED.with_borrow(Clone::clone);
        Expected(&shape).deserialize(deserializer).map(Self)
    }
}

/// A seed that decodes a value of the given shape.
#[derive(Clone, Copy)]
struct Expected<'a>(&'a Shape);

impl<'de> DeserializeSeed<'de> for Expected<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        let Self(shape) = self;
        match shape {
            Shape::Scalar(scalar) => deserialize_scalar(*scalar, deserializer),
            Shape::Optional(_) => deserializer.deserialize_option(self),
            Shape::List(_) => deserializer.deserialize_seq(self),
            Shape::Fields(fields) => deserializer.deserialize_tuple(fields.len(), self),
            Shape::Variants(_) => deserializer.deserialize_enum("", &[], self),
            Shape::Unknown | Shape::Sealed(_) | Shape::Json(_) => {
                Err(D::Error::custom("such shapes are never generated"))
            }
        }
    }
}

fn deserialize_scalar<'de, D: Deserializer<'de>>(scalar: Scalar, deserializer: D) -> Result<Value, D::Error> {
    let number = match scalar {
        Scalar::Text => return String::deserialize(deserializer).map(Value::Text),
        Scalar::Bool => bool::deserialize(deserializer)?.into(),
        Scalar::U8 => u8::deserialize(deserializer)?.into(),
        Scalar::U16 => u16::deserialize(deserializer)?.into(),
        Scalar::I32 => i32::deserialize(deserializer)? as u64,
        _ => u64::deserialize(deserializer)?,
    };
    Ok(Value::Number(scalar, number))
}

impl<'de> Visitor<'de> for Expected<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Optional(None))
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        let Self(Shape::Optional(inner)) = self else { unreachable!() };
        let value = Expected(inner).deserialize(deserializer)?;
        Ok(Value::Optional(Some(Box::new(value))))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Value, A::Error> {
        match self {
            Self(Shape::Fields(fields)) => {
                let mut values = Vec::new();
                for (name, shape) in fields {
                    let value = elements.next_element_seed(Expected(shape))?;
                    let value = value.ok_or_else(|| A::Error::custom("too few"))?;
                    values.push((name.clone(), value));
                }
                Ok(Value::Fields(values))
            }
            Self(Shape::List(inner)) => {
                let mut values = Vec::new();
                while let Some(value) = elements.next_element_seed(Expected(inner))? {
                    values.push(value);
                }
                Ok(Value::List(values))
            }
            _ => unreachable!(),
        }
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<Value, A::Error> {
        let Self(Shape::Variants(variants)) = self else { unreachable!() };
        let (index, variant) = access.variant::<u32>()?;
        let (name, shape) =
            variants.get(index as usize).ok_or_else(|| A::Error::custom("no such variant"))?;
        let content = variant.newtype_variant_seed(Expected(shape))?;
        Ok(Value::Variant { index, name: name.clone(), content: Box::new(content) })
    }
}

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Returns one to three fields or variants with distinct names.
fn random_parts(rng: &mut impl Rng, depth: u32) -> Vec<(Label, Shape)> {
    let mut names = NAMES;
    names.shuffle(rng);
    let count = rng.random_range(1..4);
    names[..count].iter().map(|name| (Label::from(*name), random_shape(rng, depth))).collect()
}

/// Returns a shape with at most `depth` nesting levels.
fn random_shape(rng: &mut impl Rng, depth: u32) -> Shape {
    let scalars =
        [Scalar::Bool, Scalar::U8, Scalar::U16, Scalar::U64, Scalar::U64, Scalar::I32, Scalar::Text];
    let choices = if depth == 0 { 0..5 } else { 0..10 };
    match rng.random_range(choices) {
        0..5 => scalar(*scalars.choose(rng).unwrap()),
        5 => optional(random_shape(rng, depth - 1)),
        6 => list(random_shape(rng, depth - 1)),
        7 => Shape::Variants(random_parts(rng, depth - 1)),
        _ => Shape::Fields(random_parts(rng, depth - 1)),
    }
}

/// Applies a random change of the kind that a programmer might make.
fn change_shape(shape: &mut Shape, rng: &mut impl Rng) {
    match shape {
        Shape::Optional(inner) | Shape::List(inner) if rng.random() => change_shape(inner, rng),
        Shape::Fields(parts) | Shape::Variants(parts) => change_parts(parts, rng),
        _ => {
            let wraps_in_struct = rng.random_range(0..3) == 0;
            *shape = if wraps_in_struct { fields([("inner", shape.clone())]) } else { random_shape(rng, 1) };
        }
    }
}

/// Moves, removes, inserts, renames or changes one field or variant.
fn change_parts(parts: &mut Vec<(Label, Shape)>, rng: &mut impl Rng) {
    let index = rng.random_range(0..parts.len());
    match rng.random_range(0..6) {
        0 => {
            let other_index = rng.random_range(0..parts.len());
            parts.swap(index, other_index);
        }
        1 if parts.len() > 1 => {
            parts.remove(index);
        }
        2 => {
            let name = random_name(rng);
            let new_index = rng.random_range(0..=index + 1);
            let shape = random_shape(rng, 1);
            parts.insert(new_index, (name, shape));
        }
        3 => {
            let (name, _) = &mut parts[index];
            *name = random_name(rng);
        }
        _ => {
            let (_, shape) = &mut parts[index];
            change_shape(shape, rng);
        }
    }
}

fn random_name(rng: &mut impl Rng) -> Label {
    rng.random_range(0..100).to_string().into()
}

fn random_value(shape: &Shape, rng: &mut impl Rng) -> Value {
    match shape {
        Shape::Scalar(Scalar::Bool) => Value::Number(Scalar::Bool, rng.random_range(0..2)),
        Shape::Scalar(Scalar::Text) => Value::Text("x".repeat(rng.random_range(0..3))),
        // Small numbers are also valid encodings of many other types.
        Shape::Scalar(scalar) => Value::Number(*scalar, rng.random_range(0..4)),
        Shape::Optional(inner) => {
            let is_present: bool = rng.random();
            Value::Optional(is_present.then(|| random_value(inner, rng).into()))
        }
        Shape::List(inner) => {
            let len = rng.random_range(0..3);
            Value::List((0..len).map(|_| random_value(inner, rng)).collect())
        }
        Shape::Fields(fields) => {
            let values = fields.iter().map(|(name, shape)| (name.clone(), random_value(shape, rng)));
            Value::Fields(values.collect())
        }
        Shape::Variants(variants) => {
            let index = rng.random_range(0..variants.len());
            let (name, shape) = &variants[index];
            let content = Box::new(random_value(shape, rng));
            Value::Variant { index: index as u32, name: name.clone(), content }
        }
        Shape::Unknown | Shape::Sealed(_) | Shape::Json(_) => unreachable!("such shapes are never generated"),
    }
}

/// Returns the scalars of a value as text, keyed by path. A path that ends in `#` holds the length of a list,
/// and a path that ends in `!` holds the name of a variant.
fn leaves(value: &Value) -> BTreeMap<String, String> {
    let mut leaves = BTreeMap::new();
    collect_leaves(value, "", &mut leaves);
    leaves
}

fn collect_leaves(value: &Value, path: &str, out: &mut BTreeMap<String, String>) {
    match value {
        Value::Number(_, number) => {
            out.insert(path.to_owned(), number.to_string());
        }
        Value::Text(text) => {
            out.insert(path.to_owned(), text.clone());
        }
        Value::Optional(None) => {
            out.insert(path.to_owned(), "none".to_owned());
        }
        Value::Optional(Some(value)) => collect_leaves(value, &format!("{path}?"), out),
        Value::List(values) => {
            out.insert(format!("{path}#"), values.len().to_string());
            for (index, value) in values.iter().enumerate() {
                collect_leaves(value, &format!("{path}[{index}]"), out);
            }
        }
        Value::Fields(fields) => {
            for (name, value) in fields {
                collect_leaves(value, &format!("{path}.{name}"), out);
            }
        }
        Value::Variant { name, content, .. } => {
            out.insert(format!("{path}!"), name.to_string());
            collect_leaves(content, &format!("{path}.{name}"), out);
        }
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn types_that_the_comparison_accepts_are_read_as_written() {
    let mut passed = 0;
    let mut refused = 0;
    let mut read = 0;
    for seed in 0..20_000 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let written = Shape::Fields(random_parts(&mut rng, 2));
        let mut expected = written.clone();
        for _ in 0..rng.random_range(1..3) {
            change_shape(&mut expected, &mut rng);
        }

        let comparison = compare(&written, &expected);
        if comparison.refused.is_some() {
            refused += 1;
            continue;
        }
        passed += 1;

        EXPECTED.set(expected.clone());
        for _ in 0..8 {
            let value = random_value(&written, &mut rng);
            let mut bytes = Vec::new();
            encode_payload(&value, &mut bytes).unwrap();
            let Ok(Decoded(found)) = decode_payload::<Decoded>(&bytes) else {
                assert!(!comparison.is_same(), "seed {seed}: {value:?} is refused as {expected:?}");
                continue;
            };
            read += 1;

            // A wrapper may give a leaf another path, but no path may get another value.
            let found_leaves = leaves(&found);
            for (name, leaf) in leaves(&value) {
                let is_kept = found_leaves.get(&name).is_none_or(|found| *found == leaf);
                assert!(is_kept, "seed {seed}: {name} of {written:?} read as {expected:?}: {found:?}");
            }
        }
    }
    assert!(passed > 2000 && refused > 2000 && read > 10_000, "{passed} pass, {refused} do not, {read} read");
}
