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
    Variant(u32, Label, Box<Value>),
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Number(Scalar::Bool, n) => to.serialize_bool(*n == 1),
            Self::Number(Scalar::U8, n) => to.serialize_u8(*n as u8),
            Self::Number(Scalar::U16, n) => to.serialize_u16(*n as u16),
            Self::Number(Scalar::I32, n) => to.serialize_i32(*n as i32),
            Self::Number(_, n) => to.serialize_u64(*n),
            Self::Text(text) => to.serialize_str(text),
            Self::Optional(value) => value.serialize(to),
            Self::List(values) => {
                let mut list = to.serialize_seq(Some(values.len()))?;
                values.iter().try_for_each(|value| list.serialize_element(value))?;
                list.end()
            }
            Self::Fields(fields) => {
                let mut tuple = to.serialize_tuple(fields.len())?;
                fields.iter().try_for_each(|(_, value)| tuple.serialize_element(value))?;
                tuple.end()
            }
            Self::Variant(at, _, value) => to.serialize_newtype_variant("", *at, "", value),
        }
    }
}

thread_local! {
    /// The shape used to decode the next value.
    static EXPECTED: RefCell<Shape> = const { RefCell::new(Shape::Unknown) };
}

#[derive(Debug)]
struct Read(Value);

impl<'de> Deserialize<'de> for Read {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let shape = EXPECTED.with_borrow(Clone::clone);
        Expected(&shape).deserialize(from).map(Self)
    }
}

/// A seed that decodes a value of the given shape.
#[derive(Clone, Copy)]
struct Expected<'a>(&'a Shape);

impl<'de> DeserializeSeed<'de> for Expected<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        match self.0 {
            Shape::Scalar(Scalar::Bool) => {
                bool::deserialize(from).map(|n| Value::Number(Scalar::Bool, n.into()))
            }
            Shape::Scalar(Scalar::U8) => u8::deserialize(from).map(|n| Value::Number(Scalar::U8, n.into())),
            Shape::Scalar(Scalar::U16) => {
                u16::deserialize(from).map(|n| Value::Number(Scalar::U16, n.into()))
            }
            Shape::Scalar(Scalar::I32) => {
                i32::deserialize(from).map(|n| Value::Number(Scalar::I32, n as u64))
            }
            Shape::Scalar(Scalar::Text) => String::deserialize(from).map(Value::Text),
            Shape::Scalar(scalar) => u64::deserialize(from).map(|n| Value::Number(*scalar, n)),
            Shape::Optional(_) => from.deserialize_option(self),
            Shape::List(_) => from.deserialize_seq(self),
            Shape::Fields(fields) => from.deserialize_tuple(fields.len(), self),
            Shape::Variants(_) => from.deserialize_enum("", &[], self),
            Shape::Unknown => Err(D::Error::custom("unknown shapes are never generated")),
        }
    }
}

impl<'de> Visitor<'de> for Expected<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Optional(None))
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        let Shape::Optional(inner) = self.0 else { unreachable!() };
        Expected(inner).deserialize(from).map(|value| Value::Optional(Some(Box::new(value))))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Value, A::Error> {
        match self.0 {
            Shape::Fields(fields) => {
                let field = |(name, shape): &(Label, Shape)| {
                    let value = parts.next_element_seed(Expected(shape))?;
                    Ok((name.clone(), value.ok_or_else(|| A::Error::custom("too few"))?))
                };
                fields.iter().map(field).collect::<Result<_, _>>().map(Value::Fields)
            }
            Shape::List(inner) => {
                let mut values = Vec::new();
                while let Some(value) = parts.next_element_seed(Expected(inner))? {
                    values.push(value);
                }
                Ok(Value::List(values))
            }
            _ => unreachable!(),
        }
    }

    fn visit_enum<A: EnumAccess<'de>>(self, one: A) -> Result<Value, A::Error> {
        let Shape::Variants(variants) = self.0 else { unreachable!() };
        let (at, value) = one.variant::<u32>()?;
        let (name, shape) = variants.get(at as usize).ok_or_else(|| A::Error::custom("no such variant"))?;
        value
            .newtype_variant_seed(Expected(shape))
            .map(|value| Value::Variant(at, name.clone(), Box::new(value)))
    }
}

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn parts(rng: &mut impl Rng, depth: u32) -> Vec<(Label, Shape)> {
    let mut names = NAMES;
    names.shuffle(rng);
    let count = rng.random_range(1..4);
    names[..count].iter().map(|name| ((*name).into(), shape(rng, depth))).collect()
}

fn shape(rng: &mut impl Rng, depth: u32) -> Shape {
    let scalars =
        [Scalar::Bool, Scalar::U8, Scalar::U16, Scalar::U64, Scalar::U64, Scalar::I32, Scalar::Text];
    match rng.random_range(0..if depth == 0 { 5 } else { 10 }) {
        0..5 => scalar(*scalars.choose(rng).unwrap()),
        5 => optional(shape(rng, depth - 1)),
        6 => list(shape(rng, depth - 1)),
        7 => Shape::Variants(parts(rng, depth - 1)),
        _ => Shape::Fields(parts(rng, depth - 1)),
    }
}

/// Applies a random change of the kind that a programmer might make.
fn change(shape: &mut Shape, rng: &mut impl Rng) {
    match shape {
        Shape::Optional(inner) | Shape::List(inner) if rng.random() => change(inner, rng),
        Shape::Fields(parts) | Shape::Variants(parts) => {
            let at = rng.random_range(0..parts.len());
            match rng.random_range(0..6) {
                0 => {
                    let other = rng.random_range(0..parts.len());
                    parts.swap(at, other);
                }
                1 if parts.len() > 1 => drop(parts.remove(at)),
                2 => {
                    let name = rng.random_range(0..100).to_string();
                    parts.insert(rng.random_range(0..=at + 1), (name.into(), self::shape(rng, 1)));
                }
                3 => parts[at].0 = rng.random_range(0..100).to_string().into(),
                _ => change(&mut parts[at].1, rng),
            }
        }
        _ => {
            *shape = match rng.random_range(0..3) {
                0 => fields([("inner", shape.clone())]),
                _ => self::shape(rng, 1),
            }
        }
    }
}

fn value(shape: &Shape, rng: &mut impl Rng) -> Value {
    match shape {
        Shape::Scalar(Scalar::Bool) => Value::Number(Scalar::Bool, rng.random_range(0..2)),
        Shape::Scalar(Scalar::Text) => Value::Text("x".repeat(rng.random_range(0..3))),
        // Small numbers are also valid encodings of many other types.
        Shape::Scalar(scalar) => Value::Number(*scalar, rng.random_range(0..4)),
        Shape::Optional(inner) => Value::Optional(rng.random::<bool>().then(|| value(inner, rng).into())),
        Shape::List(inner) => Value::List((0..rng.random_range(0..3)).map(|_| value(inner, rng)).collect()),
        Shape::Fields(parts) => {
            Value::Fields(parts.iter().map(|(name, shape)| (name.clone(), value(shape, rng))).collect())
        }
        Shape::Variants(variants) => {
            let at = rng.random_range(0..variants.len());
            let (name, shape) = &variants[at];
            Value::Variant(at as u32, name.clone(), Box::new(value(shape, rng)))
        }
        Shape::Unknown => unreachable!("unknown shapes are never generated"),
    }
}

/// Collects the scalars of a value, keyed by path.
fn leaves(value: &Value, path: &str, out: &mut BTreeMap<String, String>) {
    match value {
        Value::Number(_, n) => drop(out.insert(path.to_owned(), n.to_string())),
        Value::Text(text) => drop(out.insert(path.to_owned(), text.clone())),
        Value::Optional(None) => drop(out.insert(path.to_owned(), "none".to_owned())),
        Value::Optional(Some(value)) => leaves(value, &format!("{path}?"), out),
        Value::List(values) => {
            out.insert(format!("{path}#"), values.len().to_string());
            values.iter().enumerate().for_each(|(at, value)| leaves(value, &format!("{path}[{at}]"), out));
        }
        Value::Fields(fields) => {
            fields.iter().for_each(|(name, value)| leaves(value, &format!("{path}.{name}"), out));
        }
        Value::Variant(_, name, value) => {
            out.insert(format!("{path}!"), name.to_string());
            leaves(value, &format!("{path}.{name}"), out);
        }
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn types_that_the_comparison_accepts_are_read_as_written() {
    let (mut passed, mut refused, mut read) = (0, 0, 0);
    for seed in 0..20_000 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let written = Shape::Fields(parts(&mut rng, 2));
        let mut expected = written.clone();
        (0..rng.random_range(1..3)).for_each(|_| change(&mut expected, &mut rng));
        let compared = compare(&written, &expected);
        if compared.refused.is_some() {
            refused += 1;
            continue;
        }
        passed += 1;
        EXPECTED.set(expected.clone());
        for _ in 0..8 {
            let value = value(&written, &mut rng);
            let mut bytes = Vec::new();
            encode_payload(&value, &mut bytes).unwrap();
            let Ok(Read(found)) = decode_payload::<Read>(&bytes) else {
                assert!(!compared.is_same(), "seed {seed}: {value:?} is refused as {expected:?}");
                continue;
            };
            read += 1;
            let (mut before, mut after) = (BTreeMap::new(), BTreeMap::new());
            leaves(&value, "", &mut before);
            leaves(&found, "", &mut after);
            for (name, value) in before {
                let same = after.get(&name).is_none_or(|found| *found == value) || name.ends_with('!');
                assert!(same, "seed {seed}: {name} of {written:?} read as {expected:?}: {found:?}");
            }
        }
    }
    assert!(passed > 2000 && refused > 2000 && read > 10_000, "{passed} pass, {refused} do not, {read} read");
}
