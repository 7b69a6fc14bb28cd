//! A Raft voter. It runs openraft on a dedicated thread, stores its log in a file, and communicates over the
//! cluster's links.
//!
//! ```text
//! supervisor ── starts, and restarts after a failure ──► session: openraft
//!     │                                                      ├─ log, machine ──► disk
//!     └─ server: the actor that handles messages ──► session ├─ network, reversions ──► links
//!                                                            ├─ follower: requests from the leader
//!                                                            └─ bootstrap, changes, compaction, readiness, settings
//! ```

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::{Cluster, ReadinessCheck};
use tokio::sync::oneshot;

use crate::group::Group;
use crate::raft::MAX_COMMAND;
use crate::type_check::TypeCheck;
use crate::voters::Voters;

mod bootstrap;
mod changes;
mod codec;
mod compaction;
mod disk;
mod file;
mod log;
mod machine;
mod network;
mod panics;
mod peer_types;
mod random;
mod readiness;
mod records;
mod recovery;
mod reversions;
mod rpc;
mod runtime;
mod server;
mod session;
mod settings;
mod stored_types;
mod supervisor;
#[cfg(feature = "testing")]
pub mod testing;
mod types;

pub(crate) use self::codec::Codec;
use self::disk::{Opener, Owner};
use self::random::Random;

/// Maximum number of voters in a group. The limit is low because every write must wait for a quorum of the
/// voters.
const MAX_VOTERS: usize = 7;

/// Maximum size of a message between voters, in bytes: one command plus overhead.
const MAX_MESSAGE: usize = 2 * MAX_COMMAND;

/// An error from starting a voter.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum VoterError {
    /// A setting of the voter or its node is invalid.
    #[error("invalid setting: {0}")]
    Setting(String),
    /// The file cannot be used, or was written with incompatible types.
    #[error("the voter's file {} {why}", .file.display())]
    File {
        /// The path of the file.
        file: PathBuf,
        /// The reason why the file cannot be used.
        why: String,
    },
    /// The voter's thread could not be started.
    #[error("the voter's thread could not be started: {0}")]
    Thread(String),
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}

memberlist_protocol::debug_as_display!(VoterError);

/// A running Raft voter.
///
/// The voter is restarted after a failure or a panic, with a backoff of 1 to 30 s. It stops when its node stops or when
/// this handle is dropped.
///
/// A leader transfers leadership when its node leaves. Voters find each other through the cluster's membership, so
/// their addresses may change. After a long partition, they reconnect once the cluster has healed. Elections, changes
/// of the voter list and failures are logged.
///
/// # The file
///
/// The file is readable only by its owner, but it is not encrypted. If the disk honors flushes, the file keeps every
/// acknowledged write through a power failure, even while the file grows or is being repaired.
///
/// - A corrupt file makes the start fail. One kind of corruption is not reported: after a crash, damage to the very
///   last write looks the same as a write that the crash interrupted.
/// - A voter without its file creates a new file with a new voter ID, and the leader replaces the old ID in the voter
///   list. The voter counts as unavailable until it has received the log.
/// - While a voter is catching up with a new file, a voter whose node leaves waits for it, for less than three quarters
///   of the leave timeout. If a rolling restart replaces every disk faster than that, every log is lost. The voters
///   then refuse to bootstrap a second group, and the voter whose name sorts first logs a warning.
/// - Voters that lose their files at the same time cannot tell that a group existed, and neither can a single voter.
///   They bootstrap a new group with an empty state.
/// - If a voter has lost entries that it had acknowledged, the leader stops replicating to that voter, logs an error,
///   and shows the problem in the status. Only the leader that received the acknowledgements can detect the loss, and
///   only during the same term.
#[derive(Debug)]
#[must_use = "dropping a voter stops it"]
pub struct Voter {
    /// Dropping this sender stops the voter.
    stop: oneshot::Sender<()>,
    /// Resolves when the voter has stopped and closed its file.
    ended: oneshot::Receiver<()>,
    readiness: ReadinessCheck,
}

/// Creates a readiness check for a voter. The check keeps a rolling deploy from restarting the next voter too
/// early. It passes once all of the following are true:
///
/// - The group has a leader.
/// - This voter is a voting member.
/// - This voter has caught up with the leader.
///
/// On a spare node, which is not in the group's membership, the check passes as soon as there is a leader.
impl From<&Voter> for ReadinessCheck {
    fn from(voter: &Voter) -> Self {
        voter.readiness.clone()
    }
}

impl Voter {
    /// Stops the voter and waits until its file is closed. If the voter is the leader, it transfers
    /// leadership first.
    pub async fn stop(self) {
        drop(self.stop);
        let _ = self.ended.await;
    }
}

/// A builder for a [`Voter`], created by [`Raft::voter`](crate::Raft::voter).
#[must_use = "a voter does nothing until it is started"]
pub struct VoterBuilder {
    group: Group,
    initial_voters: BTreeSet<String>,
    types: Arc<TypeCheck>,
    codec: Codec,
    file: PathBuf,
    open: Opener,
    timing: Timing,
    log_size: usize,
}

impl VoterBuilder {
    pub(crate) fn new(voters: &Voters, types: Arc<TypeCheck>, codec: Codec, file: PathBuf) -> Self {
        let path = file.clone();
        Self {
            group: voters.search.group.clone(),
            initial_voters: voters.search.configured_names.clone(),
            types,
            codec,
            file,
            open: Arc::new(move || file::open(&path)),
            timing: Timing::default(),
            log_size: compaction::LOG_SIZE,
        }
    }

    /// Sets the leader's heartbeat interval. The default is 100 ms, and the valid range is 10 ms to 10 s.
    ///
    /// The interval must be the same on all voters, and longer than a network round trip plus a disk write. A
    /// follower starts an election after 8 to 10 intervals without a message from the leader.
    ///
    /// A follower acknowledges heartbeats while it is flushing earlier entries, so a slow disk on a follower
    /// delays only writes. If its disk completes no write for 10 s, the follower stops acknowledging
    /// heartbeats.
    pub fn heartbeat(self, heartbeat: Duration) -> Self {
        Self { timing: Timing { heartbeat }, ..self }
    }

    /// Sets the log size, in bytes, at which the older half of the log is compacted into a snapshot. The
    /// default is 4 MiB.
    ///
    /// The size of an entry is the size of its command plus 256 bytes. If twice the size of the last snapshot
    /// exceeds this setting, that larger limit is used instead.
    ///
    /// The log can exceed that threshold by up to half a second of writes. If a follower is lagging, the
    /// leader delays compaction by up to 10 s, and lets the log grow to twice the threshold. If the follower
    /// still has not caught up, it receives a snapshot instead of the removed entries.
    pub fn log_size(self, bytes: usize) -> Self {
        Self { log_size: bytes, ..self }
    }

    /// Opens the file and starts the voter, without waiting for the other voters. The file and its parent
    /// directories are created if they are missing.
    ///
    /// # Errors
    /// Fails if a setting is invalid, the file cannot be used, the thread cannot be started, or the node has
    /// stopped.
    pub async fn start(self) -> Result<Voter, VoterError> {
        let (run_voter, startup_result) = supervisor::prepare(self)?;
        let thread = std::thread::Builder::new().name("raft-voter".to_owned());
        let spawned = thread.spawn(|| actix::System::new().block_on(run_voter()));
        spawned.map_err(|error| VoterError::Thread(error.to_string()))?;
        startup_result.await
    }

    /// Rewrites the voter's file so that it belongs to a new group. The new group keeps the log, and this
    /// node is its only voter.
    ///
    /// This is the last resort after a majority of the voters' files have been permanently lost. Writes that
    /// had not reached this file are lost, and some failed writes may take effect. The former voters must
    /// never run with their old files again.
    ///
    /// This method does not start a voter. Call it once, not on every start.
    ///
    /// # Errors
    /// Returns [`VoterError::File`] if the file is in use by a voter or contains no log.
    pub async fn recover(self) -> Result<(), VoterError> {
        let owner = self.owner()?;
        if !self.file.exists() {
            return Err(self.file_error("does not exist".to_owned()));
        }

        let open = self.open.clone();
        let random = Random::of(&self.group);
        let recovered = disk::blocking(move || recovery::recover(&open()?, owner, &random)).await;
        recovered.map_err(|why| self.file_error(why))
    }

    /// Returns the names of the group and the node to which the file must belong.
    fn owner(&self) -> Result<Owner, VoterError> {
        let node = self.group.node().map_err(|_| VoterError::Stopped)?;
        Ok(Owner { group: self.group.name.to_string(), node: node.view().local().name().to_string() })
    }

    fn file_error(&self, why: String) -> VoterError {
        VoterError::File { file: self.file.clone(), why }
    }

    fn check(&self) -> Result<(), VoterError> {
        let node = self.group.node().map_err(|_| VoterError::Stopped)?;
        self.check_settings(&node).map_err(VoterError::Setting)
    }

    fn check_settings(&self, node: &Cluster) -> Result<(), String> {
        let voters = self.initial_voters.len();
        if !(1..=MAX_VOTERS).contains(&voters) {
            return Err(format!("a group must have 1 to {MAX_VOTERS} voters, got {voters}"));
        }

        let heartbeat = self.timing.heartbeat;
        if !(Duration::from_millis(10)..=Duration::from_secs(10)).contains(&heartbeat) {
            return Err(format!("the heartbeat interval must be 10ms to 10s, got {heartbeat:?}"));
        }

        if node.loopback().max_message() < MAX_MESSAGE {
            return Err(format!("a voter's node needs a max_message_size of at least {MAX_MESSAGE} bytes"));
        }
        self.codec.check_state().map_err(|why| format!("the state machine cannot be stored: {why}"))
    }
}

/// A group's timeouts, all derived from the heartbeat interval.
#[derive(Clone, Copy)]
struct Timing {
    heartbeat: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self { heartbeat: Duration::from_millis(100) }
    }
}

impl Timing {
    /// Returns the duration of the leader lease. After a message from the leader, followers do not elect
    /// another leader for this long.
    fn lease(self) -> Duration {
        5 * self.heartbeat
    }

    /// Returns how long a voter may go without responding before it is considered unresponsive.
    fn response_timeout(self) -> Duration {
        10 * self.heartbeat
    }

    fn config(self) -> openraft::Config {
        let millis = |time: Duration| time.as_millis() as u64;
        openraft::Config {
            heartbeat_interval: millis(self.heartbeat),
            // openraft uses the maximum as the lease. A follower waits for the lease, and then for a random time
            // between the minimum and the maximum, so it starts an election after 8 to 10 heartbeat intervals.
            election_timeout_min: millis(3 * self.heartbeat),
            election_timeout_max: millis(self.lease()),
            // A voter that returns from a partition must not depose the leader.
            enable_pre_vote: Some(true),
            // A leader that has lost its quorum may still reach some followers. It must let them vote for
            // another candidate.
            quorum_loss_probe_interval: Some(millis(self.response_timeout())),
            // The commit index is not persisted, and an entry may have been replicated before it reached the
            // leader's disk.
            enable_leader_restore: Some(false),
            // The `compaction` module triggers snapshots and purges, based on the log size in bytes.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            backoff: Some("50ms ...500ms".to_owned()),
            ..openraft::Config::default()
        }
    }
}
