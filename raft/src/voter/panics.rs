//! Turns a panic in any task of a session into a failure of that session, after which the voter is restarted.

use std::any::Any;
use std::panic::{AssertUnwindSafe, resume_unwind};

use futures_util::FutureExt;
use tokio::sync::watch;

tokio::task_local! {
    /// Task-local and not thread-local, because tests run several voters on one thread.
    static SESSION: TaskPanics;
}

/// The first panic among the tasks that openraft has spawned for one session. openraft itself notices only some of them.
#[derive(Clone, Default)]
pub(super) struct TaskPanics(watch::Sender<Option<String>>);

impl TaskPanics {
    /// Runs a future. The tasks that it spawns, and those that they spawn, report their panics here.
    pub(super) async fn scope<T>(&self, future: impl Future<Output = T>) -> T {
        SESSION.scope(self.clone(), future).await
    }

    /// Waits for a panic, and returns its description.
    pub(super) async fn first(&self) -> String {
        let mut panics = self.0.subscribe();
        let first = panics.wait_for(Option::is_some).await;
        first.ok().and_then(|first| first.clone()).unwrap_or_default()
    }
}

/// Wraps a task that is about to be spawned, so that it reports its panic to the current task's session.
pub(super) fn reporting<T>(task: impl Future<Output = T>) -> impl Future<Output = T> {
    let (panics, task) = (SESSION.try_with(Clone::clone).unwrap_or_default(), Box::pin(task));
    SESSION.scope(panics.clone(), async move {
        AssertUnwindSafe(task).catch_unwind().await.unwrap_or_else(|panic| {
            panics.0.send_modify(|first| _ = first.get_or_insert_with(|| describe(&*panic)));
            resume_unwind(panic)
        })
    })
}

/// Runs a future, and returns the description of its panic as an error.
pub(super) async fn catch<T>(future: impl Future<Output = T>) -> Result<T, String> {
    AssertUnwindSafe(future).catch_unwind().await.map_err(|panic| describe(&*panic))
}

/// Describes a panic. Only a constant message is included, because a formatted message may quote a command
/// and failures are reported to other nodes.
fn describe(panic: &(dyn Any + Send)) -> String {
    match panic.downcast_ref::<&str>() {
        Some(message) => format!("a task of the voter panicked: {message}"),
        None => "a task of the voter panicked; the panic hook has printed the message".to_owned(),
    }
}
