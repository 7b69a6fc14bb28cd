//! RPCs between voters. As in etcd, log entries have their own connection, and so does each snapshot. They
//! therefore do not delay heartbeats and votes.
//!
//! Every RPC includes the id of the target voter. A node with a new file has lost its votes and its log, so
//! it must not respond under its previous id.

use actix::Message;
use actix_memberlist::PeerMessage;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

use super::records::{Entry, LogId, SnapshotMeta, Vote};
use super::types::{self, Types};

/// Raft's AppendEntries request. Every such request is sent in the bulk lane of the link, whatever its size,
/// so that pipelined requests arrive in order.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Result<Appended, String>")]
#[peer_message(library, kind = "raft.append/1", lane = Bulk)]
pub struct Append {
    pub(super) to: u64,
    vote: Vote,
    /// The entry that precedes `entries` in the leader's log.
    previous: Option<LogId>,
    entries: Vec<Entry>,
    /// The last entry that the leader has committed.
    committed: Option<LogId>,
}

impl Append {
    /// Creates the message for the voter with id `to`.
    pub fn new(to: u64, request: &AppendEntriesRequest<Types>) -> Self {
        Self {
            to,
            vote: request.vote.into(),
            previous: request.prev_log_id.map(Into::into),
            entries: request.entries.iter().map(Into::into).collect(),
            committed: request.leader_commit.map(Into::into),
        }
    }

    /// Converts the message into an openraft request.
    pub fn into_request(self) -> Result<AppendEntriesRequest<Types>, String> {
        Ok(AppendEntriesRequest {
            vote: self.vote.into(),
            prev_log_id: self.previous.map(Into::into),
            entries: self.entries.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
            leader_commit: self.committed.map(Into::into),
        })
    }
}

/// An [`Append`] without entries, which shows that the leader is alive.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Result<Appended, String>")]
#[peer_message(library, kind = "raft.heartbeat/1", lane = Urgent)]
pub struct Heartbeat(pub Append);

/// The response to an [`Append`].
#[derive(Serialize, Deserialize)]
pub enum Appended {
    /// The follower has written all entries of the request to disk.
    All,
    /// The follower has written the entries up to and including the given entry to disk.
    UpTo(Option<LogId>),
    /// The follower does not have the log entry that precedes the entries in the request.
    Conflict,
    /// The follower rejected the request, because it has seen a newer term or leader. Contains the follower's
    /// vote.
    Outvoted(Vote),
}

impl From<AppendResult<Types>> for Appended {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            // A follower accepts all entries of a request, or none.
            Ok(_) => Self::All,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::Outvoted(vote.into()),
        }
    }
}

impl Appended {
    /// Converts the response to `request` into an openraft result. Fails if the response is impossible.
    pub fn into_result(self, request: &AppendEntriesRequest<Types>) -> Result<AppendResult<Types>, String> {
        Ok(match self {
            Self::All => Ok(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)),
            Self::UpTo(last) => Ok(last.map(Into::into)),
            Self::Conflict => {
                let log_id =
                    request.prev_log_id.ok_or("follower reported a conflict before the first entry")?;
                // The message carries no hint, so the leader finds the common entries by binary search.
                Err(AppendError::Conflict { log_id, hint: None })
            }
            Self::Outvoted(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

/// A candidate's request for a vote.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Result<Ballot, String>")]
#[serde(rename = "Canvass")]
#[peer_message(library, kind = "raft.vote/1", lane = Urgent)]
pub struct RequestVote {
    pub(super) to: u64,
    /// Whether this is a pre-vote, which only asks if the vote would be granted.
    pub(super) is_pre_vote: bool,
    vote: Vote,
    /// The last entry in the candidate's log.
    last: Option<LogId>,
    /// Whether the leader has asked this candidate to take over, with a [`Transfer`].
    is_transfer: bool,
}

impl RequestVote {
    /// Creates the message for the voter with id `to`.
    pub fn new(to: u64, is_pre_vote: bool, request: &VoteRequest<Types>) -> Self {
        let vote = request.vote.into();
        let last = request.last_log_id.map(Into::into);
        Self { to, is_pre_vote, vote, last, is_transfer: request.leadership_transfer_from.is_some() }
    }

    /// Returns the openraft request for a voter whose current vote is `local_vote`.
    ///
    /// The message does not name the leader that has asked for a transfer, so the voter assumes its own leader. A delayed
    /// transfer can thus end another leader's lease early. That is safe, because reads do not rely on the lease.
    pub fn request(&self, local_vote: types::Vote) -> VoteRequest<Types> {
        let vote = self.vote.into();
        let last_log_id = self.last.map(Into::into);
        let leadership_transfer_from = self.is_transfer.then_some(local_vote);
        VoteRequest { vote, last_log_id, leadership_transfer_from }
    }
}

/// The response to a [`RequestVote`].
#[derive(Serialize, Deserialize)]
pub struct Ballot {
    vote: Vote,
    last: Option<LogId>,
    is_granted: bool,
}

impl From<VoteResponse<Types>> for Ballot {
    fn from(response: VoteResponse<Types>) -> Self {
        let vote = response.vote.into();
        let last = response.last_log_id.map(Into::into);
        Self { vote, last, is_granted: response.vote_granted }
    }
}

impl From<Ballot> for VoteResponse<Types> {
    fn from(Ballot { vote, last, is_granted }: Ballot) -> Self {
        Self { vote: vote.into(), vote_granted: is_granted, last_log_id: last.map(Into::into) }
    }
}

/// A leader's request to transfer leadership to `successor` immediately.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Result<(), String>")]
#[peer_message(library, kind = "raft.transfer/1", lane = Urgent)]
pub(super) struct Transfer {
    pub(super) to: u64,
    pub(super) vote: Vote,
    pub(super) successor: u64,
    pub(super) last: Option<LogId>,
}

/// The header of a snapshot upload (Raft's InstallSnapshot request). The response is the follower's current
/// vote.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Result<Vote, String>")]
#[peer_message(library, kind = "raft.snapshot/1")]
pub struct Install {
    /// The id of the target voter.
    pub to: u64,
    /// The leader's vote.
    pub vote: Vote,
    /// The snapshot's metadata.
    pub meta: SnapshotMeta,
}

/// Asks a voter with an empty log whether it has seen signs that the group already existed.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(library, kind = "raft.seen/1", lane = Urgent)]
pub(super) struct HasSeenGroup;
