//! Manages one openraft instance, from opening the voter's file until the voter stops or fails.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::{Instant, LogIdOptionExt, LogIndexOptionExt, RaftMetrics, ReadPolicy, ServerState};
use tokio::sync::{Mutex, Notify};

use super::codec::Codec;
use super::disk::{Contents, Disk, Opener, Owner, Write};
use super::log::Log;
use super::machine::Machine;
use super::network::Network;
use super::panics::TaskPanics;
use super::peer_types::PeerTypes;
use super::random::Random;
use super::reversions::Reversions;
use super::rpc::{Append, Appended};
use super::types::{Command, Outcome, Types};
use super::{Timing, VoterBuilder, stored_types};
use crate::group::Group;
use crate::messages::{Failure, State, VoterEntry};
use crate::raft::check_length;
use crate::schemas::Part;
use crate::status::{self, Role};

/// The minimum time for which the group's status keeps showing a type mismatch with another voter. It is
/// longer than any retry backoff, so that an unresolved mismatch never disappears between retries.
const REFUSAL_RETENTION: Duration = Duration::from_secs(10);

/// A voter's open storage.
pub(super) struct Store {
    pub(super) id: u64,
    pub(super) disk: Disk,
    pub(super) log: Log,
    pub(super) machine: Machine,
}

impl Store {
    /// Opens the voter's storage. On failure, the error string is worded to follow the prefix "the voter's
    /// file".
    pub(super) async fn open(
        open: Opener,
        owner: Owner,
        codec: Codec,
        random: Random,
    ) -> Result<Self, String> {
        let (disk, contents) = Disk::open(open, owner, random).await?;
        let store = Self::load(disk.clone(), contents, codec).await;
        if store.is_err() {
            disk.close().await;
        }
        store
    }

    async fn load(disk: Disk, contents: Contents, codec: Codec) -> Result<Self, String> {
        let new_types = stored_types::check(&contents, &codec)?;
        let machine = Machine::new(codec, disk.clone(), contents.snapshot)
            .map_err(|why| format!("contains a state that this application cannot decode: {why}"))?;

        // Written last, so that a failed start leaves the file usable by the previous release.
        if let Some(types) = new_types {
            let written = disk.write(Write::Types(types)).await;
            // Write errors start with "its file", but the caller adds a prefix of its own.
            written.map_err(|error| error.to_string().trim_start_matches("its file ").to_owned())?;
        }

        let log = Log::new(disk.clone(), contents.vote, contents.purged, contents.entries);
        Ok(Self { id: contents.id, disk, log, machine })
    }
}

/// A running openraft instance and its storage.
pub(super) struct Session {
    pub(super) raft: openraft::Raft<Types, Machine>,
    pub(super) store: Store,
    pub(super) group: Group,
    /// The name of this node.
    pub(super) name: String,
    /// The sorted voter names that the application has configured.
    pub(super) initial_voters: Vec<String>,
    pub(super) timing: Timing,
    codec: Codec,
    pub(super) peer_types: Arc<PeerTypes>,
    pub(super) reversions: Arc<Reversions>,
    pub(super) panics: TaskPanics,
    pub(super) random: Random,
    /// A lock that is held during a membership change, so that only one change runs at a time.
    pub(super) changing: Mutex<()>,
    /// Notified when a new incoming snapshot transfer begins, which cancels the previous transfer.
    pub(super) next_snapshot: Notify,
    /// A description of the condition that the group's bootstrap is waiting for. It applies only while the
    /// log is empty.
    pub(super) bootstrap_obstacle: RefCell<Option<String>>,
    /// Whether this voter has seen another voter's log, or a message for a previous file of this node. It
    /// applies only while the log is empty.
    pub(super) has_seen_group: Cell<bool>,
}

impl Session {
    /// Opens the voter's file and starts openraft. On failure, the error string is worded to follow the
    /// prefix "the voter's file".
    pub(super) async fn start(settings: &VoterBuilder, owner: &Owner) -> Result<Self, String> {
        let VoterBuilder { group, timing, codec, .. } = settings;
        let random = Random::of(group);
        let store = Store::open(settings.open.clone(), owner.clone(), *codec, random.clone()).await?;

        let retention = REFUSAL_RETENTION.max(2 * timing.response_timeout());
        let peer_types = Arc::new(PeerTypes::new(group.name.clone(), settings.types.clone(), retention));
        let reversions = Arc::<Reversions>::default();
        let network = Network {
            group: group.clone(),
            log: store.log.clone(),
            peer_types: peer_types.clone(),
            reversions: reversions.clone(),
        };

        let config = Arc::new(openraft::Config { cluster_name: owner.group.clone(), ..timing.config() });
        let start = openraft::Raft::new(store.id, config, network, store.log.clone(), store.machine.clone());
        let panics = TaskPanics::default();
        // The tasks that openraft spawns inherit the panic recorder and the source of random numbers.
        let raft = match panics.scope(random.clone().scope(start)).await {
            Ok(raft) => raft,
            Err(error) => {
                store.disk.close().await;
                let why = match error {
                    RaftError::Fatal(fatal) => reason(&fatal),
                    RaftError::APIError(invalid_config) => invalid_config.to_string(),
                };
                return Err(format!("cannot be used to start Raft: {why}"));
            }
        };

        Ok(Self {
            raft,
            store,
            group: group.clone(),
            name: owner.node.clone(),
            initial_voters: settings.initial_voters.iter().cloned().collect(),
            timing: *timing,
            codec: *codec,
            peer_types,
            reversions,
            panics,
            random,
            changing: Mutex::default(),
            next_snapshot: Notify::new(),
            bootstrap_obstacle: RefCell::default(),
            has_seen_group: Cell::new(false),
        })
    }

    pub(super) async fn close(&self) {
        let _ = self.raft.shutdown().await;
        self.store.disk.close().await;
    }

    /// Checks that the voter on the named member has a compatible command type.
    pub(super) async fn check_commands_of(&self, name: &str) -> Result<(), String> {
        let peer = self.group.peer(name)?;
        let checked = self.peer_types.require(&peer, Part::Command, self.timing.response_timeout()).await;
        checked.map_err(|error| error.to_string())
    }

    /// Reads openraft's latest metrics.
    pub(super) fn metrics<T>(&self, read: impl FnOnce(&RaftMetrics<Types>) -> T) -> T {
        read(&self.raft.metrics().borrow_watched())
    }

    /// Logs each leader change until openraft stops, and returns the reason why it stopped.
    pub(super) async fn wait_until_stopped(&self) -> String {
        self.log_leader_changes().await;
        match self.metrics(|metrics| metrics.running_state.clone()) {
            Err(fatal) => reason(&fatal),
            // openraft records every reason for stopping, except a panic.
            Ok(()) => reason(&Fatal::Panicked),
        }
    }

    /// Logs each election once, and returns when openraft has stopped. A vote identifies a term and its leader.
    async fn log_leader_changes(&self) {
        let mut changes = self.raft.server_metrics();
        let mut logged_vote = None;
        while changes.changed().await.is_ok() {
            let metrics = changes.borrow_watched();
            let leader = metrics.current_leader.and_then(|id| metrics.membership_config.get_node(&id));
            if let Some(leader) = leader
                && logged_vote != Some(metrics.vote)
            {
                logged_vote = Some(metrics.vote);
                let term = metrics.vote.leader_id.term;
                tracing::info!(group = &*self.group.name, leader = %leader.name, term, "new leader elected");
            }
        }
    }

    /// Passes a leader's entries or heartbeat to openraft. An acknowledged entry is on disk.
    pub(super) async fn append(&self, append: Append) -> Result<Appended, String> {
        let result = self.raft.append_entries(append.into_request()?).await;
        result.map(Into::into).map_err(|error| error.to_string())
    }

    pub(super) async fn write(&self, command: Bytes) -> Result<Bytes, Failure> {
        // An invalid command in the log would stop every voter.
        check_length(&command).map_err(Failure::Refused)?;
        (self.codec.check_command)(&command).map_err(Failure::Refused)?;

        let Outcome(outcome) = self.raft.client_write(Command(command)).await?.data;
        outcome.map_err(|why| {
            Failure::Unknown(format!("the command was applied, but its outcome cannot be sent: {why}"))
        })
    }

    pub(super) async fn read(&self, query: Bytes) -> Result<Bytes, Failure> {
        self.confirm_leadership().await?;
        self.store.machine.query(&query).await.map_err(Failure::Refused)
    }

    /// Confirms leadership with a round of heartbeats (ReadIndex), and waits until all committed entries are
    /// applied. A lease read would save the round trip, but would depend on clocks.
    pub(super) async fn confirm_leadership(&self) -> Result<(), Failure> {
        self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map(drop).map_err(|_| Failure::NotLeader)
    }

    /// If this voter is the leader, transfers leadership to the most up-to-date follower and waits for the
    /// transfer.
    pub(super) async fn transfer_leadership(&self, within: Duration) {
        let successor = self.metrics(|metrics| {
            let others = metrics.membership_config.voter_ids().filter(|id| *id != metrics.id);
            // Only a leader has replication metrics.
            let last_replicated = metrics.replication.as_ref()?;
            others.filter(|id| self.is_responsive(metrics, *id)).max_by_key(|id| last_replicated.get(id))
        });
        let Some(successor) = successor else { return };
        if self.raft.trigger().transfer_leader(successor).await.is_err() {
            return;
        }

        let has_other_leader =
            |metrics: &RaftMetrics<Types>| metrics.current_leader.is_some_and(|leader| leader != metrics.id);
        let timeout = within.min(self.timing.response_timeout());
        let _ = self.raft.wait(Some(timeout)).metrics(has_other_leader, "a successor").await;
    }

    /// Returns `true` if the voter `id` has recently acknowledged a heartbeat from this voter. Only a leader
    /// sends heartbeats. Always returns `true` for this voter's own id.
    pub(super) fn is_responsive(&self, metrics: &RaftMetrics<Types>, id: u64) -> bool {
        let last_ack = metrics.heartbeat.as_ref().and_then(|acks| acks.get(&id)?.as_ref());
        id == metrics.id || last_ack.is_some_and(|time| time.elapsed() < self.timing.response_timeout())
    }

    /// Returns the id of the group that the log belongs to, or `None` if the log is empty. Every node in the
    /// membership carries that id.
    pub(super) fn group_id(&self) -> Option<u64> {
        self.metrics(|metrics| metrics.membership_config.nodes().next().map(|(_, node)| node.group))
    }

    /// Returns the names of all voters that this node knows of: the node itself, the configured initial
    /// voters, and the voters recorded in the log.
    pub(super) fn known_voters(&self) -> Vec<String> {
        let mut names: BTreeSet<_> = self.state().voters.into_iter().map(|voter| voter.name).collect();
        names.extend(self.initial_voters.iter().cloned());
        names.insert(self.name.clone());
        names.into_iter().collect()
    }

    pub(super) fn membership_index(&self) -> u64 {
        self.metrics(|metrics| metrics.membership_config.log_id().index().unwrap_or(0))
    }

    /// Returns this voter's response to an `Inquiry`.
    pub(super) fn state(&self) -> State {
        let group_id = self.group_id();
        let has_log = group_id.is_some();
        let membership_index = self.membership_index();
        let last_entry = self.raft.data_metrics().borrow_watched().last_log;

        self.metrics(|metrics| {
            let role = role(metrics);
            let log = last_entry.map(|last| status::Log {
                first: metrics.purged.next_index(),
                last: last.index,
                last_term: last.leader_id.term,
                applied: metrics.last_applied.index(),
            });
            State {
                id: metrics.id,
                group: group_id,
                initial_voters: self.initial_voters.clone(),
                role,
                is_leader: role == Role::Leader && self.has_quorum(metrics),
                term: metrics.current_term,
                log,
                voters: voter_entries(metrics),
                membership_index,
                problem: self.problem(has_log),
            }
        })
    }

    /// Returns `true` if a quorum has acknowledged this leader within the lease, or if it is the only voter.
    fn has_quorum(&self, metrics: &RaftMetrics<Types>) -> bool {
        let is_only_voter = metrics.membership_config.voter_ids().all(|id| id == metrics.id);
        is_only_voter || metrics.last_quorum_acked.is_some_and(|time| time.elapsed() < self.timing.lease())
    }

    /// Returns the first of this voter's current problems.
    fn problem(&self, has_log: bool) -> Option<String> {
        let bootstrap_obstacle = if has_log { None } else { self.bootstrap_obstacle.borrow().clone() };
        bootstrap_obstacle
            .or(self.store.machine.problem())
            .or(self.peer_types.problem())
            .or(self.reversions.problem())
    }
}

fn role(metrics: &RaftMetrics<Types>) -> Role {
    match metrics.state {
        // This comes before the membership check, because a leader that has removed itself still leads briefly.
        ServerState::Leader => Role::Leader,
        _ if metrics.membership_config.get_node(&metrics.id).is_none() => Role::Spare,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Failed,
    }
}

fn voter_entries(metrics: &RaftMetrics<Types>) -> Vec<VoterEntry> {
    let lag_of = |id| {
        let matched = metrics.replication.as_ref()?.get(id)?;
        Some(metrics.last_log_index.next_index().saturating_sub(matched.next_index()))
    };
    let nodes = metrics.membership_config.nodes();
    nodes.map(|(id, node)| VoterEntry { id: *id, name: node.name.clone(), lag: lag_of(id) }).collect()
}

/// Returns a concise reason why openraft stopped. openraft reports a storage error only as a string, which
/// starts with a dump of the failed operation. This function removes the dump.
fn reason(fatal: &Fatal<Types>) -> String {
    let text = fatal.to_string();
    let end_of_dump = format!("{}: ", std::any::type_name::<std::io::Error>());
    match text.split_once(&end_of_dump) {
        Some((_, storage_error)) => storage_error.to_owned(),
        None => format!("openraft stopped: {text}"),
    }
}

impl From<RaftError<Types, ClientWriteError<Types>>> for Failure {
    fn from(error: RaftError<Types, ClientWriteError<Types>>) -> Self {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Self::NotLeader,
            // Other voters may have the entry, and a later leader may commit it.
            RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
                Self::Unknown("lost leadership before the entry reached a quorum".to_owned())
            }
            RaftError::APIError(error) => Self::Refused(error.to_string()),
            RaftError::Fatal(error) => Self::Unknown(reason(&error)),
        }
    }
}
