//! The schemas stored in a voter's file. A file written by 0.1.2 has no schemas, and they are added when it
//! is opened.

use bytes::Bytes;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::codec::Codec;
use super::disk::Contents;
use crate::schemas::Part;

/// The types of the commands in the log, and of the state in the snapshot.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct StoredTypes {
    command: Bytes,
    state: Bytes,
}

/// Checks that this application decodes the file's values correctly, and returns the schemas to store if they
/// have changed. A type may change freely if the file contains no value of that type. The error message is
/// appended to "the voter's file".
pub(super) fn check(contents: &Contents, codec: &Codec) -> Result<Option<StoredTypes>, String> {
    let schemas = (codec.schemas)();
    let mut own =
        StoredTypes { command: schemas.description(Part::Command), state: schemas.description(Part::State) };
    let Some(stored) = &contents.types else { return Ok(Some(own)) };
    let compare = |part, description| {
        schemas.check(part, Some(description)).map_err(|difference| {
            format!("was written with an incompatible {part} type: {difference}; restore the previous type")
        })
    };
    let commands = || {
        contents.entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(command) => Some(&command.0),
            _ => None,
        })
    };
    if own.command != stored.command && commands().next().is_some() {
        compare(Part::Command, &stored.command)?;
        // After a rollback, the log may hold a variant that this type lacks. Only the stored description keeps a later
        // release from reading it as another variant.
        if commands().any(|command| (codec.check_command)(command).is_err()) {
            own.command = stored.command.clone();
        }
    }
    if contents.snapshot.is_some() {
        compare(Part::State, &stored.state)?;
    }
    Ok(Some(own).filter(|own| own != stored))
}
