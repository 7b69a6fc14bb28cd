//! The deserializer that records a type's calls and returns sample values.

use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::fmt;

use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, IntoDeserializer, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

use super::{Branch, BranchState, Choice, LENGTHS, NUMBERS, OPAQUE, Position, Recorded, TEXTS};
use crate::wire::schema::Scalar;

/// Maximum nesting depth to which a type is traced.
const MAX_DEPTH: usize = 48;

/// The state shared by all deserializer calls in one tracing pass.
pub(super) struct Pass<'a> {
    pub(super) number: u32,
    /// The number of deserializer calls still allowed.
    pub(super) calls_left: &'a Cell<u32>,
    /// The names of the types being deserialized, outermost first.
    pub(super) types: &'a RefCell<Vec<&'static str>>,
    /// Whether the tracing pass ended at an opaque value. If so, the resulting error does not mean that the
    /// type rejected a sample.
    pub(super) stopped: Cell<bool>,
}

/// The deserializer for the value at one position in the type.
pub(super) struct TracingDeserializer<'a> {
    place: &'a mut Position,
    pass: &'a Pass<'a>,
    depth: usize,
    /// Whether the value is nested in another value of the same type. If so, the tracer only needs to supply
    /// minimal sample values.
    is_recursion: bool,
}

/// The error returned when the traced type rejects a sample value, or when no sample value is available.
#[derive(Debug)]
pub(super) struct Refused;

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no sample value is accepted by the type")
    }
}

impl std::error::Error for Refused {}

impl Error for Refused {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

impl<'a> TracingDeserializer<'a> {
    /// Records the deserializer call that the traced type made at this position. Returns the record, and the
    /// context for tracing nested positions. Fails if the call limit or the nesting depth limit is exceeded.
    ///
    /// The closure `is` checks whether the previously recorded call matches the current call. If the calls
    /// differ, the closure `new` creates a replacement record.
    fn note(
        self,
        is: impl FnOnce(&Recorded) -> bool,
        new: impl FnOnce() -> Recorded,
    ) -> Result<(&'a mut Recorded, Nesting<'a>), Refused> {
        let Self { place, pass, depth, is_recursion } = self;
        place.visited = pass.number;
        let left = pass.calls_left.get().checked_sub(1).ok_or(Refused)?;
        pass.calls_left.set(left);
        if depth > MAX_DEPTH {
            return Err(Refused);
        }
        if !is(&place.what) {
            place.varies |= !matches!(place.what, Recorded::Unvisited);
            place.what = new();
            place.resume_at = 0;
        }
        Ok((&mut place.what, Nesting { pass, depth: depth + 1, is_recursion }))
    }

    /// Records that the traced type requested a scalar at this position. Returns the index of the sample
    /// value to supply.
    fn scalar(self, scalar: Scalar) -> Result<usize, Refused> {
        let is = |what: &Recorded| matches!(what, Recorded::Scalar(known, _) if *known == scalar);
        match self.note(is, || Recorded::Scalar(scalar, 0))?.0 {
            Recorded::Scalar(_, sample) => Ok(*sample),
            _ => Err(Refused),
        }
    }

    /// Records that the traced type requested a value with at most `most` fields. Returns an accessor that
    /// deserializes those fields in order.
    fn parts(self, names: &'static [&'static str], most: usize) -> Result<Parts<'a>, Refused> {
        let (what, within) =
            self.note(|what| matches!(what, Recorded::Fields(..)), || Recorded::Fields(names, Vec::new()))?;
        match what {
            Recorded::Fields(_, parts) => Ok(Parts { parts, at: 0, most, within }),
            _ => Err(Refused),
        }
    }

    /// Traces the fields of a struct. If an earlier tracing pass stopped at a field that holds an opaque
    /// value, tracing resumes at the next field.
    fn fields<'de, V: Visitor<'de>>(
        self,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refused> {
        let (resume_at, pass) = (self.place.resume_at, self.pass);
        let parts = self.parts(names, names.len())?;
        if resume_at == 0 {
            return visitor.visit_seq(parts);
        }
        let mut remaining = RemainingFields { parts: Parts { at: resume_at, ..parts }, refused: false };
        // The visitor always fails, because the skipped fields are missing even if all remaining fields are
        // accepted.
        let _ = visitor.visit_map(&mut remaining);
        if !remaining.refused {
            pass.stopped.set(true);
        }
        Err(Refused)
    }

    /// Records an option, list or enum at this position, and selects the branch for this tracing pass.
    /// Returns the branch's index, the branch itself, and the context for tracing nested positions.
    fn choose(
        self,
        choice: Choice,
        names: &[&'static str],
    ) -> Result<(usize, &'a mut Branch, Nesting<'a>), Refused> {
        let is_recursion = self.is_recursion;
        let new = || {
            // For an option, the `Some` branch reveals the whole shape.
            let first = usize::from(is_recursion && choice != Choice::Variants);
            let is_open = |at| at == first || choice == Choice::Variants && !is_recursion;
            let state = |at| if is_open(at) { BranchState::Open } else { BranchState::Spare };
            let branch = |(at, name): (usize, &&'static str)| Branch {
                name,
                exists: choice != Choice::Variants && at == 0,
                state: state(at),
                then: Position::default(),
            };
            Recorded::Choice(choice, names.iter().enumerate().map(branch).collect(), first)
        };
        let is = |what: &Recorded| matches!(what, Recorded::Choice(known, ..) if *known == choice);
        let (what, within) = self.note(is, new)?;
        match what {
            Recorded::Choice(_, branches, at) => Ok((*at, branches.get_mut(*at).ok_or(Refused)?, within)),
            _ => Err(Refused),
        }
    }

    /// Deserializes a value of type `T` by calling `read`. If the value is nested in another `T`, its
    /// structure is not traced a second time.
    fn of_type<T>(self, read: impl FnOnce(Self) -> Result<T, Refused>) -> Result<T, Refused> {
        let (types, name) = (self.pass.types, type_name::<T>());
        let before = types.borrow().len();
        let around = types.borrow().iter().filter(|around| **around == name).count();
        types.borrow_mut().push(name);
        let deserializer = match around {
            0 => self,
            1 => {
                let new = || Recorded::Recursion(Box::default());
                match self.note(|what| matches!(what, Recorded::Recursion(_)), new)? {
                    (Recorded::Recursion(place), within) => {
                        Nesting { is_recursion: true, ..within }.deserializer(place)
                    }
                    _ => return Err(Refused),
                }
            }
            // Stop infinite recursion.
            _ => return Err(Refused),
        };
        let value = read(deserializer);
        types.borrow_mut().truncate(before);
        value
    }
}

/// The context that is passed down when tracing the values nested in a position.
#[derive(Clone, Copy)]
pub(super) struct Nesting<'a> {
    pub(super) pass: &'a Pass<'a>,
    pub(super) depth: usize,
    pub(super) is_recursion: bool,
}

impl<'a> Nesting<'a> {
    pub(super) fn deserializer(self, place: &'a mut Position) -> TracingDeserializer<'a> {
        let Self { pass, depth, is_recursion } = self;
        TracingDeserializer { place, pass, depth, is_recursion }
    }
}

macro_rules! scalars {
    ($($method:ident $scalar:ident $visit:ident |$n:ident| $value:expr;)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
            let $n = self.scalar(Scalar::$scalar)?;
            visitor.$visit($value)
        })*
    };
}

impl<'de> Deserializer<'de> for TracingDeserializer<'_> {
    type Error = Refused;

    scalars! {
        deserialize_bool Bool visit_bool |n| n == 1;
        deserialize_u8 U8 visit_u8 |n| NUMBERS[n];
        deserialize_u16 U16 visit_u16 |n| NUMBERS[n].into();
        deserialize_u32 U32 visit_u32 |n| NUMBERS[n].into();
        deserialize_u64 U64 visit_u64 |n| NUMBERS[n].into();
        deserialize_u128 U128 visit_u128 |n| NUMBERS[n].into();
        deserialize_i8 I8 visit_i8 |n| NUMBERS[n] as i8;
        deserialize_i16 I16 visit_i16 |n| NUMBERS[n].into();
        deserialize_i32 I32 visit_i32 |n| NUMBERS[n].into();
        deserialize_i64 I64 visit_i64 |n| NUMBERS[n].into();
        deserialize_i128 I128 visit_i128 |n| NUMBERS[n].into();
        deserialize_f32 F32 visit_f32 |n| n as f32;
        deserialize_f64 F64 visit_f64 |n| n as f64;
        deserialize_char Char visit_char |n| if n == 0 { 'a' } else { '0' };
        deserialize_str Text visit_borrowed_str |n| TEXTS[n];
        deserialize_string Text visit_borrowed_str |n| TEXTS[n];
        deserialize_bytes Bytes visit_borrowed_bytes |n| &[0; 64][..LENGTHS[n]];
        deserialize_byte_buf Bytes visit_borrowed_bytes |n| &[0; 64][..LENGTHS[n]];
    }

    // The format is not self-describing, so messages cannot use `deserialize_any`.
    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Refused> {
        self.note(|what| matches!(what, Recorded::Unvisited), || Recorded::Unvisited)?;
        Err(Refused)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        self.deserialize_any(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        self.deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        match self.choose(Choice::Optional, &["", ""])? {
            (0, branch, within) => visitor.visit_some(within.deserializer(&mut branch.then)),
            _ => visitor.visit_none(),
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        self.parts(&[], 0)?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.of_type(|deserializer| visitor.visit_newtype_struct(deserializer))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        let (at, branch, within) = self.choose(Choice::List, &["", ""])?;
        visitor.visit_seq(Elements { next: (at == 0).then_some(&mut branch.then), within })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        let (at, branch, within) = self.choose(Choice::List, &["", ""])?;
        let pair = if at == 0 { Some(within.deserializer(&mut branch.then).parts(&[], 2)?) } else { None };
        visitor.visit_map(Pairs(pair))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Refused> {
        visitor.visit_seq(self.parts(&[], len)?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.of_type(|deserializer| visitor.visit_seq(deserializer.parts(&[], len)?))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refused> {
        if name == OPAQUE {
            let pass = self.pass;
            let _ = visitor.visit_seq(self.parts(fields, fields.len())?);
            pass.stopped.set(true);
            return Err(Refused);
        }
        self.of_type(|deserializer| deserializer.fields(fields, visitor))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.of_type(|deserializer| {
            let (at, branch, within) = deserializer.choose(Choice::Variants, variants)?;
            visitor.visit_enum(Variant { at, branch, within })
        })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Sequential access to the fields of a value.
struct Parts<'a> {
    parts: &'a mut Vec<Position>,
    at: usize,
    most: usize,
    within: Nesting<'a>,
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Refused;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Refused> {
        if self.at >= self.most {
            return Ok(None);
        }
        if self.at >= self.parts.len() {
            self.parts.resize_with(self.at + 1, Position::default);
        }
        let place = &mut self.parts[self.at];
        self.at += 1;
        let value = seed.deserialize(self.within.deserializer(place));
        place.stopped = value.is_err() && self.within.pass.stopped.get();
        value.map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.most - self.at)
    }
}

/// Presents the untraced fields of a struct to serde as a map. The map's keys are field indexes rather than
/// field names, because serde's list of names includes aliases.
struct RemainingFields<'a> {
    parts: Parts<'a>,
    /// Whether reading the value of a field has failed.
    refused: bool,
}

impl<'de> MapAccess<'de> for RemainingFields<'_> {
    type Error = Refused;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Refused> {
        let Parts { at, most, .. } = self.parts;
        (at < most).then(|| seed.deserialize((at as u64).into_deserializer())).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Refused> {
        let value = self.parts.next_element_seed(seed);
        // A struct with aliases has fewer fields than names, and ignores an index beyond its fields.
        let is_ignored = self.parts.parts.pop_if(|last| matches!(last.what, Recorded::Unvisited)).is_some();
        self.refused = value.is_err() && !is_ignored;
        value?.ok_or(Refused)
    }
}

/// Access to a sample list with zero or one element.
struct Elements<'a> {
    next: Option<&'a mut Position>,
    within: Nesting<'a>,
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Refused;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Refused> {
        let within = self.within;
        self.next.take().map(|place| seed.deserialize(within.deserializer(place))).transpose()
    }

    fn size_hint(&self) -> Option<usize> {
        Some(usize::from(self.next.is_some()))
    }
}

/// Access to a sample map with zero or one entry.
struct Pairs<'a>(Option<Parts<'a>>);

impl<'de> MapAccess<'de> for Pairs<'_> {
    type Error = Refused;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Refused> {
        match &mut self.0 {
            Some(pair) if pair.at == 0 => pair.next_element_seed(seed),
            _ => Ok(None),
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Refused> {
        self.0.as_mut().ok_or(Refused)?.next_element_seed(seed)?.ok_or(Refused)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.as_ref().map_or(0, |pair| usize::from(pair.at == 0)))
    }
}

/// A variant of an enum.
struct Variant<'a> {
    at: usize,
    branch: &'a mut Branch,
    within: Nesting<'a>,
}

impl<'a> Variant<'a> {
    fn then(self) -> TracingDeserializer<'a> {
        self.within.deserializer(&mut self.branch.then)
    }
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Refused;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Refused> {
        let index = (self.at as u32).into_deserializer();
        let variant = seed.deserialize::<serde::de::value::U32Deserializer<Refused>>(index)?;
        self.branch.exists = true;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Refused;

    fn unit_variant(self) -> Result<(), Refused> {
        self.then().parts(&[], 0).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Refused> {
        seed.deserialize(self.then())
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Refused> {
        visitor.visit_seq(self.then().parts(&[], len)?)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.then().fields(fields, visitor)
    }
}
