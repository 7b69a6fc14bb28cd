//! The types of actor state that a host can restore.
//!
//! The current type is the one that the application has given to `keep_state`. Each call of
//! `migrate_from` adds an older type, with a migration that converts it to a newer type. An encoded state is
//! matched with its type by the `KIND` and the description (schema) that were saved with it.

use std::any::{Any, TypeId, type_name};

use actix::Message;
use actix_memberlist::internal::{UnknownFields, baseline_description, decode_value};
use actix_memberlist::{Json, MessageType, PeerMessage, from_bytes};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::saved_state::{Format, SavedState};
use crate::registry::error::ServicesError;

/// Stands for any state of `keep_state`. `Json` has the same description whatever it contains.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.state/1")]
pub(crate) struct KeptState;

type FindUnknownFields = fn(&[u8]) -> Option<UnknownFields>;
type AnyState = Box<dyn Any>;

/// A state of the current type, ready to be restored.
pub(crate) struct DecodedState {
    pub(crate) value: AnyState,
    /// Whether the state was saved with an older type.
    pub(crate) is_migrated: bool,
}

struct StateType {
    id: TypeId,
    kind: &'static str,
    name: &'static str,
    schema: MessageType,
    decode: fn(&[u8]) -> Result<AnyState, String>,
}

impl StateType {
    fn of<S: PeerMessage>() -> Self {
        let decode = |bytes: &[u8]| from_bytes::<S>(bytes).map(|state| Box::new(state) as AnyState);
        let schema = MessageType::of::<S>();
        Self { id: TypeId::of::<S>(), kind: S::KIND, name: schema.name(), schema, decode }
    }

    fn has_written(&self, state: &SavedState) -> bool {
        baseline_description(&self.schema) == state.description
            || self.schema.description() == state.description
    }

    /// Decodes a state, unless its description shows that this type would misread it.
    fn check_and_decode(&self, state: &SavedState) -> Result<AnyState, String> {
        self.schema.check_written_as(&state.description)?;
        (self.decode)(&state.bytes)
    }
}

struct Migration {
    from: StateType,
    to: TypeId,
    /// Returns `None` if the state does not have the type `from`.
    convert: Box<dyn Fn(AnyState) -> Option<AnyState>>,
}

#[derive(Default)]
pub(crate) struct StateTypes {
    /// `None` if the actors have no kept state.
    current: Option<StateType>,
    migrations: Vec<Migration>,
    find_unknown_fields: Option<FindUnknownFields>,
}

impl StateTypes {
    /// Makes the state type of `keep_state`, which is saved as JSON, the current type.
    pub(crate) fn set_kept_type<S: Serialize + DeserializeOwned + 'static>(&mut self) {
        let decode = |bytes: &[u8]| decode_value(bytes).map(|Json::<S>(state)| Box::new(state) as AnyState);
        let any_json = StateType::of::<Json<KeptState>>();
        self.current = Some(StateType { id: TypeId::of::<S>(), name: type_name::<S>(), decode, ..any_json });
        self.find_unknown_fields = Some(UnknownFields::of::<S>);
    }

    /// Gives the state of `keep_state` its `KIND`, and returns the format in which it is written.
    pub(crate) fn set_kept_kind(&mut self, kind: &'static str) -> Format {
        if let Some(current) = &mut self.current {
            current.kind = kind;
        }

        // Stores compare these bytes, so all versions must have the same.
        let description = Bytes::copy_from_slice(baseline_description(&MessageType::of::<Json<KeptState>>()));
        Format { kind: kind.into(), description }
    }

    pub(crate) fn add_migration<Old: PeerMessage, New: 'static>(
        &mut self,
        convert: impl Fn(Old) -> New + 'static,
    ) {
        let convert = Box::new(move |state: AnyState| {
            let old = state.downcast::<Old>().ok()?;
            let new: AnyState = Box::new(convert(*old));
            Some(new)
        });
        self.migrations.push(Migration { from: StateType::of::<Old>(), to: TypeId::of::<New>(), convert });
    }

    /// Returns the fields of a `stored` text that the current type does not know.
    pub(crate) fn unknown_fields(&self, stored: &[u8]) -> Option<UnknownFields> {
        self.find_unknown_fields?(stored)
    }

    fn is_current(&self, id: TypeId) -> bool {
        self.current.as_ref().is_some_and(|current| current.id == id)
    }

    /// Returns the next migration for a state of the type `id`. The current type needs none.
    fn migration_from(&self, id: TypeId) -> Option<&Migration> {
        if self.is_current(id) {
            return None;
        }
        self.migrations.iter().find(|migration| migration.from.id == id)
    }

    /// Returns the chain of migrations that starts at the type `id`. A cyclic chain is truncated.
    fn migration_chain(&self, id: TypeId) -> impl Iterator<Item = &Migration> {
        let first = self.migration_from(id);
        let chain = std::iter::successors(first, |previous| self.migration_from(previous.to));
        chain.take(self.migrations.len())
    }

    /// Checks that each older state type can be converted to the current state type.
    pub(crate) fn validate(&self) -> Result<(), ServicesError> {
        for Migration { from, .. } in &self.migrations {
            let reaches_current =
                self.migration_chain(from.id).any(|migration| self.is_current(migration.to));
            if !reaches_current {
                return Err(ServicesError::Migration { from: from.name });
            }
        }
        Ok(())
    }

    /// Checks that the current type can read the bytes that it has written.
    pub(crate) fn read_back(&self, bytes: &[u8]) -> Result<(), String> {
        let Some(current) = &self.current else { return Ok(()) };
        (current.decode)(bytes).map(drop).map_err(|why| {
            format!(
                "{} cannot read what it has written: {why}; a field that may be omitted needs a `default`",
                current.name
            )
        })
    }

    /// Checks that a state can be decoded. If not, the error describes the type mismatch.
    pub(crate) fn check(&self, state: &SavedState) -> Result<(), String> {
        if !state.is_placeholder() {
            self.decode(state)?;
        }
        Ok(())
    }

    /// Decodes a state, and converts it to the current state type. Returns `None` for a
    /// placeholder.
    pub(crate) fn read(&self, state: &SavedState) -> Result<Option<DecodedState>, String> {
        if state.is_placeholder() {
            return Ok(None);
        }

        let (saved_type, mut value) = self.decode(state)?;
        for migration in self.migration_chain(saved_type) {
            let Some(converted) = (migration.convert)(value) else { return Ok(None) };
            value = converted;
        }
        Ok(Some(DecodedState { value, is_migrated: !self.is_current(saved_type) }))
    }

    /// Decodes a state as the first type that can read it, and returns that type with the value.
    fn decode(&self, state: &SavedState) -> Result<(TypeId, AnyState), String> {
        let mut last_mismatch = None;
        for candidate in self.candidates_for(state) {
            match candidate.check_and_decode(state) {
                Ok(value) => return Ok((candidate.id, value)),
                Err(why) => last_mismatch = Some(format!("it does not match {}: {why}", candidate.name)),
            }
        }

        Err(last_mismatch.unwrap_or_else(|| {
            format!("neither `keep_state` nor `migrate_from` accepts the KIND {:?}", state.kind)
        }))
    }

    /// Returns the types that have the `KIND` of a state, the most likely first.
    ///
    /// A type with an identical description is the most likely. Otherwise the writer is probably an older
    /// release, so the older types come before the current type.
    fn candidates_for(&self, state: &SavedState) -> impl Iterator<Item = &StateType> {
        let older_types = self.migrations.iter().map(|migration| &migration.from);
        let same_kind = older_types.chain(&self.current).filter(|known| known.kind == &*state.kind);

        let identical = same_kind.clone().filter(|known| known.has_written(state));
        let different = same_kind.filter(|known| !known.has_written(state));
        identical.chain(different)
    }
}
