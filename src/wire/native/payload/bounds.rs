//! Limits on nesting depth and element count while decoding untrusted input.
//!
//! A recursive type is decoded with one nested call per level, and the peer controls the number of levels. 64
//! KiB of nesting overflows the stack, which aborts the process. With zero-sized elements (`Vec<()>`), a few
//! bytes can also declare any number of elements.
//!
//! This wrapper sits between the type and the deserializer and enforces both limits. Scalars are forwarded
//! unchanged. serde passes control back and forth between the type and the deserializer, so every object that
//! one of them hands to the other is wrapped again, in [`Limited`] or [`Counting`].

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

/// Maximum nesting depth, as in `serde_json`.
pub(super) const MAX_DEPTH: u8 = 128;
pub(super) const TOO_DEEP: &str = "the value is nested too deeply (max 128 levels)";

/// Maximum number of elements for which a list preallocates memory. Without this limit, serde would trust the
/// declared length and allocate up to 1 MiB at each nesting level.
const MAX_PREALLOCATED: usize = 64;

/// Decodes a `T` with limits on nesting depth and element count.
pub(super) struct Bounded<T> {
    max_elements: usize,
    value: PhantomData<T>,
}

impl<T> Bounded<T> {
    /// Allows the lists and maps of the value at most `max_elements` elements in total.
    pub(super) fn new(max_elements: usize) -> Self {
        Self { max_elements, value: PhantomData }
    }
}

impl<'de, T: DeserializeOwned> DeserializeSeed<'de> for Bounded<T> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, inner: D) -> Result<T, D::Error> {
        let elements = Cell::new(self.max_elements);
        let budget = Budget { levels: MAX_DEPTH, elements: &elements };
        T::deserialize(Limited { inner, budget })
    }
}

/// The decoder's remaining allowance of nesting levels and elements. Decoding fails if it exceeds either
/// allowance.
#[derive(Clone, Copy)]
struct Budget<'a> {
    /// The nesting levels that are left below the current value.
    levels: u8,
    /// The elements that are left for the whole payload.
    elements: &'a Cell<usize>,
}

impl Budget<'_> {
    /// Returns the budget for a value that is nested one level deeper.
    fn descend<E: Error>(self) -> Result<Self, E> {
        let levels = self.levels.checked_sub(1).ok_or_else(|| E::custom(TOO_DEEP))?;
        Ok(Self { levels, ..self })
    }

    fn spend_element<E: Error>(self) -> Result<(), E> {
        let remaining = self.elements.get().checked_sub(1).ok_or_else(|| E::custom("too many elements"))?;
        self.elements.set(remaining);
        Ok(())
    }
}

/// Wraps a serde deserializer or seed to enforce the limits on nesting depth and element count.
struct Limited<'a, T> {
    inner: T,
    budget: Budget<'a>,
}

/// Wraps a visitor, `SeqAccess` or `MapAccess` to enforce the limits on nesting depth and element count.
struct Counting<'a, T> {
    inner: T,
    budget: Budget<'a>,
    /// Whether the value is a list or map. Their elements count towards the element limit, but the fields of
    /// structs and tuples do not.
    is_collection: bool,
}

/// Generates deserializer methods that call the same method of the inner deserializer.
macro_rules! forward {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method(visitor)
        })*
    };
}

/// Generates deserializer methods for values that contain other values. Each method uses up one nesting
/// level.
macro_rules! forward_nested {
    ($($method:ident($($name:ident: $type:ty),*) is_collection: $is_collection:literal;)*) => {
        $(fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            let budget = self.budget.descend()?;
            let visitor = Counting { inner: visitor, budget, is_collection: $is_collection };
            self.inner.$method($($name,)* visitor)
        })*
    };
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Limited<'_, D> {
    type Error = D::Error;

    forward! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_f32 deserialize_f64 deserialize_char deserialize_str
        deserialize_bytes deserialize_unit deserialize_identifier
        deserialize_any deserialize_ignored_any
    }

    // Pass a borrowed string, so that only the type that owns the string copies it.
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_str(visitor)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_bytes(visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.inner.deserialize_unit_struct(name, visitor)
    }

    forward_nested! {
        deserialize_option() is_collection: false;
        deserialize_newtype_struct(name: &'static str) is_collection: false;
        deserialize_seq() is_collection: true;
        deserialize_map() is_collection: true;
        deserialize_tuple(len: usize) is_collection: false;
        deserialize_tuple_struct(name: &'static str, len: usize) is_collection: false;
        deserialize_struct(name: &'static str, fields: &'static [&'static str]) is_collection: false;
        deserialize_enum(name: &'static str, variants: &'static [&'static str]) is_collection: false;
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Counting<'_, V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(Limited { inner, budget: self.budget })
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(Limited { inner, budget: self.budget })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(Counting { inner, budget: self.budget, is_collection: self.is_collection })
    }

    fn visit_map<A: MapAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(Counting { inner, budget: self.budget, is_collection: self.is_collection })
    }

    fn visit_enum<A: EnumAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(Limited { inner, budget: self.budget })
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Limited<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, inner: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(Limited { inner, budget: self.budget })
    }
}

impl<T> Counting<'_, T> {
    /// Charges one element if the value is a list or map. The final call that finds the end is charged too.
    fn count_element<E: Error>(&self) -> Result<(), E> {
        if self.is_collection { self.budget.spend_element() } else { Ok(()) }
    }

    /// Limits the length that a peer has declared, from which a collection would preallocate its memory.
    fn limit_size_hint(&self, hint: Option<usize>) -> Option<usize> {
        if self.is_collection { hint.map(|declared| declared.min(MAX_PREALLOCATED)) } else { hint }
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Counting<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.count_element()?;
        self.inner.next_element_seed(Limited { inner: seed, budget: self.budget })
    }

    fn size_hint(&self) -> Option<usize> {
        self.limit_size_hint(self.inner.size_hint())
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Counting<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.count_element()?;
        self.inner.next_key_seed(Limited { inner: seed, budget: self.budget })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(Limited { inner: seed, budget: self.budget })
    }

    fn size_hint(&self) -> Option<usize> {
        self.limit_size_hint(self.inner.size_hint())
    }
}

impl<'de, 'a, A: EnumAccess<'de>> EnumAccess<'de> for Limited<'a, A> {
    type Error = A::Error;
    type Variant = Limited<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let (value, inner) = self.inner.variant_seed(seed)?;
        Ok((value, Limited { inner, budget: self.budget }))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Limited<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(Limited { inner: seed, budget: self.budget })
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, A::Error> {
        let visitor = Counting { inner: visitor, budget: self.budget, is_collection: false };
        self.inner.tuple_variant(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        let visitor = Counting { inner: visitor, budget: self.budget, is_collection: false };
        self.inner.struct_variant(fields, visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::marker::PhantomData;

    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::wire::WireError;
    use crate::wire::native::{decode_payload, encode_payload};

    #[derive(Serialize, serde::Deserialize, Debug, PartialEq)]
    enum Tree {
        Leaf,
        Branch(Vec<Tree>),
        Named { name: String, next: Option<Box<Tree>> },
        Pair(Box<Tree>, Box<Tree>),
    }

    #[derive(Serialize, serde::Deserialize, Debug, PartialEq)]
    struct Chain(Option<Box<Chain>>);

    #[derive(Serialize, serde::Deserialize, Debug, PartialEq, Default)]
    struct All {
        numbers: (i8, i16, i32, i64, i128, u8, u16, u32, u64, u128),
        others: (bool, f32, f64, char, String, ()),
        lists: Vec<Option<Vec<u8>>>,
        map: BTreeMap<String, Vec<(u32, u32)>>,
        nothing: PhantomData<u8>,
    }

    fn encoded(value: &impl Serialize) -> Vec<u8> {
        let mut out = Vec::new();
        encode_payload(value, &mut out).unwrap();
        out
    }

    /// Returns the encoding of a `Chain` with `levels` links.
    fn chain(levels: usize) -> Vec<u8> {
        [vec![1; levels], vec![0]].concat()
    }

    #[test]
    fn recursive_values_are_read_to_a_bounded_depth() {
        // Each level of the chain is a struct and an option.
        let within = usize::from(MAX_DEPTH) / 2 - 1;
        let read = decode_payload::<Chain>(&chain(within)).unwrap();
        assert_eq!(encoded(&read), chain(within));
        for levels in [within + 1, 1000, 1 << 20] {
            assert_eq!(decode_payload::<Chain>(&chain(levels)), Err(WireError::Malformed));
        }
        let branches = |levels| [[1, 1].repeat(levels), vec![0]].concat();
        assert!(decode_payload::<Tree>(&branches(60)).is_ok());
        for bytes in [branches(1 << 20), [2, 0, 1].repeat(1 << 20), vec![3; 1 << 20]] {
            assert_eq!(decode_payload::<Tree>(&bytes), Err(WireError::Malformed));
        }
    }

    #[test]
    fn zero_sized_elements_are_counted() {
        assert_eq!(decode_payload(&encoded(&vec![(); 60_000])), Ok(vec![(); 60_000]));
        let claim = encoded(&u64::MAX);
        assert_eq!(decode_payload::<Vec<()>>(&claim), Err(WireError::Malformed));
        assert_eq!(decode_payload::<Vec<[u8; 0]>>(&claim), Err(WireError::Malformed));
        assert_eq!(decode_payload::<BTreeMap<(), ()>>(&claim), Err(WireError::Malformed));
    }

    /// A test list that records the size hint given by the deserializer and the actual number of elements.
    #[derive(Debug, PartialEq)]
    struct MeasuredList {
        size_hint: Option<usize>,
        len: usize,
    }

    impl<'de> Deserialize<'de> for MeasuredList {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_seq(MeasuredList { size_hint: None, len: 0 })
        }
    }

    impl<'de> Visitor<'de> for MeasuredList {
        type Value = Self;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self, A::Error> {
            let size_hint = elements.size_hint();
            let mut len = 0;
            while elements.next_element::<u64>()?.is_some() {
                len += 1;
            }
            Ok(Self { size_hint, len })
        }
    }

    #[test]
    fn declared_length_limits_preallocation() {
        for (elements, expected) in [(3, 3), (MAX_PREALLOCATED, MAX_PREALLOCATED), (10_000, MAX_PREALLOCATED)]
        {
            let read = decode_payload(&encoded(&vec![1_u64; elements]));
            assert_eq!(read, Ok(MeasuredList { size_hint: Some(expected), len: elements }));
        }
    }

    #[test]
    fn values_within_the_bounds_are_read_as_written() {
        let all = All {
            numbers: (-1, -2, -3, -4, -5, 1, 2, 3, 4, 5),
            others: (true, 0.5, -0.25, 'ß', "text".into(), ()),
            lists: vec![None, Some(vec![1, 2, 3]), Some(Vec::new())],
            map: BTreeMap::from([("a".into(), vec![(1, 2)]), ("b".into(), Vec::new())]),
            nothing: PhantomData,
        };
        assert_eq!(decode_payload(&encoded(&all)), Ok(all));
        let tree = Tree::Branch(vec![
            Tree::Named { name: "n".into(), next: Some(Box::new(Tree::Leaf)) },
            Tree::Pair(Box::new(Tree::Leaf), Box::new(Tree::Branch(Vec::new()))),
        ]);
        assert_eq!(decode_payload(&encoded(&tree)), Ok(tree));
        // A long list does not count as depth.
        let long: Vec<u64> = (0..100_000).collect();
        assert_eq!(decode_payload(&encoded(&long)), Ok(long));
    }
}
