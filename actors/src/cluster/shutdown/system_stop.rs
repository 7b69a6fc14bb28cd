//! Keeps actix-web from stopping the application's actix system before the node has left.
//!
//! After a stop by `HttpServer::shutdown_signal`, the server's future stops the current system, and with it every
//! arbiter. Keyed actors and singletons on those arbiters could then not be handed off. The future is therefore polled with
//! a stand-in as its current system, and `GracefulShutdown::run` stops the real system after the leave.

use std::any::type_name;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::mpsc;
use std::thread::JoinHandle;

use actix_rt::System;
use tokio::runtime::Builder;
use tokio::task::yield_now;

use crate::cluster::Cluster;

/// The exit code of a stand-in that the server has not stopped.
const NOT_STOPPED_BY_SERVER: i32 = -1;

/// Holds back a stop of the application's system until this value is dropped.
pub(super) struct DeferredStop {
    /// The application's real system.
    application: System,
    /// An empty system, which the server stops instead of the real one.
    stand_in: System,
    /// The thread of the stand-in, which returns the first exit code that it gets. If this is `None`, the real system
    /// is never stopped.
    thread: Option<JoinHandle<io::Result<i32>>>,
}

impl DeferredStop {
    /// Returns `None` unless `S` is the server of actix-web. Any other future may run application code, which needs
    /// the real system to find its system services.
    ///
    /// The type is recognized by its name, because an application can pass the server to `run` without the feature
    /// `actix-web`. A wrong guess would only lose this protection, and a test pins the name.
    pub(super) fn for_server<S>() -> Option<Self> {
        let is_actix_web = type_name::<S>().starts_with("actix_server::");
        if is_actix_web { Self::of_current_system() } else { None }
    }

    /// Returns a value that never stops the real system, because other nodes in the process may still need it.
    #[cfg(feature = "actix-web")]
    pub(super) fn forever() -> Option<Self> {
        let mut deferred = Self::of_current_system()?;
        // `drop` passes a stop on to the real system only if it can get the exit code from this thread.
        deferred.thread = None;
        Some(deferred)
    }

    fn of_current_system() -> Option<Self> {
        let application = System::try_current()?;
        match Self::new(application) {
            Ok(deferred) => Some(deferred),
            Err(error) => {
                tracing::warn!(%error, "cannot keep the arbiters running for the leave");
                None
            }
        }
    }

    /// Starts the stand-in on a thread of its own, and waits until it exists.
    fn new(application: System) -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new().name("stand-in system".to_owned()).spawn(move || {
            let runtime = Builder::new_current_thread().build()?;
            let runner = System::with_tokio_rt(move || runtime);
            let _ = sender.send(System::current());
            runner.run_with_code()
        })?;

        let stand_in = receiver.recv().map_err(io::Error::other)?;
        Ok(Self { application, stand_in, thread: Some(thread) })
    }

    /// Runs `server` to its end, with the stand-in as the current system.
    pub(super) async fn finish<S: Future>(&self, mut server: Pin<&mut S>) -> S::Output {
        poll_fn(|cx| {
            let _restore = RestoreSystem { system: &self.application };
            System::set_current(self.stand_in.clone());
            server.as_mut().poll(cx)
        })
        .await
    }
}

impl Drop for DeferredStop {
    fn drop(&mut self) {
        // Stop the stand-in in any case, so that its thread exits. Only the first stop counts, so the exit code reveals
        // whether the server has stopped it before. Only then is the real system stopped.
        self.stand_in.stop_with_code(NOT_STOPPED_BY_SERVER);

        let Some(thread) = self.thread.take() else { return };
        let Ok(Ok(exit_code)) = thread.join() else { return };
        if exit_code != NOT_STOPPED_BY_SERVER {
            self.application.stop_with_code(exit_code);
        }
    }
}

/// A guard that makes `system` the current system again, even if the server panics.
struct RestoreSystem<'a> {
    system: &'a System,
}

impl Drop for RestoreSystem<'_> {
    fn drop(&mut self) {
        System::set_current(self.system.clone());
    }
}

/// Logs a warning if the application's system has stopped too early. Call this right after the leave.
pub(super) async fn warn_if_system_has_stopped(cluster: &Cluster) {
    let Some(system) = System::try_current() else { return };

    // A stop passes through the system's task and then the arbiter's task, and a quick leave may not have yielded.
    yield_now().await;
    yield_now().await;

    // Only a running arbiter accepts a task.
    let is_running = system.arbiter().spawn(async {});
    if !is_running {
        tracing::warn!(
            node = %cluster.view().local().name(),
            "the actix system stopped before the node had left, which ended the jobs and actors on its arbiters; \
             run actix-web with GracefulShutdown::serve_actix or serve_actix_servers"
        );
    }
}
