//! The termination signals of each operating system.

use std::io;
use std::time::Duration;

use tokio::time::timeout;

/// A signal that arrives within this time of the first signal is a duplicate. For example, `timeout` signals
/// both its child and the child's process group.
pub(super) const DUPLICATE_WINDOW: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    #[cfg(unix)]
    Terminate,
    Interrupt,
}

/// Listens for SIGTERM and SIGINT, or for Ctrl-C on Windows.
#[cfg(unix)]
pub(super) struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

#[cfg(unix)]
impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt })
    }

    pub(super) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::Terminate,
            _ = self.interrupt.recv() => Signal::Interrupt,
        }
    }
}

#[cfg(windows)]
pub(super) struct Signals {
    ctrl_c: tokio::signal::windows::CtrlC,
}

#[cfg(windows)]
impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        let ctrl_c = tokio::signal::windows::ctrl_c()?;
        Ok(Self { ctrl_c })
    }

    pub(super) async fn next(&mut self) -> Signal {
        let _ = self.ctrl_c.recv().await;
        Signal::Interrupt
    }
}

impl Signals {
    /// Discards the duplicates of a signal that has just arrived. This takes the whole [`DUPLICATE_WINDOW`].
    pub(super) async fn skip_duplicates(&mut self) {
        let discard = async {
            loop {
                self.next().await;
            }
        };
        let _ = timeout(DUPLICATE_WINDOW, discard).await;
    }
}
