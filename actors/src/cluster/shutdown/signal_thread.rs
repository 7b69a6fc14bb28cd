//! The thread that turns signals into a shutdown. It works while the application blocks, or has no runtime.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, mpsc};

use memberlist_protocol::internal::lock;
use tokio::sync::oneshot;

use super::forced_exit::exit_after_unfinished_startup;
use super::{GracefulShutdown, begin, is_standalone};
use crate::cluster::shutdown_controls::Controls;
use crate::cluster::signals::{DUPLICATE_WINDOW, Signal, Signals};
use crate::cluster::{Cluster, WeakCluster};
use crate::runtime::{Latest, now, thread};

/// Keeps the shutdown of a failed startup, and thus its signal thread, alive until another shutdown listens.
///
/// Signal handlers cannot be removed. Without that thread, a process that hangs after `main` would ignore all signals.
static ABANDONED: Mutex<Option<GracefulShutdown>> = Mutex::new(None);

struct SignalThread {
    signals: Signals,
    cluster: WeakCluster,
    controls: Arc<Latest<Controls>>,
}

impl GracefulShutdown {
    /// Installs the signal handlers, and starts their thread.
    pub(super) fn listen(self) -> io::Result<Self> {
        let cluster = self.cluster.downgrade();
        let controls = self.controls.clone();
        let (result_sender, result_receiver) = mpsc::channel();
        let (keep_running, shutdown_dropped) = oneshot::channel();

        // The handlers need a tokio runtime, so the thread installs them, and reports whether it has succeeded.
        thread::start("signals", async move || match Signals::listen() {
            Ok(signals) => {
                let _ = result_sender.send(Ok(()));
                SignalThread { signals, cluster, controls }.run(shutdown_dropped).await;
            }
            Err(error) => {
                let _ = result_sender.send(Err(error));
            }
        })?;

        // Block until the handlers are installed, so that no later signal is missed.
        let listen_result = result_receiver.recv().map_err(io::Error::other)?;
        listen_result?;

        // This shutdown follows the signals from now on, so the thread of an abandoned shutdown may exit.
        *lock(&ABANDONED) = None;
        Ok(Self { signal_thread: Some(Arc::new(keep_running)), ..self })
    }

    /// Keeps following signals after the application has dropped this shutdown.
    pub(super) fn keep_listening(&self) {
        if self.signal_thread.is_some() {
            *lock(&ABANDONED) = Some(self.clone());
        }
    }
}

impl SignalThread {
    async fn run(mut self, shutdown_dropped: oneshot::Receiver<()>) {
        tokio::select! {
            _ = shutdown_dropped => {}
            () = exit_after_unfinished_startup(self.cluster.clone(), self.controls.clone()) => {}
            () = self.follow_signals() => {}
        }
    }

    async fn follow_signals(&mut self) {
        loop {
            let signal = self.signals.next().await;
            let Some(cluster) = self.cluster.upgrade() else { return };

            if is_first_signal(&cluster) {
                self.handle_first_signal(signal, cluster);
                self.signals.skip_duplicates().await;
            } else {
                self.handle_further_signal(signal);
            }
        }
    }

    /// Begins the shutdown.
    fn handle_first_signal(&self, signal: Signal, cluster: Cluster) {
        // SIGINT alone does not prove that a developer has pressed Ctrl-C, because Fly.io and some process managers
        // send it during a deploy. So only a node without seeds and peers skips the wait for a successor.
        let stops_alone = signal == Signal::Interrupt && is_standalone(&cluster);
        if stops_alone {
            cluster.node().core.waits.stops_alone.store(true, Relaxed);
        }
        begin(&cluster);
        drop(cluster);

        self.controls.modify(|controls| {
            controls.was_asked_to_stop = true;
            controls.was_interrupted_alone = stops_alone;
        });
    }

    /// Shortens a shutdown that has already begun. SIGTERM does not, because some process managers send that signal
    /// twice.
    fn handle_further_signal(&self, signal: Signal) {
        self.controls.modify(|controls| {
            controls.was_asked_to_stop = true;
            controls.is_hurried |= signal == Signal::Interrupt;
        });
    }
}

/// Returns whether a signal begins the shutdown, rather than asking to shorten it. A shutdown that has only just begun
/// does not count, because another listener may have begun it for the same signal.
fn is_first_signal(cluster: &Cluster) -> bool {
    let shutdown_start = cluster.node().life.borrow().shutdown;
    shutdown_start.is_none_or(|start| now() < start.began_at + DUPLICATE_WINDOW)
}
