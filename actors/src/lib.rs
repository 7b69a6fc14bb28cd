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
//! | join a cluster | [`ClusterBuilder::seeds`] | [`discover`] for other seed sources; [`Cluster::join`] for a single attempt; a custom [`Resolver`](discover::Resolver) |
//! | report readiness | [`Cluster::readiness`] | [`Cluster::add_readiness_check`]; [`Cluster::ready`] to wait for members; [`Cluster::join_state`] |
//! | list members | [`Cluster::view`] | [`Cluster::why`] for a member's suspicion history |
//! | follow membership changes | [`Cluster::subscribe`] | [`Cluster::events`] for a stream; [`Cluster::subscribe_node`] for events about the local node |
//! | use the node as an actor | [`Cluster::addr`], with the messages of [`node_actor`] | |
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
//! | share state | [`SharedMap`], [`SharedSet`], [`SharedCell`], [`SharedCounter`] | [`Shared`](shared_values::Shared) for a custom CRDT |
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
//! You can search this reference for the Go names. `docs/reference/from-memberlist.md` in the repository lists the differences.
//!
//! | in Go | in this crate |
//! |---|---|
//! | `NodeMeta` | [`ClusterBuilder::meta`], [`Cluster::set_meta`] |
//! | `NotifyMsg` | [`Cluster::serve_bytes`] with [`UserBytes`](delegate_hooks::UserBytes) |
//! | `SendBestEffort`, `SendReliable`, `SendToAddress` | [`Peer::cast_bytes`], [`Peer::send_bytes`], [`Cluster::send_to_address`] |
//! | `GetBroadcasts`, `Invalidates` | [`Cluster::broadcast_bytes`] with [`Broadcast`] |
//! | `LocalState`, `MergeRemoteState` | [`Cluster::share`] with [`SharedState`] |
//! | `EventDelegate`, `ConflictDelegate` | [`Cluster::subscribe`] with [`MemberEvent`] |
//! | `AliveDelegate`, `MergeDelegate` | [`ClusterBuilder::admit`] with [`Admit`](delegate_hooks::Admit) |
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

// The derive macro names this crate.
extern crate self as actix_memberlist;

mod assembly;
mod cluster;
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
pub use self::cluster::fanout::Select;
pub use self::cluster::ring::Ring;
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub use self::cluster::shutdown::listener::HttpListener;
pub use self::cluster::shutdown::{GracefulShutdown, ShutdownError};
pub use self::cluster::{Cluster, WeakCluster};
pub use self::joining::discover;
pub use self::maps::handles::{SharedCell, SharedCounter, SharedMap, SharedSet};
pub use self::maps::local_map::MapOptions;
pub use self::messaging::address::{Exposed, Remote};
pub use self::messaging::channel::channel;
pub use self::messaging::function::{concurrent_handler_fn, handler_fn};
pub use self::messaging::own_broadcasts::BroadcastSent;
pub use self::messaging::peer::{Peer, Sent};
pub use self::messaging::subscription::Subscription;
pub use self::public_types::address::Address;
pub use self::public_types::errors::{
    AskError, Cause, ConfigError, NotSent, SendError, ShareError, StartError, Stopped,
};
pub use self::public_types::events::{BeforeLeave, MemberEvent, NodeEvent, Replay};
pub use self::public_types::join_state::Until;
pub use self::public_types::json::Json;
pub use self::public_types::leave_report::LeaveReport;
pub use self::public_types::peer_message::{PeerMessage, Request};
pub use self::public_types::readiness::{Readiness, ReadinessCheck};
pub use self::runtime::store;
#[cfg(feature = "tls")]
pub use self::security::tls;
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
pub use memberlist_protocol::keyring::Key;
pub use memberlist_protocol::membership::{Member, MemberState, NodeId, Phase, View};
pub use memberlist_protocol::wire::Wire;

// Examples in the manual and in this reference import these items from the root. Their pages are in their modules.
#[cfg(feature = "dns")]
#[doc(no_inline)]
pub use self::discover::DnsResolver;
#[cfg(feature = "tls")]
#[doc(no_inline)]
pub use self::tls::Tls;
#[doc(no_inline)]
pub use self::{
    cluster_keys::{KeyError, Keyring},
    delegate_hooks::{Broadcast, Export, Merge, Sender, SharedState},
    discover::SystemResolver,
    peer_messages::{MessageType, Receiver, from_bytes, to_bytes},
    shared_values::{MapEvent, SharedValue},
    trace_hooks::{IncomingTrace, SpanRelation, TraceContext, TraceHook, TracedAddr},
};

// The root has only the items that most applications need, and these modules group the rest. Their names have two
// words, because a name such as `tracing` or `messages` would clash in a program that imports the root with a glob.

/// The encryption keys of a running cluster, and their rotation.
pub mod cluster_keys {
    pub use crate::cluster::rotation::Rollout;
    pub use crate::security::keyring::Keyring;
    pub use memberlist_protocol::keyring::{EncryptionMode, KeyError, KeyId};
}

/// The counterparts of the delegates in HashiCorp's memberlist: admission, untyped bytes and the state of a push/pull.
pub mod delegate_hooks {
    pub use crate::messaging::own_broadcasts::Broadcast;
    pub use crate::public_types::delegate_requests::{Admit, Export, Merge, SharedState};
    pub use crate::public_types::events::{Pinged, Sender, UserBytes};
}

/// Details about members: their suspicions, versions and probes, and the errors of an update.
pub mod member_info {
    pub use crate::public_types::errors::{MemberError, UpdateError};
    pub use crate::public_types::join_state::{Condition, Reached};
    pub use memberlist_protocol::detector::round_trip::ProbeStats;
    pub use memberlist_protocol::membership::accusation::{AccusationOutcome, MemberAccusations};
    pub use memberlist_protocol::membership::member::Sparse;
    pub use memberlist_protocol::membership::{Accusation, Evidence, Name, VersionRange, Versions};
}

/// The [`Node`](crate::node_actor::Node) actor and its messages, for applications that prefer an `Addr` to method calls.
pub mod node_actor {
    pub use crate::cluster::node_actor::{
        BroadcastMessage, ForceLeave, Join, Leave, Members, Node, Ping, SendTo, Serve, SetMeta,
        SetPingPayload, SetTags, Shutdown, Subscribe, SubscriptionResponse,
    };
}

/// Further types for messages between nodes: lanes, channels, uploads, links and the encoding.
pub mod peer_messages {
    pub use crate::cluster::fanout::Fanout;
    pub use crate::messaging::channel::{Receiver, Responder};
    pub use crate::messaging::send_queues::LinkStatus;
    pub use crate::public_types::events::LinkEvent;
    pub use crate::public_types::message_type::MessageType;
    pub use crate::public_types::peer_message::{
        FromPeer, Lane, NoResult, decode as from_bytes, encode as to_bytes,
    };
    pub use crate::public_types::upload::{Body, Upload};
}

/// The events and reports of shared maps, sets, cells and counters, and custom CRDTs.
pub mod shared_values {
    pub use crate::cluster::shared_value::{Shared, SharedValue};
    pub use crate::maps::handles::{MapEvents, Shareable, Watcher};
    pub use crate::public_types::replication::{FlushReport, MapEvent, MissingReason, SyncState};
}

/// Distributed tracing, which continues a trace on the node that handles a message.
pub mod trace_hooks {
    pub use crate::messaging::traced_addr::{TracedAddr, TracedMailbox};
    pub use crate::public_types::trace_hook::{IncomingTrace, SpanRelation, TraceHook};
    pub use memberlist_protocol::trace_context::{TraceContext, TraceContextError};
}
