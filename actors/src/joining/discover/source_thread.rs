//! Runs a seed source on a dedicated thread, because the source is application code that may block or panic.

use std::io;
use std::pin::pin;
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
pub(super) struct SourceThread(UserThread<SourceRuntime>);

impl SourceThread {
    pub(super) fn start(source: Box<dyn Discover>) -> io::Result<Self> {
        let runtime =
            Builder::new_current_thread().enable_all().max_blocking_threads(MAX_BLOCKING_THREADS).build()?;
        let runtime = SourceRuntime { source: Some(source), runtime: Some(runtime) };
        UserThread::start("seeds", runtime).map(Self)
    }

    /// Queries the source, with `limit` as the timeout.
    pub(super) async fn ask(&self, limit: Duration) -> SourceResult {
        self.0.run(move |source, sender| source.ask(limit, sender)).await
    }
}

struct SourceRuntime {
    source: Option<Box<dyn Discover>>,
    runtime: Option<Runtime>,
}

impl SourceRuntime {
    fn ask(&mut self, limit: Duration, sender: &mut ResultSender<Vec<String>>) -> SourceResult {
        let (Some(source), Some(runtime)) = (&mut self.source, &self.runtime) else {
            return Err(ThreadError::Gone);
        };
        runtime.block_on(async {
            tokio::select! {
                biased;
                () = sender.closed() => Err(ThreadError::Gone),
                answer = timeout(limit, answer(&mut **source)) => answer.unwrap_or(Err(ThreadError::Late(limit))),
            }
        })
    }
}

impl Drop for SourceRuntime {
    fn drop(&mut self) {
        let source = self.source.take();
        let _ = catch(|| drop(source));
        // Do not wait for blocking calls, which may hang.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn answer(source: &mut dyn Discover) -> SourceResult {
    let seeds = catch(|| source.seeds()).map_err(ThreadError::Panicked)?;
    let answer = pin!(CatchPanic(Guarded(Some(seeds)))).await;
    Ok(answer.map_err(ThreadError::Panicked)??)
}

/// A wrapper around the future that an application's seed source returned. The wrapper catches panics in the
/// future's destructor.
struct Guarded<'a>(Option<Seeds<'a>>);

impl Future for Guarded<'_> {
    type Output = io::Result<Vec<String>>;

    fn poll(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Self::Output> {
        match &mut self.0 {
            Some(seeds) => seeds.as_mut().poll(cx),
            None => std::task::Poll::Pending,
        }
    }
}

impl Drop for Guarded<'_> {
    fn drop(&mut self) {
        let seeds = self.0.take();
        let _ = catch(|| drop(seeds));
    }
}
