//! The deserializer that records a type's calls and returns sample values.
//!
//! It performs one *pass* of the [tracer](super): one call of the type's `Deserialize`. Each field or element
//! of the type has a [`Position`] in a tree, which records what the type requested there, and which sample or
//! branch to supply.

use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::mem::discriminant;

use serde::de::value::{StrDeserializer, U32Deserializer};
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error, IntoDeserializer, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::{
    Branch, Choice, ChoiceKind, FILLED_BRANCH, Mode, Names, OPAQUE, Position, Recorded, SAMPLE_LENGTHS,
    SAMPLE_NUMBERS, SAMPLE_TEXTS, baseline,
};
use crate::wire::schema::Scalar;

/// Maximum nesting depth to which a type is traced. No value can be nested deeper.
const MAX_DEPTH: usize = 128;

/// The names of the two branches of an option or list: the filled one and the empty one.
const UNNAMED_BRANCHES: &[&str] = &["", ""];

/// The state shared by all deserializer calls in one tracing pass.
pub(super) struct Pass<'a> {
    pub(super) mode: Mode,
    pub(super) number: u32,
    /// The number of deserializer calls still allowed.
    pub(super) calls_left: &'a Cell<u32>,
    /// The names of the types being deserialized, outermost first, each with whether it is a newtype.
    pub(super) enclosing_types: &'a RefCell<Vec<(&'static str, bool)>>,
    /// If set, only the first occurrence of each type is spelled out, and its name is added here.
    pub(super) known_types: Option<&'a RefCell<Vec<&'static str>>>,
    /// Whether the tracing pass ended at an opaque value. If so, the resulting error does not mean that the
    /// type rejected a sample.
    pub(super) has_reached_opaque: Cell<bool>,
}

/// The context of a value within a tracing pass.
#[derive(Clone, Copy)]
pub(super) struct Nesting<'a> {
    pub(super) pass: &'a Pass<'a>,
    pub(super) depth: usize,
    /// Whether the value is nested in another value of the same type. If so, the tracer only needs to supply
    /// minimal sample values.
    pub(super) is_recursion: bool,
    /// Whether the value is inside a JSON text.
    pub(super) is_json: bool,
}

impl<'a> Nesting<'a> {
    pub(super) fn deserializer(self, position: &'a mut Position) -> TracingDeserializer<'a> {
        TracingDeserializer { position, nesting: self }
    }
}

/// The deserializer for the value at one position in the type.
pub(super) struct TracingDeserializer<'a> {
    position: &'a mut Position,
    nesting: Nesting<'a>,
}

/// The error returned when the traced type rejects a sample value, or when no sample value is available.
#[derive(Debug, thiserror::Error)]
#[error("no sample value is accepted by the type")]
pub(super) enum Rejected {
    Sample,
    /// A struct has received this field twice. The name is the field's own, and never an alias.
    Duplicate(&'static str),
}

impl Error for Rejected {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self::Sample
    }

    fn duplicate_field(name: &'static str) -> Self {
        Self::Duplicate(name)
    }
}

impl Names {
    /// Finds the names that belong together, by letting the identifier type `I` read each name.
    fn group<'de, I: Deserialize<'de>>(&mut self) {
        // Only the identifier of a derived `Deserialize` is known to be an enum with one variant for each group.
        if !self.groups.is_empty() || !type_name::<I>().ends_with("::__Field") {
            return;
        }
        let identify =
            |name| I::deserialize(StrDeserializer::<Rejected>::new(name)).ok().map(|id| discriminant(&id));
        self.groups = self.all.chunk_by(|one, next| identify(one) == identify(next)).map(Vec::from).collect();
    }
}

impl<'a> TracingDeserializer<'a> {
    /// Records the deserializer call that the traced type made at this position. Returns the record, and the
    /// context for tracing nested positions. Fails if the call limit or the nesting depth limit is exceeded.
    ///
    /// `is_same_call` checks whether the previously recorded call matches the current call. If the calls
    /// differ, `new_record` creates a replacement record. Either way, the returned record has the variant that
    /// the caller expects.
    fn record_call(
        self,
        is_same_call: impl FnOnce(&Recorded) -> bool,
        new_record: impl FnOnce() -> Recorded,
    ) -> Result<(&'a mut Recorded, Nesting<'a>), Rejected> {
        let Self { position, nesting } = self;
        position.last_pass = nesting.pass.number;

        let calls_left = nesting.pass.calls_left.get().checked_sub(1).ok_or(Rejected::Sample)?;
        nesting.pass.calls_left.set(calls_left);
        if nesting.depth > if nesting.pass.mode == Mode::Baseline { baseline::MAX_DEPTH } else { MAX_DEPTH } {
            return Err(Rejected::Sample);
        }

        if !is_same_call(&position.recorded) {
            let is_first_call = matches!(position.recorded, Recorded::Unvisited);
            if !is_first_call {
                position.has_varied = true;
            }
            position.recorded = new_record();
            position.resume_at = 0;
        }
        Ok((&mut position.recorded, Nesting { depth: nesting.depth + 1, ..nesting }))
    }

    /// Records that the traced type requested a scalar at this position. Returns the index of the sample
    /// value to supply, and the sample number with that index.
    fn record_scalar(self, requested: Scalar) -> Result<(usize, u8), Rejected> {
        let (recorded, nesting) = self.record_call(
            |recorded| matches!(recorded, Recorded::Scalar { scalar, .. } if *scalar == requested),
            || Recorded::Scalar { scalar: requested, sample: 0 },
        )?;
        let Recorded::Scalar { sample, .. } = recorded else { return Err(Rejected::Sample) };
        let numbers =
            if nesting.pass.mode == Mode::Baseline { baseline::SAMPLE_NUMBERS } else { SAMPLE_NUMBERS };
        Ok((*sample, numbers[*sample % numbers.len()]))
    }

    /// Records that the traced type requested a value with at most `max_count` fields. Returns an accessor
    /// that deserializes those fields in order.
    fn record_fields(self, names: &'static [&'static str], max_count: usize) -> Result<Fields<'a>, Rejected> {
        let (recorded, nesting) = self.record_call(
            |recorded| matches!(recorded, Recorded::Fields { .. }),
            || Recorded::Fields {
                names: Names { all: names, groups: Vec::new() },
                max_count,
                fields: Vec::new(),
            },
        )?;
        let Recorded::Fields { names, fields: positions, .. } = recorded else {
            return Err(Rejected::Sample);
        };
        Ok(Fields { names, positions, next_index: 0, max_count, nesting })
    }

    /// Records a value with `len` unnamed fields. A unit value is a tuple without fields.
    fn record_tuple(self, len: usize) -> Result<Fields<'a>, Rejected> {
        self.record_fields(&[], len)
    }

    /// Records an option, list or enum at this position. Returns the branch that this tracing pass takes.
    fn record_choice(
        self,
        kind: ChoiceKind,
        names: &'static [&'static str],
    ) -> Result<SelectedBranch<'a>, Rejected> {
        let is_recursion = self.nesting.is_recursion;
        let (recorded, nesting) = self.record_call(
            |recorded| matches!(recorded, Recorded::Choice(choice) if choice.kind == kind),
            || Recorded::Choice(Choice::new(kind, names, is_recursion)),
        )?;
        let Recorded::Choice(choice) = recorded else { return Err(Rejected::Sample) };

        if names.is_empty() && nesting.pass.mode == Mode::Baseline {
            // The trace of 0.1.7 ends at an enum without variants.
            nesting.pass.calls_left.set(0);
        }

        let index = choice.selected;
        let branch = choice.branches.get_mut(index).ok_or(Rejected::Sample)?;
        Ok(SelectedBranch { index, branch, names: &mut choice.names, nesting })
    }

    /// Records an option or list. Returns the deserializer for its element, or `None` if it is empty in this
    /// tracing pass.
    fn record_container(self, kind: ChoiceKind) -> Result<Option<Self>, Rejected> {
        let selected = self.record_choice(kind, UNNAMED_BRANCHES)?;
        if selected.index == FILLED_BRANCH { Ok(Some(selected.content())) } else { Ok(None) }
    }

    /// Records that this value is nested in another value of the same type. Returns the deserializer for it.
    fn record_recursion(self, target: u32) -> Result<Self, Rejected> {
        let (recorded, nesting) = self.record_call(
            |recorded| matches!(recorded, Recorded::Recursion { .. }),
            || Recorded::Recursion { target, inner: Box::default() },
        )?;
        let Recorded::Recursion { inner, .. } = recorded else { return Err(Rejected::Sample) };
        Ok(Nesting { is_recursion: true, ..nesting }.deserializer(inner))
    }

    /// Records an opaque struct. Returns the deserializer for the content of its JSON text.
    fn record_json(self, names: &'static [&'static str]) -> Result<Self, Rejected> {
        let (recorded, nesting) = self.record_call(
            |recorded| matches!(recorded, Recorded::Json { .. }),
            || Recorded::Json { names, inner: Box::default() },
        )?;
        let Recorded::Json { inner, .. } = recorded else { return Err(Rejected::Sample) };
        Ok(Nesting { is_json: true, ..nesting }.deserializer(inner))
    }

    /// Traces the fields of a struct, or only those that the pass needs.
    fn trace_struct<'de, V: Visitor<'de>>(
        self,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Rejected> {
        let Position { resume_at, probed, is_probing, .. } = *self.position;
        let pass = self.nesting.pass;
        let fields = self.record_fields(names, names.len())?;
        if resume_at == 0 && !is_probing {
            return visitor.visit_seq(fields);
        }

        // Only a map can omit fields. The visitor is expected to fail, because the omitted fields are missing.
        // A probe offers one field twice, because the resulting error tells the field's name from its aliases.
        let indices = if is_probing { vec![probed - 1; 2] } else { (resume_at..names.len()).collect() };
        let mut selected = SelectedFields { fields, indices: indices.into_iter(), has_failed: false };
        if let Err(Rejected::Duplicate(name)) = visitor.visit_map(&mut selected) {
            for group in &mut selected.fields.names.groups {
                group.sort_by_key(|alias| *alias != name);
            }
        }

        // If the remaining fields were accepted, the pass counts as having stopped at the omitted opaque value.
        if !selected.has_failed {
            pass.has_reached_opaque.set(true);
        }
        Err(Rejected::Sample)
    }

    /// Deserializes a value of type `T` by calling `read`. If the value is nested in another `T`, its
    /// structure is not traced a second time.
    fn enter_type<T>(
        self,
        is_newtype: bool,
        read: impl FnOnce(Self) -> Result<T, Rejected>,
    ) -> Result<T, Rejected> {
        let enclosing_types = self.nesting.pass.enclosing_types;
        let enclosing_count = enclosing_types.borrow().len();
        let deserializer = self.begin_type(type_name::<T>(), is_newtype)?;
        let value = read(deserializer);

        enclosing_types.borrow_mut().truncate(enclosing_count);
        value
    }

    /// Adds a type to the enclosing types, and returns the deserializer for its content.
    fn begin_type(self, name: &'static str, is_newtype: bool) -> Result<Self, Rejected> {
        let mut enclosing_types = self.nesting.pass.enclosing_types.borrow_mut();
        let repetitions = enclosing_types.iter().filter(|(enclosing, _)| *enclosing == name).count();
        // A release may add or remove a newtype, so those do not count.
        let between = enclosing_types.iter().rev().take_while(|(enclosing, _)| *enclosing != name);
        let distance = 1 + between.filter(|(_, is_newtype)| !is_newtype).count();
        enclosing_types.push((name, is_newtype));

        let target = match (repetitions, self.nesting.pass.known_types) {
            // Stop infinite recursion. The enclosing call removes `name` again, when it truncates the list.
            (2.., _) => return Err(Rejected::Sample),
            (_, Some(known_types)) if !is_newtype => self.find_or_add(name, &mut known_types.borrow_mut()),
            _ => (repetitions == 1).then_some(distance),
        };
        match target {
            Some(target) => self.record_recursion(target as u32),
            None => Ok(self),
        }
    }

    /// Returns the number of a type that another position spells out, or `None` if this position does.
    fn find_or_add(&self, name: &'static str, known_types: &mut Vec<&'static str>) -> Option<usize> {
        let index = known_types.iter().position(|known| *known == name);
        if index.is_none() && !self.nesting.is_recursion {
            known_types.push(name);
        }
        let is_spelled_here =
            !matches!(self.position.recorded, Recorded::Unvisited | Recorded::Recursion { .. });
        index.filter(|_| !is_spelled_here).map(|index| index + 1)
    }
}

/// Generates the deserializer methods for scalars. Each row has the method, the [`Scalar`] that it records,
/// and the call of the visitor, in which `sample` is the index of the sample to supply, and `number` its value.
macro_rules! scalars {
    ($($method:ident: $scalar:ident, |$sample:pat_param| $visit:ident($value:expr);)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Rejected> {
            let $sample = self.record_scalar(Scalar::$scalar)?;
            visitor.$visit($value)
        })*
    };
}

impl<'de> Deserializer<'de> for TracingDeserializer<'_> {
    type Error = Rejected;

    scalars! {
        deserialize_bool: Bool, |(sample, _)| visit_bool(sample == 1);
        deserialize_u8: U8, |(_, number)| visit_u8(number);
        deserialize_u16: U16, |(_, number)| visit_u16(number.into());
        deserialize_u32: U32, |(_, number)| visit_u32(number.into());
        deserialize_u64: U64, |(_, number)| visit_u64(number.into());
        deserialize_u128: U128, |(_, number)| visit_u128(number.into());
        deserialize_i8: I8, |(_, number)| visit_i8(number as i8);
        deserialize_i16: I16, |(_, number)| visit_i16(number.into());
        deserialize_i32: I32, |(_, number)| visit_i32(number.into());
        deserialize_i64: I64, |(_, number)| visit_i64(number.into());
        deserialize_i128: I128, |(_, number)| visit_i128(number.into());
        deserialize_f32: F32, |(sample, _)| visit_f32(sample as f32);
        deserialize_f64: F64, |(sample, _)| visit_f64(sample as f64);
        deserialize_char: Char, |(sample, _)| visit_char(if sample == 0 { 'a' } else { '0' });
        deserialize_str: Text, |(sample, _)| visit_borrowed_str(SAMPLE_TEXTS[sample]);
        deserialize_string: Text, |(sample, _)| visit_borrowed_str(SAMPLE_TEXTS[sample]);
        deserialize_bytes: Bytes, |(sample, _)| visit_borrowed_bytes(&[0; 64][..SAMPLE_LENGTHS[sample]]);
        deserialize_byte_buf: Bytes, |(sample, _)| visit_borrowed_bytes(&[0; 64][..SAMPLE_LENGTHS[sample]]);
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Rejected> {
        // The position stays `Unvisited`, so its shape is unknown.
        let (_, nesting) =
            self.record_call(|recorded| matches!(recorded, Recorded::Unvisited), || Recorded::Unvisited)?;
        // bincode is not self-describing, so only a JSON text can have such a value.
        if nesting.is_json { visitor.visit_unit() } else { Err(Rejected::Sample) }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Rejected> {
        self.deserialize_any(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Rejected> {
        self.deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Rejected> {
        match self.record_container(ChoiceKind::Optional)? {
            Some(element) => visitor.visit_some(element),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Rejected> {
        self.record_tuple(0)?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Rejected> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Rejected> {
        self.enter_type(true, |deserializer| visitor.visit_newtype_struct(deserializer))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Rejected> {
        let element = self.record_container(ChoiceKind::List)?;
        visitor.visit_seq(SampleList { element })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Rejected> {
        // A map is encoded as a list of pairs.
        let entry = match self.record_container(ChoiceKind::List)? {
            Some(element) => Some(element.record_tuple(2)?),
            None => None,
        };
        visitor.visit_map(SampleMap { entry })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Rejected> {
        let fields = self.record_tuple(len)?;
        visitor.visit_seq(fields)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Rejected> {
        self.enter_type(false, |deserializer| deserializer.deserialize_tuple(len, visitor))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        field_names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Rejected> {
        if name != OPAQUE {
            return self.enter_type(false, |deserializer| deserializer.trace_struct(field_names, visitor));
        }

        if self.nesting.pass.mode == Mode::Complete {
            return visitor.visit_newtype_struct(self.record_json(field_names)?);
        }

        // Visit the fields only to record them. The visitor is not expected to accept the samples.
        let pass = self.nesting.pass;
        let fields = self.record_fields(field_names, field_names.len())?;
        let _ = visitor.visit_seq(fields);
        pass.has_reached_opaque.set(true);
        Err(Rejected::Sample)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Rejected> {
        self.enter_type(false, |deserializer| {
            let variant = deserializer.record_choice(ChoiceKind::Variants, variants)?;
            visitor.visit_enum(variant)
        })
    }

    fn is_human_readable(&self) -> bool {
        self.nesting.is_json
    }
}

/// Sequential access to the fields of a value.
struct Fields<'a> {
    names: &'a mut Names,
    /// One position for each field that a pass has reached.
    positions: &'a mut Vec<Position>,
    next_index: usize,
    max_count: usize,
    nesting: Nesting<'a>,
}

impl<'de> SeqAccess<'de> for Fields<'_> {
    type Error = Rejected;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Rejected> {
        let index = self.next_index;
        if index >= self.max_count {
            return Ok(None);
        }
        self.next_index += 1;

        if index >= self.positions.len() {
            self.positions.resize_with(index + 1, Position::default);
        }
        let position = &mut self.positions[index];

        // The flag stays set if the type panics.
        position.has_failed = true;
        let value = seed.deserialize(self.nesting.deserializer(position));
        position.has_failed = value.is_err();
        position.holds_opaque = value.is_err() && self.nesting.pass.has_reached_opaque.get();
        value.map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.max_count - self.next_index)
    }
}

/// Presents some fields of a struct to serde as a map. The map's keys are field indexes rather than
/// field names, because serde's list of names includes aliases.
struct SelectedFields<'a> {
    fields: Fields<'a>,
    indices: std::vec::IntoIter<usize>,
    /// Whether reading the value of a field has failed.
    has_failed: bool,
}

impl<'de> MapAccess<'de> for SelectedFields<'_> {
    type Error = Rejected;

    fn next_key<K: Deserialize<'de>>(&mut self) -> Result<Option<K>, Rejected> {
        if self.fields.nesting.pass.mode == Mode::Complete {
            self.fields.names.group::<K>();
        }
        self.next_key_seed(PhantomData)
    }

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Rejected> {
        let groups = &self.fields.names.groups;
        let Some(index) = self.indices.find(|index| groups.is_empty() || *index < groups.len()) else {
            return Ok(None);
        };
        self.fields.next_index = index;
        seed.deserialize((index as u64).into_deserializer()).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Rejected> {
        let value = self.fields.next_element_seed(seed);

        // A struct with aliases has fewer fields than names. For an index beyond its fields, it calls
        // `deserialize_ignored_any`, which fails and leaves the position `Unvisited`. Such a position is no field,
        // so it is removed, and its error is not a rejection. The groups of names rule out such an index.
        let may_be_ignored = self.fields.names.groups.is_empty();
        let ignored_field = self
            .fields
            .positions
            .pop_if(|last| may_be_ignored && matches!(last.recorded, Recorded::Unvisited));
        self.has_failed = value.is_err() && ignored_field.is_none();
        value?.ok_or(Rejected::Sample)
    }
}

/// Access to a sample list with zero or one element.
struct SampleList<'a> {
    /// The element, until it has been read.
    element: Option<TracingDeserializer<'a>>,
}

impl<'de> SeqAccess<'de> for SampleList<'_> {
    type Error = Rejected;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Rejected> {
        let Some(element) = self.element.take() else { return Ok(None) };
        seed.deserialize(element).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        if self.element.is_some() { Some(1) } else { Some(0) }
    }
}

/// Access to a sample map with zero or one entry.
struct SampleMap<'a> {
    /// The entry's key and value, as two fields.
    entry: Option<Fields<'a>>,
}

impl<'de> MapAccess<'de> for SampleMap<'_> {
    type Error = Rejected;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Rejected> {
        match &mut self.entry {
            Some(entry) if entry.next_index == 0 => entry.next_element_seed(seed),
            _ => Ok(None),
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Rejected> {
        let entry = self.entry.as_mut().ok_or(Rejected::Sample)?;
        entry.next_element_seed(seed)?.ok_or(Rejected::Sample)
    }

    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key_seed: K,
        value_seed: V,
    ) -> Result<Option<(K::Value, V::Value)>, Rejected> {
        let Some(key) = self.next_key_seed(key_seed).transpose() else { return Ok(None) };
        // Unlike the next element of a tuple, the value can be traced although the key was rejected.
        let is_complete = self.entry.as_ref().is_some_and(|entry| entry.nesting.pass.mode == Mode::Complete);
        let value =
            if key.is_ok() || is_complete { self.next_value_seed(value_seed) } else { Err(Rejected::Sample) };
        Ok(Some((key?, value?)))
    }

    fn size_hint(&self) -> Option<usize> {
        match &self.entry {
            Some(entry) if entry.next_index == 0 => Some(1),
            _ => Some(0),
        }
    }
}

/// The branch of an option, list or enum that the current pass takes. For an enum, it provides access to the
/// variant.
struct SelectedBranch<'a> {
    index: usize,
    branch: &'a mut Branch,
    names: &'a mut Names,
    nesting: Nesting<'a>,
}

impl<'a> SelectedBranch<'a> {
    /// Returns the deserializer for the branch's content.
    fn content(self) -> TracingDeserializer<'a> {
        self.nesting.deserializer(&mut self.branch.content)
    }
}

impl<'de> EnumAccess<'de> for SelectedBranch<'_> {
    type Error = Rejected;
    type Variant = Self;

    fn variant<V: Deserialize<'de>>(self) -> Result<(V, Self), Rejected> {
        if self.nesting.pass.mode == Mode::Complete {
            self.names.group::<V>();
        }
        self.variant_seed(PhantomData)
    }

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Rejected> {
        let index = U32Deserializer::<Rejected>::new(self.index as u32);
        let variant = seed.deserialize(index)?;
        // The type has accepted the index, so a variant with this index exists.
        self.branch.exists = true;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for SelectedBranch<'_> {
    type Error = Rejected;

    fn unit_variant(self) -> Result<(), Rejected> {
        self.content().record_tuple(0)?;
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Rejected> {
        seed.deserialize(self.content())
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Rejected> {
        self.content().deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        field_names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Rejected> {
        self.content().trace_struct(field_names, visitor)
    }
}
