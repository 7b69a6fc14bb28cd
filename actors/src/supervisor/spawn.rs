//! Spawns tasks on the current arbiter.

use actix_rt::System;

use super::panic::panics;
use crate::test_hooks::process::Process;

/// Returns whether the current thread can run actors. That needs an actix system, or tokio's `LocalSet`.
#[expect(clippy::disallowed_methods, reason = "the task is empty")]
pub fn can_run_actors() -> bool {
    if System::is_registered() {
        return true;
    }

    // tokio reveals the lack of a `LocalSet` only by a panic.
    let spawn_empty_task = || {
        actix_rt::spawn(async {});
    };
    !panics(spawn_empty_task)
}

/// Spawns a task as part of `process`. The task must catch its own panics. The supervisor spawns all of its
/// tasks through this function.
#[expect(clippy::disallowed_methods, reason = "the one place where supervised tasks are spawned")]
pub(super) fn spawn(process: &Process, task: impl Future<Output = ()> + 'static) {
    if can_run_actors() {
        actix_rt::spawn(process.run(task));
    } else {
        tracing::error!("cannot use a supervisor outside an actix system; use #[actix::main]");
    }
}
