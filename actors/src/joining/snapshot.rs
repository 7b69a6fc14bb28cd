//! The rejoin file, which survives a restart. It holds a snapshot of a node's incarnation, labels and known
//! members.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use memberlist_protocol::config::Config;
use memberlist_protocol::internal::{Backoff, SortedSet, lock};
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Member, Name, NodeId, View};
use memberlist_protocol::snapshot::{LabelChange, Peer, Snapshot, SnapshotError};
use memberlist_protocol::wire::packet::Labels;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::time::{sleep, timeout};

use crate::context::NodeLocal;
use crate::joining::attempts::JoinRequester;
use crate::joining::peer_file::{self, PeerFile};
use crate::joining::{JoiningNode, discover};
use crate::metrics::up;
use crate::runtime::store::RunningStore;
use crate::runtime::{LogLine, ThreadError, log, logs};

/// How long a starting node waits for the rejoin file to be read. The node needs the file's contents before
/// it sends its first message.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// How long shutdown waits for the final write of the rejoin file.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// The node logs any write of the rejoin file that takes longer than this.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_secs(10);

/// The maximum delay before a failed write of the rejoin file is retried. The delay starts at
/// `rejoin_interval` and doubles after each failure.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The state that a restarted node restores from its rejoin file.
pub(crate) struct RestoredSnapshot {
    pub(crate) incarnation: u32,
    /// The instance ID that the node had before the restart. The new instance must choose a different ID.
    pub(crate) run: Option<u64>,
    /// The cluster labels that the node starts with. These are the configured labels, unless the label was
    /// changed at run time before the restart.
    pub(crate) labels: Labels,
    /// The previously known members through which the node tries to rejoin the cluster.
    peers: Vec<Peer>,
    /// True if all or part of the snapshot in the rejoin file was unusable.
    failed: bool,
    store: RunningStore,
    last: Option<SnapshotRecord>,
    file: FileOwner,
    peer_file: Option<PeerFile>,
    /// The members in the peer file that were not dead.
    missing: Vec<Arc<Member>>,
}

/// Identifies whether the rejoin file belongs to this node or to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FileOwner {
    /// The file belongs to this node, which may overwrite it.
    This,
    /// The rejoin file was written by a node with this node's name but a different cluster label. The writer
    /// may have been this node, before an operator corrected its label. This node overwrites the file only
    /// after it has joined a peer under the configured label.
    OtherLabel,
    /// The rejoin file was written by this instance of a node with another name, usually this node before it
    /// was renamed. This node overwrites the file after it has joined a peer, unless that instance still runs
    /// on this host.
    OtherName(NodeId),
    /// The file is not a rejoin file.
    Other,
}

impl FileOwner {
    fn of(found: &Result<Option<FoundSnapshot>, SnapshotProblem>) -> Self {
        match found {
            Err(SnapshotProblem::Record(SnapshotError::Label { .. })) => Self::OtherLabel,
            Err(SnapshotProblem::Renamed(writer, _)) => Self::OtherName(writer.clone()),
            Err(SnapshotProblem::Record(error)) if !error.may_be_replaced() => Self::Other,
            _ => Self::This,
        }
    }

    /// Returns whether this node may overwrite the file.
    fn yields(&self, view: &View) -> bool {
        match self {
            Self::This => true,
            Self::OtherLabel => view.alive_count() > 1,
            Self::OtherName(writer) => {
                let host = view.local().addr.ip();
                let is_shared = view.get(writer.name()).is_some_and(|member| {
                    member.id == *writer && member.state.is_present() && member.addr.ip() == host
                });
                view.alive_count() > 1 && !is_shared
            }
            Self::Other => false,
        }
    }
}

/// The contents of the rejoin file. The first element is a membership snapshot. If the cluster label was
/// changed at run time, the second element records that change.
type SnapshotRecord = (Snapshot, Option<LabelChange>);

enum SnapshotProblem {
    Store(ThreadError),
    Record(SnapshotError),
    Renamed(NodeId, SnapshotError),
}

/// Reads the snapshot that this node saved in the rejoin file before it restarted. If the snapshot is
/// unusable, logs the problem and returns the initial state of a new node.
pub(crate) async fn read(
    store: RunningStore,
    peer_store: Option<RunningStore>,
    name: &str,
    labels: &Labels,
    config: &Config,
) -> RestoredSnapshot {
    let wall = store.wall();
    let peer_file = async { Some(PeerFile::read(peer_store?, name, READ_TIMEOUT).await) };
    let (found, peer_file) = tokio::join!(load(&store, name, labels), peer_file);
    let mut restored = RestoredSnapshot {
        incarnation: 1,
        run: None,
        labels: labels.clone(),
        peers: Vec::new(),
        failed: !matches!(found, Ok(_) | Err(SnapshotProblem::Renamed(..))),
        peer_file,
        missing: Vec::new(),
        last: None,
        file: FileOwner::of(&found),
        store,
    };
    match found {
        Ok(None) => {
            let (node, file) = (logs::name(name), logs::text(restored.store.place()));
            tracing::debug!(%node, %file, "no rejoin file found");
        }
        Ok(Some(found)) => restored.restore(found, name, wall, config.dead_retention),
        Err(problem) => problem.warn(name, restored.store.place()),
    }
    restored
}

/// A snapshot loaded from the rejoin file, and the cluster labels that the node should use after the restart.
type FoundSnapshot = (SnapshotRecord, Labels);

/// Loads the snapshot from the rejoin file, and checks that the snapshot belongs to this node.
async fn load(
    store: &RunningStore,
    name: &str,
    labels: &Labels,
) -> Result<Option<FoundSnapshot>, SnapshotProblem> {
    let Some(bytes) = store.load(READ_TIMEOUT).await.map_err(SnapshotProblem::Store)? else {
        return Ok(None);
    };
    let (record, label_change) = Snapshot::decode_relabelled(&bytes).map_err(SnapshotProblem::Record)?;
    let resumed =
        label_change.as_ref().map_or_else(|| labels.clone(), |label_change| label_change.resume(labels));
    record.check(name, &resumed).map_err(|error| match error {
        SnapshotError::Name { .. } => SnapshotProblem::Renamed(record.id.clone(), error),
        error => SnapshotProblem::Record(error),
    })?;
    Ok(Some(((record, label_change), resumed)))
}

impl SnapshotProblem {
    fn warn(self, name: &str, place: &str) {
        let (node, file) = (logs::name(name), logs::text(place));
        match self {
            Self::Store(trouble) => {
                let trouble = logs::text(trouble);
                tracing::warn!(%node, %file, %trouble, "cannot read the rejoin file; starting as a new node");
            }
            Self::Renamed(_, error) => {
                let error = logs::text(error);
                tracing::warn!(
                    %node, %file, %error,
                    "rejoin file belongs to another node name; starting a new file once this node has \
                        joined peers, unless that node is running on this host"
                );
            }
            Self::Record(error) if error.may_be_replaced() => {
                let error = logs::text(error);
                tracing::warn!(
                    %node, %file, %error,
                    "rejoin file is invalid; starting as a new node and overwriting the file"
                );
            }
            Self::Record(error) => {
                let advice = match error {
                    SnapshotError::Label { .. } => {
                        "until this node has joined peers under its configured label"
                    }
                    _ => "(remove it or configure another path)",
                };
                let error = logs::text(error);
                tracing::warn!(
                    %node, %file, %error,
                    "rejoin file belongs to another node; starting as a new node and keeping the \
                        file {advice}"
                );
            }
        }
    }
}

impl RestoredSnapshot {
    /// Restores the cluster labels from a snapshot, and chooses an incarnation number higher than the saved
    /// incarnation number. Also restores the member list, unless the snapshot is older than `limit`.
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
                "keeping the label that was set at run time; update the label in the configuration"
            );
        }
        self.labels = resumed;
        let age = record.age(wall);
        let stale = age > limit;
        if stale {
            tracing::warn!(
                %node, %file, ?age, ?limit,
                "rejoin file is too old; ignoring its members, because they may have moved to \
                    another cluster"
            );
        } else {
            self.peers = record.peers.clone();
        }
        let (incarnation, peers) = (record.next_incarnation(), self.peers.len());
        tracing::info!(%node, %file, incarnation, peers, "restored state from the rejoin file");
        self.incarnation = incarnation;
        self.run = Some(record.id.run());
        self.failed = stale;
        // Do not carry stale members over into the next snapshot.
        self.last = Some((Snapshot { peers: self.peers.clone(), ..record }, label_change));
    }

    /// Restores the contents of the peer file, if the rejoin file is this node's.
    pub(crate) fn restore_members(&mut self, members: &mut Members, now: Instant) {
        // An outdated rejoin file counts as failed. Its members may have moved to another cluster.
        if let Some(file) = self.peer_file.as_ref().filter(|_| self.last.is_some() && !self.failed) {
            self.missing = file.restore(members, self.store.wall(), now);
        }
    }

    /// Starts two background activities: searching for the members listed in the restored snapshot, and
    /// writing new snapshots to the rejoin file.
    pub(crate) fn resume(
        self,
        joining: &Arc<JoiningNode>,
        local: &NodeLocal,
        shared_rng: Option<Xoshiro256PlusPlus>,
    ) -> Option<Rc<SnapshotWriter>> {
        let mut shared_rng = shared_rng?;
        if self.failed {
            up(&local.core.counters.rejoin_failures);
        }
        let rng = Xoshiro256PlusPlus::from_rng(&mut shared_rng);
        if !self.peers.is_empty() {
            let _ = joining.last_run.set(names(&self.peers));
            let source = discover::RunningSource::from_snapshot(self.peers, local.core.config.join_timeout);
            let requester = JoinRequester::REJOIN_FILE;
            joining.attempts.add_source(requester);
            discover::spawn_search(local, joining.clone(), source, requester, rng);
        }
        *lock(&joining.missing) = self.missing;
        *joining.remembered() = self.last.as_ref().map(|(last, _)| names(&last.peers)).unwrap_or_default();
        let (last, rng) = (RefCell::new(self.last), RefCell::new(shared_rng));
        if self.file != FileOwner::This {
            local.core.counters.rejoin_failing.store(1, Relaxed);
        }
        if self.file == FileOwner::Other {
            return None;
        }
        let (owner, peer_file) = (RefCell::new(self.file), self.peer_file);
        let snapshots = Rc::new(SnapshotWriter { store: self.store, owner, peer_file, last, rng });
        if !local.core.config.rejoin_interval.is_zero() {
            let (joining, snapshots) = (joining.clone(), snapshots.clone());
            local.spawn_restarting("rejoin file", async move || write(&joining, &snapshots).await);
        }
        Some(snapshots)
    }
}

fn names(peers: &[Peer]) -> SortedSet<Name> {
    peers.iter().map(|peer| peer.name.clone()).collect()
}

pub(crate) struct SnapshotWriter {
    store: RunningStore,
    owner: RefCell<FileOwner>,
    peer_file: Option<PeerFile>,
    /// The most recent snapshot that is known to have been written to the rejoin file.
    last: RefCell<Option<SnapshotRecord>>,
    rng: RefCell<Xoshiro256PlusPlus>,
}

impl SnapshotWriter {
    /// Returns a new snapshot to write to the rejoin file, or `None` if no write is needed.
    fn due(&self, node: &JoiningNode, view: &View) -> Option<SnapshotRecord> {
        let (wall, last) = (self.store.wall(), self.last.borrow());
        let (retention, labels) = (node.core.config.dead_retention, node.shared.credentials.read().labels);
        let (label, configured) = (labels.own.clone(), &node.shared.credentials.configured);
        let label_change =
            (labels != *configured).then(|| LabelChange { configured: configured.clone(), last: labels });
        let is_gone =
            |peer: &Peer| view.get(&peer.name).is_none() && node.shared.is_declared_gone(&peer.name);
        let is_current = |(last, before): &SnapshotRecord| {
            last.label == label
                && *before == label_change
                && !last.peers.iter().any(is_gone)
                && !last.is_outdated(view, wall, retention)
        };
        if last.as_ref().is_some_and(is_current) {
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

    /// Writes the rejoin file and the peer file, if they are outdated. Returns false if a write
    /// failed.
    async fn save(&self, node: &JoiningNode, view: &View) -> bool {
        if !self.owner.borrow().yields(view) {
            return true;
        }
        self.owner.replace(FileOwner::This);
        if let Some((record, label_change)) = self.due(node, view) {
            if !Self::write(node, &self.store, record.encode_relabelled(label_change.as_ref())).await {
                return false;
            }
            up(&node.core.counters.rejoin_saves);
            self.last.replace(Some((record, label_change)));
        }
        if let Some(file) = &self.peer_file
            && let Some(entries) = file.due(node, view, self.store.wall())
        {
            if !Self::write(node, &file.store, peer_file::encode(&entries).into()).await {
                return false;
            }
            file.note_saved(entries);
        }
        node.core.counters.rejoin_failing.store(0, Relaxed);
        true
    }

    /// Writes one file, and reports a stalled or failed write. Returns false if the write failed.
    async fn write(node: &JoiningNode, store: &RunningStore, bytes: Bytes) -> bool {
        let file = || logs::text(store.place());
        let save = store.save(bytes);
        let mut late = false;
        tokio::pin!(save);
        let saved = tokio::select! {
            biased;
            saved = &mut save => saved,
            () = sleep(SLOW_WRITE_THRESHOLD) => {
                late = true;
                node.core.counters.rejoin_failing.store(1, Relaxed);
                log!(
                    node.core,
                    LogLine::SnapshotSlow,
                    warn,
                    file = %file(),
                    "rejoin file write is stalled (unresponsive disk?); a restart would not see \
                        recent changes"
                );
                save.await
            }
        };
        match saved {
            Ok(()) => {
                if late {
                    let node = node.core.logs.node();
                    tracing::info!(%node, file = %file(), "stalled rejoin file write completed");
                }
                true
            }
            Err(trouble) => {
                up(&node.core.counters.rejoin_failures);
                node.core.counters.rejoin_failing.store(1, Relaxed);
                let trouble = logs::text(trouble);
                log!(
                    node.core,
                    LogLine::NotKept,
                    warn,
                    file = %file(),
                    %trouble,
                    "cannot write the rejoin file; will retry (a restart would not see recent \
                        changes)"
                );
                false
            }
        }
    }

    /// Writes the final snapshot during shutdown, waiting at most [`FINAL_WRITE_TIMEOUT`].
    pub(crate) async fn write_last(&self, node: &JoiningNode) {
        let view = node.core.view.borrow().clone();
        if timeout(FINAL_WRITE_TIMEOUT, self.save(node, &view)).await.is_err() {
            let (node, file) = (node.core.logs.node(), logs::text(self.store.place()));
            tracing::info!(
                %node, %file,
                "shutting down while the rejoin file is still being written; recent changes are lost \
                    if the process exits before the write completes"
            );
        }
    }
}

/// Writes a snapshot immediately, and then writes a new one whenever the saved snapshot becomes outdated.
/// Runs until the node stops. Writes never overlap.
async fn write(node: &JoiningNode, snapshots: &SnapshotWriter) {
    let mut view = node.core.view.follow();
    let (interval, retention) = (node.core.config.rejoin_interval, node.core.config.dead_retention);
    let mut backoff = Backoff::new(interval, MAX_BACKOFF.max(interval));
    loop {
        let now = view.see().clone();
        if snapshots.save(node, &now).await {
            backoff.reset();
            let outdated = async {
                sleep(interval).await;
                // Even without changes, the snapshot is refreshed at least once an hour.
                let _ = timeout(Snapshot::refresh(retention), view.changed()).await;
            };
            tokio::select! {
                biased;
                // Write immediately, because peers might refuse the node if it restarted with its old label.
                () = node.shared.credentials.relabelled.notified() => {}
                () = node.forgotten.notified() => {}
                () = outdated => {}
            }
        } else {
            sleep(backoff.next_delay()).await;
        }
    }
}
