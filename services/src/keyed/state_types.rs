//! The state types that a host can restore: the type of `keep_state` or `hand_over`, and older types with their migrations.

use std::any::{Any, TypeId, type_name};

use actix::Message;
use actix_memberlist::internal::{decode_value, unknown_fields};
use actix_memberlist::{Json, MessageType, PeerMessage, from_bytes};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::saved_state::{Format, HandedState};
use crate::registry::error::ServicesError;

/// A placeholder for the state of an actor that has no state to hand off. It is sent when `resume_after_move`
/// is enabled without `hand_over`. It carries no data, and only tells the new host which key to restart.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.resume/1")]
pub(crate) struct KeyOnly;

/// Stands for any state of `keep_state`. `Json` has the same description whatever it contains.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.state/1")]
pub(crate) struct KeptState;

type ListFields = fn(&[u8]) -> Vec<String>;
type AnyState = Box<dyn Any>;

pub(crate) struct ReadState {
    pub(crate) value: AnyState,
    pub(crate) is_migrated: bool,
}

struct StateType {
    id: TypeId,
    kind: &'static str,
    name: &'static str,
    described: MessageType,
    decode: fn(&[u8]) -> Result<AnyState, String>,
}

impl StateType {
    fn of<S: PeerMessage>() -> Self {
        let decode = |bytes: &[u8]| from_bytes::<S>(bytes).map(|state| Box::new(state) as AnyState);
        let described = MessageType::of::<S>();
        Self { id: TypeId::of::<S>(), kind: S::KIND, name: described.name(), described, decode }
    }
}

struct Migration {
    from: StateType,
    to: TypeId,
    convert: Box<dyn Fn(AnyState) -> Option<AnyState>>,
}

#[derive(Default)]
pub(crate) struct StateTypes {
    current: Option<StateType>,
    migrations: Vec<Migration>,
    ignored_fields: Option<ListFields>,
}

impl StateTypes {
    pub(crate) fn set_current<S: PeerMessage>(&mut self) {
        self.current = Some(StateType::of::<S>());
    }

    pub(crate) fn set_kept<S: DeserializeOwned + 'static>(&mut self) {
        let decode = |bytes: &[u8]| decode_value(bytes).map(|Json::<S>(state)| Box::new(state) as AnyState);
        self.ignored_fields = Some(unknown_fields::<S>);
        let id = TypeId::of::<S>();
        let name = type_name::<S>();
        self.current = Some(StateType { id, name, decode, ..StateType::of::<Json<KeptState>>() });
    }

    /// Gives the state of `keep_state` its `KIND`, and returns the format in which it is written.
    pub(crate) fn kept_format(&mut self, kind: &'static str) -> Format {
        self.current.iter_mut().for_each(|current| current.kind = kind);
        let description = Bytes::copy_from_slice(MessageType::of::<Json<KeptState>>().description());
        Format { kind: kind.into(), description }
    }

    pub(crate) fn add_migration<Old: PeerMessage, New: 'static>(
        &mut self,
        convert: impl Fn(Old) -> New + 'static,
    ) {
        let convert =
            Box::new(move |old: AnyState| Some(Box::new(convert(*old.downcast().ok()?)) as AnyState));
        self.migrations.push(Migration { from: StateType::of::<Old>(), to: TypeId::of::<New>(), convert });
    }

    /// Returns the fields that a kept state has in its `stored` text, but no longer in the text of the `restored` actor.
    pub(crate) fn dropped_fields(&self, stored: &[u8], restored: &[u8]) -> Vec<String> {
        let Some(ignored_fields) = self.ignored_fields else { return Vec::new() };
        let mut fields = ignored_fields(stored);
        if !fields.is_empty() {
            // A type can write fields that it never reads.
            let written = ignored_fields(restored);
            fields.retain(|field| !written.contains(field));
        }
        fields
    }

    pub(crate) fn has_state(&self) -> bool {
        self.current.is_some()
    }

    fn is_current(&self, id: TypeId) -> bool {
        self.current.as_ref().is_some_and(|current| current.id == id)
    }

    /// Returns the chain of migrations that starts at the type `id`. A cyclic chain is truncated.
    fn chain(&self, id: TypeId) -> impl Iterator<Item = &Migration> {
        let next = |id| self.migrations.iter().find(|step| step.from.id == id && !self.is_current(id));
        std::iter::successors(next(id), move |step| next(step.to)).take(self.migrations.len())
    }

    /// Checks that each older state type can be converted to the current state type.
    pub(crate) fn validate(&self) -> Result<(), ServicesError> {
        let leads_to_current = |from: &StateType| self.chain(from.id).any(|step| self.is_current(step.to));
        let broken = self.migrations.iter().map(|step| &step.from).find(|from| !leads_to_current(from));
        broken.map_or(Ok(()), |from| Err(ServicesError::Migration { from: from.name }))
    }

    /// Checks that a handed-off actor state can be decoded. If not, the error describes the type mismatch.
    pub(crate) fn check(&self, state: &HandedState) -> Result<(), String> {
        if *state.kind == *KeyOnly::KIND { Ok(()) } else { self.decode(state).map(drop) }
    }

    /// Decodes a handed-off actor state, and converts it to the current state type. Returns `None` for a
    /// placeholder.
    pub(crate) fn read(&self, state: &HandedState) -> Result<Option<ReadState>, String> {
        if *state.kind == *KeyOnly::KIND {
            return Ok(None);
        }
        let (id, value) = self.decode(state)?;
        let value = self.chain(id).try_fold(value, |value, step| (step.convert)(value));
        Ok(value.map(|value| ReadState { value, is_migrated: !self.is_current(id) }))
    }

    fn decode(&self, state: &HandedState) -> Result<(TypeId, AnyState), String> {
        // Several types may share a KIND. Unless the description identifies one, the writer is probably an
        // older release.
        let all = self.migrations.iter().map(|step| &step.from).chain(&self.current);
        let of_kind = all.filter(|known| known.kind == &*state.kind);
        let is_identical = |known: &&StateType| known.described.description() == state.description;
        let mut error = None;
        for known in of_kind.clone().filter(is_identical).chain(of_kind.filter(|known| !is_identical(known)))
        {
            match known
                .described
                .check_written_as(&state.description)
                .and_then(|()| (known.decode)(&state.bytes))
            {
                Ok(value) => return Ok((known.id, value)),
                Err(why) => error = Some(format!("it does not match {}: {why}", known.name)),
            }
        }
        Err(error.unwrap_or_else(|| {
            format!("no `keep_state`, `hand_over` or `migrate_from` accepts the KIND {:?}", state.kind)
        }))
    }
}
