//! A JSON writer that returns an error instead of producing output that cannot be read back. By default,
//! serde_json writes `null` for a NaN or infinite float. It also writes values that are nested too deeply for
//! its own parser.

use std::fmt::Display;
use std::io::{self, Write};

use serde::ser::{
    Error, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};
use serde_json::ser::Formatter;

/// Maximum nesting of arrays and objects that serde_json parses.
const MAX_DEPTH: usize = 127;

/// The initial capacity for a text, in bytes. The buffer is temporary, and growing it costs far more than allocating it.
/// glibc serves up to this size from a cache in each thread.
const INITIAL_CAPACITY: usize = 1024;

pub(super) fn to_vec<T: Serialize>(value: &T) -> serde_json::Result<Vec<u8>> {
    let mut text = Vec::with_capacity(INITIAL_CAPACITY);
    let mut serializer = serde_json::Serializer::with_formatter(&mut text, DepthLimit { depth: 0 });
    Finite(value).serialize(&mut serializer)?;
    Ok(text)
}

/// A compact JSON formatter that tracks the current nesting depth, and fails if the depth would exceed
/// `MAX_DEPTH`.
struct DepthLimit {
    depth: usize,
}

impl DepthLimit {
    fn open<W: Write + ?Sized>(&mut self, out: &mut W, bracket: &[u8]) -> io::Result<()> {
        if self.depth == MAX_DEPTH {
            let message = format!("arrays and objects are nested too deeply (max {MAX_DEPTH} levels)");
            return Err(io::Error::other(message));
        }
        self.depth += 1;
        out.write_all(bracket)
    }

    fn close<W: Write + ?Sized>(&mut self, out: &mut W, bracket: &[u8]) -> io::Result<()> {
        self.depth -= 1;
        out.write_all(bracket)
    }
}

impl Formatter for DepthLimit {
    // This override is only faster than the default. Binary fields are long arrays of `u8`, and a write of a
    // constant length needs no call of `memcpy`.
    #[inline]
    fn write_u8<W: Write + ?Sized>(&mut self, out: &mut W, value: u8) -> io::Result<()> {
        let digit = |place: u8| b'0' + value / place % 10;
        match value {
            0..10 => out.write_all(&[digit(1)]),
            10..100 => out.write_all(&[digit(10), digit(1)]),
            100.. => out.write_all(&[digit(100), digit(10), digit(1)]),
        }
    }

    fn begin_array<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b"[")
    }

    fn end_array<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b"]")
    }

    fn begin_object<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b"{")
    }

    fn end_object<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b"}")
    }
}

/// Wraps a value or a serializer so that serializing a NaN or infinite float fails. A serde_json formatter
/// cannot perform this check, because it receives such a float as `null`.
///
/// A wrapped value wraps its serializer, and a wrapped serializer wraps each nested value, so the check reaches every
/// float. Only `serialize_f32` and `serialize_f64` do more than forward the call.
struct Finite<T>(T);

impl<T: Serialize + ?Sized> Serialize for Finite<&T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Finite(serializer))
    }
}

fn check_finite<E: Error>(is_finite: bool) -> Result<(), E> {
    if is_finite {
        Ok(())
    } else {
        Err(E::custom("a float is NaN or infinite; use an `Option` for missing numbers"))
    }
}

/// Defines methods that forward the call unchanged.
macro_rules! forward_scalars {
    ($($method:ident($($name:ident: $type:ty),*))*) => {
        $(fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($name),*)
        })*
    };
}

/// Defines methods that forward the call with its one nested value wrapped.
macro_rules! forward_wrappers {
    ($($method:ident($($name:ident: $type:ty),*))*) => {
        $(fn $method<T: Serialize + ?Sized>(self, $($name: $type,)* value: &T) -> Result<S::Ok, S::Error> {
            self.0.$method($($name,)* &Finite(value))
        })*
    };
}

/// Defines methods that begin a sequence, a map or a struct, and wrap the serializer of its elements. Each row ends
/// with the associated type of that serializer.
macro_rules! forward_compounds {
    ($($method:ident($($name:ident: $type:ty),*) $compound:ident)*) => {
        $(type $compound = Finite<S::$compound>;

        fn $method(self, $($name: $type),*) -> Result<Self::$compound, S::Error> {
            self.0.$method($($name),*).map(Finite)
        })*
    };
}

impl<S: Serializer> Serializer for Finite<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_f32(self, value: f32) -> Result<S::Ok, S::Error> {
        check_finite(value.is_finite())?;
        self.0.serialize_f32(value)
    }

    fn serialize_f64(self, value: f64) -> Result<S::Ok, S::Error> {
        check_finite(value.is_finite())?;
        self.0.serialize_f64(value)
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.collect_str(value)
    }

    forward_scalars! {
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
        serialize_char(value: char)
        serialize_str(value: &str)
        serialize_bytes(value: &[u8])
        serialize_none()
        serialize_unit()
        serialize_unit_struct(name: &'static str)
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str)
    }

    forward_wrappers! {
        serialize_some()
        serialize_newtype_struct(name: &'static str)
        serialize_newtype_variant(name: &'static str, index: u32, variant: &'static str)
    }

    forward_compounds! {
        serialize_seq(len: Option<usize>) SerializeSeq
        serialize_tuple(len: usize) SerializeTuple
        serialize_tuple_struct(name: &'static str, len: usize) SerializeTupleStruct
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize) SerializeTupleVariant
        serialize_map(len: Option<usize>) SerializeMap
        serialize_struct(name: &'static str, len: usize) SerializeStruct
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize) SerializeStructVariant
    }
}

/// Implements the serializers of sequences, maps and structs, whose listed methods wrap each element.
macro_rules! forward_elements {
    ($($compound:ident: $($method:ident($($name:ident: $type:ty),*))*;)*) => {
        $(impl<S: $compound> $compound for Finite<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($name: $type,)* value: &T) -> Result<(), S::Error> {
                self.0.$method($($name,)* &Finite(value))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        })*
    };
}

forward_elements! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(name: &'static str);
    SerializeStructVariant: serialize_field(name: &'static str);
}

#[cfg(test)]
mod tests {
    #[test]
    fn bytes_have_the_same_text_as_in_serde_json() {
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        assert_eq!(super::to_vec(&bytes).unwrap(), serde_json::to_vec(&bytes).unwrap());
    }
}
