//! openraft's network layer, implemented on the cluster's links. Each message resolves the voter by name, so
//! a voter may restart at a different address.

use std::collections::VecDeque;
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::internal::lock;
use actix_memberlist::{AskError, Cause, NotSent, Peer, PeerMessage};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{LogIdOptionExt, RaftNetworkFactory, RaftNetworkV2};

use super::log::Log;
use super::peer_types::PeerTypes;
use super::reversions::Reversions;
use super::rpc::{Append, Heartbeat, Install, RequestVote, Transfer};
use super::types::{LogId, Node, Snapshot, Types, Vote};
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
    id: u64,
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

    async fn ask<T, M: PeerMessage<Result = Result<T, String>>>(
        &self,
        message: M,
        within: Duration,
    ) -> Rpc<T> {
        let peer = self.peer(within).await?;
        let answer = peer.ask(&message, within).await;
        if matches!(answer, Ok(Err(_)) | Err(AskError::NotSent(NotSent::Never(Cause::NoHandler)))) {
            self.peer_types.forget(&peer);
        }
        let answer = answer.map_err(|error| self.unreachable(error))?;
        Ok(answer.map_err(|why| self.unreachable(why))?)
    }

    async fn append(
        &self,
        request: &AppendEntriesRequest<Types>,
        option: &RPCOption,
    ) -> Rpc<AppendEntriesResponse<Types>> {
        let (vote, previous) = (request.vote, request.prev_log_id);
        let acknowledged = self.acknowledged(vote)?;
        let append = Append::new(self.id, request);
        let appended = if self.is_for_heartbeats {
            self.ask(Heartbeat(append), option.hard_ttl()).await?
        } else if self.log.is_overdue(request.prev_log_id.next_index()) {
            // openraft does not purge entries while they are in flight. After an error, it sends a snapshot
            // instead.
            return Err(self.unreachable("follower is too far behind").into());
        } else {
            self.ask(append, APPEND_TIMEOUT.max(option.hard_ttl())).await?
        };
        let response = AppendEntriesResponse::from(appended);
        match response {
            AppendEntriesResponse::Success => {
                let last = request.entries.last().map(|entry| entry.log_id).or(previous);
                self.reversions.acknowledge(self.id, vote, last);
            }
            AppendEntriesResponse::PartialSuccess(last) => self.reversions.acknowledge(self.id, vote, last),
            AppendEntriesResponse::Conflict if previous.is_some() && previous <= acknowledged => {
                let why = self.reversions.report(self.id, vote, &self.group.name, &self.name);
                return Err(self.unreachable(why).into());
            }
            _ => {}
        }
        Ok(response)
    }

    /// Returns the last entry that the target voter has acknowledged. Fails if its log has reverted.
    fn acknowledged(&self, vote: Vote) -> Result<Option<LogId>, Unreachable<Types>> {
        self.reversions.acknowledged(self.id, vote).map_err(|why| self.unreachable(why))
    }
}

/// The last log id of each unanswered request in a pipeline of append requests. Used to suppress responses
/// that openraft would misinterpret.
///
/// Several requests can end with the same log entry, for example when empty requests follow. openraft treats
/// a response to one of them as acknowledging them all. It then assumes that the follower still accepted this
/// leader when the later requests were sent. A deposed leader could therefore serve stale reads. To prevent
/// that, only the response to the last of these requests is passed to openraft.
#[derive(Clone, Default)]
struct InFlight(Arc<Mutex<VecDeque<Option<LogId>>>>);

impl InFlight {
    fn requests(&self) -> MutexGuard<'_, VecDeque<Option<LogId>>> {
        lock(&self.0)
    }

    /// Marks the oldest in-flight append request as answered. Returns `true` if that request and the next
    /// in-flight request end with the same log entry.
    fn is_repeated(&self) -> bool {
        let mut requests = self.requests();
        let answered = requests.pop_front();
        requests.front().is_some_and(|next| Some(*next) <= answered)
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<Types>> {
        self.append(&request, &option).await
    }

    /// Pipelines append requests. This is safe because messages sent in the same lane of a link arrive in
    /// order.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<StreamAppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let (client, in_flight) = (&*self, InFlight::default());
        let sent = in_flight.clone();
        let send = move |request: AppendEntriesRequest<Types>| {
            let (option, previous) = (option.clone(), request.prev_log_id);
            let last = request.entries.last().map(|entry| entry.log_id).or(previous);
            sent.requests().push_back(last);
            async move {
                let response = client.append(&request, &option).await?;
                if response.is_conflict() && previous.is_none() {
                    return Err(client
                        .unreachable("follower reported a conflict before the first entry")
                        .into());
                }
                Ok(response.into_stream_result(previous, last))
            }
        };
        let counts = move |answer: &Rpc<_>| ready(!(in_flight.is_repeated() && matches!(answer, Ok(Ok(_)))));
        Box::pin(async move { Ok(requests.map(send).buffered(PIPELINE).filter(counts).boxed()) })
    }

    async fn vote(&mut self, request: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        Ok(self.ask(RequestVote::new(self.id, false, &request), option.hard_ttl()).await?.into())
    }

    async fn pre_vote(&mut self, request: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        Ok(self.ask(RequestVote::new(self.id, true, &request), option.hard_ttl()).await?.into())
    }

    /// Uploads a snapshot. There is no overall timeout: the upload fails if it stalls or the follower dies.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancelled: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        self.acknowledged(vote)?;
        let (peer, last) = (self.peer(APPEND_TIMEOUT).await?, snapshot.meta.last_log_id);
        self.peer_types
            .require(&peer, Part::State, APPEND_TIMEOUT)
            .await
            .map_err(|why| self.unreachable(why))?;
        let head = Install { to: self.id, vote: vote.into(), meta: (&snapshot).into() };
        let upload = peer.upload_at(self.group.number, &head, stream::iter([Ok(snapshot.snapshot)]));
        let answer = tokio::select! {
            biased;
            closed = cancelled => return Err(closed.into()),
            answer = upload => answer.map_err(|error| self.unreachable(error))?,
        };
        let accepted = Vote::from(answer.map_err(|why| self.unreachable(why))?);
        if accepted == vote {
            self.reversions.acknowledge(self.id, vote, last);
        }
        Ok(SnapshotResponse::new(accepted))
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
