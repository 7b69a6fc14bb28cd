//! Timeouts for a node's callers and handlers. They work on executors without timers, and while the node's
//! thread is busy.

use std::future::pending;
use std::sync::Mutex;
use std::thread::ThreadId;
use std::{io, thread};

use memberlist_protocol::internal::lock;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;
use tokio::time::{Instant, Timeout, timeout_at};

use crate::runtime::tasks::SendTask;

/// The timers that enforce timeouts for code that calls a node's API from any thread.
pub(crate) struct Timers {
    node: ThreadId,
    timer_runtime: Handle,
}

impl Timers {
    /// Creates the timers for the node that runs on the current thread.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { node: super::thread::id(), timer_runtime: shared_runtime()? })
    }

    /// Wraps `future` in a timeout that expires at `deadline`.
    pub(crate) fn timeout_at<F: Future>(&self, deadline: Instant, future: F) -> Timeout<F> {
        // On the node's thread, use that thread's clock, which a test may have paused.
        let is_node = super::thread::id() == self.node && Handle::try_current().is_ok();
        let _entered = (!is_node).then(|| self.timer_runtime.enter());
        timeout_at(deadline, future)
    }

    /// Runs a task on the shared timer thread. Dropping the returned `JoinSet` cancels the task. The task
    /// must never block.
    pub(crate) fn spawn(&self, task: SendTask) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(task, &self.timer_runtime);
        tasks
    }
}

/// Returns the runtime of the process-wide timer thread, starting the thread on first use. The thread never
/// exits, because timers panic after their runtime has shut down.
fn shared_runtime() -> io::Result<Handle> {
    static STARTED: Mutex<Option<Handle>> = Mutex::new(None);
    let mut shared_runtime = lock(&STARTED);
    if let Some(handle) = &*shared_runtime {
        return Ok(handle.clone());
    }
    let runtime = Builder::new_current_thread().enable_time().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new()
        .name("memberlist-timers".into())
        .spawn(move || runtime.block_on(pending::<()>()))?;
    Ok(shared_runtime.insert(handle).clone())
}
