//! A voter: openraft on a thread of its own, with its file and its links.
//!
//! ```text
//! supervisor ── starts, and after a failure starts again ──► session: openraft
//!     │                                                         ├─ log, machine ──► disk
//!     └─ server: the actor that takes messages ──► session      ├─ network ──► links
//!                                                               └─ founding, changes, compaction, readiness
//! ```

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::ReadinessCheck;
use tokio::sync::oneshot;

use crate::group::Group;
use crate::raft::MAX_COMMAND;
use crate::type_check::TypeCheck;
use crate::voters::Voters;

mod changes;
mod codec;
mod compaction;
mod disk;
mod file;
mod founding;
mod log;
mod machine;
mod network;
mod panics;
mod peer_types;
mod readiness;
mod records;
mod recovery;
mod rpc;
mod runtime;
mod server;
mod session;
mod stored_types;
mod supervisor;
#[cfg(feature = "testing")]
pub mod testing;
mod types;

pub(crate) use self::codec::Codec;
use self::disk::{Opener, Owner};

/// The most voters of a group. Each write waits for a majority of them.
const MAX_VOTERS: usize = 7;

/// The longest message between voters: a command, and what travels with it.
const LONGEST_MESSAGE: usize = 2 * MAX_COMMAND;

/// The error of a voter's start.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum VoterError {
    /// An invalid setting, of the voter or of its node.
    #[error("bad setting: {0}")]
    Setting(String),
    /// The file cannot be used, or was written with incompatible types.
    #[error("the voter's file {} {why}", .file.display())]
    File {
        /// The path of the file.
        file: PathBuf,
        /// The reason.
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

/// A voter that runs. It is restarted after a failure or a panic. It ends with its node, or when this is dropped.
#[derive(Debug)]
#[must_use = "dropping a voter stops it"]
pub struct Voter {
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
    readiness: ReadinessCheck,
}

/// The check passes when the group has a leader, and this voter has a vote and has applied what that leader had. A
/// rolling deploy then replaces the next voter only when the group can spare it. A spare that the group does not list
/// only waits for a leader.
impl From<&Voter> for ReadinessCheck {
    fn from(voter: &Voter) -> Self {
        voter.readiness.clone()
    }
}

impl Voter {
    /// Hands the lead to another voter if this one has it, stops, and waits until the file is closed.
    pub async fn stop(self) {
        drop(self.stop);
        let _ = self.ended.await;
    }
}

/// The description of a voter: see [`Raft::voter`](crate::Raft::voter).
#[must_use = "a voter does nothing until it is started"]
pub struct VoterBuilder {
    group: Group,
    founders: BTreeSet<String>,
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
            founders: voters.search.given.clone(),
            types,
            codec,
            file,
            open: Arc::new(move || file::open(&path)),
            timing: Timing::default(),
            log_size: compaction::LOG_SIZE,
        }
    }

    /// Sets the interval of the leader's heartbeats: 100 ms by default, from 10 ms to 10 s. It has to be
    /// the same on all voters, and longer than a round trip between them and a write to their disks. An
    /// election begins after 8 to 10 intervals without a word from the leader.
    pub fn heartbeat(self, heartbeat: Duration) -> Self {
        Self { timing: Timing { heartbeat }, ..self }
    }

    /// Sets the size at which the older half of the log is replaced by a snapshot: 4 MiB by default, where
    /// an entry counts 256 bytes more than its command. The log may always grow to twice the size of the
    /// last snapshot.
    pub fn log_size(self, bytes: usize) -> Self {
        Self { log_size: bytes, ..self }
    }

    /// Opens the file, or creates it and its folders, and starts the voter. That does not wait for the
    /// other voters.
    ///
    /// # Errors
    /// [`VoterError`].
    pub async fn start(self) -> Result<Voter, VoterError> {
        let (run, started) = supervisor::prepare(self)?;
        let thread = std::thread::Builder::new().name("raft-voter".to_owned());
        let spawned = thread.spawn(|| actix::System::new().block_on(run()));
        spawned.map_err(|error| VoterError::Thread(error.to_string()))?;
        started.await
    }

    /// Makes the file that of a new group with the same log, whose only voter is this node. This is the
    /// last resort when most voters' files are lost for good: writes that had not reached this file are
    /// lost, and some that had failed may take effect. The former voters must never run with their old
    /// files again.
    ///
    /// It starts no voter. Do it once, not at each start.
    ///
    /// # Errors
    /// [`VoterError::File`] if a voter uses the file, or it holds no log.
    pub async fn recover(self) -> Result<(), VoterError> {
        let (owner, open) = (self.owner()?, self.open.clone());
        if !self.file.exists() {
            return Err(self.error_of_file("does not exist".to_owned()));
        }
        let recovered = disk::blocking(move || recovery::recover(&open()?, owner)).await;
        recovered.map_err(|why| self.error_of_file(why))
    }

    fn owner(&self) -> Result<Owner, VoterError> {
        let node = self.group.node().map_err(|_| VoterError::Stopped)?;
        Ok(Owner { group: self.group.name.to_string(), node: node.view().local().name().to_string() })
    }

    fn error_of_file(&self, why: String) -> VoterError {
        VoterError::File { file: self.file.clone(), why }
    }

    fn check(&self) -> Result<(), VoterError> {
        let node = self.group.node().map_err(|_| VoterError::Stopped)?;
        let why = if !(1..=MAX_VOTERS).contains(&self.founders.len()) {
            format!("a group has 1 to {MAX_VOTERS} voters, not {}", self.founders.len())
        } else if !(Duration::from_millis(10)..=Duration::from_secs(10)).contains(&self.timing.heartbeat) {
            format!("the heartbeat is 10ms to 10s, not {:?}", self.timing.heartbeat)
        } else if node.loopback().max_message() < LONGEST_MESSAGE {
            format!("a voter's node needs a max_message_size of at least {LONGEST_MESSAGE} bytes")
        } else if let Err(why) = self.codec.check_state() {
            format!("the state machine cannot be stored: {why}")
        } else {
            return Ok(());
        };
        Err(VoterError::Setting(why))
    }
}

/// The times of a group, which all follow from its heartbeat.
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
    /// The time after a leader's last word in which no other one is elected.
    fn lease(self) -> Duration {
        5 * self.heartbeat
    }

    /// The time without a word after which a voter counts as absent.
    fn absence(self) -> Duration {
        10 * self.heartbeat
    }

    fn config(self) -> openraft::Config {
        let millis = |time: Duration| time.as_millis() as u64;
        openraft::Config {
            heartbeat_interval: millis(self.heartbeat),
            // A follower waits for the longer one, the lease, and then for a time between the two.
            election_timeout_min: millis(3 * self.heartbeat),
            election_timeout_max: millis(self.lease()),
            // A voter that returns from a cut must not depose the leader.
            enable_pre_vote: Some(true),
            // A leader without a majority must let the followers that it still reaches vote for another.
            quorum_loss_probe_interval: Some(millis(self.absence())),
            // The commit index is not stored, and an entry may have left before it was on the leader's disk.
            enable_leader_restore: Some(false),
            // Otherwise a follower that was restored from a backup makes each leader panic.
            allow_log_reversion: Some(true),
            // `compaction` decides both, by bytes.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            backoff: "50ms ...500ms".to_owned(),
            ..openraft::Config::default()
        }
    }
}
