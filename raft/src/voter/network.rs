//! openraft's network layer, implemented on the cluster's links. Each message resolves the voter by name, so
//! a voter may restart at a different address.
//!
//! This layer also hides three things from openraft, by reporting the voter as unreachable: a voter with
//! incompatible types, a follower that has lost entries which it had acknowledged (a reversion), and a follower that
//! lags so far behind that it delays log compaction.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::upload_at;
use actix_memberlist::{AskError, Cause, NotSent, Peer, PeerMessage};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{LogIdOptionExt, RaftNetworkFactory, RaftNetworkV2};

use super::log::Log;
use super::peer_types::PeerTypes;
use super::reversions::Reversions;
use super::rpc::{Append, Heartbeat, Install, RequestVote, Transfer};
use super::types::{Node, Snapshot, Types, Vote};
use crate::group::Group;
use crate::schemas::Part;

/// Maximum number of append requests in flight to one follower. The value is small enough for all of them to
/// fit into the follower's message queue.
const PIPELINE: usize = 6;

/// Timeout for an append request. openraft suggests one heartbeat interval, which is too short for a busy
/// disk or a slow network.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);

/// A factory that creates the RPC clients with which openraft contacts other voters.
pub(super) struct Network {
    pub(super) group: Group,
    pub(super) log: Log,
    pub(super) peer_types: Arc<PeerTypes>,
    pub(super) reversions: Arc<Reversions>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, id: u64, node: &Node) -> Client {
        Client {
            group: self.group.clone(),
            log: self.log.clone(),
            peer_types: self.peer_types.clone(),
            reversions: self.reversions.clone(),
            id,
            name: node.name.clone(),
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, id: u64, node: &Node) -> Client {
        Client { is_for_heartbeats: true, ..self.new_client(id, node).await }
    }
}

/// An RPC client for one voter.
pub(super) struct Client {
    group: Group,
    log: Log,
    peer_types: Arc<PeerTypes>,
    reversions: Arc<Reversions>,
    /// The id of the target voter.
    id: u64,
    /// The name of the target voter's node.
    name: String,
    is_for_heartbeats: bool,
}

type Rpc<T> = Result<T, RPCError<Types>>;

impl Client {
    /// Returns the error that makes openraft back off before retrying.
    fn unreachable(&self, why: impl ToString) -> Unreachable<Types> {
        Unreachable::from_string(format!("{}: {}", self.name, why.to_string()))
    }

    /// Checks that the target voter's command type is compatible with this node's, and returns a handle to
    /// the voter's node.
    ///
    /// This check also runs before a vote request, because a leader with an incompatible command type could
    /// never commit anything.
    async fn peer(&self, within: Duration) -> Result<Peer, Unreachable<Types>> {
        let peer = self.group.peer(&self.name).map_err(|why| self.unreachable(why))?;
        // openraft's spans last as long as the voter, and would collect every heartbeat into one endless trace.
        let peer = peer.with_trace_context(None);
        self.peer_types.require(&peer, Part::Command, within).await.map_err(|why| self.unreachable(why))?;
        Ok(peer)
    }

    /// Sends a request to the target voter. Every failure is reported as `Unreachable`.
    async fn ask<T, M: PeerMessage<Result = Result<T, String>>>(
        &self,
        message: M,
        within: Duration,
    ) -> Rpc<T> {
        let peer = self.peer(within).await?;
        let response = peer.ask(&message, within).await;

        // The voter may have stopped, and could restart with different types.
        if matches!(response, Ok(Err(_)) | Err(AskError::NotSent(NotSent::Never(Cause::NoHandler)))) {
            self.peer_types.forget(&peer);
        }

        match response {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(why)) => Err(self.unreachable(why).into()),
            Err(error) => Err(self.unreachable(error).into()),
        }
    }

    /// Sends entries or a heartbeat, and records what the follower acknowledges, in order to detect a reversion.
    async fn append(
        &self,
        request: &AppendEntriesRequest<Types>,
        option: &RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        let vote = request.vote;
        self.check_not_reverted(vote)?;
        // Read before the request is sent. An entry that the follower acknowledges later may not have been in its
        // log when it handled this request, so a conflict about that entry would prove nothing.
        let acknowledged = self.reversions.acknowledged(self.id, vote);

        let append = Append::new(self.id, request);
        let appended = if self.is_for_heartbeats {
            self.ask(Heartbeat(append), option.hard_ttl()).await?
        } else if self.log.is_overdue(request.prev_log_id.next_index()) {
            // These entries should have been purged, but openraft keeps them while they are in flight. After an
            // error, it purges them and sends a snapshot instead.
            return Err(self.unreachable("follower is too far behind").into());
        } else {
            self.ask(append, APPEND_TIMEOUT.max(option.hard_ttl())).await?
        };

        let result = appended.into_result(request).map_err(|why| self.unreachable(why))?;
        match result {
            Ok(last) => self.reversions.acknowledge(self.id, vote, last),
            Err(AppendError::Conflict { log_id, .. }) if Some(log_id) <= acknowledged => {
                // The follower lacks an entry that it had acknowledged.
                let why = self.reversions.report(self.id, vote, &self.group.name, &self.name);
                return Err(self.unreachable(why).into());
            }
            Err(_) => {}
        }
        Ok(result)
    }

    /// Fails if the target voter is known to have lost entries that it had acknowledged.
    fn check_not_reverted(&self, vote: Vote) -> Result<(), Unreachable<Types>> {
        self.reversions.check(self.id, vote).map_err(|why| self.unreachable(why))
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        self.append(&request, &option).await
    }

    /// Pipelines append requests. This is safe because messages sent in the same lane of a link arrive in
    /// order.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let client = &*self;
        let send = move |request| {
            let option = option.clone();
            async move { client.append(&request, &option).await }
        };

        let responses = requests.map(send).buffered(PIPELINE);
        Box::pin(ready(Ok(responses.boxed())))
    }

    async fn vote(&mut self, request: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        let is_pre_vote = false;
        let request = RequestVote::new(self.id, is_pre_vote, &request);
        self.ask(request, option.hard_ttl()).await.map(Into::into)
    }

    async fn pre_vote(&mut self, request: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        let is_pre_vote = true;
        let request = RequestVote::new(self.id, is_pre_vote, &request);
        self.ask(request, option.hard_ttl()).await.map(Into::into)
    }

    /// Uploads a snapshot. There is no overall timeout: the upload fails if it stalls or the follower dies.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancelled: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        self.check_not_reverted(vote)?;
        let peer = self.peer(APPEND_TIMEOUT).await?;
        let type_check = self.peer_types.require(&peer, Part::State, APPEND_TIMEOUT).await;
        type_check.map_err(|why| self.unreachable(why))?;

        let last = snapshot.meta.last_log_id;
        let head = Install { to: self.id, vote: vote.into(), meta: (&snapshot).into() };
        let upload = upload_at(&peer, self.group.number, &head, stream::iter([Ok(snapshot.snapshot)]));
        let response = tokio::select! {
            biased;
            closed = cancelled => return Err(closed.into()),
            response = upload => response.map_err(|error| self.unreachable(error))?,
        };

        let follower_vote = Vote::from(response.map_err(|why| self.unreachable(why))?);
        let has_accepted_snapshot = follower_vote == vote;
        if has_accepted_snapshot {
            self.reversions.acknowledge(self.id, vote, last);
        }
        Ok(SnapshotResponse::new(follower_vote))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<Types>> {
        let transfer = Transfer {
            to: self.id,
            vote: (*request.from_leader()).into(),
            successor: *request.to_node_id(),
            last: request.last_log_id().copied().map(Into::into),
        };
        self.ask(transfer, option.hard_ttl()).await.map(Ok)
    }
}
