//! Tells the user what a stopping node waits for.

use std::convert::Infallible;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use memberlist_protocol::internal::lock;
use tokio::time::sleep;

use super::Core;

/// A leave that is shorter than this logs no wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of waits that one log line describes.
const MAX_LISTED: usize = 5;

/// A guard that keeps one description in the list of what a leave waits for, until the guard is dropped.
#[derive(Debug)]
pub struct Wait {
    _description: Arc<str>,
}

/// The list of what a leave waits for.
#[derive(Default)]
pub(crate) struct Waits {
    /// Each description is owned by its [`Wait`], so the entry of a finished wait cannot be upgraded.
    descriptions: Mutex<Vec<Weak<str>>>,
    /// Whether Ctrl-C skips the waits.
    pub(crate) can_skip: AtomicBool,
    /// Whether the user has stopped a node that has no seeds and no peers. Such a node waits for no successor.
    pub(crate) stops_alone: AtomicBool,
}

impl Waits {
    pub(crate) fn begin(&self, description: String) -> Wait {
        let description = Arc::from(description);
        let mut descriptions = lock(&self.descriptions);
        descriptions.retain(|description| description.strong_count() > 0);
        descriptions.push(Arc::downgrade(&description));
        Wait { _description: description }
    }

    /// Lists the current waits. If there is none, names the steps of a leave that register no [`Wait`].
    fn describe(&self) -> String {
        let active: Vec<_> = lock(&self.descriptions).iter().filter_map(Weak::upgrade).collect();
        match active.len() {
            0 => "queued messages, or handlers of `BeforeLeave`".to_owned(),
            1..=MAX_LISTED => active.join(", "),
            count => format!("{} and {} more", active[..MAX_LISTED].join(", "), count - MAX_LISTED),
        }
    }
}

impl Core {
    pub(crate) fn log_wait(&self, waiting_for: &str) {
        let node = self.logs.node();
        if self.waits.can_skip.load(Relaxed) {
            tracing::info!(%node, waiting_for, "the shutdown is waiting; press Ctrl-C to skip the wait");
        } else {
            tracing::info!(%node, waiting_for, "the node is waiting before it leaves");
        }
    }

    /// Logs what a leave waits for, and again whenever that changes.
    pub(crate) async fn log_waits(&self) -> Infallible {
        let mut logged = String::new();
        loop {
            sleep(REPORT_INTERVAL).await;
            let current = self.waits.describe();
            if current != logged {
                self.log_wait(&current);
                logged = current;
            }
        }
    }
}
