//! The thread that turns signals into a shutdown. It works while the application blocks, or has no runtime.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, mpsc};

use memberlist_protocol::internal::lock;
use tokio::sync::oneshot;

use super::forced_exit::exit_after_unfinished_startup;
use super::{GracefulShutdown, Kind, begin, is_standalone};
use crate::cluster::shutdown_controls::Controls;
use crate::cluster::signals::{DUPLICATE_WINDOW, Signal, Signals};
use crate::cluster::{Cluster, WeakCluster};
use crate::runtime::{Latest, now, thread};

/// The shutdown of a startup that has not succeeded, until another shutdown listens. Signal handlers cannot be removed,
/// so without its thread, a process that hangs after `main` would ignore all signals.
static ABANDONED: Mutex<Option<GracefulShutdown>> = Mutex::new(None);

struct SignalThread {
    signals: Signals,
    node: WeakCluster,
    controls: Arc<Latest<Controls>>,
    kind: Kind,
}

impl GracefulShutdown {
    /// Installs the signal handlers, and starts their thread.
    pub(super) fn listen(self) -> io::Result<Self> {
        let node = self.node.downgrade();
        let controls = self.controls.clone();
        let kind = self.kind;
        let (report, listening) = mpsc::channel();
        let (keep_running, dropped) = oneshot::channel();

        thread::start("signals", async move || match Signals::listen() {
            Err(error) => drop(report.send(Err(error))),
            Ok(signals) => {
                drop(report.send(Ok(())));
                SignalThread { signals, node, controls, kind }.run(dropped).await;
            }
        })?;
        listening.recv().map_err(io::Error::other)??;

        lock(&ABANDONED).take();
        Ok(Self { signal_thread: Some(Arc::new(keep_running)), ..self })
    }

    /// Keeps following signals after the application has dropped this shutdown.
    pub(super) fn keep_listening(&self) {
        if self.signal_thread.is_some() {
            lock(&ABANDONED).replace(self.clone());
        }
    }
}

impl SignalThread {
    async fn run(mut self, dropped: oneshot::Receiver<()>) {
        tokio::select! {
            _ = dropped => {}
            () = exit_after_unfinished_startup(self.node.clone(), self.controls.clone()) => {}
            () = self.follow_signals() => {}
        }
    }

    async fn follow_signals(&mut self) {
        loop {
            let signal = self.signals.next().await;
            let Some(node) = self.node.upgrade() else { return };

            if !self.is_first_signal(&node) {
                self.controls.modify(|controls| {
                    controls.was_asked_to_stop = true;
                    controls.is_hurried |= signal == Signal::Interrupt || self.kind == Kind::WithoutDrain;
                });
                continue;
            }

            // Any other node may be part of a deploy, because Fly.io and some process managers send SIGINT.
            let stops_alone = signal == Signal::Interrupt && is_standalone(&node);
            node.node().core.waits.stops_alone.fetch_or(stops_alone, Relaxed);
            begin(&node);
            drop(node);

            self.controls.modify(|controls| {
                controls.was_asked_to_stop = true;
                controls.was_interrupted_alone = stops_alone;
            });
            self.signals.skip_duplicates().await;
        }
    }

    fn is_first_signal(&self, node: &Cluster) -> bool {
        match self.kind {
            // Another listener may just have begun the shutdown because of the same signal.
            Kind::WithDrain => {
                node.node().life.borrow().shutdown.is_none_or(|start| now() < start.at + DUPLICATE_WINDOW)
            }
            Kind::WithoutDrain => !self.controls.borrow().was_asked_to_stop,
        }
    }
}
