//! The client handle for a group's state machine.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::Cluster;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::encoding::{decode, encode};
use crate::error::RaftError;
use crate::group::Group;
use crate::messages::Call;
use crate::schemas::Schemas;
use crate::state_machine::StateMachine;
use crate::type_check::TypeCheck;
use crate::voters::Voters;

/// Maximum size of an encoded command or query, in bytes.
pub const MAX_COMMAND: usize = 512 << 10;

/// A handle to the replicated state machine `S`, usable from any node of the cluster.
///
/// Reads and writes are linearizable. The handle does not keep the node running.
///
/// Reads do not rely on clocks, so each read costs a round trip from the leader to a quorum. Without a quorum, the
/// error of a call reports what is wrong with each voter.
///
/// # Limits
///
/// - A command or a query can have 512 KiB. Each voter's node needs a `max_message_size` of at least 1 MiB. That
///   setting also limits the size of outcomes and answers.
/// - Each voter keeps the state, the latest snapshot and the log in memory. A snapshot can have 256 MiB. If the state
///   is larger, the log cannot be compacted and keeps growing, and the voter's status reports the problem.
/// - The leader processes 64 calls concurrently. Further calls wait in queues.
pub struct Raft<S> {
    voters: Voters,
    types: Arc<TypeCheck>,
    machine: PhantomData<fn() -> S>,
}

impl<S> Clone for Raft<S> {
    fn clone(&self) -> Self {
        Self { voters: self.voters.clone(), types: self.types.clone(), machine: PhantomData }
    }
}

impl<S> fmt::Debug for Raft<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Raft").field(&self.voters).finish()
    }
}

impl<S: StateMachine> Raft<S> {
    /// Creates a handle to the Raft group whose voters run on the nodes named in `voters`.
    ///
    /// The order of the names does not matter. Names are trimmed, and empty names are ignored. When the named
    /// nodes first start, they bootstrap the group. Once the group exists, the name of one running voter is
    /// enough to discover the other voters.
    ///
    /// One voter is enough for development, and the maximum is seven. Four voters tolerate no more failures than three.
    /// The group does not bootstrap if any cluster member already has a log for it.
    ///
    /// Changing `voters` does not change an existing group. If the list has voters that the group lacks, the voters log
    /// a warning, and `memberlist raft` and `memberlist doctor` show the `memberlist raft add` commands to run.
    pub fn new(node: &Cluster, voters: impl IntoIterator<Item: AsRef<str>>) -> Self {
        let names = voters.into_iter().map(|name| name.as_ref().trim().to_owned());
        let names = names.filter(|name| !name.is_empty()).collect();
        let types = Arc::new(TypeCheck::new(Schemas::of::<S>()));
        Self { voters: Voters::new(Group::new(node, S::NAME), names), types, machine: PhantomData }
    }

    /// Applies a command at most once. `Ok` means that a quorum of voters has stored the command on disk.
    ///
    /// # Errors
    /// - [`RaftError::Unavailable`] if no leader accepted the command before the timeout `within`.
    /// - [`RaftError::Unknown`] if a leader may have accepted the command but did not respond.
    /// - [`RaftError::Refused`] if the command is larger than [`MAX_COMMAND`], the leader cannot decode it,
    ///   the leader's command or outcome type is incompatible, or this node has left or stopped.
    pub async fn write(&self, command: &S::Command, within: Duration) -> Result<S::Outcome, RaftError> {
        let call = Call::Write(encode_request(command)?);
        let outcome = self.voters.call(&call, Some(&self.types), within).await?;
        decode(&outcome).map_err(|why| {
            RaftError::Unknown(format!("the command was applied, but its outcome cannot be decoded: {why}"))
        })
    }

    /// Runs a query against the state machine. The response reflects every write that succeeded before this
    /// call.
    ///
    /// # Errors
    /// Returns the same errors as [`write`](Self::write), except [`RaftError::Unknown`].
    pub async fn read(&self, query: &S::Query, within: Duration) -> Result<S::Answer, RaftError> {
        let call = Call::Read(encode_request(query)?);
        let response = self.voters.call(&call, Some(&self.types), within).await?;
        decode(&response).map_err(|why| RaftError::Refused(format!("cannot decode the answer: {why}")))
    }

    /// Returns the handle for inspecting the voters and changing the membership.
    pub fn voters(&self) -> &Voters {
        &self.voters
    }

    /// Returns a builder for a voter that runs on this node and stores its log in `file`.
    ///
    /// If this node is not one of the group's voters, the new voter runs as a spare. A spare does not vote
    /// until it is [added](Voters::add) to the group.
    #[cfg(feature = "voter")]
    pub fn voter(&self, file: impl Into<std::path::PathBuf>) -> crate::VoterBuilder {
        let codec = crate::voter::Codec::of::<S>();
        crate::VoterBuilder::new(&self.voters, self.types.clone(), codec, file.into())
    }
}

fn encode_request(value: &(impl Serialize + DeserializeOwned)) -> Result<Bytes, RaftError> {
    let bytes =
        encode(value).map_err(|why| RaftError::Refused(format!("cannot encode the request: {why}")))?;
    check_length(&bytes).map_err(RaftError::Refused)?;
    Ok(bytes)
}

/// Checks that a command or query does not exceed [`MAX_COMMAND`].
pub(crate) fn check_length(bytes: &[u8]) -> Result<(), String> {
    match bytes.len() {
        ..=MAX_COMMAND => Ok(()),
        len => Err(format!("request too large: {len} bytes (max {MAX_COMMAND})")),
    }
}
