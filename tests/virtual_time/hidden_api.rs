//! Items that a release has hidden from the documentation must keep compiling, without warnings.
//!
//! `cargo semver-checks` ignores `#[doc(hidden)]` items. These functions use each item as an application
//! would, with explicit types, so that a removal or a changed signature breaks the build. They never run.

#![deny(deprecated)]
#![allow(dead_code, reason = "compiling this module is the test")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use actix::{Actor, Addr, Context, Handler, Message, MessageResult, Recipient};
use actix_memberlist::{
    AskError, Broadcast, BroadcastSent, Cluster, ClusterBuilder, Export, FromPeer, JoinError, Joined,
    LeaveReport, Merge, Node, NodeId, Peer, PeerMessage, Request, SendError, Sender, Sent, SetMeta,
    SetPingPayload, ShareError, SharedCell, SharedCounter, SharedMap, SharedSet, SharedState, Stopped,
    Subscription, UpdateError, Upload, UserBytes,
};
use bytes::Bytes;
use futures_util::stream;
use serde::{Deserialize, Serialize};

type Registered = Result<Subscription, Stopped>;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Notice;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Query;

struct State(Bytes);

impl Actor for State {
    type Context = Context<Self>;
}

impl Handler<Export> for State {
    type Result = MessageResult<Export>;

    fn handle(&mut self, Export { joining }: Export, _: &mut Context<Self>) -> Self::Result {
        let _: bool = joining;
        MessageResult(self.0.clone())
    }
}

impl Handler<Merge> for State {
    type Result = ();

    fn handle(&mut self, Merge { from, joining, state }: Merge, _: &mut Context<Self>) {
        let _: (NodeId, bool) = (from, joining);
        self.0 = state;
    }
}

impl SharedState for State {
    const KEY: &'static str = "state/1";
}

/// Checks the output type of a future, and that the future can be passed to `tokio::spawn`.
fn returns<T>(_: impl Future<Output = T> + Send) {}

fn builder_methods(builder: ClusterBuilder) {
    let _: fn(ClusterBuilder, SocketAddr) -> ClusterBuilder = ClusterBuilder::bind;
    let _: fn(ClusterBuilder, SocketAddr) -> ClusterBuilder = ClusterBuilder::advertise;
    let _: fn(ClusterBuilder, u64) -> ClusterBuilder = ClusterBuilder::seed;
    let _: fn(ClusterBuilder, Bytes) -> ClusterBuilder = ClusterBuilder::meta;
    let _: fn(ClusterBuilder, Recipient<UserBytes>) -> ClusterBuilder = ClusterBuilder::serve_bytes;
    let _: fn(ClusterBuilder, Addr<State>) -> ClusterBuilder = ClusterBuilder::share::<State>;
    let _: ClusterBuilder = builder.ping_payload("text").ping_payload(vec![0_u8]).ping_payload(Bytes::new());
}

fn cluster_methods(node: &Cluster) {
    let _: fn(&Cluster) -> bool = Cluster::is_oldest;
    let _: fn(&Cluster, Bytes) -> Result<(), UpdateError> = Cluster::set_ping_payload;
    let _: fn(&Cluster, SocketAddr, Bytes) -> Result<(), SendError> = Cluster::send_to_address;
    let _: fn(&Cluster, Broadcast) -> Result<BroadcastSent, SendError> = Cluster::broadcast_bytes;
    let _: Result<(), Stopped> = node.spawn(async {});
    returns::<Result<(), UpdateError>>(node.set_meta(Bytes::new()));
    returns::<Result<Joined, JoinError>>(node.join_seeds(["10.0.0.1"]));
    returns::<Result<Joined, JoinError>>(node.join_seeds(Vec::<String>::new()));
}

fn shared_values_without_options(node: &Cluster) {
    returns::<Result<SharedMap<String, u64>, ShareError>>(node.shared_map("map"));
    returns::<Result<SharedSet<String>, ShareError>>(node.shared_set("set"));
    returns::<Result<SharedCell<String>, ShareError>>(node.shared_cell("cell"));
    returns::<Result<SharedCounter, ShareError>>(node.shared_counter("counter"));
}

fn shutdown_without_drain(node: &Cluster) {
    returns::<io::Result<LeaveReport>>(node.shutdown_on_signal(Duration::from_secs(5), || async {}));
}

fn handler_registration(node: &Cluster, handler: Recipient<Query>) {
    let _: fn(&Cluster, Recipient<UserBytes>) -> Registered = Cluster::serve_bytes;
    let _: fn(&Cluster, Addr<State>) -> Registered = Cluster::share::<State>;
    let _: fn(&Cluster, u64, Recipient<Query>) -> Registered = Cluster::serve_at::<Query>;
    let _: fn(&Cluster, u64, Recipient<Request<Query>>) -> Registered = Cluster::serve_requests_at::<Query>;
    let _: fn(&Cluster, u64, Recipient<Upload<Query>>) -> Registered = Cluster::serve_upload_at::<Query>;
    let _: Registered = node.serve_named(1_u64, "name", handler.clone());
    let _: Registered = node.serve_named(1_u64, Arc::<str>::from("name"), handler);
    let mut senders = Vec::new();
    let _: Registered = node.serve_in_place(1_u64, move |notice: FromPeer<Notice>| senders.push(notice.from));
}

fn peer_methods(peer: &Peer) {
    let _: fn(&Peer, u64) -> Peer = Peer::at;
    let _: fn(&Peer) -> usize = Peer::max_ordered;
    let _: fn(&Peer, Bytes) -> Result<(), SendError> = Peer::cast_bytes;
    let _: fn(&Peer, Bytes) -> Result<Sent, SendError> = Peer::send_bytes;
    let _: fn(&Peer, Bytes) -> Result<Sent, SendError> = Peer::send_encoded::<Notice>;
    returns::<Result<u64, AskError>>(peer.upload_at(1_u64, &Query, stream::empty::<io::Result<Bytes>>()));
}

fn node_messages(node: &Addr<Node>) {
    returns::<Result<Result<(), UpdateError>, _>>(node.send(SetMeta { meta: Bytes::new() }));
    returns::<Result<Result<(), UpdateError>, _>>(node.send(SetPingPayload { payload: Bytes::new() }));
}

fn untyped_messages(UserBytes { from, bytes, reliable, .. }: UserBytes) {
    let _: (Bytes, bool) = (bytes, reliable);
    let _: Result<NodeId, SocketAddr> = match from {
        Sender::Member(id) | Sender::Stranger(id) => Ok(id),
        Sender::Address(addr) => Err(addr),
    };
    let Broadcast { bytes, name, replaces } = Broadcast::new("text");
    let _: (Bytes, Option<String>, Vec<String>) = (bytes, name, replaces);
}

fn trait_implementations() {
    fn is_value<T: Clone + fmt::Debug + Send + Sync + Unpin>(_: Option<T>) {}
    fn is_comparable<T: Eq>(_: Option<T>) {}
    fn is_one_way<T: Message<Result = ()>>(_: Option<T>) {}
    fn is_copy<T: Copy>(_: Option<T>) {}

    is_value(None::<(Broadcast, Export, Merge, Sender, SetMeta, SetPingPayload, UserBytes)>);
    is_comparable(None::<(Broadcast, Export, Sender)>);
    is_one_way(None::<UserBytes>);
    is_copy(None::<Export>);
    let _ = Broadcast::default();
}
