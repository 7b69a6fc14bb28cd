//! The items that most applications need: `use actix_memberlist::prelude::*;`.
//!
//! [`SendError`](crate::SendError), [`Condition`](crate::Condition) and [`Request`](crate::Request) are left
//! out, because `actix::prelude` has items with the same names.

#[doc(no_inline)]
pub use crate::{
    AskError, Cluster, ClusterBuilder, Config, FromPeer, GracefulShutdown, Json, MapOptions, Member,
    MemberEvent, MemberState, NodeId, Peer, PeerMessage, Replay, SharedCell, SharedCounter, SharedMap,
    SharedSet, handler_fn,
};
