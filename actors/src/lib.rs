#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(not(test), warn(clippy::min_ident_chars))]
// With a `mod.rs` in each directory, the listing has one entry for each module.
#![warn(clippy::self_named_module_files)]
//! [`Cluster::builder`]: Cluster::builder
//! [`Cluster`]: Cluster
#![doc = include_str!("../README.md")]
//!
//! # API overview
//!
//! A node starts from any async runtime. The tables list the usual call first, and the [`prelude`] imports the
//! usual items. Items marked † are in the `actix-memberlist-services` crate.
//!
//! ## Lifecycle and membership
//!
//! | task | usual way | when you need more |
//! |---|---|---|
//! | configure and start | [`ClusterBuilder::from_env`], then [`start`](ClusterBuilder::start) | [`Cluster::builder`] with a [`Config`] preset, [`bind_addr`](ClusterBuilder::bind_addr) and [`key`](ClusterBuilder::key) |
//! | join a cluster | [`ClusterBuilder::seeds`] | [`discover`] for other seed sources; [`Cluster::join`] for a single attempt; a custom [`Resolver`] |
//! | report readiness | [`Cluster::readiness`] | [`Cluster::add_readiness_check`]; [`Cluster::ready`] to wait for members; [`Cluster::join_state`] |
//! | list members | [`Cluster::view`] | [`Cluster::why`] for a member's suspicion history |
//! | follow membership changes | [`Cluster::subscribe`] | [`Cluster::events`] for a stream; [`Cluster::subscribe_node`] for events about the local node |
//! | serve HTTP, and shut down | [`GracefulShutdown`] | [`Cluster::leave`], then [`Cluster::shutdown`]; [`Cluster::before_leave`] to hand off work |
//!
//! ## Messages and state
//!
//! | task | usual way | when you need more |
//! |---|---|---|
//! | define a message | [`PeerMessage`](trait@PeerMessage) with `#[peer_message(json)]` | bincode for binary data; [`Json`] for shared values that change between releases; [`MessageType`] to test compatibility |
//! | receive messages | [`Cluster::serve`] | [`Cluster::serve_requests`] for the sender and deadline; [`Cluster::serve_upload`] for streams; [`Services::register`]† for named actors |
//! | handle messages without an actor | [`handler_fn`] | [`concurrent_handler_fn`], [`channel()`] |
//! | send to one member | [`Peer::ask`], [`Peer::send`] | [`Peer::cast`] for datagrams; [`Peer::upload`] for streams |
//! | send to all members | [`Topic::publish`]†; [`Cluster::ask_all`] for queries | [`Cluster::broadcast`] for best-effort notifications; [`Cluster::send_all`] to select the receivers |
//! | share state | [`SharedMap`], [`SharedSet`], [`SharedCell`], [`SharedCounter`] | [`Shared`] for a custom CRDT |
//! | publish facts about a node | [`ClusterBuilder::tag`] | [`Cluster::set_tag`] and [`Cluster::remove_tag`] to change tags at runtime |
//! | run work on one node | [`Services::schedule`]†, [`Services::while_claimed`]† | [`Services::fenced`]† for fencing; [`Services::claim`]† for an actor |
//!
//! ## Operations and testing
//!
//! | task | usual way | when you need more |
//! |---|---|---|
//! | encrypt traffic | [`ClusterBuilder::key`] | [`Keyring::rotate_cluster`]; [`Cluster::seal_cluster`] to encrypt a running cluster; [`ClusterBuilder::tls`] (`tls` feature) |
//! | control who joins | [`ClusterBuilder::label`] to keep clusters apart | [`ClusterBuilder::admit`]; [`Cluster::relabel_cluster`]; [`Cluster::force_leave`] for a dead member |
//! | survive a restart | [`ClusterBuilder::rejoin_file`], [`ClusterBuilder::keyring_file`] | a custom [`store`] |
//! | monitor | [`Cluster::metrics`], [`metrics`] | [`Cluster::health`] |
//! | diagnose the network | [`Cluster::ping`], [`Cluster::probe_stats`] | [`Cluster::subscribe_links`], [`Cluster::subscribe_pings`] |
//! | trace across nodes | [`ClusterBuilder::trace_hook`] | [`TracedAddr`] for actors |
//! | test deploys and faults | [`testing::TestCluster`] (`testing` feature) | a custom [`network`] |
//! | supervise your own actors | [`supervisor`] | |
//!
//! ## The delegates of HashiCorp's memberlist
//!
//! You can search this reference for the Go names. `docs/from-memberlist.md` in the repository lists the differences.
//!
//! | in Go | in this crate |
//! |---|---|
//! | `NodeMeta` | [`ClusterBuilder::meta`], [`Cluster::set_meta`] |
//! | `NotifyMsg` | [`Cluster::serve_bytes`] with [`UserBytes`] |
//! | `SendBestEffort`, `SendReliable`, `SendToAddress` | [`Peer::cast_bytes`], [`Peer::send_bytes`], [`Cluster::send_to_address`] |
//! | `GetBroadcasts`, `Invalidates` | [`Cluster::broadcast_bytes`] with [`Broadcast`] |
//! | `LocalState`, `MergeRemoteState` | [`Cluster::share`] with [`SharedState`] |
//! | `EventDelegate`, `ConflictDelegate` | [`Cluster::subscribe`] with [`MemberEvent`] |
//! | `AliveDelegate`, `MergeDelegate` | [`ClusterBuilder::admit`] with [`Admit`] |
//! | `PingDelegate` | [`Cluster::set_ping_payload`], [`Cluster::subscribe_pings`] |
//!
//! [`Services::register`]: https://docs.rs/actix-memberlist-services/latest/actix_memberlist_services/struct.Services.html#method.register
//! [`Services::schedule`]: https://docs.rs/actix-memberlist-services/latest/actix_memberlist_services/struct.Services.html#method.schedule
//! [`Services::while_claimed`]: https://docs.rs/actix-memberlist-services/latest/actix_memberlist_services/struct.Services.html#method.while_claimed
//! [`Services::fenced`]: https://docs.rs/actix-memberlist-services/latest/actix_memberlist_services/struct.Services.html#method.fenced
//! [`Services::claim`]: https://docs.rs/actix-memberlist-services/latest/actix_memberlist_services/struct.Services.html#method.claim
//! [`Topic::publish`]: https://docs.rs/actix-memberlist-services/latest/actix_memberlist_services/struct.Topic.html#method.publish
#![cfg_attr(
    not(feature = "testing"),
    doc = "[`testing::TestCluster`]: https://docs.rs/actix-memberlist/latest/actix_memberlist/testing/struct.TestCluster.html"
)]
#![cfg_attr(
    not(feature = "tls"),
    doc = "[`ClusterBuilder::tls`]: https://docs.rs/actix-memberlist/latest/actix_memberlist/struct.ClusterBuilder.html#method.tls"
)]
//!
//! # How a node works
//!
//! ```text
//! sockets ─► Transport ─┬─ membership updates ─► NodeState ── updates to gossip ─► BroadcastQueue ─► sockets
//!                       │                        │  │   ▲
//!                       │               members  │  │   │ failed probes
//!                       │                        │  ▼   │
//!                       ├─ ping acks ────────────┼► FailureDetector ── pings ──────────────────────► sockets
//!                       │                        ▼ events
//!                       └─ user broadcasts ────► Delegates ─► the application's actors
//! ```
//!
//! These five actors run on one thread, together with a Replicator for shared maps and a PeerLink for each
//! peer that has a link. A [`supervisor`] restarts any actor that panics. The protocol logic is in the
//! [`memberlist_protocol`] crate, which does not depend on actors or sockets.
//!
//! Application code does not run on the node's thread, except for the `Serialize` and `Deserialize`
//! implementations of [`PeerMessage`](trait@PeerMessage) types, and the [`TraceHook`]. The node calls the
//! application by sending messages to its actors, and every request to the application has a deadline.

mod assembly;
mod cluster;
mod compat;
mod context;
#[doc(hidden)]
pub mod internal;
mod joining;
mod maps;
mod membership;
mod messaging;
pub mod metrics;
pub mod network;
pub mod prelude;
mod public_types;
#[cfg(test)]
mod released;
mod runtime;
mod security;
pub mod supervisor;
mod test_hooks;
#[cfg(feature = "testing")]
pub mod testing;

pub use self::assembly::builder::{ClusterBuilder, DEFAULT_PORT};
pub use self::assembly::environment::EnvError;
pub use self::cluster::fanout::{Fanout, Select};
pub use self::cluster::node_actor::{
    ForceLeave, Join, Leave, Members, Node, Ping, SetMeta, SetPingPayload, SetTags, Shutdown, Subscribe,
};
pub use self::cluster::rotation::Rollout;
pub use self::cluster::shared_value::{Shared, SharedValue};
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub use self::cluster::shutdown::listener::HttpListener;
pub use self::cluster::shutdown::{GracefulShutdown, ShutdownError};
pub use self::cluster::{Cluster, WeakCluster};
#[doc(hidden)]
pub use self::compat::*;
pub use self::joining::discover;
pub use self::joining::discover::Discover;
#[cfg(feature = "dns")]
pub use self::joining::resolve::DnsResolver;
pub use self::joining::resolve::{Resolver, Resolving, SystemResolver};
pub use self::maps::handles::{
    MapEvents, Shareable, SharedCell, SharedCounter, SharedMap, SharedSet, Watcher,
};
pub use self::maps::replicator::MapOptions;
pub use self::messaging::address::{Exposed, Remote};
pub use self::messaging::channel::{Receiver, Responder, channel};
pub use self::messaging::function::{concurrent_handler_fn, handler_fn};
pub use self::messaging::own_broadcasts::{Broadcast, BroadcastSent};
pub use self::messaging::peer::{Peer, Sent};
pub use self::messaging::send_queues::LinkStatus;
pub use self::messaging::subscription::Subscription;
pub use self::messaging::traced_addr::{TracedAddr, TracedMailbox};
#[doc(hidden)]
pub use self::messaging::traced_response::instrument_response;
pub use self::metrics::{Histogram, InboxMetrics, LaneMetrics, Metrics};
pub use self::public_types::address::Address;
pub use self::public_types::errors::{
    AskError, Cause, ConfigError, JoinError, MemberError, NotSent, Refusal, SendError, ShareError,
    StartError, Stopped, UpdateError,
};
pub use self::public_types::events::{
    BeforeLeave, LinkEvent, MemberEvent, NodeEvent, Pinged, Replay, Sender, UserBytes,
};
pub use self::public_types::join_state::{Condition, JoinState, Joined, Until};
pub use self::public_types::json::Json;
pub use self::public_types::leave_report::LeaveReport;
pub use self::public_types::message_type::MessageType;
pub use self::public_types::peer_message::{
    FromPeer, Lane, NoResult, PeerMessage, Request, decode as from_bytes, encode as to_bytes,
};
pub use self::public_types::questions::{Admit, Export, Merge, SharedState};
pub use self::public_types::readiness::{Readiness, ReadinessCheck};
pub use self::public_types::replication::{FlushReport, MapEvent, MissingReason, SyncState};
pub use self::public_types::trace_hook::{IncomingTrace, SpanRelation, TraceHook};
pub use self::public_types::upload::{Body, Upload};
#[doc(hidden)]
pub use self::runtime::logs::LogCause;
pub use self::runtime::refused_peers::RefusedPeer;
#[doc(hidden)]
pub use self::runtime::rewritten_sources::SourceProblems;
pub use self::runtime::store;
pub use self::runtime::store::{FileStore, Store};
pub use self::security::keyring::Keyring;
#[cfg(feature = "tls")]
pub use self::security::tls::{self, Tls};
#[cfg(feature = "testing")]
pub use self::testing::trace;
/// Derives [`PeerMessage`](trait@PeerMessage) for a message type.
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
pub use memberlist_protocol::config;
pub use memberlist_protocol::config::Config;
pub use memberlist_protocol::config::address::{AddressError, BindAddr, Seed};
#[doc(hidden)]
pub use memberlist_protocol::debug_as_display;
pub use memberlist_protocol::detector::round_trip::ProbeStats;
pub use memberlist_protocol::keyring::{EncryptionMode, Key, KeyError, KeyId};
pub use memberlist_protocol::membership::accusation::{AccusationOutcome, MemberAccusations};
pub use memberlist_protocol::membership::member::Sparse;
pub use memberlist_protocol::membership::{
    Accusation, Evidence, Member, MemberState, Name, NodeId, VersionRange, Versions, View,
};
pub use memberlist_protocol::restart::RestartPolicy;
pub use memberlist_protocol::trace_context::{TraceContext, TraceContextError};
#[doc(hidden)]
pub use memberlist_protocol::util::secrets::without_secrets;
pub use memberlist_protocol::wire::Wire;
