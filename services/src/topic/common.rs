//! The state that the publishers of all topics on a node share.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use actix_memberlist::internal::{LogLimiter, lock, with_view};
use actix_memberlist::{Cluster, MemberState, NodeId};
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The number of hubs of one peer whose age is requested concurrently. A peer may open 100,000 hubs together.
const MAX_AGE_REQUESTS: usize = 256;

/// The minimum time between two warnings about a KIND mismatch.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// The shared state of all publishers. `P` is the type of a publisher.
pub(super) struct Common<P> {
    /// The total size of the buffered messages, in bytes.
    pub(super) buffered_bytes: Arc<AtomicUsize>,
    /// The publishers with a hub that needs a loss notice or a replay.
    retries: Mutex<VecDeque<Weak<P>>>,
    /// A semaphore for each peer that is being asked how long its hubs have been open.
    age_requests: Mutex<BTreeMap<NodeId, Weak<Semaphore>>>,
    /// The [run](NodeId::run) of the instance of this node for which the hubs' first sequence numbers are valid.
    /// `None` until a hub is known.
    instance: Mutex<Option<u64>>,
    created_at: Instant,
    /// When this node last published to any topic, in milliseconds after `created_at`. The value is rounded up to the
    /// next millisecond, so zero means never.
    last_published_millis: AtomicU64,
    /// Limits the warnings about a KIND mismatch.
    pub(super) warnings: LogLimiter,
}

impl<P> Default for Common<P> {
    fn default() -> Self {
        Self {
            buffered_bytes: Arc::default(),
            retries: Mutex::default(),
            age_requests: Mutex::default(),
            instance: Mutex::default(),
            created_at: Instant::now(),
            last_published_millis: AtomicU64::new(0),
            warnings: LogLimiter::new(1, WARNING_INTERVAL),
        }
    }
}

impl<P> Common<P> {
    pub(super) fn set_instance(&self, local_id: &NodeId) {
        *lock(&self.instance) = Some(local_id.run());
    }

    /// Returns whether notices and replays to `hub_node` must wait, because this node has left and the publishers
    /// have not switched to its next instance yet. A join reopens the links before that switch, so a hub would
    /// attribute the previous instance's messages to the new instance, and report them as missed.
    pub(super) fn awaits_new_instance(&self, node: &Cluster, hub_node: &NodeId) -> bool {
        let instance = *lock(&self.instance);
        with_view(node, |view| {
            let local = view.local();
            let has_rejoined = instance.is_some_and(|run| run != local.id.run());
            let has_left = local.state == MemberState::Left;
            // Until the next join, a local hub still belongs to the same instance as the publishers.
            has_rejoined || (has_left && *hub_node != local.id)
        })
    }

    /// Returns the time since this node last published, rounded down, or `None` if it never has.
    pub(super) fn idle_time(&self) -> Option<Duration> {
        let last_published_millis = self.last_published_millis.load(Relaxed);
        if last_published_millis == 0 {
            return None;
        }
        Some(self.created_at.elapsed().saturating_sub(Duration::from_millis(last_published_millis)))
    }

    /// Records that this node publishes at the time `now`. Returns the time until which further publications need not
    /// be recorded.
    pub(super) fn record_publication(&self, now: Instant) -> Instant {
        let millis = now.saturating_duration_since(self.created_at).as_millis() as u64 + 1;
        self.last_published_millis.fetch_max(millis, Relaxed);
        self.created_at + Duration::from_millis(millis)
    }

    pub(super) fn retry_count(&self) -> usize {
        lock(&self.retries).len()
    }

    /// Removes the oldest retry. Returns `None` if there is none, and also if its publisher has been dropped.
    pub(super) fn next_retry(&self) -> Option<Arc<P>> {
        lock(&self.retries).pop_front()?.upgrade()
    }

    pub(super) fn add_retry(&self, publisher: &Arc<P>) {
        lock(&self.retries).push_back(Arc::downgrade(publisher));
    }

    pub(super) fn all_retries(&self) -> Vec<Arc<P>> {
        lock(&self.retries).iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the semaphore that limits the requests to `peer` for the age of a hub. A semaphore exists only while
    /// requests use it, so this creates one if necessary, and then forgets the unused ones.
    pub(super) fn age_requests(&self, peer: &NodeId) -> Arc<Semaphore> {
        let mut semaphores = lock(&self.age_requests);
        if let Some(semaphore) = semaphores.get(peer).and_then(Weak::upgrade) {
            return semaphore;
        }

        semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(MAX_AGE_REQUESTS));
        semaphores.insert(peer.clone(), Arc::downgrade(&semaphore));
        semaphore
    }
}
