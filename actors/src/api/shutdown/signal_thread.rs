//! The thread that turns signals into a shutdown. It works while the application blocks, or has no runtime.

use std::future::pending;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, process};

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{GracefulShutdown, Kind, begin, is_standalone};
use crate::api::cluster::{Cluster, WeakCluster};
use crate::api::shutdown_controls::{Controls, Run};
use crate::api::signals::{DUPLICATE_WINDOW, Signal, Signals};
use crate::runtime::{Latest, now, thread};

/// A startup that has not noticed a signal after this time blocks its thread.
const BLOCKED_THRESHOLD: Duration = Duration::from_secs(1);

/// The time that a process gets to exit by itself if the user is waiting. It covers a hurried leave.
const HURRIED_EXIT_TIMEOUT: Duration = Duration::from_secs(3);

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

        Ok(Self { _signal_thread: Some(Arc::new(keep_running)), ..self })
    }
}

impl SignalThread {
    async fn run(mut self, dropped: oneshot::Receiver<()>) {
        let cancelled_startup = tokio::select! {
            _ = dropped => None,
            cancelled_startup = self.follow_signals() => cancelled_startup,
        };
        if let Some((node, deadline)) = cancelled_startup {
            self.end_process(&node, deadline).await;
        }
    }

    /// Returns the node and the shutdown's deadline if a signal arrives during `GracefulShutdown::startup`.
    async fn follow_signals(&mut self) -> Option<(Cluster, Duration)> {
        loop {
            let signal = self.signals.next().await;
            let node = self.node.upgrade()?;

            let run = self.controls.borrow().run.clone();
            if let Run::Starting { deadline } = run {
                begin(&node);
                return Some((node, deadline));
            }

            if self.is_first_signal(&node) {
                // Any other node may be part of a deploy, because Fly.io and some process managers send SIGINT.
                let stops_alone = signal == Signal::Interrupt && is_standalone(&node);
                node.node().waits.stops_alone.store(stops_alone, Relaxed);
                begin(&node);
                drop(node);

                self.controls.modify(|controls| controls.was_signalled = true);
                self.signals.skip_duplicates().await;
            } else if signal == Signal::Interrupt || self.kind == Kind::WithoutDrain {
                self.controls.modify(|controls| controls.is_hurried = true);
            }
        }
    }

    fn is_first_signal(&self, node: &Cluster) -> bool {
        match self.kind {
            // Another listener may just have begun the shutdown because of the same signal.
            Kind::WithDrain => {
                node.node().life.borrow().shutdown.is_none_or(|start| now() < start.at + DUPLICATE_WINDOW)
            }
            Kind::WithoutDrain => !self.controls.borrow().was_signalled,
        }
    }

    /// Exits the process, unless it exits by itself in time. Other nodes in the process may need the whole deadline.
    async fn end_process(&mut self, node: &Cluster, deadline: Duration) {
        let Self { signals, controls, .. } = self;
        let hurried = async {
            if !is_standalone(node) {
                signals.skip_duplicates().await;
                while signals.next().await != Signal::Interrupt {}
            }
            controls.modify(|controls| controls.is_hurried = true);
            sleep(HURRIED_EXIT_TIMEOUT).await;
        };
        let leave_if_blocked = async {
            sleep(BLOCKED_THRESHOLD).await;
            if matches!(controls.borrow().run, Run::Starting { .. }) {
                let shutdown = GracefulShutdown::new(node, Kind::WithDrain).deadline(deadline);
                node.node().log_wait("a startup that blocks its thread");
                GracefulShutdown { controls: controls.clone(), ..shutdown }.abandon_startup().await;
            }
            pending::<()>().await;
        };
        tokio::select! {
            _ = timeout(deadline.max(HURRIED_EXIT_TIMEOUT), leave_if_blocked) => {}
            () = hurried => {}
        }

        tracing::error!(
            node = node.view().local().name(),
            "exiting, because the cancelled startup has not ended"
        );
        process::exit(1);
    }
}
