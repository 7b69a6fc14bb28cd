//! Timeouts for a node's callers and handlers. They work on executors without timers, and while the node's
//! thread is busy.
//!
//! Code on the node's thread uses the timers of the node's runtime. All other code uses the timers of one dedicated
//! thread, which all nodes of the process share.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::Poll;
use std::thread::ThreadId;
use std::{io, thread};

use memberlist_protocol::internal::lock;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;
use tokio::time::{Instant, Timeout, timeout_at};

use super::alarm::Alarm;
use crate::runtime::tasks::SendTask;

/// The alarm that the timer thread runs.
static ALARM: Alarm = Alarm::new();

/// The timers that enforce timeouts for code that calls a node's API from any thread.
pub(crate) struct Timers {
    node_thread: ThreadId,
    timer_runtime: Handle,
}

impl Timers {
    /// Creates the timers for the node that runs on the current thread.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { node_thread: super::thread::id(), timer_runtime: shared_runtime()? })
    }

    /// Wraps `future` in a timeout that expires at `deadline`.
    pub(crate) fn timeout_at<F: Future>(&self, deadline: Instant, future: F) -> Timeout<F> {
        // A timer belongs to the runtime in whose context it is created.
        let _context = if self.is_on_node() { None } else { Some(self.timer_runtime.enter()) };
        timeout_at(deadline, future)
    }

    /// Waits for a response until `deadline`. This is cheaper than [`timeout_at`](Self::timeout_at) if the response
    /// arrives long before that time, because such waits share one [`Alarm`] instead of creating a timer each.
    #[inline]
    pub(crate) async fn response_until<F: Future + Unpin>(
        &self,
        deadline: Instant,
        mut response: F,
    ) -> Option<F::Output> {
        if !self.is_on_node() {
            // Wait without a timer until the shared alarm rings, which may be before the deadline.
            let mut alarm = ALARM.wait(deadline);
            let response_before_alarm = poll_fn(|cx| match Pin::new(&mut response).poll(cx) {
                Poll::Ready(output) => Poll::Ready(Some(output)),
                Poll::Pending => alarm.poll(cx).map(|()| None),
            });
            if let Some(output) = response_before_alarm.await {
                return Some(output);
            }
        }

        // Either this is the node's thread, or the alarm has rung. The rest of the wait needs its own timer.
        self.timeout_at(deadline, response).await.ok()
    }

    /// Returns whether this is the node's thread, whose own clock must be used because a test may have paused it.
    #[inline]
    fn is_on_node(&self) -> bool {
        super::thread::id() == self.node_thread && Handle::try_current().is_ok()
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
    static SHARED_HANDLE: Mutex<Option<Handle>> = Mutex::new(None);

    let mut shared_handle = lock(&SHARED_HANDLE);
    if let Some(handle) = &*shared_handle {
        return Ok(handle.clone());
    }

    let runtime = Builder::new_current_thread().enable_time().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new().name("memberlist-timers".into()).spawn(move || runtime.block_on(ALARM.run()))?;

    *shared_handle = Some(handle.clone());
    Ok(handle)
}
