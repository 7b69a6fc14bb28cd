//! Checks the schemas stored in a voter's file against the application's types. Files written by version
//! 0.1.2 have no schemas, so the current schemas are added when such a file is opened.

use bytes::Bytes;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::codec::Codec;
use super::disk::Contents;
use super::types::Command;
use crate::schemas::{Part, Schemas};

/// The schemas that are stored in a voter's file. They describe the commands in the log and the state in the
/// snapshot.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct StoredTypes {
    command: Bytes,
    state: Bytes,
}

/// Checks that the application's types are compatible with the values in the voter's file. A type may change
/// freely if the file contains no value of that type.
///
/// Returns the schemas to write to the file, or `None` if the stored schemas are unchanged. On failure, the
/// error string is worded to follow the prefix "the voter's file".
pub(super) fn check(contents: &Contents, codec: &Codec) -> Result<Option<StoredTypes>, String> {
    let schemas = (codec.schemas)();
    let mut current =
        StoredTypes { command: schemas.description(Part::Command), state: schemas.description(Part::State) };
    let Some(stored) = &contents.types else { return Ok(Some(current)) };

    let has_commands = commands(contents).next().is_some();
    if has_commands && current.command != stored.command {
        check_compatible(&schemas, Part::Command, &stored.command)?;
        // After a rollback, the log may contain an enum variant that the current command type lacks. Keep the
        // stored schema in that case, so that a later release cannot misread the variant as a different one.
        if commands(contents).any(|command| (codec.check_command)(command).is_err()) {
            current.command = stored.command.clone();
        }
    }
    if contents.snapshot.is_some() {
        check_compatible(&schemas, Part::State, &stored.state)?;
    }

    Ok((current != *stored).then_some(current))
}

fn check_compatible(schemas: &Schemas, part: Part, stored: &Bytes) -> Result<(), String> {
    schemas.check(part, stored).map_err(|difference| {
        format!("was written with an incompatible {part} type: {difference}; restore the previous type")
    })
}

/// Returns the encoded commands in the file's log.
fn commands(contents: &Contents) -> impl Iterator<Item = &Bytes> {
    contents.entries.iter().filter_map(|entry| match &entry.payload {
        EntryPayload::Normal(Command(bytes)) => Some(bytes),
        _ => None,
    })
}
