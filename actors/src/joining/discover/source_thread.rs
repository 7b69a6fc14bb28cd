//! Runs a seed source on a dedicated thread, because the source is application code that may block or panic.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::{Discover, Seeds};
use crate::runtime::ThreadError;
use crate::runtime::user_thread::{ResultSender, UserThread};
use crate::supervisor::{CatchPanic, catch};

/// Maximum number of threads that run a seed source's blocking calls, such as file reads.
const MAX_BLOCKING_THREADS: usize = 4;

pub(super) type SourceResult = Result<Vec<String>, ThreadError>;

/// A handle to a source's thread. Dropping the handle cancels the query in flight and stops the thread.
pub(super) struct SourceThread {
    thread: UserThread<SourceRuntime>,
}

impl SourceThread {
    pub(super) fn start(source: Box<dyn Discover>) -> io::Result<Self> {
        let runtime =
            Builder::new_current_thread().enable_all().max_blocking_threads(MAX_BLOCKING_THREADS).build()?;
        let state = SourceRuntime { source: Some(source), runtime: Some(runtime) };
        let thread = UserThread::start("seeds", state)?;
        Ok(Self { thread })
    }

    /// Queries the source for its seeds.
    pub(super) async fn query(&self, time_limit: Duration) -> SourceResult {
        self.thread.run(move |state, sender| state.query(time_limit, sender)).await
    }
}

/// The state of a source's thread. The fields are `None` only while the state is being dropped.
struct SourceRuntime {
    source: Option<Box<dyn Discover>>,
    runtime: Option<Runtime>,
}

impl SourceRuntime {
    /// Blocks until the source responds, the query times out, or the node stops waiting for the result.
    fn query(&mut self, time_limit: Duration, sender: &mut ResultSender<Vec<String>>) -> SourceResult {
        let source = self.source.as_deref_mut().ok_or(ThreadError::Gone)?;
        let runtime = self.runtime.as_ref().ok_or(ThreadError::Gone)?;

        runtime.block_on(async {
            tokio::select! {
                biased;
                () = sender.closed() => Err(ThreadError::Gone),
                response = timeout(time_limit, call_source(source)) => {
                    response.unwrap_or(Err(ThreadError::Late(time_limit)))
                }
            }
        })
    }
}

impl Drop for SourceRuntime {
    fn drop(&mut self) {
        // The source's destructor is application code too, and may panic.
        let source = self.source.take();
        let _ = catch(|| drop(source));

        // Do not wait for blocking calls, which may hang.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Calls the source, and catches the panics in creating, polling and dropping its future.
async fn call_source(source: &mut dyn Discover) -> SourceResult {
    let future = catch(|| source.seeds()).map_err(ThreadError::Panicked)?;
    let future = CatchDropPanic { future: Some(future) };
    let response = pin!(CatchPanic(future)).await.map_err(ThreadError::Panicked)?;
    response.map_err(ThreadError::from)
}

/// A wrapper around the future that an application's seed source returned. The wrapper catches panics in the
/// future's destructor.
struct CatchDropPanic<'a> {
    /// This is `None` only while the wrapper is being dropped.
    future: Option<Seeds<'a>>,
}

impl Future for CatchDropPanic<'_> {
    type Output = io::Result<Vec<String>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.future {
            Some(future) => future.as_mut().poll(cx),
            None => Poll::Pending,
        }
    }
}

impl Drop for CatchDropPanic<'_> {
    fn drop(&mut self) {
        let future = self.future.take();
        let _ = catch(|| drop(future));
    }
}
