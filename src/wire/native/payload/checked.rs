//! A serializer wrapper that rejects what its format could not read back, and [notes](features) what a reader might
//! misread.
//!
//! - bincode writes fields in order without names, and ignores serde's `skip_field` call. With
//!   `skip_serializing_if`, the decoder would therefore misread the next field as the skipped field.
//! - The bincode decoder limits nesting. Counting the levels here tells the sender of a deeper value the cause.
//! - serde_json writes `null` for a NaN or infinite float.
//!
//! A wrapped value wraps its serializer, and a wrapped serializer wraps each nested value.

use std::any::type_name;
use std::fmt::Display;

use serde::ser::{
    Error, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use super::bounds::{MAX_DEPTH, TOO_DEEP};
use super::features::{self, Feature};

/// Wraps a value that is written as JSON if `IS_JSON` is true, and otherwise with bincode.
#[derive(Debug)]
pub struct Checked<T, const IS_JSON: bool> {
    inner: T,
    /// The number of further nesting levels that the bincode decoder accepts.
    levels: u8,
    /// Whether the value is the content of a `Some`.
    is_in_some: bool,
    /// The name of the type that is being written.
    owner: &'static str,
}

impl<T, const IS_JSON: bool> Checked<T, IS_JSON> {
    /// Wraps a value.
    pub fn new(value: T) -> Self {
        Self::nested(value, MAX_DEPTH)
    }

    #[inline]
    fn nested(inner: T, levels: u8) -> Self {
        Self { inner, levels, is_in_some: false, owner: "" }
    }

    /// Returns the levels that are left for a value nested in this one. Fails if this one is already too
    /// deep.
    #[inline]
    fn descend<E: Error>(&self) -> Result<u8, E> {
        if IS_JSON { Ok(self.levels) } else { self.levels.checked_sub(1).ok_or_else(|| E::custom(TOO_DEEP)) }
    }

    #[inline]
    fn check_float<E: Error>(is_finite: bool) -> Result<(), E> {
        if IS_JSON && !is_finite {
            return Err(E::custom("a float is NaN or infinite; use an `Option` for missing numbers"));
        }
        Ok(())
    }

    #[inline]
    fn note(&self, feature: Feature) {
        features::note::<IS_JSON>(self.owner, feature);
    }

    /// Called for each value that JSON writes as `null`.
    #[inline]
    fn note_null(&self) {
        if IS_JSON && self.is_in_some {
            self.note(Feature::NullInSome);
        }
    }
}

impl<T: Serialize + ?Sized, const IS_JSON: bool> Serialize for Checked<&T, IS_JSON> {
    #[inline]
    fn serialize<S: Serializer>(&self, inner: S) -> Result<S::Ok, S::Error> {
        let Self { levels, is_in_some, .. } = *self;
        self.inner.serialize(Checked::<S, IS_JSON> { inner, levels, is_in_some, owner: type_name::<T>() })
    }
}

/// Generates serializer methods that run a check, if any, and then call the same method of the inner serializer.
macro_rules! forward {
    ($self:ident; $($method:ident($($value:ident: $type:ty),*) $($check:block)?)*) => {
        $(#[inline]
        fn $method($self, $($value: $type),*) -> Result<S::Ok, S::Error> {
            $($check)?
            $self.inner.$method($($value),*)
        })*
    };
}

/// Generates serializer methods that begin a value with elements or fields. Each method uses up one nesting
/// level, and wraps the serializer for the value's content.
macro_rules! forward_compound {
    ($($method:ident($($value:ident: $type:ty),*) -> $compound:ident $(, noting $feature:expr)?;)*) => {
        $(type $compound = Checked<S::$compound, IS_JSON>;

        #[inline]
        fn $method(self, $($value: $type),*) -> Result<Self::$compound, S::Error> {
            $(if let Some(feature) = $feature { self.note(feature); })?
            let levels = self.descend()?;
            let inner = self.inner.$method($($value),*)?;
            Ok(Checked { inner, levels, is_in_some: false, owner: self.owner })
        })*
    };
}

impl<S: Serializer, const IS_JSON: bool> Serializer for Checked<S, IS_JSON> {
    type Ok = S::Ok;
    type Error = S::Error;

    forward! {
        self;
        serialize_bool(value: bool)
        serialize_i8(value: i8)
        serialize_i16(value: i16)
        serialize_i32(value: i32)
        serialize_i64(value: i64)
        serialize_i128(value: i128)
        serialize_u8(value: u8)
        serialize_u16(value: u16)
        serialize_u32(value: u32)
        serialize_u64(value: u64)
        serialize_u128(value: u128)
        serialize_f32(value: f32) { Self::check_float(value.is_finite())? }
        serialize_f64(value: f64) { Self::check_float(value.is_finite())? }
        serialize_char(value: char)
        serialize_str(value: &str)
        serialize_bytes(value: &[u8])
        serialize_unit() { self.note_null() }
        serialize_unit_struct(name: &'static str) { self.note_null() }
        // The decoder counts a level for every option and enum, even if it is empty.
        serialize_none() {
            self.note_null();
            self.descend()?;
        }
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str) {
            self.note(Feature::Variant(variant));
            self.descend()?;
        }
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.collect_str(value)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.note(Feature::Content);
        let content = Checked::<_, IS_JSON> { is_in_some: true, ..Checked::nested(value, self.descend()?) };
        self.inner.serialize_some(&content)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let content =
            Checked::<_, IS_JSON> { is_in_some: self.is_in_some, ..Checked::nested(value, self.descend()?) };
        self.inner.serialize_newtype_struct(name, &content)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.note(Feature::Variant(variant));
        let content = Checked::<_, IS_JSON>::nested(value, self.descend()?);
        self.inner.serialize_newtype_variant(name, index, variant, &content)
    }

    forward_compound! {
        serialize_seq(len: Option<usize>) -> SerializeSeq, noting content_of(len);
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: &'static str, len: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeTupleVariant, noting Some(Feature::Variant(variant));
        serialize_map(len: Option<usize>) -> SerializeMap, noting content_of(len);
        serialize_struct(name: &'static str, len: usize) -> SerializeStruct;
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeStructVariant, noting Some(Feature::Variant(variant));
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

/// Implements the serde traits for content without field names, by wrapping each element.
macro_rules! impl_unnamed_elements {
    ($($kind:ident: $($method:ident)*;)*) => {
        $(impl<S: $kind, const IS_JSON: bool> $kind for Checked<S, IS_JSON> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
                self.inner.$method(&Checked::<_, IS_JSON>::nested(value, self.levels))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        })*
    };
}

impl_unnamed_elements! {
    SerializeSeq: serialize_element;
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
    SerializeMap: serialize_key serialize_value;
}

/// Implements the serde traits for named fields, by wrapping each field.
macro_rules! impl_named_fields {
    ($($kind:ident)*) => {
        $(impl<S: $kind, const IS_JSON: bool> $kind for Checked<S, IS_JSON> {
            type Ok = S::Ok;
            type Error = S::Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), S::Error> {
                if IS_JSON {
                    self.note(Feature::Field(name));
                }
                self.inner.serialize_field(name, &Checked::<_, IS_JSON>::nested(value, self.levels))
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), S::Error> {
                if !IS_JSON {
                    return Err(skipped_field_error(name));
                }
                self.note(Feature::Omitted(name));
                Ok(())
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        })*
    };
}

impl_named_fields! { SerializeStruct SerializeStructVariant }

#[inline]
fn content_of(len: Option<usize>) -> Option<Feature> {
    (len != Some(0)).then_some(Feature::Content)
}

#[cold]
fn skipped_field_error<E: Error>(field: &str) -> E {
    E::custom(format_args!(
        "bincode requires the field `{field}`, which skip_serializing_if omits; wrap the value in `Json`"
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::super::{decode_payload, encode_payload};

    #[derive(serde::Serialize)]
    enum Each {
        Unit,
        Newtype(Option<u8>),
        Tuple((), bool),
        Struct {
            text: &'static str,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            list: Vec<i16>,
        },
    }

    /// Encodes `value` after an existing byte, and checks that an error leaves the buffer unchanged.
    fn written(value: &impl serde::Serialize) -> Result<Vec<u8>, String> {
        let mut out = vec![9];
        if let Err(error) = encode_payload(value, &mut out) {
            assert_eq!(out, [9]);
            return Err(error);
        }
        Ok(out[1..].to_vec())
    }

    #[test]
    fn complete_values_are_written_as_bincode_does() {
        let map = BTreeMap::from([('k', (1_u64 << 40, 0.5_f32))]);
        let all = (Each::Unit, Each::Newtype(Some(3)), Each::Tuple((), true), map, [Each::Newtype(None)]);
        let number = [253, 0, 0, 0, 0, 0, 1, 0, 0];
        let expected = [&[0, 1, 1, 3, 2, 1, 1, b'k'][..], &number, &0.5_f32.to_le_bytes(), &[1, 0]].concat();
        assert_eq!(written(&all), Ok(expected));
        assert_eq!(written(&Each::Struct { text: "ab", list: vec![-1] }), Ok(vec![3, 2, b'a', b'b', 1, 1]));
    }

    #[derive(serde::Serialize, serde::Deserialize)]
    enum Tree {
        Leaf,
        Optional(Option<Box<Tree>>),
        Tuple(Box<Tree>, u8),
        Fields { children: Vec<Tree> },
    }

    #[test]
    fn value_is_too_deep_for_the_encoder_exactly_if_it_is_for_the_decoder() {
        let parents: [fn(Tree) -> Tree; 3] = [
            |child| Tree::Optional(Some(Box::new(child))),
            |child| Tree::Tuple(Box::new(child), 0),
            |child| Tree::Fields { children: vec![child] },
        ];
        for parent in parents {
            for mut tree in [Tree::Leaf, Tree::Optional(None)] {
                for _ in 0..130 {
                    tree = parent(tree);
                    let unchecked =
                        bincode::serde::encode_to_vec(&tree, bincode::config::standard()).unwrap();
                    assert_eq!(written(&tree).is_ok(), decode_payload::<Tree>(&unchecked).is_ok());
                }
                assert_eq!(written(&tree).unwrap_err(), "the value is nested too deeply (max 128 levels)");
            }
        }
    }

    #[test]
    fn skipped_field_is_an_error_that_names_it() {
        let hollow = || Each::Struct { text: "", list: vec![] };
        let deep = BTreeMap::from([(0, (Some([hollow()]), 0))]);
        for written in [written(&hollow()), written(&deep)] {
            assert!(written.is_err_and(|why| why.contains("the field `list`")));
        }
    }
}
