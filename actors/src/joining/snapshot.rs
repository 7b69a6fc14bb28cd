//! The snapshot that a node keeps over a restart: its incarnation, its labels and the members that it knew.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::config::Config;
use memberlist_protocol::membership::{Name, View};
use memberlist_protocol::snapshot::{LabelChange, Peer, Snapshot, SnapshotError};
use memberlist_protocol::wire::packet::Labels;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::time::{sleep, timeout};

use crate::joining::attempts::JoinRequester;
use crate::joining::{JoiningNode, discover};
use crate::metrics::up;
use crate::node_context::NodeLocal;
use crate::runtime::store::RunningStore;
use crate::runtime::{LogLine, ThreadError, log, logs};

/// The longest time that a start waits for the snapshot. It is needed before the first message.
const READING: Duration = Duration::from_secs(1);

/// The longest time that a shutdown waits for the last snapshot to be written.
const LAST_WRITE: Duration = Duration::from_millis(500);

/// The time after which a slow write is logged.
const SLOW: Duration = Duration::from_secs(10);

/// The longest pause after a failed write. The first is the ordinary one, each further one twice as long.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// The state that a node starts with after a restart.
pub(crate) struct RestoredSnapshot {
    pub(crate) incarnation: u32,
    /// The id of the former instance, which this one must not have again.
    pub(crate) run: Option<u64>,
    /// The labels to start with: the configured ones, or others that the node got while it ran.
    pub(crate) labels: Labels,
    /// The members to rejoin through.
    peers: Vec<Peer>,
    /// True if the snapshot could not be used completely.
    failed: bool,
    store: RunningStore,
    last: Option<SnapshotRecord>,
    file: FileOwner,
}

/// The node to which the rejoin file belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileOwner {
    /// This one, which writes it.
    This,
    /// One of the same name in a cluster with another label. If that is this node, whose label was corrected, others will
    /// admit it under the new one.
    OtherLabel,
    /// Another one.
    Other,
}

impl FileOwner {
    fn of(found: &Result<Option<FoundSnapshot>, SnapshotProblem>) -> Self {
        match found {
            Err(SnapshotProblem::Record(SnapshotError::Label { .. })) => Self::OtherLabel,
            Err(SnapshotProblem::Record(error)) if !error.may_be_replaced() => Self::Other,
            _ => Self::This,
        }
    }
}

/// A record, with the labels that the node got while it ran, if any.
type SnapshotRecord = (Snapshot, Option<LabelChange>);

enum SnapshotProblem {
    Place(ThreadError),
    Record(SnapshotError),
}

/// Reads the snapshot of the last instance. If anything is wrong with it, that is logged, and the node starts as a new one.
pub(crate) async fn read(
    store: RunningStore,
    name: &str,
    labels: &Labels,
    config: &Config,
) -> RestoredSnapshot {
    let wall = store.wall();
    let found = load(&store, name, labels).await;
    let mut restored = RestoredSnapshot {
        incarnation: 1,
        run: None,
        labels: labels.clone(),
        peers: Vec::new(),
        failed: found.is_err(),
        last: None,
        file: FileOwner::of(&found),
        store,
    };
    match found {
        Ok(None) => {
            let (node, file) = (logs::name(name), logs::text(restored.store.place()));
            tracing::debug!(%node, %file, "there is no rejoin file yet");
        }
        Ok(Some(found)) => restored.restore(found, name, wall, config.dead_retention),
        Err(problem) => problem.warn(name, restored.store.place()),
    }
    restored
}

/// A snapshot, and the labels that the node resumes with.
type FoundSnapshot = (SnapshotRecord, Labels);

/// Loads the snapshot, and checks that it belongs to this node.
async fn load(
    store: &RunningStore,
    name: &str,
    labels: &Labels,
) -> Result<Option<FoundSnapshot>, SnapshotProblem> {
    let Some(bytes) = store.load(READING).await.map_err(SnapshotProblem::Place)? else { return Ok(None) };
    let (record, label_change) = Snapshot::decode_relabelled(&bytes).map_err(SnapshotProblem::Record)?;
    let resumed =
        label_change.as_ref().map_or_else(|| labels.clone(), |label_change| label_change.resume(labels));
    record.check(name, &resumed).map_err(SnapshotProblem::Record)?;
    Ok(Some(((record, label_change), resumed)))
}

impl SnapshotProblem {
    fn warn(self, name: &str, place: &str) {
        let (node, file) = (logs::name(name), logs::text(place));
        match self {
            Self::Place(trouble) => {
                let trouble = logs::text(trouble);
                tracing::warn!(%node, %file, %trouble, "the rejoin file cannot be read: the node starts as a new one");
            }
            Self::Record(error) if error.may_be_replaced() => {
                let error = logs::text(error);
                tracing::warn!(
                    %node, %file, %error,
                    "the rejoin file is of no use: the node starts as a new one, and writes it anew"
                );
            }
            Self::Record(error) => {
                let advice = match error {
                    SnapshotError::Label { .. } => "until it has joined others under its own label",
                    _ => "as it is; remove it, or name another one",
                };
                let error = logs::text(error);
                tracing::warn!(
                    %node, %file, %error,
                    "the rejoin file is not this node's: the node starts as a new one, and leaves the file {advice}"
                );
            }
        }
    }
}

impl RestoredSnapshot {
    /// Starts from a snapshot: with its labels, above its incarnation, and with its members unless they are too old.
    fn restore(
        &mut self,
        ((record, label_change), resumed): FoundSnapshot,
        name: &str,
        wall: u64,
        limit: Duration,
    ) {
        let (node, file) = (logs::name(name), logs::text(self.store.place()));
        if resumed.own != self.labels.own {
            let (label, configured) = (logs::name(&resumed.own), logs::name(&self.labels.own));
            tracing::warn!(
                %node, %file, %label, %configured,
                "the node was told another label while it ran, and keeps it: change it in the configuration, too"
            );
        }
        self.labels = resumed;
        let age = record.age(wall);
        let stale = age > limit;
        if stale {
            tracing::warn!(
                %node, %file, ?age, ?limit,
                "the rejoin file is too old: its members are not tried, they may be another cluster's by now"
            );
        } else {
            self.peers = record.peers.clone();
        }
        let (incarnation, peers) = (record.next_incarnation(), self.peers.len());
        tracing::info!(%node, %file, incarnation, peers, "the node starts where its last run has ended");
        self.incarnation = incarnation;
        self.run = Some(record.id.run());
        self.failed = stale;
        // Members that are too old for this start are not kept for the next one either.
        self.last = Some((Snapshot { peers: self.peers.clone(), ..record }, label_change));
    }

    /// Starts to look for the members of the snapshot, and to write new ones.
    pub(crate) fn resume(
        self,
        joining: &Arc<JoiningNode>,
        node: &NodeLocal,
        shared_rng: Option<Xoshiro256PlusPlus>,
    ) -> Option<Rc<SnapshotWriter>> {
        let mut shared_rng = shared_rng?;
        if self.failed {
            up(&node.counters.rejoin_failures);
        }
        let rng = Xoshiro256PlusPlus::from_rng(&mut shared_rng);
        if !self.peers.is_empty() {
            let _ = joining.last_run.set(names(&self.peers));
            joining.attempts.look_for_last_run();
            let source = discover::RunningSource::from_snapshot(self.peers, node.config.join_timeout);
            let requester = JoinRequester::Source(discover::MAX_SOURCES);
            joining.attempts.add_source(requester);
            discover::spawn_search(node, joining.clone(), source, requester, rng);
        }
        *joining.remembered() = self.last.iter().flat_map(|(last, _)| names(&last.peers)).collect();
        let (last, rng) = (RefCell::new(self.last), RefCell::new(shared_rng));
        if self.file != FileOwner::This {
            node.counters.rejoin_failing.store(1, Relaxed);
        }
        if self.file == FileOwner::Other {
            return None;
        }
        let is_ours = Cell::new(self.file == FileOwner::This);
        let snapshots = Rc::new(SnapshotWriter { store: self.store, is_ours, last, rng });
        if !node.config.rejoin_interval.is_zero() {
            let (joining, snapshots) = (joining.clone(), snapshots.clone());
            node.spawn_restarting("rejoin file", async move || write(&joining, &snapshots).await);
        }
        Some(snapshots)
    }
}

fn names(peers: &[Peer]) -> BTreeSet<Name> {
    peers.iter().map(|peer| peer.name.clone()).collect()
}

pub(crate) struct SnapshotWriter {
    store: RunningStore,
    /// False while the file has another label, and this node has met nobody under its own.
    is_ours: Cell<bool>,
    /// The last one that was written, as far as this node knows.
    last: RefCell<Option<SnapshotRecord>>,
    rng: RefCell<Xoshiro256PlusPlus>,
}

impl SnapshotWriter {
    /// The new snapshot, if the last one is outdated.
    fn due(&self, node: &JoiningNode, view: &View) -> Option<SnapshotRecord> {
        let (wall, last) = (self.store.wall(), self.last.borrow());
        let (retention, labels) = (node.config.dead_retention, node.credentials.read().labels);
        let (label, configured) = (labels.own.clone(), &node.credentials.configured);
        let label_change =
            (labels != *configured).then(|| LabelChange { configured: configured.clone(), last: labels });
        let is_gone = |peer: &Peer| view.get(&peer.name).is_none() && node.is_declared_gone(&peer.name);
        let stands = |(last, before): &SnapshotRecord| {
            last.label == label
                && *before == label_change
                && !last.peers.iter().any(is_gone)
                && !last.is_outdated(view, wall, retention)
        };
        if last.as_ref().is_some_and(stands) {
            return None;
        }
        let last = last.as_ref().map(|(last, _)| {
            let mut last = last.clone();
            last.peers.retain(|peer| !is_gone(peer));
            last
        });
        let record = Snapshot::of(view, &label, last.as_ref(), wall, &mut *self.rng.borrow_mut());
        *node.remembered() = names(&record.peers);
        Some((record, label_change))
    }

    /// Writes a snapshot if one is due. Returns true if the store is up to date then.
    async fn save(&self, node: &JoiningNode, view: &View) -> bool {
        self.is_ours.set(self.is_ours.get() || view.alive_count() > 1);
        if !self.is_ours.get() {
            return true;
        }
        let Some((record, label_change)) = self.due(node, view) else { return true };
        let file = || logs::text(self.store.place());
        let save = self.store.save(record.encode_relabelled(label_change.as_ref()));
        let mut late = false;
        tokio::pin!(save);
        let saved = tokio::select! {
            biased;
            saved = &mut save => saved,
            () = sleep(SLOW) => {
                late = true;
                node.counters.rejoin_failing.store(1, Relaxed);
                log!(
                    node,
                    LogLine::KeptLate,
                    warn,
                    file = %file(),
                    "the rejoin file is still being written: its disk does not answer. Until it does, the next start would \
                     not know what has changed"
                );
                save.await
            }
        };
        match saved {
            Ok(()) => {
                up(&node.counters.rejoin_saves);
                node.counters.rejoin_failing.store(0, Relaxed);
                if late {
                    let node = node.logs.node();
                    tracing::info!(%node, file = %file(), "the rejoin file is written: its disk has answered");
                }
                self.last.replace(Some((record, label_change)));
                true
            }
            Err(trouble) => {
                up(&node.counters.rejoin_failures);
                node.counters.rejoin_failing.store(1, Relaxed);
                let trouble = logs::text(trouble);
                log!(
                    node,
                    LogLine::NotKept,
                    warn,
                    file = %file(),
                    %trouble,
                    "the rejoin file cannot be written: the next start will not know of this one. It is tried again"
                );
                false
            }
        }
    }

    /// Writes the last snapshot before the node ends, if that is quick.
    pub(crate) async fn write_last(&self, node: &JoiningNode) {
        let view = node.view.borrow().clone();
        if timeout(LAST_WRITE, self.save(node, &view)).await.is_err() {
            let (node, file) = (node.logs.node(), logs::text(self.store.place()));
            tracing::info!(
                %node, %file,
                "the node ends while its rejoin file is being written: if the program ends before its disk answers, the next \
                 start will not know the last changes"
            );
        }
    }
}

/// Writes a snapshot now, and then whenever it is outdated, one write at a time, for as long as the node runs.
async fn write(node: &JoiningNode, snapshots: &SnapshotWriter) {
    let mut view = node.view.follow();
    let (interval, retention) = (node.config.rejoin_interval, node.config.dead_retention);
    let mut pause = interval;
    loop {
        let now = view.see().clone();
        if snapshots.save(node, &now).await {
            pause = interval;
            let outdated = async {
                sleep(pause).await;
                // It is also outdated after an hour without changes.
                let _ = timeout(Snapshot::refresh(retention), view.changed()).await;
            };
            tokio::select! {
                biased;
                // At once: with its old label the node might not be admitted any more.
                () = node.credentials.relabelled.notified() => {}
                () = node.forgotten.notified() => {}
                () = outdated => {}
            }
        } else {
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE.max(interval));
        }
    }
}
