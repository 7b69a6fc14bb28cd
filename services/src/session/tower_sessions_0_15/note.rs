//! Carries the result of a load from one task to another, inside the framework's record.
//!
//! `tower-sessions` loads a session at its first access, which can be in a spawned task. The store cannot tell which
//! request that task works for. However, the request's own task later saves the same record, and then finds the note.

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use tower_sessions_core::session::{Id as SessionId, Record};

use crate::session::lookup::Status;
use crate::session::other_tasks::TaskId;
use crate::session::record;
use crate::session::state::State;

/// The field of the record that holds the note. Its name is random, so that a client cannot forge a note if the
/// application lets it choose the name of a field.
static FIELD: LazyLock<String> = LazyLock::new(|| format!("$memberlist-{}", SessionId::default()));

#[derive(Serialize, Deserialize)]
pub(super) struct Note {
    pub(super) status: Status,
    /// The stored record, if the session was valid.
    pub(super) base: Option<record::Record>,
    /// The task that has loaded the session.
    pub(super) task: Option<TaskId>,
}

impl Note {
    pub(super) fn of(record: &Record) -> Option<Self> {
        let value = record.data.get(&*FIELD)?;
        Self::deserialize(value).ok()
    }

    pub(super) fn attach_to(&self, record: &mut Record) {
        if let Ok(note) = serde_json::to_value(self) {
            record.data.insert(FIELD.clone(), note);
        }
    }

    pub(super) fn remove_from(record: &mut Record) {
        record.data.remove(&*FIELD);
    }
}

/// Returns the application's fields. They are sorted, because their order in the record is random, and a `State` may
/// preserve it.
pub(super) fn state_of(record: &Record) -> State {
    let fields = record.data.iter().filter(|(field, _)| **field != *FIELD);
    let mut state: State = fields.map(|(field, value)| (field.clone(), value.clone())).collect();
    state.sort_keys();
    state
}
