#![cfg_attr(docsrs, feature(doc_cfg))]
#![doc = include_str!("../README.md")]
//!
//! # The API by subject
//!
//! A program starts a node from any async runtime and talks to it through a handle, [`Cluster`]. [`Node`] is the same
//! handle as an actor.
//!
//! | subject | API |
//! |---|---|
//! | start | [`ClusterBuilder::from_env`] or [`Cluster::builder`], [`ClusterBuilder::start`], [`Config`] |
//! | join, discovery, DNS | [`Cluster::join`], or [`ClusterBuilder::seeds`] with a source of [`discover`]; [`Resolver`] |
//! | readiness | [`Cluster::readiness`] for a probe, [`Cluster::add_readiness_check`]; [`Cluster::ready`] to wait for members; [`Cluster::join_state`] |
//! | members | [`Cluster::view`]: a [`View`] of [`Member`]s; [`Cluster::why`]: the accusations against one |
//! | membership events | [`Cluster::subscribe`] for an actor, [`Cluster::events`] for a stream: [`MemberEvent`]s |
//! | metadata and tags | [`Cluster::set_meta`], [`Cluster::set_tags`] |
//! | messages to one member | [`Cluster::peers`]: [`Peer::send`], [`Peer::ask`], [`Peer::upload`]; datagrams: [`Peer::cast`] |
//! | several actors for one type of messages | [`Cluster::serve_at`], [`Peer::at`] |
//! | messages to many | [`Cluster::send_all`], [`Cluster::ask_all`]; by gossip: [`Cluster::broadcast`] |
//! | message handlers | [`Cluster::serve`], [`Cluster::serve_from`], [`Cluster::serve_requests`]: [`PeerMessage`]s; [`Cluster::serve_bytes`]: [`UserBytes`] |
//! | types that change between releases | [`Json`]; [`MessageType`] to compare two types in a test |
//! | handlers without an actor | [`handler_fn`], [`concurrent_handler_fn`], [`channel()`] |
//! | replicated values | [`SharedMap`], [`SharedSet`], [`SharedCell`], [`SharedCounter`], [`MapOptions`]; with a merge of your own: [`Shared`], [`SharedValue`]; the state of an actor: [`Cluster::share`], [`SharedState`] |
//! | leader for simple tasks | [`Cluster::is_oldest`], [`View::oldest`] |
//! | admission control | [`ClusterBuilder::admit`]: [`Admit`] |
//! | encryption, key rotation | [`ClusterBuilder::key`], [`Keyring`]; [`Cluster::seal_cluster`], [`Cluster::relabel_cluster`]: [`Rollout`] |
//! | TLS for streams | `ClusterBuilder::tls`, `tls`, with the feature of that name |
//! | round-trip times | [`Cluster::ping`]; [`Cluster::subscribe_pings`]: [`Pinged`] |
//! | monitoring | [`Cluster::metrics`], [`metrics`]; [`Cluster::subscribe_node`]: [`NodeEvent`]; [`Cluster::health`] |
//! | distributed tracing | [`ClusterBuilder::trace_hook`]: [`TraceHook`], [`TraceContext`]; [`TracedAddr`] for actors |
//! | restart | [`ClusterBuilder::rejoin_file`] (a snapshot of the members), [`store`]; [`ClusterBuilder::keyring_file`] |
//! | leave, shutdown | [`GracefulShutdown`], or [`Cluster::leave`], then [`Cluster::shutdown`]; [`Cluster::before_leave`] to hand work over; [`Cluster::force_leave`] for a dead member |
//! | custom transport | [`ClusterBuilder::network`], [`network`] |
//! | supervision of own actors | [`supervisor`] |
//! | tests of deploys and faults | `testing::TestCluster`, with the feature `testing` |
//!
//! # How a node works
//!
//! ```text
//! sockets ─► Transport ─┬─ membership updates ─► NodeState ── updates to gossip ─► BroadcastQueue ─► sockets
//!                       │                        │  │   ▲
//!                       │               members  │  │   │ failed probes
//!                       │                        │  ▼   │
//!                       ├─ answers to pings ─────┼► FailureDetector ── pings ──────────────────────► sockets
//!                       │                        ▼ events
//!                       └─ user messages ──────► Delegates ─► the program's actors
//! ```
//!
//! These five actors, a Replicator for shared maps, and a PeerLink for each peer that gets something over a stream, live
//! on one thread. A
//! [`supervisor`] restarts an actor that panics. The rules that they follow are in the crate [`memberlist_protocol`],
//! which knows neither actors nor sockets.
//!
//! None of the program's own code runs in the node, except the `Serialize` and `Deserialize` of its [`PeerMessage`]s and its
//! [`TraceHook`]. The node sends messages to the program's actors, and its questions to them have a deadline.

mod actor_messages;
mod api;
mod assembly;
mod broadcast_queue;
mod compat;
mod delegates;
mod failure_detector;
mod handlers;
mod joining;
pub mod metrics;
pub mod network;
mod node_context;
mod node_state;
mod peer_link;
mod public_types;
mod replicator;
mod runtime;
mod security;
mod send_queues;
mod streams;
pub mod supervisor;
mod test_hooks;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;
mod user_messages;

pub use self::api::channel::{Receiver, Responder, channel, concurrent_handler_fn, handler_fn};
pub use self::api::cluster::{Cluster, WeakCluster};
pub use self::api::fanout::{Fanout, Select};
pub use self::api::node::{
    ForceLeave, Join, Leave, Members, Node, Ping, SetMeta, SetPingPayload, SetTags, Shutdown, Subscribe,
};
pub use self::api::peer::{Peer, Sent};
pub use self::api::requests::LeaveReport;
pub use self::api::shared_types::{
    MapEvents, Shareable, SharedCell, SharedCounter, SharedMap, SharedSet, Watcher,
};
pub use self::api::shared_value::{Shared, SharedValue};
pub use self::api::shutdown::{GracefulShutdown, ShutdownError};
pub use self::api::subscription::Subscription;
pub use self::api::traced_addr::{TracedAddr, TracedMailbox};
#[doc(hidden)]
pub use self::api::traced_response::instrument_response;
#[doc(hidden)]
pub use self::compat::*;
pub use self::joining::discover;
pub use self::joining::discover::Discover;
pub use self::joining::resolve::{Resolver, Resolving, SystemResolver};
pub use self::metrics::{Histogram, InboxMetrics, LaneMetrics, Metrics};
pub use self::public_types::errors::{
    AskError, Cause, ConfigError, JoinError, MemberError, NotSent, Refusal, SendError, ShareError,
    StartError, Stopped, UpdateError,
};
pub use self::public_types::events::{
    BeforeLeave, LinkEvent, MemberEvent, NodeEvent, Pinged, Replay, Sender, UserBytes,
};
pub use self::public_types::join_state::{Condition, JoinState, Joined, Until};
pub use self::public_types::questions::{Admit, Export, Merge, SharedState};
pub use self::public_types::readiness::{Readiness, ReadinessCheck};
pub use self::public_types::replication::{FlushReport, MapEvent, MissingReason, SyncState};
pub use self::replicator::MapOptions;
#[doc(hidden)]
pub use self::runtime::logs::LogCause;
pub use self::runtime::refused_peers::RefusedPeer;
pub use self::security::keyring::Keyring;
pub use self::send_queues::link::LinkStatus;
pub use self::user_messages::own_broadcasts::{Broadcast, Spread};
pub use crate::api::rotation::Rollout;
pub use crate::assembly::builder::{ClusterBuilder, DEFAULT_PORT};
pub use crate::assembly::environment::EnvError;
pub use crate::public_types::json::Json;
pub use crate::public_types::message_type::MessageType;
pub use crate::public_types::peer_message::{
    FromPeer, Lane, NoResult, PeerMessage, Request, decode as from_bytes, encode as to_bytes,
};
pub use crate::public_types::trace_hook::{IncomingTrace, SpanRelation, TraceHook};
pub use crate::public_types::upload::{Body, Upload};
pub use crate::runtime::store;
pub use crate::runtime::store::{FileStore, Store};
/// Implements [`PeerMessage`](trait@PeerMessage).
///
/// ```
/// use actix::Message;
/// use actix_memberlist::PeerMessage;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Message, PeerMessage, Serialize, Deserialize)]
/// #[rtype(result = "()")]
/// #[peer_message(version = 2)]
/// struct Lookup { key: String }
///
/// assert_eq!(Lookup::KIND, "actix-memberlist.Lookup/2");
/// ```
pub use actix_memberlist_derive::PeerMessage;
#[cfg(feature = "testing")]
pub use actix_memberlist_derive::cluster_test;
#[cfg(feature = "dns")]
pub use joining::resolve::DnsResolver;
pub use memberlist_protocol::config;
pub use memberlist_protocol::config::Config;
pub use memberlist_protocol::config::address::{AddressError, BindAddr, Seed};
#[doc(hidden)]
pub use memberlist_protocol::debug_as_display;
pub use memberlist_protocol::detector::round_trip::ProbeStats;
pub use memberlist_protocol::keyring::{EncryptionMode, Key, KeyError, KeyId};
pub use memberlist_protocol::membership::accusation::{AccusationOutcome, MemberAccusations};
pub use memberlist_protocol::membership::member::Rare;
pub use memberlist_protocol::membership::{
    Accusation, Evidence, Member, MemberState, Name, NodeId, VersionRange, Versions, View,
};
pub use memberlist_protocol::restart::RestartPolicy;
pub use memberlist_protocol::trace_context::{TraceContext, TraceContextError};
#[doc(hidden)]
pub use memberlist_protocol::util::secrets::without_secrets;
pub use memberlist_protocol::wire::Wire;
#[cfg(feature = "tls")]
pub use security::tls::{self, Tls};
#[cfg(feature = "testing")]
pub use testing::trace;
