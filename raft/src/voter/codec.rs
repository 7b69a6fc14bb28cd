//! Type-erases the application's state machine to bytes, so that the voter is compiled only once.

use std::panic::{AssertUnwindSafe, catch_unwind};

use actix_memberlist::internal::{check_later, encode_payload};
use bytes::Bytes;

use super::types::Outcome;
use crate::encoding::{decode, encode};
use crate::schemas::Schemas;
use crate::state_machine::StateMachine;

/// A type-erased state machine. Panics in application code are returned as errors.
pub(super) trait State: Send {
    fn apply(&mut self, command: &[u8]) -> Result<Outcome, String>;
    fn query(&self, query: &[u8]) -> Result<Bytes, String>;
    /// Encodes the state, and returns a check of the bytes that can run while the state changes.
    fn save(&self) -> Result<(Bytes, Verify), String>;
}

type Verify = Box<dyn FnOnce(&[u8]) -> Result<(), String>>;

impl<S: StateMachine> State for S {
    fn apply(&mut self, command: &[u8]) -> Result<Outcome, String> {
        guard(|| {
            let outcome = StateMachine::apply(self, decode(command)?);
            Ok(Outcome(encode(&outcome)))
        })
    }

    fn query(&self, query: &[u8]) -> Result<Bytes, String> {
        guard(|| {
            let response = StateMachine::query(self, decode(query)?);
            encode(&response)
        })
    }

    fn save(&self) -> Result<(Bytes, Verify), String> {
        guard(|| {
            let mut bytes = Vec::new();
            encode_payload(self, &mut bytes)?;
            let verify: Verify = Box::new(check_later(self));
            Ok((bytes.into(), verify))
        })
    }
}

/// Runs `work` and converts a panic into an error.
///
/// The panic message may quote a command, and errors are sent to other nodes. The error therefore omits the
/// message. The panic hook still receives it.
fn guard<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|_| "the state machine panicked")?
}

type Loaded = Result<Box<dyn State>, String>;

/// Type-erased functions that create, decode and describe the application's state machine. None of them needs
/// an instance of the state machine.
#[derive(Clone, Copy)]
pub(crate) struct Codec {
    /// Creates the default state.
    pub(super) initial: fn() -> Box<dyn State>,
    /// Decodes a state that `State::save` has encoded.
    pub(super) load: fn(&[u8]) -> Loaded,
    /// Checks that the bytes decode as a command.
    pub(super) check_command: fn(&[u8]) -> Result<(), String>,
    pub(super) schemas: fn() -> Schemas,
}

impl Codec {
    pub(crate) fn of<S: StateMachine>() -> Self {
        Self {
            initial: || Box::new(S::default()),
            load: |bytes| guard(|| Ok(Box::new(decode::<S>(bytes)?) as Box<dyn State>)),
            check_command: |bytes| guard(|| decode::<S::Command>(bytes).map(drop)),
            schemas: Schemas::of::<S>,
        }
    }

    /// Checks that the state machine's default value can be encoded and decoded again.
    pub(super) fn check_state(&self) -> Result<(), String> {
        let (encoded, verify) = (self.initial)().save()?;
        (self.load)(&encoded)?;
        verify(&encoded)
    }
}
