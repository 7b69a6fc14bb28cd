//! Checks the schemas stored in a voter's file against the application's types. Files written by version
//! 0.1.2 have no schemas, so the current schemas are added when such a file is opened.

use bytes::Bytes;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::codec::Codec;
use super::disk::Contents;
use crate::schemas::Part;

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
        // After a rollback, the log may contain an enum variant that the current command type lacks. Keep the
        // stored schema in that case, so that a later release cannot misread the variant as a different one.
        if commands().any(|command| (codec.check_command)(command).is_err()) {
            own.command = stored.command.clone();
        }
    }
    if contents.snapshot.is_some() {
        compare(Part::State, &stored.state)?;
    }
    Ok(Some(own).filter(|own| own != stored))
}
