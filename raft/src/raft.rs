//! The handle of a group's state machine.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::Cluster;
use bytes::Bytes;
use serde::Serialize;

use crate::encoding::{decode, encode};
use crate::error::RaftError;
use crate::group::Group;
use crate::messages::Call;
use crate::schemas::Schemas;
use crate::state_machine::StateMachine;
use crate::type_check::TypeCheck;
use crate::voters::Voters;

/// The longest encoded command or query, in bytes.
pub const MAX_COMMAND: usize = 512 << 10;

/// The state machine `S` of a group of voters, as any node of the cluster reaches it. Reads and writes
/// are linearizable. It does not keep the node running.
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
    /// The handle of the group whose voters are the nodes with these names, in any order; spaces around
    /// a name and empty names do not count. At their first start these nodes found the group. Later, one
    /// name of a voter that runs is enough to learn the others.
    pub fn new(node: &Cluster, voters: impl IntoIterator<Item: AsRef<str>>) -> Self {
        let names = voters.into_iter().map(|name| name.as_ref().trim().to_owned());
        let names = names.filter(|name| !name.is_empty()).collect();
        let types = Arc::new(TypeCheck::new(Schemas::of::<S>()));
        Self { voters: Voters::new(Group::new(node, S::NAME), names), types, machine: PhantomData }
    }

    /// Has a command applied, at most once. `Ok` means that a majority of the voters has it on disk.
    ///
    /// # Errors
    /// [`RaftError::Unavailable`] if no leader took it `within` that time; [`RaftError::Unknown`] if one
    /// may have, and has not answered; [`RaftError::Refused`] if it is longer than [`MAX_COMMAND`], the
    /// leader cannot read it, the leader's command or outcome type is incompatible, or this node has left or stopped.
    pub async fn write(&self, command: &S::Command, within: Duration) -> Result<S::Outcome, RaftError> {
        let outcome = self.voters.call(&Call::Write(bytes_of(command)?), Some(&self.types), within).await?;
        let unreadable = |why| format!("it is applied, but its outcome cannot be read: {why}");
        decode(&outcome).map_err(|why| RaftError::Unknown(unreadable(why)))
    }

    /// Has a query answered, by a state with all writes that had succeeded before this call.
    ///
    /// # Errors
    /// As [`write`](Self::write), except [`RaftError::Unknown`].
    pub async fn read(&self, query: &S::Query, within: Duration) -> Result<S::Answer, RaftError> {
        let answer = self.voters.call(&Call::Read(bytes_of(query)?), Some(&self.types), within).await?;
        decode(&answer).map_err(|why| RaftError::Refused(format!("the answer cannot be read: {why}")))
    }

    /// The voters: their status, and changes of their list.
    pub fn voters(&self) -> &Voters {
        &self.voters
    }

    /// Describes a voter on this node, which keeps its log in that file. A node whose name is not among
    /// the voters runs it as a spare, until it is [added](Voters::add).
    #[cfg(feature = "voter")]
    pub fn voter(&self, file: impl Into<std::path::PathBuf>) -> crate::VoterBuilder {
        crate::VoterBuilder::new(
            &self.voters,
            self.types.clone(),
            crate::voter::Codec::of::<S>(),
            file.into(),
        )
    }
}

fn bytes_of(value: &impl Serialize) -> Result<Bytes, RaftError> {
    let bytes = encode(value).map_err(|why| RaftError::Refused(format!("it cannot be encoded: {why}")))?;
    check_length(&bytes).map_err(RaftError::Refused)?;
    Ok(bytes)
}

/// Checks that a command or query is within the limit.
pub(crate) fn check_length(bytes: &[u8]) -> Result<(), String> {
    match bytes.len() {
        ..=MAX_COMMAND => Ok(()),
        len => Err(format!("it has {len} bytes; at most {MAX_COMMAND} are allowed")),
    }
}
