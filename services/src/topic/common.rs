//! The state that the publishers of a node share.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use actix_memberlist::internal::{LogLimiter, lock};
use actix_memberlist::{Cluster, MemberState, NodeId};
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The number of hubs of one peer whose age is requested concurrently. A peer may open 100,000 hubs together.
const MAX_AGE_REQUESTS: usize = 256;

/// `P` is the type of a publisher.
pub(super) struct Common<P> {
    /// The total size of the buffered messages, in bytes.
    pub(super) bytes: Arc<AtomicUsize>,
    /// The publishers with a hub that needs a notice or a replay.
    retries: Mutex<VecDeque<Weak<P>>>,
    age_requests: Mutex<BTreeMap<NodeId, Weak<Semaphore>>>,
    /// The instance of this node for which the hubs' first sequence numbers are valid. `None` until a hub is known.
    run: Mutex<Option<u64>>,
    started: Instant,
    /// When this node last published to any topic, in whole milliseconds after `started` plus one. Zero until then.
    last_published: AtomicU64,
    /// Limits the warnings about a KIND mismatch.
    pub(super) warnings: LogLimiter,
}

impl<P> Default for Common<P> {
    fn default() -> Self {
        let (bytes, retries, age_requests, last_published) = Default::default();
        Self {
            bytes,
            retries,
            age_requests,
            run: Mutex::default(),
            started: Instant::now(),
            last_published,
            warnings: LogLimiter::new(1, Duration::from_secs(1)),
        }
    }
}

impl<P> Common<P> {
    pub(super) fn set_instance(&self, own: &NodeId) {
        *lock(&self.run) = Some(own.run());
    }

    /// Returns whether notices and replays to the node `to` must wait, because this node has left and the publishers
    /// have not switched to its next instance yet. A join reopens the links before that switch, so a hub would
    /// attribute the previous instance's messages to the new instance, and report them as missed.
    pub(super) fn awaits_new_instance(&self, node: &Cluster, to: &NodeId) -> bool {
        let run = *lock(&self.run);
        node.with_view(|view| {
            let own = view.local();
            let has_rejoined = run.is_some_and(|run| run != own.id.run());
            has_rejoined || own.state == MemberState::Left && own.id != *to
        })
    }

    /// Returns the time since this node last published, rounded down, or `None` if it never has.
    pub(super) fn idle(&self) -> Option<Duration> {
        let last = self.last_published.load(Relaxed);
        (last > 0).then(|| self.started.elapsed().saturating_sub(Duration::from_millis(last)))
    }

    /// Returns the time until which further publications need not be recorded.
    pub(super) fn record_publication(&self, now: Instant) -> Instant {
        let at = now.saturating_duration_since(self.started).as_millis() as u64 + 1;
        self.last_published.fetch_max(at, Relaxed);
        self.started + Duration::from_millis(at)
    }

    pub(super) fn retries(&self) -> usize {
        lock(&self.retries).len()
    }

    pub(super) fn next_retry(&self) -> Option<Arc<P>> {
        lock(&self.retries).pop_front()?.upgrade()
    }

    pub(super) fn add_retry(&self, publisher: &Arc<P>) {
        lock(&self.retries).push_back(Arc::downgrade(publisher));
    }

    pub(super) fn all_retries(&self) -> Vec<Arc<P>> {
        lock(&self.retries).iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the semaphore that limits the requests to `peer` for the age of a hub.
    pub(super) fn age_requests(&self, peer: &NodeId) -> Arc<Semaphore> {
        let mut all = lock(&self.age_requests);
        all.get(peer).and_then(Weak::upgrade).unwrap_or_else(|| {
            let semaphore = Arc::new(Semaphore::new(MAX_AGE_REQUESTS));
            all.retain(|_, semaphore| semaphore.strong_count() > 0);
            all.insert(peer.clone(), Arc::downgrade(&semaphore));
            semaphore
        })
    }
}
