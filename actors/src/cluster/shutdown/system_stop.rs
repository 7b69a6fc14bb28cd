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
const UNUSED: i32 = -1;

/// Holds back a stop of the application's system until this value is dropped.
pub(super) struct DeferredStop {
    application: System,
    stand_in: System,
    /// The thread of the stand-in, which returns the first exit code that it gets. `None` discards that code.
    thread: Option<JoinHandle<io::Result<i32>>>,
}

impl DeferredStop {
    /// Returns `None` unless `S` is the server of actix-web. Any other future may run application code, which needs
    /// the real system to find its system services.
    ///
    /// The name of a type is only a guess. Released programs rely on it, because they pass their server to `run`.
    pub(super) fn for_server<S>() -> Option<Self> {
        if type_name::<S>().starts_with("actix_server::") { Self::of_current_system() } else { None }
    }

    /// Returns a value that never stops the real system, because other nodes in the process may still need it.
    #[cfg(feature = "actix-web")]
    pub(super) fn forever() -> Option<Self> {
        let mut deferred = Self::of_current_system()?;
        deferred.thread = None;
        Some(deferred)
    }

    fn of_current_system() -> Option<Self> {
        let application = System::try_current()?;
        let warn =
            |error: &io::Error| tracing::warn!(%error, "cannot keep the arbiters running for the leave");
        Self::new(application).inspect_err(warn).ok()
    }

    fn new(application: System) -> io::Result<Self> {
        let (report, started) = mpsc::channel();
        let thread = std::thread::Builder::new().name("stand-in system".to_owned()).spawn(move || {
            let runtime = Builder::new_current_thread().build()?;
            let runner = System::with_tokio_rt(move || runtime);
            drop(report.send(System::current()));
            runner.run_with_code()
        })?;
        Ok(Self { application, stand_in: started.recv().map_err(io::Error::other)?, thread: Some(thread) })
    }

    /// Runs `server` to its end, with the stand-in as the current system.
    pub(super) async fn finish<S: Future>(&self, mut server: Pin<&mut S>) -> S::Output {
        struct Restore<'a>(&'a System);
        impl Drop for Restore<'_> {
            fn drop(&mut self) {
                System::set_current(self.0.clone());
            }
        }
        poll_fn(|cx| {
            let _restore = Restore(&self.application);
            System::set_current(self.stand_in.clone());
            server.as_mut().poll(cx)
        })
        .await
    }
}

impl Drop for DeferredStop {
    fn drop(&mut self) {
        self.stand_in.stop_with_code(UNUSED);
        if let Some(Ok(Ok(code))) = self.thread.take().map(JoinHandle::join)
            && code != UNUSED
        {
            self.application.stop_with_code(code);
        }
    }
}

/// Call this right after the leave.
pub(super) async fn warn_if_system_has_stopped(node: &Cluster) {
    let Some(system) = System::try_current() else { return };

    // A stop passes through the system's task and then the arbiter's task, and a quick leave may not have yielded.
    yield_now().await;
    yield_now().await;
    let is_running = system.arbiter().spawn(async {});
    if !is_running {
        tracing::warn!(
            node = node.view().local().name(),
            "the actix system stopped before the node had left, which ended the jobs and actors on its arbiters; \
             run actix-web with GracefulShutdown::serve_actix or serve_actix_servers"
        );
    }
}
