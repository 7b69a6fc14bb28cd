//! Runs a job on another thread than that of its caller.
//!
//! The job is not spawned on the caller's runtime, because the scheduler must check before each poll that this replica
//! still owns the job.

use std::future::poll_fn;
use std::pin::pin;

use actix::ArbiterHandle;
use actix_memberlist::Stopped;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// The runtime in which a job was scheduled, if any.
pub(super) struct CallerRuntime {
    handle: Option<Handle>,
}

impl CallerRuntime {
    pub(super) fn current() -> Self {
        Self { handle: Handle::try_current().ok() }
    }

    /// Runs `job` on the current thread, with the timers, sockets and tasks of this runtime.
    pub(super) async fn run<T>(&self, job: impl Future<Output = T>) -> T {
        let mut job = pin!(job);
        poll_fn(|cx| {
            let _runtime_guard = self.handle.as_ref().map(Handle::enter);
            job.as_mut().poll(cx)
        })
        .await
    }
}

/// Calls `start` on `arbiter`, or on the current thread if there is no arbiter.
pub(super) async fn call_on<T: Send + 'static>(
    arbiter: Option<ArbiterHandle>,
    start: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Stopped> {
    let Some(arbiter) = arbiter else { return Ok(start()) };

    let (responder, response) = oneshot::channel();
    arbiter.spawn_fn(move || {
        let result = start();
        let _ = responder.send(result);
    });
    response.await.map_err(|_| Stopped)
}
