//! The same voters over HTTP/1.1, using axum and hyper. Connections are persistent and carry one request at a
//! time. Each writer, and each kind of message to a voter, has its own connection.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist_raft::internal::testing::openraft::async_runtime::WatchReceiver;
use actix_memberlist_raft::internal::testing::openraft::errors::{
    RPCError, ReplicationClosed, StreamingError, Unreachable,
};
use actix_memberlist_raft::internal::testing::openraft::network::RPCOption;
use actix_memberlist_raft::internal::testing::openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use actix_memberlist_raft::internal::testing::openraft::type_config::TypeConfigExt;
use actix_memberlist_raft::internal::testing::openraft::type_config::alias::{SnapshotOf, VoteOf};
use actix_memberlist_raft::internal::testing::openraft::{Raft, RaftNetworkFactory, RaftNetworkV2, Snapshot};
use actix_memberlist_raft::internal::testing::{
    self, Append, Appended, Ballot, Command, Machine, Node, RequestVote, SnapshotMeta, Types, Vote, decode,
    encode,
};
use actix_memberlist_raft::{RowChange, Rows};
use axum::extract::{Path, State};
use axum::http::{Request, StatusCode};
use axum::serve::ListenerExt;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use memberlist_tests::directory::Directory;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::{TcpListener, TcpStream};

use crate::process::{Process, greet_and_wait};
use crate::{Error, Writer};

type Failure = Box<dyn std::error::Error + Send + Sync>;

pub(crate) async fn voter(name: &str, file: PathBuf) -> Result<(), Error> {
    let (id, log, machine) = testing::open::<Rows>(file, name).await?;
    let raft = Raft::new(id, Arc::new(testing::config()), Network, log.clone(), machine.clone()).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let greeting = format!("{id} {}", listener.local_addr()?);
    let handle = async |State(raft), Path(what): Path<String>, body| {
        answer(raft, &what, body).await.map_err(|error| (StatusCode::CONFLICT, error.to_string()))
    };
    let routes = axum::Router::new().route("/{what}", axum::routing::post(handle)).with_state(raft.clone());
    tokio::select! {
        served = axum::serve(listener.tap_io(|stream| drop(stream.set_nodelay(true))), routes) => Ok(served?),
        never = testing::compact(&raft, &log, &machine) => never,
        ended = greet_and_wait(greeting) => ended,
    }
}

async fn answer(raft: Raft<Types, Machine>, what: &str, body: Bytes) -> Result<Bytes, Failure> {
    let vote_request = || {
        let local_vote = raft.metrics().borrow_watched().vote;
        decode::<RequestVote>(&body).map(|message| message.request(local_vote))
    };
    Ok(match what {
        "write" => raft.client_write(Command(body)).await?.data.0?,
        "append" => {
            encode(&Appended::from(raft.append_entries(decode::<Append>(&body)?.into_request()?).await?))?
        }
        "vote" => encode(&Ballot::from(raft.vote(vote_request()?).await?))?,
        "pre-vote" => encode(&Ballot::from(raft.pre_vote(vote_request()?).await?))?,
        "snapshot" => {
            let (vote, meta, snapshot): (Vote, SnapshotMeta, Bytes) = decode(&body)?;
            let snapshot = Snapshot { meta: meta.try_into()?, snapshot };
            encode(&Vote::from(raft.install_full_snapshot(vote.into(), snapshot).await?.vote))?
        }
        _ => {
            raft.initialize(decode::<BTreeMap<u64, Node>>(&body)?).await?;
            let wait = raft.wait(Some(Duration::from_secs(30)));
            wait.applied_index_at_least(Some(1), "the leader's first entry").await?;
            Bytes::new()
        }
    })
}

/// An HTTP client that connects on demand.
pub(crate) struct Client {
    addr: String,
    connection: Option<SendRequest<Full<Bytes>>>,
}

impl Client {
    fn new(addr: &str) -> Self {
        Self { addr: addr.to_owned(), connection: None }
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, Failure> {
        let stream = TcpStream::connect(&self.addr).await?;
        stream.set_nodelay(true)?;

        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        Types::spawn(connection);
        Ok(sender)
    }

    async fn post<T: DeserializeOwned>(
        &mut self,
        what: &str,
        message: impl Serialize + DeserializeOwned,
    ) -> Result<T, Failure> {
        // Take the connection, so that a cancelled call closes it.
        let mut sender = match self.connection.take() {
            Some(sender) => sender,
            None => self.connect().await?,
        };
        let request = Request::post(format!("/{what}"))
            .header("host", &self.addr)
            .body(Full::new(encode(&message)?))?;
        sender.ready().await?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        self.connection = Some(sender);
        if head.status.is_success() { Ok(decode(&body)?) } else { Err(String::from_utf8_lossy(&body).into()) }
    }
}

struct Network;

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, _: u64, node: &Node) -> Client {
        Client::new(&node.name)
    }
}

type Rpc<T> = Result<T, RPCError<Types>>;

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        let appended = self.post::<Appended>("append", Append::new(0, &request)).await;
        let appended = appended.map_err(Unreachable::from_string)?;
        Ok(appended.into_result(&request).map_err(Unreachable::from_string)?)
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> Rpc<VoteResponse<Types>> {
        Ok(self
            .post::<Ballot>("vote", RequestVote::new(0, false, &request))
            .await
            .map_err(Unreachable::from_string)?
            .into())
    }

    async fn pre_vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> Rpc<VoteResponse<Types>> {
        Ok(self
            .post::<Ballot>("pre-vote", RequestVote::new(0, true, &request))
            .await
            .map_err(Unreachable::from_string)?
            .into())
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, Bytes>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let message = (Vote::from(vote), SnapshotMeta::from(&snapshot), snapshot.snapshot);
        let vote: Vote = self.post("snapshot", message).await.map_err(Unreachable::from_string)?;
        Ok(SnapshotResponse::new(vote.into()))
    }
}

pub(crate) struct Group {
    _processes: Vec<Process>,
    leader: String,
}

impl Group {
    pub(crate) async fn start(directory: &Directory) -> Result<Self, Error> {
        let (processes, mut nodes, mut leader) =
            (Process::start_all("--http-voter", directory)?, BTreeMap::new(), "");
        for process in &processes {
            let (id, addr) = process.greeting.split_once(' ').ok_or("no id")?;
            nodes.insert(id.parse::<u64>()?, Node { name: addr.to_owned(), group: 0 });
            leader = addr;
        }
        let leader = leader.to_owned();
        Client::new(&leader).post::<()>("found", nodes).await.map_err(|error| error as Error)?;
        Ok(Self { _processes: processes, leader })
    }

    pub(crate) fn writer(&self) -> Client {
        Client::new(&self.leader)
    }
}

impl Writer for Client {
    async fn swap(&mut self, command: RowChange) -> Result<Option<bool>, Error> {
        self.post("write", command).await.map_err(|error| error as Error)
    }
}
