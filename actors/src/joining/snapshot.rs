//! The rejoin file, which survives a restart. It holds a snapshot of a node's incarnation, labels and known
//! members.
//!
//! A starting node calls [`read`], and then [`RestoredSnapshot::resume`]. From then on, a [`SnapshotWriter`] keeps the
//! rejoin file up to date, together with the [peer file](super::peer_file) that lists the absent members.

use std::cell::RefCell;
use std::pin::pin;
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
use crate::joining::{JoiningContext, discover};
use crate::metrics::increment;
use crate::runtime::store::RunningStore;
use crate::runtime::{Core, LogLine, ThreadError, log, logs};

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
    pub(crate) previous_instance: Option<u64>,
    /// The cluster labels that the node starts with. These are the configured labels, unless the label was
    /// changed at run time before the restart.
    pub(crate) labels: Labels,
    /// The previously known members through which the node tries to rejoin the cluster.
    peers: Vec<Peer>,
    /// Whether the file was unreadable, invalid or too old, or had another label. The metrics count that as a failure.
    is_faulty: bool,
    store: RunningStore,
    /// The contents of the rejoin file, if the file is valid and belongs to this node.
    record: Option<SnapshotRecord>,
    owner: FileOwner,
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
    Foreign,
}

impl FileOwner {
    /// Derives the owner from the reason why the file's snapshot cannot be used.
    fn of(error: &LoadError) -> Self {
        match error {
            LoadError::Rejected(SnapshotError::Label { .. }) => Self::OtherLabel,
            LoadError::OtherName { writer, .. } => Self::OtherName(writer.clone()),
            LoadError::Rejected(error) if !error.may_be_replaced() => Self::Foreign,
            LoadError::Rejected(_) | LoadError::Unreadable(_) => Self::This,
        }
    }

    /// Returns whether this node may overwrite the file.
    fn allows_overwrite(&self, view: &View) -> bool {
        let has_peers = view.alive_count() > 1;
        match self {
            Self::This => true,
            Self::OtherLabel => has_peers,
            Self::OtherName(writer) => has_peers && !is_running_on_this_host(writer, view),
            Self::Foreign => false,
        }
    }
}

fn is_running_on_this_host(id: &NodeId, view: &View) -> bool {
    let Some(member) = view.get(id.name()) else { return false };
    member.id == *id && member.state.is_present() && member.addr.ip() == view.local().addr.ip()
}

/// The contents of the rejoin file.
struct SnapshotRecord {
    snapshot: Snapshot,
    /// The change of the cluster label, if the label was changed at run time.
    label_change: Option<LabelChange>,
}

/// A record that this node has saved before its restart.
struct LoadedRecord {
    record: SnapshotRecord,
    /// The cluster labels that the node should use after the restart.
    labels: Labels,
}

/// The reason why an existing rejoin file cannot be used.
enum LoadError {
    Unreadable(ThreadError),
    /// The contents are invalid, or have another cluster label.
    Rejected(SnapshotError),
    /// A node with another name has written the file.
    OtherName {
        writer: NodeId,
        error: SnapshotError,
    },
}

/// Reads the snapshot that this node saved in the rejoin file before it restarted. If the snapshot is
/// unusable, logs the problem and returns the initial state of a new node.
pub(crate) async fn read(
    store: RunningStore,
    peer_store: Option<RunningStore>,
    node_name: &str,
    labels: &Labels,
    config: &Config,
) -> RestoredSnapshot {
    let unix_now = store.wall();
    let read_peer_file = async {
        let peer_store = peer_store?;
        Some(PeerFile::read(peer_store, node_name, READ_TIMEOUT).await)
    };
    let (loaded, peer_file) = tokio::join!(load(&store, node_name, labels), read_peer_file);

    // Begin with the state of a new node, and override it with whatever the file provides.
    let mut restored = RestoredSnapshot {
        incarnation: 1,
        previous_instance: None,
        labels: labels.clone(),
        peers: Vec::new(),
        is_faulty: false,
        store,
        record: None,
        owner: FileOwner::This,
        peer_file,
        missing: Vec::new(),
    };
    match loaded {
        Ok(Some(LoadedRecord { record, labels })) => {
            restored.restore_labels(labels, node_name);
            restored.restore_record(record, node_name, unix_now, config.dead_retention);
        }
        Ok(None) => {
            let node = logs::name(node_name);
            let file = logs::text(restored.store.place());
            tracing::debug!(%node, %file, "no rejoin file found");
        }
        Err(error) => {
            // A file with another name is no fault, because it usually remains from before the node was renamed.
            restored.is_faulty = !matches!(error, LoadError::OtherName { .. });
            restored.owner = FileOwner::of(&error);
            error.log(node_name, restored.store.place());
        }
    }
    restored
}

/// Loads the snapshot from the rejoin file, and checks that the snapshot belongs to this node. Returns `None` if the
/// file does not exist.
async fn load(
    store: &RunningStore,
    node_name: &str,
    configured_labels: &Labels,
) -> Result<Option<LoadedRecord>, LoadError> {
    let contents = store.load(READ_TIMEOUT).await.map_err(LoadError::Unreadable)?;
    let Some(bytes) = contents else { return Ok(None) };
    let (snapshot, label_change) = Snapshot::decode_relabelled(&bytes).map_err(LoadError::Rejected)?;

    let labels = match &label_change {
        // A label that was set at run time can take the place of the configured label.
        Some(label_change) => label_change.resume(configured_labels),
        None => configured_labels.clone(),
    };
    snapshot.check(node_name, &labels).map_err(|error| match error {
        SnapshotError::Name { .. } => LoadError::OtherName { writer: snapshot.id.clone(), error },
        error => LoadError::Rejected(error),
    })?;

    let record = SnapshotRecord { snapshot, label_change };
    Ok(Some(LoadedRecord { record, labels }))
}

impl LoadError {
    fn log(self, node_name: &str, path: &str) {
        let node = logs::name(node_name);
        let file = logs::text(path);

        match self {
            Self::Unreadable(error) => {
                let error = logs::text(error);
                tracing::warn!(
                    %node, %file, trouble = %error,
                    "cannot read the rejoin file; starting as a new node"
                );
            }
            Self::OtherName { error, .. } => {
                let error = logs::text(error);
                tracing::warn!(
                    %node, %file, %error,
                    "rejoin file belongs to another node name; starting a new file once this node has \
                        joined peers, unless that node is running on this host"
                );
            }
            Self::Rejected(error) if error.may_be_replaced() => {
                let error = logs::text(error);
                tracing::warn!(
                    %node, %file, %error,
                    "rejoin file is invalid; starting as a new node and overwriting the file"
                );
            }
            Self::Rejected(error) => {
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
    /// Replaces the configured cluster labels with those from the rejoin file.
    fn restore_labels(&mut self, labels: Labels, node_name: &str) {
        if labels.own != self.labels.own {
            let node = logs::name(node_name);
            let file = logs::text(self.store.place());
            let label = logs::name(&labels.own);
            let configured = logs::name(&self.labels.own);
            tracing::warn!(
                %node, %file, %label, %configured,
                "keeping the label that was set at run time; update the label in the configuration"
            );
        }
        self.labels = labels;
    }

    /// Chooses an incarnation number higher than the saved incarnation number. Also restores the member list, unless
    /// the snapshot is older than `max_age`.
    fn restore_record(
        &mut self,
        mut record: SnapshotRecord,
        node_name: &str,
        unix_now: u64,
        max_age: Duration,
    ) {
        let node = logs::name(node_name);
        let file = logs::text(self.store.place());
        let snapshot = &mut record.snapshot;

        let age = snapshot.age(unix_now);
        if age > max_age {
            tracing::warn!(
                %node, %file, ?age, limit = ?max_age,
                "rejoin file is too old; ignoring its members, because they may have moved to \
                    another cluster"
            );
            // Do not carry stale members over into the next snapshot.
            snapshot.peers.clear();
            self.is_faulty = true;
        }

        self.peers = snapshot.peers.clone();
        self.incarnation = snapshot.next_incarnation();
        self.previous_instance = Some(snapshot.id.run());
        self.record = Some(record);
        tracing::info!(
            %node, %file, incarnation = self.incarnation, peers = self.peers.len(),
            "restored state from the rejoin file"
        );
    }

    /// Restores the contents of the peer file, if the rejoin file is this node's.
    pub(crate) fn restore_members(&mut self, members: &mut Members, now: Instant) {
        // The only fault of a file with a record is its age. The members may then have moved to another cluster.
        let is_own_and_recent = self.record.is_some() && !self.is_faulty;
        if !is_own_and_recent {
            return;
        }
        if let Some(peer_file) = &self.peer_file {
            self.missing = peer_file.restore(members, self.store.wall(), now);
        }
    }

    /// Starts two background activities: searching for the members listed in the restored snapshot, and
    /// writing new snapshots to the rejoin file. Also passes the restored members to `joining`, and updates the
    /// metrics. Returns `None` if the file must never be overwritten.
    pub(crate) fn resume(
        self,
        joining: &Arc<JoiningContext>,
        local: &NodeLocal,
        mut rng: Xoshiro256PlusPlus,
    ) -> Option<Rc<SnapshotWriter>> {
        if self.is_faulty {
            increment(&local.core.counters.rejoin_failures);
        }

        // Pass the former members to the search, and to the lists of absent and remembered members.
        let search_rng = Xoshiro256PlusPlus::from_rng(&mut rng);
        if !self.peers.is_empty() {
            search_for_peers(joining, local, self.peers, search_rng);
        }

        *lock(&joining.missing) = self.missing;
        *joining.remembered() = match &self.record {
            Some(record) => names_of(&record.snapshot.peers),
            None => SortedSet::new(),
        };

        // The gauge stays at 1 until this node may overwrite the file, and has done so.
        if self.owner != FileOwner::This {
            local.core.counters.rejoin_failing.store(1, Relaxed);
        }
        if self.owner == FileOwner::Foreign {
            return None;
        }

        let writer = Rc::new(SnapshotWriter {
            store: self.store,
            owner: RefCell::new(self.owner),
            peer_file: self.peer_file,
            saved: RefCell::new(self.record),
            rng: RefCell::new(rng),
        });
        // With a zero interval, the files are written only at shutdown.
        if !local.core.config.rejoin_interval.is_zero() {
            let joining = joining.clone();
            let writer = writer.clone();
            local.spawn_restarting("rejoin file", async move || writer.run(&joining).await);
        }
        Some(writer)
    }
}

/// Starts to use the members in the rejoin file as a seed source.
fn search_for_peers(
    joining: &Arc<JoiningContext>,
    local: &NodeLocal,
    peers: Vec<Peer>,
    rng: Xoshiro256PlusPlus,
) {
    let _ = joining.members_before_restart.set(names_of(&peers));
    let source = discover::RunningSource::from_snapshot(peers, local.core.config.join_timeout);
    joining.attempts.add_source(JoinRequester::REJOIN_FILE);
    discover::spawn_search(local, joining.clone(), source, JoinRequester::REJOIN_FILE, rng);
}

fn names_of(peers: &[Peer]) -> SortedSet<Name> {
    peers.iter().map(|peer| peer.name.clone()).collect()
}

/// Keeps the rejoin file and the peer file up to date.
pub(crate) struct SnapshotWriter {
    store: RunningStore,
    owner: RefCell<FileOwner>,
    peer_file: Option<PeerFile>,
    /// The most recent snapshot that is known to have been written to the rejoin file.
    saved: RefCell<Option<SnapshotRecord>>,
    rng: RefCell<Xoshiro256PlusPlus>,
}

impl SnapshotWriter {
    /// Writes a snapshot immediately, and then writes a new one whenever the saved snapshot becomes outdated.
    /// Runs until the node stops. Writes never overlap.
    async fn run(&self, node: &JoiningContext) {
        let mut views = node.core.view.follow();
        let interval = node.core.config.rejoin_interval;
        let refresh_interval = Snapshot::refresh(node.core.config.dead_retention);
        let mut backoff = Backoff::new(interval, MAX_BACKOFF.max(interval));

        loop {
            let view = views.see().clone();
            let is_saved = self.save(node, &view).await;
            if !is_saved {
                sleep(backoff.next_delay()).await;
                continue;
            }
            backoff.reset();

            // Wait for the minimum interval, and then for a change of the membership.
            let outdated = async {
                sleep(interval).await;
                // Even without changes, the snapshot is refreshed at least once an hour.
                let _ = timeout(refresh_interval, views.changed()).await;
            };
            tokio::select! {
                biased;
                // Write immediately, because peers might refuse the node if it restarted with its old label.
                () = node.shared.credentials.relabelled.notified() => {}
                // An operator has declared that a member is gone for good.
                () = node.forgotten.notified() => {}
                () = outdated => {}
            }
        }
    }

    /// Writes the final snapshot during shutdown, waiting at most [`FINAL_WRITE_TIMEOUT`].
    pub(crate) async fn write_last(&self, node: &JoiningContext) {
        let view = node.core.view();
        let has_timed_out = timeout(FINAL_WRITE_TIMEOUT, self.save(node, &view)).await.is_err();
        if has_timed_out {
            let file = logs::text(self.store.place());
            tracing::info!(
                node = %node.core.logs.node(), %file,
                "shutting down while the rejoin file is still being written; recent changes are lost \
                    if the process exits before the write completes"
            );
        }
    }

    /// Writes the rejoin file and the peer file, if they are outdated. Returns false if a write
    /// failed. A file of another owner is skipped until this node may overwrite it, and then becomes this node's.
    async fn save(&self, node: &JoiningContext, view: &View) -> bool {
        if !self.owner.borrow().allows_overwrite(view) {
            return true;
        }
        self.owner.replace(FileOwner::This);

        let is_saved = self.save_snapshot(node, view).await && self.save_peer_file(node, view).await;
        if is_saved {
            node.core.counters.rejoin_failing.store(0, Relaxed);
        }
        is_saved
    }

    /// Writes the rejoin file if it is outdated, and tells the node which members it lists. Returns false on failure.
    async fn save_snapshot(&self, node: &JoiningContext, view: &View) -> bool {
        let Some(record) = self.prepare_record(node, view) else { return true };
        *node.remembered() = names_of(&record.snapshot.peers);

        let bytes = record.snapshot.encode_relabelled(record.label_change.as_ref());
        let is_written = write_file(&node.core, &self.store, bytes).await;
        if is_written {
            increment(&node.core.counters.rejoin_saves);
            self.saved.replace(Some(record));
        }
        is_written
    }

    async fn save_peer_file(&self, node: &JoiningContext, view: &View) -> bool {
        let Some(file) = &self.peer_file else { return true };
        let Some(entries) = file.prepare_entries(node, view, self.store.wall()) else { return true };
        let text = peer_file::encode(&entries);

        let is_written = write_file(&node.core, &file.store, text.into()).await;
        if is_written {
            file.note_saved(entries);
        }
        is_written
    }

    /// Returns new contents for the rejoin file, or `None` if no write is needed.
    fn prepare_record(&self, node: &JoiningContext, view: &View) -> Option<SnapshotRecord> {
        let unix_now = self.store.wall();

        // Labels that were changed at run time are saved together with the configured labels that they replace.
        let labels = node.shared.credentials.read().labels;
        let label = labels.own.clone();
        let configured = &node.shared.credentials.configured;
        let label_change =
            (labels != *configured).then(|| LabelChange { configured: configured.clone(), last: labels });

        // An operator has forced such a peer to leave.
        let is_gone =
            |peer: &Peer| view.get(&peer.name).is_none() && node.shared.is_declared_gone(&peer.name);
        let saved = self.saved.borrow();
        let is_up_to_date = saved.as_ref().is_some_and(|saved| {
            saved.snapshot.label == label
                && saved.label_change == label_change
                && !saved.snapshot.peers.iter().any(is_gone)
                && !saved.snapshot.is_outdated(view, unix_now, node.core.config.dead_retention)
        });
        if is_up_to_date {
            return None;
        }

        // The new snapshot may keep peers from the previous one, but not those that were declared permanently gone.
        let mut previous = saved.as_ref().map(|saved| saved.snapshot.clone());
        if let Some(previous) = &mut previous {
            previous.peers.retain(|peer| !is_gone(peer));
        }
        let snapshot = Snapshot::of(view, &label, previous.as_ref(), unix_now, &mut *self.rng.borrow_mut());
        Some(SnapshotRecord { snapshot, label_change })
    }
}

/// Writes one file, and reports a stalled or failed write. Returns false if the write failed.
async fn write_file(core: &Core, store: &RunningStore, bytes: Bytes) -> bool {
    let mut write = pin!(store.save(bytes));
    let mut has_stalled = false;
    let outcome = tokio::select! {
        biased;
        outcome = &mut write => outcome,
        () = sleep(SLOW_WRITE_THRESHOLD) => {
            has_stalled = true;
            report_stalled_write(core, store);
            write.await
        }
    };

    if let Err(error) = outcome {
        report_failed_write(core, store, error);
        return false;
    }
    if has_stalled {
        let node = core.logs.node();
        tracing::info!(%node, file = %logs::text(store.place()), "stalled rejoin file write completed");
    }
    true
}

fn report_stalled_write(core: &Core, store: &RunningStore) {
    core.counters.rejoin_failing.store(1, Relaxed);
    log!(
        core, LogLine::SnapshotSlow, warn, file = %logs::text(store.place()),
        "rejoin file write is stalled (unresponsive disk?); a restart would not see recent changes"
    );
}

fn report_failed_write(core: &Core, store: &RunningStore, error: ThreadError) {
    increment(&core.counters.rejoin_failures);
    core.counters.rejoin_failing.store(1, Relaxed);

    let error = logs::text(error);
    log!(
        core, LogLine::RejoinFileNotSaved, warn, file = %logs::text(store.place()), trouble = %error,
        "cannot write the rejoin file; will retry (a restart would not see recent changes)"
    );
}
