//! Voter internals, exposed for tests and for this package's benchmark.

use std::path::PathBuf;
use std::sync::Arc;

use actix_memberlist::PeerMessage;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use {openraft, redb};

use super::disk::{Opener, Owner};
pub use super::log::Log;
pub use super::machine::Machine;
use super::random::Random;
pub use super::records::{SnapshotMeta, Vote};
pub use super::rpc::{Append, Appended, Ballot, Heartbeat, Install, RequestVote};
use super::rpc::{HasSeenGroup, Transfer};
use super::session::Store;
use super::stored_types::StoredTypes;
pub use super::types::{Command, Node, Types};
use super::{Codec, Timing, Voter, VoterBuilder, VoterError, compaction, file, supervisor};
pub use crate::encoding::{decode, encode};
use crate::messages::{Call, Describe, Inquiry};
use crate::state_machine::StateMachine;

/// Starts the voter on the caller's `LocalSet` instead of a dedicated thread. `connect` provides the storage backend,
/// and is called each time that the voter starts or restarts.
#[expect(clippy::disallowed_methods, reason = "a test ends the voter by dropping its local set")]
pub async fn start_here<D: redb::StorageBackend>(
    builder: VoterBuilder,
    connect: impl Fn() -> D + Send + Sync + 'static,
) -> Result<Voter, VoterError> {
    let (run, started) = supervisor::prepare(VoterBuilder { open: opener(connect), ..builder })?;
    actix::spawn(run());
    started.await
}

fn opener<D: redb::StorageBackend>(connect: impl Fn() -> D + Send + Sync + 'static) -> Opener {
    Arc::new(move || {
        let database = file::builder().create_with_backend(connect());
        database.and_then(file::verified).map_err(|error| format!("cannot be opened: {error}"))
    })
}

/// Opens a file, and returns its voter id, log and state machine.
pub async fn open<S: StateMachine>(path: PathBuf, node: &str) -> Result<(u64, Log, Machine), String> {
    open_store::<S>(Arc::new(move || file::open(&path)), node).await
}

/// Like [`open`], but uses the storage backend that `connect` provides.
pub async fn open_on<S: StateMachine, D: redb::StorageBackend>(
    connect: impl Fn() -> D + Send + Sync + 'static,
    node: &str,
) -> Result<(u64, Log, Machine), String> {
    open_store::<S>(opener(connect), node).await
}

async fn open_store<S: StateMachine>(open: Opener, node: &str) -> Result<(u64, Log, Machine), String> {
    let owner = Owner { group: S::NAME.to_owned(), node: node.to_owned() };
    let store = Store::open(open, owner, Codec::of::<S>(), Random::default()).await?;
    Ok((store.id, store.log, store.machine))
}

/// Returns the id under which a group's message handlers are registered.
pub fn handler_id(voters: &crate::Voters) -> u64 {
    voters.search.group.number
}

/// Returns the openraft configuration of a voter with the default heartbeat.
pub fn config() -> openraft::Config {
    Timing::default().config()
}

/// Compacts the log whenever it exceeds the default size. Never returns.
pub async fn compact(raft: &openraft::Raft<Types, Machine>, log: &Log, machine: &Machine) -> ! {
    compaction::compact(raft, log, machine, compaction::LOG_SIZE).await
}

/// Receives the private types that voters send and store.
pub trait TypeVisitor {
    /// Receives a message type.
    fn message<M: PeerMessage>(&mut self);

    /// Receives the type of a record in a voter's file.
    fn record<T: Serialize + DeserializeOwned>(&mut self, name: &str);
}

/// Passes each message type and record type to `visitor`, for the comparison with each release.
pub fn visit_types(visitor: &mut impl TypeVisitor) {
    visitor.message::<Append>();
    visitor.message::<Call>();
    visitor.message::<Describe>();
    visitor.message::<HasSeenGroup>();
    visitor.message::<Heartbeat>();
    visitor.message::<Inquiry>();
    visitor.message::<Install>();
    visitor.message::<RequestVote>();
    visitor.message::<Transfer>();

    // The other records are also parts of messages.
    visitor.record::<Owner>("owner of a file");
    visitor.record::<StoredTypes>("types in a file");
}
