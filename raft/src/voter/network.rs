//! openraft's network, on the links of the cluster. A voter is found by its name for each message, so it
//! may return at another address.

use std::collections::VecDeque;
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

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
use super::rpc::{Append, Canvass, Heartbeat, Install, Transfer};
use super::types::{LogId, Node, Snapshot, Types, Vote};
use crate::group::Group;
use crate::schemas::Part;

/// The most messages with entries that are under way to one follower. Together they fit into the queue
/// of its handler.
const PIPELINE: usize = 6;

/// The time limit for entries. openraft proposes one heartbeat, which a busy disk or a thin line exceeds.
const PATIENCE: Duration = Duration::from_secs(10);

/// The source of the ways to other voters.
pub(super) struct Network {
    pub(super) group: Group,
    pub(super) log: Log,
    pub(super) peer_types: Arc<PeerTypes>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Way;

    async fn new_client(&mut self, id: u64, node: &Node) -> Way {
        Way {
            group: self.group.clone(),
            log: self.log.clone(),
            peer_types: self.peer_types.clone(),
            id,
            name: node.name.clone(),
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, id: u64, node: &Node) -> Way {
        Way { is_for_heartbeats: true, ..self.new_client(id, node).await }
    }
}

/// The way to one voter.
pub(super) struct Way {
    group: Group,
    log: Log,
    peer_types: Arc<PeerTypes>,
    id: u64,
    name: String,
    is_for_heartbeats: bool,
}

type Rpc<T> = Result<T, RPCError<Types>>;

impl Way {
    /// The error after which openraft pauses before it tries again.
    fn unreachable(&self, why: impl ToString) -> Unreachable<Types> {
        Unreachable::from_string(format!("{}: {}", self.name, why.to_string()))
    }

    /// The voter's node, if its command type is compatible. Votes require that too: an incompatible leader could never
    /// commit anything.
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
        let append = Append::new(self.id, request);
        let appended = if self.is_for_heartbeats {
            self.ask(Heartbeat(append), option.hard_ttl()).await?
        } else if self.log.is_overdue(request.prev_log_id.next_index()) {
            // openraft keeps the log for as long as entries are under way. After an error it sends a snapshot.
            return Err(self.unreachable("it lags too far").into());
        } else {
            self.ask(append, PATIENCE.max(option.hard_ttl())).await?
        };
        Ok(appended.into())
    }
}

/// The last entries of the requests of a stream that are not answered yet.
///
/// openraft takes an answer for one to all requests that end with the same entry, also to later ones
/// without entries, and so believes that the follower was still its own when those were sent. A deposed
/// leader would serve reads on the strength of that. So only the last of such answers is reported.
#[derive(Clone, Default)]
struct UnderWay(Arc<Mutex<VecDeque<Option<LogId>>>>);

impl UnderWay {
    fn requests(&self) -> MutexGuard<'_, VecDeque<Option<LogId>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the oldest request as answered, and returns whether the next one ends with the same entry.
    fn is_repeated(&self) -> bool {
        let mut requests = self.requests();
        let answered = requests.pop_front();
        requests.front().is_some_and(|next| Some(*next) <= answered)
    }
}

impl RaftNetworkV2<Types> for Way {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<Types>> {
        self.append(&request, &option).await
    }

    /// Sends the next entries before the last ones are confirmed: a lane keeps their order.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<StreamAppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let (way, under_way) = (&*self, UnderWay::default());
        let sent = under_way.clone();
        let send = move |request: AppendEntriesRequest<Types>| {
            let (option, previous) = (option.clone(), request.prev_log_id);
            let last = request.entries.last().map(|entry| entry.log_id).or(previous);
            sent.requests().push_back(last);
            async move {
                let response = way.append(&request, &option).await?;
                if response.is_conflict() && previous.is_none() {
                    return Err(way.unreachable("it reports a conflict before the first entry").into());
                }
                Ok(response.into_stream_result(previous, last))
            }
        };
        let counts = move |answer: &Rpc<_>| ready(!(under_way.is_repeated() && matches!(answer, Ok(Ok(_)))));
        Box::pin(async move { Ok(requests.map(send).buffered(PIPELINE).filter(counts).boxed()) })
    }

    async fn vote(&mut self, request: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        Ok(self.ask(Canvass::new(self.id, false, &request), option.hard_ttl()).await?.into())
    }

    async fn pre_vote(&mut self, request: VoteRequest<Types>, option: RPCOption) -> Rpc<VoteResponse<Types>> {
        Ok(self.ask(Canvass::new(self.id, true, &request), option.hard_ttl()).await?.into())
    }

    /// Uploads a snapshot. That has no time limit: it fails when it makes no progress or the follower dies.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancelled: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let peer = self.peer(PATIENCE).await?;
        self.peer_types.require(&peer, Part::State, PATIENCE).await.map_err(|why| self.unreachable(why))?;
        let head = Install { to: self.id, vote: vote.into(), meta: (&snapshot).into() };
        let upload = peer.upload_at(self.group.number, &head, stream::iter([Ok(snapshot.snapshot)]));
        let answer = tokio::select! {
            biased;
            closed = cancelled => return Err(closed.into()),
            answer = upload => answer.map_err(|error| self.unreachable(error))?,
        };
        Ok(SnapshotResponse::new(answer.map_err(|why| self.unreachable(why))?.into()))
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
