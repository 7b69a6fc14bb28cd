//! Schemas of the five types of a state machine. The encoding is positional, so without a schema check a
//! changed type could decode to a wrong value.

use std::fmt;
use std::marker::PhantomData;

use actix::Message;
use actix_memberlist::{MessageType, PeerMessage};
#[cfg(feature = "voter")]
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::state_machine::StateMachine;

/// Identifies one of the five types that a state machine uses. Their schemas are sent in the order of these
/// variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Command,
    Outcome,
    Query,
    Answer,
    State,
}

impl Part {
    pub(crate) const ALL: [Self; 5] = [Self::Command, Self::Outcome, Self::Query, Self::Answer, Self::State];
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Command => "command",
            Self::Outcome => "outcome",
            Self::Query => "query",
            Self::Answer => "answer",
            Self::State => "state",
        })
    }
}

/// The schemas of the five types that the application's state machine uses: command, outcome, query, answer
/// and state.
#[derive(Debug)]
pub(crate) struct Schemas([MessageType; Part::ALL.len()]);

impl Schemas {
    pub(crate) fn of<S: StateMachine>() -> Self {
        Self([
            MessageType::of::<Traced<S::Command>>(),
            MessageType::of::<Traced<S::Outcome>>(),
            MessageType::of::<Traced<S::Query>>(),
            MessageType::of::<Traced<S::Answer>>(),
            MessageType::of::<Traced<S>>(),
        ])
    }

    /// Returns the encoded schema of one type, as it is sent to other nodes and stored in a voter's file.
    #[cfg(feature = "voter")]
    pub(crate) fn description(&self, part: Part) -> Bytes {
        Bytes::copy_from_slice(self.0[part as usize].description())
    }

    /// Checks that this node can correctly decode values that were encoded with the schema `written_as`. If
    /// it cannot, the error names the incompatible field.
    ///
    /// The check is symmetric: swapping this node's schema and `written_as` gives the same result.
    pub(crate) fn check(&self, part: Part, written_as: &[u8]) -> Result<(), String> {
        self.0[part as usize].check_written_as(written_as)
    }
}

/// A wrapper that gives `T` a message schema without requiring `T` to be a message or `Send`. It is never
/// sent. A schema is built by tracing a type's `Deserialize`, so only that implementation forwards to `T`.
struct Traced<T>(PhantomData<fn() -> T>);

impl<T> Message for Traced<T> {
    type Result = ();
}

impl<T: DeserializeOwned + 'static> PeerMessage for Traced<T> {
    const KIND: &'static str = "traced";
}

impl<T> Serialize for Traced<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_unit()
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Traced<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(|_| Self(PhantomData))
    }
}
