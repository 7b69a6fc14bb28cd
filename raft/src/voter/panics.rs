//! Detects panics in the tasks of an openraft instance, so that the voter can be restarted.

use std::any::Any;
use std::panic::{AssertUnwindSafe, resume_unwind};

use actix_memberlist::internal::panic_message;
use futures_util::FutureExt;
use tokio::sync::watch;

tokio::task_local! {
    /// The panic recorder of the current openraft instance. It is task-local instead of thread-local, because
    /// tests run several voters on one thread.
    static SESSION: TaskPanics;
}

/// Records the first panic in any task that one openraft instance has spawned. This is needed because
/// openraft notices only some of these panics itself.
#[derive(Clone, Default)]
pub(super) struct TaskPanics(watch::Sender<Option<String>>);

impl TaskPanics {
    /// Runs `future`. If a task that `future` spawns directly or indirectly panics, the panic is recorded in
    /// `self`.
    pub(super) async fn scope<T>(&self, future: impl Future<Output = T>) -> T {
        SESSION.scope(self.clone(), future).await
    }

    /// Waits for a panic, and returns its description.
    pub(super) async fn first(&self) -> String {
        let mut panics = self.0.subscribe();
        let first = panics.wait_for(Option::is_some).await;
        first.ok().and_then(|first| first.clone()).unwrap_or_default()
    }

    fn record(&self, panic: &(dyn Any + Send)) {
        self.0.send_modify(|first| {
            first.get_or_insert_with(|| describe(panic));
        });
    }
}

/// Wraps a task before it is spawned, so that a panic in it is recorded in the spawning task's `TaskPanics`.
pub(super) fn reporting<T>(task: impl Future<Output = T>) -> impl Future<Output = T> {
    let panics = SESSION.try_with(Clone::clone).unwrap_or_default();
    let task = Box::pin(task);

    // The new task inherits the recorder, so that the tasks which it spawns report to it too.
    SESSION.scope(panics.clone(), async move {
        AssertUnwindSafe(task).catch_unwind().await.unwrap_or_else(|panic| {
            panics.record(&*panic);
            resume_unwind(panic)
        })
    })
}

/// Runs a future. If it panics, returns a description of the panic as the error.
pub(super) async fn catch<T>(future: impl Future<Output = T>) -> Result<T, String> {
    AssertUnwindSafe(future).catch_unwind().await.map_err(|panic| describe(&*panic))
}

/// Returns a description of a panic.
///
/// The description is sent to other nodes, and a formatted panic message could contain application data. The
/// message is therefore included only if it is a string literal.
fn describe(panic: &(dyn Any + Send)) -> String {
    if panic.is::<&str>() {
        format!("a task of the voter panicked: {}", panic_message(panic))
    } else {
        "a task of the voter panicked; the panic hook has printed the message".to_owned()
    }
}
