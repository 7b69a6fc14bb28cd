//! The signals that ask a process to stop.

use std::io;
use std::time::Duration;

#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, timeout_at};

/// A signal that arrives within this time of the first signal is a duplicate. For example, `timeout` signals
/// both its child and the child's process group.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(1);

/// SIGTERM and SIGINT on Unix, and Ctrl-C on Windows.
pub struct StopSignals {
    #[cfg(unix)]
    signals: [Signal; 2],
    #[cfg(windows)]
    ctrl_c: tokio::signal::windows::CtrlC,
}

impl StopSignals {
    /// Starts listening. After this call, the signals do not terminate the process.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            #[cfg(unix)]
            signals: [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?],
            #[cfg(windows)]
            ctrl_c: tokio::signal::windows::ctrl_c()?,
        })
    }

    /// Waits for a second signal, ignoring the duplicates of a signal that has just arrived.
    pub async fn repeated(&mut self) {
        let duplicates_end = Instant::now() + DUPLICATE_WINDOW;
        while timeout_at(duplicates_end, self.next()).await.is_ok() {}
        self.next().await;
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        #[cfg(unix)]
        {
            let [terminate, interrupt] = &mut self.signals;
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        }
        #[cfg(windows)]
        self.ctrl_c.recv().await;
    }
}
