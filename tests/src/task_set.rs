//! The program on one node, which a test can stop and kill together with that node.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

use crate::campaign::spawn;
use futures_util::future::LocalBoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, LocalSet};

/// A set of tasks of its own: all that they spawn, actors too, belongs to it.
pub struct TaskSet {
    tasks: mpsc::UnboundedSender<LocalBoxFuture<'static, ()>>,
    is_stopped: Rc<Cell<bool>>,
    waker: Rc<RefCell<Waker>>,
    set: JoinHandle<()>,
}

impl TaskSet {
    pub fn start() -> Self {
        let (tasks, mut new) = mpsc::unbounded_channel();
        let (is_stopped, waker) = (Rc::new(Cell::new(false)), Rc::new(RefCell::new(Waker::noop().clone())));
        let gate = (is_stopped.clone(), waker.clone());
        let set = spawn(async move {
            let set = LocalSet::new();
            let mut run = pin!(set.run_until(async {
                while let Some(task) = new.recv().await {
                    spawn(task);
                }
            }));
            poll_fn(|cx| {
                gate.1.borrow_mut().clone_from(cx.waker());
                if gate.0.get() { Poll::Pending } else { run.as_mut().poll(cx) }
            })
            .await;
        });
        Self { tasks, is_stopped, waker, set }
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let _ = self.tasks.send(Box::pin(task));
    }

    /// Runs a task in the program, and returns its result.
    pub async fn run<T: 'static>(&self, task: impl Future<Output = T> + 'static) -> T {
        let (sender, result) = oneshot::channel();
        self.spawn(async { _ = sender.send(task.await) });
        result.await.expect("the program runs")
    }

    pub fn set_stopped(&self, is_stopped: bool) {
        self.is_stopped.set(is_stopped);
        self.waker.borrow().wake_by_ref();
    }

    pub fn kill(&self) {
        self.set.abort();
    }
}
