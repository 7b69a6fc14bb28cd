//! The tasks of one simulated process.
//!
//! The tasks run in a `LocalSet` of their own, which a single *driver* task polls. Pausing the driver therefore
//! pauses all of them, and aborting the driver drops all of them.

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

/// Decides whether the driver may poll the tasks.
struct Gate {
    is_paused: Cell<bool>,
    driver_waker: RefCell<Waker>,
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
        let (new_tasks, receiver) = mpsc::unbounded_channel();
        let driver_waker = RefCell::new(Waker::noop().clone());
        let gate = Rc::new(Gate { is_paused: Cell::new(false), driver_waker });
        let driver = actix_rt::spawn(Self::drive(receiver, gate.clone()));
        Self { new_tasks, gate, driver }
    }

    async fn drive(mut new_tasks: mpsc::UnboundedReceiver<LocalTask>, gate: Rc<Gate>) {
        let local_set = LocalSet::new();
        let spawn_new_tasks = async {
            while let Some(task) = new_tasks.recv().await {
                // This runs inside `local_set`, so the task is spawned there.
                actix_rt::spawn(task);
            }
        };
        let all_tasks = local_set.run_until(spawn_new_tasks);
        let mut all_tasks = pin!(replica_scope::enter(all_tasks));

        poll_fn(|cx| {
            gate.driver_waker.borrow_mut().clone_from(cx.waker());
            if gate.is_paused.get() { Poll::Pending } else { all_tasks.as_mut().poll(cx) }
        })
        .await;
    }

    /// Adds a task to the set. If [`kill`](Self::kill) has already been called, the task is dropped without
    /// running.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let _ = self.new_tasks.send(Box::pin(task));
    }

    /// Adds a task and waits for its result. Returns `None` if the task panics or the set is killed.
    pub async fn run<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.spawn(async {
            let output = task.await;
            let _ = sender.send(output);
        });
        receiver.await.ok()
    }

    /// Pauses or resumes all tasks.
    pub fn set_paused(&self, is_paused: bool) {
        self.gate.is_paused.set(is_paused);
        self.gate.driver_waker.borrow().wake_by_ref();
    }

    /// Drops all tasks without polling them again.
    pub fn kill(&self) {
        self.driver.abort();
    }
}
