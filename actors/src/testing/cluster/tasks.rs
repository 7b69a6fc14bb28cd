//! The tasks of one simulated process.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, LocalSet};

use crate::runtime::tasks::LocalTask;
use crate::test_hooks::replica_scope;

/// A set of tasks that a test can pause and kill together. If a task in the set spawns further tasks or
/// actors, they also belong to the set.
pub struct TaskSet {
    new_tasks: mpsc::UnboundedSender<LocalTask>,
    gate: Rc<Gate>,
    driver: JoinHandle<()>,
}

struct Gate {
    is_paused: Cell<bool>,
    waker: RefCell<Waker>,
}

impl fmt::Debug for TaskSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskSet").field("is_paused", &self.gate.is_paused.get()).finish_non_exhaustive()
    }
}

#[expect(clippy::disallowed_methods, reason = "application tasks are not supervised")]
impl TaskSet {
    /// Starts an empty set on the current arbiter.
    pub fn start() -> Self {
        let (new_tasks, mut receiver) = mpsc::unbounded_channel();
        let gate = Rc::new(Gate { is_paused: Cell::new(false), waker: RefCell::new(Waker::noop().clone()) });
        let driver_gate = gate.clone();
        let driver = actix_rt::spawn(async move {
            let set = LocalSet::new();
            let mut run = pin!(replica_scope::enter(set.run_until(async {
                while let Some(task) = receiver.recv().await {
                    actix_rt::spawn(task);
                }
            })));
            poll_fn(|cx| {
                driver_gate.waker.borrow_mut().clone_from(cx.waker());
                if driver_gate.is_paused.get() { Poll::Pending } else { run.as_mut().poll(cx) }
            })
            .await;
        });
        Self { new_tasks, gate, driver }
    }

    /// Adds a task to the set. If [`kill`](Self::kill) has already been called, the task is dropped without
    /// running.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let _ = self.new_tasks.send(Box::pin(task));
    }

    /// Adds a task and waits for its result. Returns `None` if the task panics or the set is killed.
    pub async fn run<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> Option<T> {
        let (sender, result) = oneshot::channel();
        self.spawn(async { _ = sender.send(task.await) });
        result.await.ok()
    }

    /// Pauses or resumes all tasks.
    pub fn set_paused(&self, is_paused: bool) {
        self.gate.is_paused.set(is_paused);
        self.gate.waker.borrow().wake_by_ref();
    }

    /// Drops all tasks without polling them again.
    pub fn kill(&self) {
        self.driver.abort();
    }
}
