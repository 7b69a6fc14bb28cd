//! Dedicated threads for work that may block, hang or panic, such as application code and disk access.

use std::io;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::supervisor::catch;

/// The reason why a job on a dedicated thread produced no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ThreadError {
    #[error("{0}")]
    Failed(#[from] io::Error),
    #[error("timed out after {0:?}")]
    Late(Duration),
    #[error("panicked: {0}")]
    Panicked(String),
    #[error("worker thread has exited")]
    Gone,
}

/// The channel on which a job's result is sent. A job can also use the channel to check whether its result is
/// still awaited.
pub(crate) type ResultSender<R> = oneshot::Sender<Result<R, ThreadError>>;

type Job<T> = Box<dyn FnOnce(&mut T) + Send>;

/// A handle to a dedicated thread. The thread owns a value, such as a store or a seed source, and runs jobs
/// on that value. One job can be queued while another runs. When the handle is dropped, the thread finishes
/// its remaining jobs and then exits.
pub(crate) struct UserThread<T> {
    jobs: mpsc::Sender<Job<T>>,
}

impl<T: Send + 'static> UserThread<T> {
    pub(crate) fn start(name: &str, mut value: T) -> io::Result<Self> {
        let (jobs, mut job_receiver) = mpsc::channel::<Job<T>>(1);
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            while let Some(job) = job_receiver.blocking_recv() {
                job(&mut value);
            }
            // The value's `Drop` may be application code, and may panic.
            let _ = catch(|| drop(value));
        })?;
        Ok(Self { jobs })
    }

    /// Queues a job and waits for its result. Once queued, the job runs even if the returned future is
    /// dropped.
    pub(crate) async fn run<R: Send + 'static>(
        &self,
        job: impl FnOnce(&mut T, &mut ResultSender<R>) -> Result<R, ThreadError> + Send + 'static,
    ) -> Result<R, ThreadError> {
        let (mut sender, receiver) = oneshot::channel();
        let run_and_respond = move |value: &mut T| {
            let result = match catch(|| job(value, &mut sender)) {
                Ok(result) => result,
                Err(panic) => Err(ThreadError::Panicked(panic)),
            };
            let _ = sender.send(result);
        };

        self.jobs.send(Box::new(run_and_respond)).await.map_err(|_| ThreadError::Gone)?;
        receiver.await.unwrap_or(Err(ThreadError::Gone))
    }
}

/// Runs one job on a new thread, and waits for its result. The job continues even if the future is dropped.
pub(crate) async fn on_own_thread<R: Send + 'static>(
    name: &str,
    job: impl FnOnce() -> R + Send + 'static,
) -> Result<R, ThreadError> {
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let result = catch(job).map_err(ThreadError::Panicked);
        let _ = sender.send(result);
    })?;
    receiver.await.unwrap_or(Err(ThreadError::Gone))
}
