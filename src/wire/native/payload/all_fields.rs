//! A serializer wrapper that rejects skipped fields, because bincode could not decode the result.
//!
//! Bincode writes fields in order without names, and ignores serde's `skip_field` call. With
//! `skip_serializing_if`, the decoder would therefore misread the next field as the skipped field. This
//! wrapper turns `skip_field` into an error and forwards all other calls.
//!
//! It also counts nesting levels as the decoder does, so that the sender of a value that is too deep learns the cause.

use serde::ser::{
    Error, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use super::bounds::{MAX_DEPTH, TOO_DEEP};

/// Wraps a value or serializer so that skipping a field is an error.
pub(super) struct AllFields<T> {
    inner: T,
    /// The number of further nesting levels that the decoder accepts.
    levels: u8,
}

impl<T> AllFields<T> {
    pub(super) fn new(inner: T) -> Self {
        Self { inner, levels: MAX_DEPTH }
    }

    /// Returns the levels that are left for a value nested in this one. Fails if this one is already too
    /// deep.
    #[inline]
    fn descend<E: Error>(&self) -> Result<u8, E> {
        self.levels.checked_sub(1).ok_or_else(|| E::custom(TOO_DEEP))
    }
}

impl<T: Serialize + ?Sized> Serialize for AllFields<&T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(AllFields { inner: serializer, levels: self.levels })
    }
}

/// Generates serializer methods that call the same method of the inner serializer.
macro_rules! forward {
    ($($method:ident($($value:ident: $type:ty),*))*) => {
        $(fn $method(self, $($value: $type),*) -> Result<S::Ok, S::Error> {
            self.inner.$method($($value),*)
        })*
    };
}

/// Generates serializer methods that begin a value with elements or fields. Each method uses up one nesting
/// level, and wraps the serializer for the value's content.
macro_rules! forward_compound {
    ($($method:ident($($value:ident: $type:ty),*) -> $compound:ident;)*) => {
        $(fn $method(self, $($value: $type),*) -> Result<Self::$compound, S::Error> {
            let levels = self.descend()?;
            let inner = self.inner.$method($($value),*)?;
            Ok(AllFields { inner, levels })
        })*
    };
}

impl<S: Serializer> Serializer for AllFields<S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = AllFields<S::SerializeSeq>;
    type SerializeTuple = AllFields<S::SerializeTuple>;
    type SerializeTupleStruct = AllFields<S::SerializeTupleStruct>;
    type SerializeTupleVariant = AllFields<S::SerializeTupleVariant>;
    type SerializeMap = AllFields<S::SerializeMap>;
    type SerializeStruct = AllFields<S::SerializeStruct>;
    type SerializeStructVariant = AllFields<S::SerializeStructVariant>;

    forward! {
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
        serialize_f32(value: f32)
        serialize_f64(value: f64)
        serialize_char(value: char)
        serialize_str(value: &str)
        serialize_bytes(value: &[u8])
        serialize_unit()
        serialize_unit_struct(name: &'static str)
    }

    // The decoder counts a level for every option and enum, even if it is empty.
    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.descend()?;
        self.inner.serialize_none()
    }

    fn serialize_unit_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
    ) -> Result<S::Ok, S::Error> {
        self.descend()?;
        self.inner.serialize_unit_variant(name, index, variant)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let levels = self.descend()?;
        self.inner.serialize_some(&AllFields { inner: value, levels })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let levels = self.descend()?;
        self.inner.serialize_newtype_struct(name, &AllFields { inner: value, levels })
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let levels = self.descend()?;
        self.inner.serialize_newtype_variant(name, index, variant, &AllFields { inner: value, levels })
    }

    forward_compound! {
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: &'static str, len: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeTupleVariant;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_struct(name: &'static str, len: usize) -> SerializeStruct;
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeStructVariant;
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

/// Implements the serde traits for content without field names, by wrapping each element.
macro_rules! impl_unnamed_elements {
    ($($kind:ident: $($method:ident)*;)*) => {
        $(impl<S: $kind> $kind for AllFields<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
                self.inner.$method(&AllFields { inner: value, levels: self.levels })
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

/// Implements the serde traits for named fields, by wrapping each field and rejecting skipped fields.
macro_rules! impl_named_fields {
    ($($kind:ident)*) => {
        $(impl<S: $kind> $kind for AllFields<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), S::Error> {
                self.inner.serialize_field(name, &AllFields { inner: value, levels: self.levels })
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), S::Error> {
                Err(skipped_field_error(name))
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        })*
    };
}

impl_named_fields! { SerializeStruct SerializeStructVariant }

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
