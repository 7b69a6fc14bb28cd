//! The state shared by the admin routes of a node.

use std::cell::Cell;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use actix_memberlist::Cluster;
use actix_memberlist::internal::{RequestedShutdown, lock};
use tokio::sync::{Notify, Semaphore, watch};

use crate::clock::now;
use crate::data::ClusterData;
use crate::doctor::onsets::Onsets;
use crate::doctor::recent::Recent;
use crate::exporter::Exporter;
use crate::history::History;
use crate::logs::LogLines;
use crate::probe::{ProbeReport, is_starting, why_unready};

/// A function that persists a node's current tags.
pub(crate) type SaveTags = Arc<dyn Fn(&Cluster) -> io::Result<()> + Send + Sync>;

/// Marks the requests of a server that serves only the admin routes.
pub(crate) struct DedicatedServer;

/// Delays the application's exit until a connection has closed, so that its last response is written. Only the
/// connections of a [`DedicatedServer`] have this value.
#[derive(Default)]
pub(crate) struct ExitGuard(pub(crate) Cell<Option<RequestedShutdown>>);

/// Limits the number of concurrent event streams. The two kinds of clients are counted separately.
pub(crate) struct StreamPermits {
    /// The permits of trusted Unix socket connections.
    pub(crate) trusted: Arc<Semaphore>,
    /// The permits of all other clients.
    pub(crate) untrusted: Arc<Semaphore>,
}

impl StreamPermits {
    pub(crate) fn new(max_streams: usize) -> Self {
        Self {
            trusted: Arc::new(Semaphore::new(max_streams)),
            untrusted: Arc::new(Semaphore::new(max_streams)),
        }
    }
}

/// The state that the route handlers and the actor that responds to peers have in common.
pub(crate) struct AdminState {
    pub(crate) node: Cluster,
    pub(crate) data: ClusterData,
    pub(crate) exporter: Exporter,
    pub(crate) history: watch::Receiver<History>,
    pub(crate) stream_permits: StreamPermits,
    /// Limits the number of requests in flight.
    pub(crate) request_permits: Semaphore,
    /// Allows one import at a time, because its file is held in memory.
    pub(crate) import_permit: Semaphore,
    /// Notified when the leave command has made the node leave, in an application without a graceful shutdown.
    pub(crate) left: Notify,
    /// Notified when the leave command has begun the application's graceful shutdown.
    pub(crate) shutdown_requested: Notify,
    pub(crate) save_tags: OnceLock<SaveTags>,
    pub(crate) logs: OnceLock<LogLines>,
    pub(crate) recent: Mutex<Recent>,
    pub(crate) onsets: Mutex<Onsets>,
    /// The host names that browsers may use, in addition to the node's own name.
    pub(crate) allowed_hosts: Mutex<Vec<String>>,
}

impl AdminState {
    /// Returns whether the host name is known to belong to this node.
    pub(crate) fn is_own_host(&self, host: &str) -> bool {
        if self.node.view().local().name().eq_ignore_ascii_case(host) {
            return true;
        }
        lock(&self.allowed_hosts).iter().any(|allowed| allowed.eq_ignore_ascii_case(host))
    }

    /// Runs the readiness probe, and records whether its result has changed.
    pub(crate) fn record_probe(&self) -> ProbeReport {
        let readiness = self.node.readiness();
        let seconds = self.onsets().record_probe(&readiness, now());
        ProbeReport {
            unready: why_unready(&readiness),
            seconds: Some(seconds),
            is_starting: is_starting(&self.node, &readiness),
        }
    }

    /// Locks the record of when the node's problems began.
    pub(crate) fn onsets(&self) -> MutexGuard<'_, Onsets> {
        lock(&self.onsets)
    }

    /// Locks the record of the node's recent problems.
    pub(crate) fn recent(&self) -> MutexGuard<'_, Recent> {
        lock(&self.recent)
    }
}
