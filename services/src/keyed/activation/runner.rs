//! Starts the tasks of a host's actors, on the host's thread or on worker threads.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use futures_util::future::LocalBoxFuture;

use super::workers::Workers;
use super::{Activation, Body, Ending};
use crate::keyed::clock::{self, Reading};

thread_local! {
    /// The time that the host has just read, while the host polls a task directly.
    static HOST_TIME: Cell<Option<Reading>> = const { Cell::new(None) };
}

/// Returns the time at the start of an actor's poll, and reuses the host's clock reading if there is one. Call this
/// before any code of the application.
pub(super) fn poll_time() -> Reading {
    HOST_TIME.take().unwrap_or_else(clock::read)
}

/// Creates the future that runs one instance (activation) of a keyed actor or singleton.
pub(crate) type NewBody = Box<dyn Fn(Arc<Activation>) -> Body>;

/// Determines where the actors of a host run.
pub(crate) enum Runner {
    Local(NewBody),
    Threads(Workers),
}

impl Runner {
    /// Starts the task of an activation. Returns the task if it runs on this thread.
    pub(crate) fn start(&self, activation: Arc<Activation>, report: EndReport) -> Option<LocalTask> {
        match self {
            Self::Local(new_body) => {
                let body = new_body(activation.clone());
                let run = activation.run(body);
                let run_and_report = Box::pin(async move { report.send(run.await) });
                Some(LocalTask::spawn(run_and_report))
            }
            Self::Threads(workers) => {
                workers.start(activation, report);
                None
            }
        }
    }

    /// Returns whether every thread of the actors has made progress since this function last returned true.
    pub(crate) fn check_threads(&self) -> bool {
        match self {
            Self::Local(_) => true,
            Self::Threads(workers) => workers.check_pings(),
        }
    }
}

/// Tells the host how an activation has ended, even if the activation's thread stops first.
pub(crate) struct EndReport {
    /// `None` once the report has been sent.
    send: Option<Box<dyn FnOnce(Ending) + Send>>,
}

impl EndReport {
    pub(crate) fn new(send: impl FnOnce(Ending) + Send + 'static) -> Self {
        Self { send: Some(Box::new(send)) }
    }

    pub(crate) fn send(mut self, ending: Ending) {
        if let Some(send) = self.send.take() {
            send(ending);
        }
    }
}

impl Drop for EndReport {
    fn drop(&mut self) {
        if let Some(send) = self.send.take() {
            send(Ending::Panicked("the actor's thread has stopped".into()));
        }
    }
}

/// A task on the host's thread that the host can also poll directly. An actor can then respond to a request
/// without two task switches.
#[derive(Clone)]
pub(crate) struct LocalTask {
    state: Rc<RefCell<TaskState>>,
}

struct TaskState {
    /// `None` once the future has completed.
    future: Option<LocalBoxFuture<'static, ()>>,
    /// The waker of the spawned task, once that task has run.
    waker: Option<Waker>,
}

impl LocalTask {
    fn spawn(future: LocalBoxFuture<'static, ()>) -> Self {
        let state = Rc::new(RefCell::new(TaskState { future: Some(future), waker: None }));
        let task = Self { state: state.clone() };

        #[expect(clippy::disallowed_methods, reason = "an activation catches the panics of its actor")]
        actix::spawn(poll_fn(move |cx| {
            let TaskState { future, waker } = &mut *state.borrow_mut();
            if waker.is_none() {
                *waker = Some(cx.waker().clone());
            }
            poll_fused(future, cx)
        }));
        task
    }

    /// Polls the task now, as if it had been woken. A task that has not run yet is already scheduled.
    pub(crate) fn poll_now(&self, now: Reading) {
        let mut state = self.state.borrow_mut();
        let TaskState { future, waker: Some(waker) } = &mut *state else { return };

        HOST_TIME.set(Some(now));
        let polled = poll_fused(future, &mut Context::from_waker(waker));
        // A task whose actor has ended does not take the time, and the next actor must not check its lease with it.
        HOST_TIME.set(None);

        // The spawned task must run once more to complete.
        if polled.is_ready() {
            waker.wake_by_ref();
        }
    }
}

/// Polls a future, and drops it when it completes. Is ready if the future has already completed.
fn poll_fused(future: &mut Option<LocalBoxFuture<'static, ()>>, cx: &mut Context<'_>) -> Poll<()> {
    if let Some(running) = future {
        ready!(running.as_mut().poll(cx));
    }
    *future = None;
    Poll::Ready(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn time_of_the_host_does_not_outlast_its_poll() {
        let ended = TaskState { future: None, waker: Some(Waker::noop().clone()) };
        let before = clock::read();
        LocalTask { state: Rc::new(RefCell::new(ended)) }.poll_now(before);

        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(poll_time().lease > before.lease);
    }
}
