//! Time limits for callers of a node, and for handlers. They work under an executor without timers, and while the node's thread is busy.

use std::future::pending;
use std::sync::Mutex;
use std::thread::ThreadId;
use std::{io, thread};

use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;
use tokio::time::{Instant, Timeout, timeout_at};

use crate::runtime::tasks::SendTask;
use crate::supervisor::lock;

/// The timers for the callers of a node.
pub(crate) struct Timers {
    node: ThreadId,
    others: Handle,
}

impl Timers {
    /// The timers of the node that runs on this thread.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { node: thread::current().id(), others: started()? })
    }

    /// `future` with a time limit.
    pub(crate) fn timeout_at<F: Future>(&self, deadline: Instant, future: F) -> Timeout<F> {
        // On the node's thread its own clock applies, which a test may have paused.
        let is_node = thread::current().id() == self.node && Handle::try_current().is_ok();
        let _others = (!is_node).then(|| self.others.enter());
        timeout_at(deadline, future)
    }

    /// Runs a task on the timer thread until the result is dropped. It must never block.
    pub(crate) fn spawn(&self, task: SendTask) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(task, &self.others);
        tasks
    }
}

/// The runtime of the one timer thread of the process. It never ends, since timers panic once their runtime has ended.
fn started() -> io::Result<Handle> {
    static STARTED: Mutex<Option<Handle>> = Mutex::new(None);
    let mut started = lock(&STARTED);
    if let Some(handle) = &*started {
        return Ok(handle.clone());
    }
    let runtime = Builder::new_current_thread().enable_time().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new()
        .name("memberlist-timers".into())
        .spawn(move || runtime.block_on(pending::<()>()))?;
    Ok(started.insert(handle).clone())
}
