//! A deserializer adapter that records which struct field is being read.
//!
//! `serde_path_to_error` and `serde_ignored` cannot tell the name of a field from the key of a map, and keys are user
//! data. This adapter can, because only a struct reads its keys with `deserialize_identifier`.
//!
//! Most methods only forward the call, and wrap their argument so that nested values are tracked too. The
//! [`Position`] changes in `deserialize_identifier`, in `deserialize_ignored_any` and in the methods of `MapAccess`.

use std::cell::RefCell;
use std::fmt;

use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::position::Position;

/// Wraps a JSON deserializer, and each visitor, seed and accessor that takes part in its work.
pub(super) struct Tracker<'p, T> {
    inner: T,
    position: &'p RefCell<Position>,
}

impl<'p, T> Tracker<'p, T> {
    pub(super) fn new(inner: T, position: &'p RefCell<Position>) -> Self {
        Self { inner, position }
    }
}

/// Defines methods that forward the call with a wrapped visitor.
macro_rules! track_visitor {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Self::Error> {
            self.inner.$method($($argument,)* Tracker::new(visitor, self.position))
        }
    )*};
}

/// Defines methods that forward the call unchanged. Scalars contain no fields, so their visitors need no wrapper.
macro_rules! pass_visitor {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
            self.inner.$method(visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Tracker<'_, D> {
    type Error = D::Error;

    pass_visitor! {
        deserialize_bool deserialize_char deserialize_f32 deserialize_f64 deserialize_unit
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_str deserialize_string deserialize_bytes deserialize_byte_buf
    }

    track_visitor! {
        deserialize_any()
        deserialize_option()
        deserialize_seq()
        deserialize_map()
        deserialize_tuple(len: usize)
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_identifier(FieldNameVisitor { inner: visitor, position: self.position })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.position.borrow_mut().record_ignored();
        self.inner.deserialize_ignored_any(visitor)
    }
}

/// Wraps the visitor of a struct's key, and records the key as the current field.
struct FieldNameVisitor<'p, V> {
    inner: V,
    position: &'p RefCell<Position>,
}

impl<'de, V: Visitor<'de>> Visitor<'de> for FieldNameVisitor<'_, V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<V::Value, E> {
        self.position.borrow_mut().set_field(name);
        self.inner.visit_str(name)
    }
}

/// Defines visitor methods that forward a scalar value unchanged.
macro_rules! pass_value {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        fn $method<E: de::Error>(self, $($value: $type)?) -> Result<Self::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Tracker<'_, V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    pass_value! {
        visit_unit()
        visit_none()
        visit_bool(value: bool)
        visit_i64(value: i64)
        visit_u64(value: u64)
        visit_f64(value: f64)
        visit_str(value: &str)
        visit_borrowed_str(value: &'de str)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(Tracker::new(deserializer, self.position))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(Tracker::new(deserializer, self.position))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(Tracker::new(elements, self.position))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(Tracker::new(entries, self.position))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(Tracker::new(variant, self.position))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Tracker<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(Tracker::new(deserializer, self.position))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Tracker<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(Tracker::new(seed, self.position))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Tracker<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.position.borrow_mut().begin_key();
        self.inner.next_key_seed(Tracker::new(seed, self.position))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let parent = self.position.borrow_mut().enter_value();
        // After an error, the position stays at the value that has caused the error.
        let value = self.inner.next_value_seed(Tracker::new(seed, self.position))?;
        self.position.borrow_mut().return_to(parent);
        Ok(value)
    }
}

impl<'de, 'p, A: EnumAccess<'de>> EnumAccess<'de> for Tracker<'p, A> {
    type Error = A::Error;
    type Variant = Tracker<'p, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        // The seed is not tracked, because the choice of a variant is a value.
        let (variant, content) = self.inner.variant_seed(seed)?;
        Ok((variant, Tracker::new(content, self.position)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Tracker<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.newtype_variant_seed(Tracker::new(seed, self.position))
    }

    track_visitor! {
        tuple_variant(len: usize)
        struct_variant(fields: &'static [&'static str])
    }
}
