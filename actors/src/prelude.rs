//! The items that most applications need: `use actix_memberlist::prelude::*;`.
//!
//! These names are left out, because they would be ambiguous beside other glob imports:
//!
//! - [`SendError`](crate::SendError), [`Condition`](crate::member_info::Condition) and [`Request`](crate::Request), which
//!   `actix::prelude` has too.
//! - [`channel`](crate::channel()), [`Receiver`](crate::Receiver) and [`Sender`](crate::Sender), which the channel
//!   modules of `std` and tokio have too.
//! - [`Key`](crate::Key) and [`Subscription`](crate::Subscription), which are common in cookie libraries and in an
//!   application's database entities.
//! - [`Select`](crate::Select), which the prelude of SeaORM has too.
//! - [`Address`](crate::Address), [`Exposed`](crate::Exposed), [`Phase`](crate::Phase), [`Remote`](crate::Remote) and
//!   [`Ring`](crate::Ring), which are common words in an application's own types.

#[cfg(feature = "testing")]
#[doc(no_inline)]
pub use crate::cluster_test;
#[doc(no_inline)]
pub use crate::config::Preset;
#[doc(no_inline)]
pub use crate::delegate_hooks::{Admit, Broadcast, UserBytes};
#[doc(no_inline)]
pub use crate::discover::{FromDns, FromFile, JoinError};
#[doc(no_inline)]
pub use crate::member_info::AccusationOutcome;
#[doc(no_inline)]
pub use crate::peer_messages::FromPeer;
#[doc(no_inline)]
pub use crate::shared_values::MapEvent;
#[cfg(feature = "testing")]
#[doc(no_inline)]
pub use crate::testing::{Deploy, Strikes, TestCluster};
#[doc(no_inline)]
pub use crate::{
    AskError, BindAddr, BroadcastSent, Cluster, ClusterBuilder, Config, DEFAULT_PORT, GracefulShutdown, Json,
    LeaveReport, MapOptions, Member, MemberEvent, MemberState, NodeEvent, NodeId, Peer, PeerMessage,
    Readiness, ReadinessCheck, Replay, Seed, Sent, ShareError, SharedCell, SharedCounter, SharedMap,
    SharedSet, ShutdownError, Until, View, Wire, concurrent_handler_fn, handler_fn,
};
