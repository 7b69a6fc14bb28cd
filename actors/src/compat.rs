//! Names and paths from earlier releases, kept for compatibility.

// `cargo semver-checks` checks hidden names only if they are deprecated. On a re-export, `#[deprecated]`
// causes no warning for users.
#[doc(hidden)]
#[deprecated]
pub use crate::{
    AccusationOutcome as Outcome, BroadcastSent as Spread, EncryptionMode as Sealing,
    MemberAccusations as Why, Sparse as Rare,
};

// The items that the root has listed before they were grouped into modules.
#[cfg(feature = "dns")]
#[doc(hidden)]
#[deprecated]
pub use crate::discover::DnsResolver;
#[cfg(feature = "testing")]
#[doc(hidden)]
#[deprecated]
pub use crate::testing::trace;
#[cfg(feature = "tls")]
#[doc(hidden)]
#[deprecated]
pub use crate::tls::Tls;
#[doc(hidden)]
#[deprecated]
pub use crate::{
    cluster_keys::{EncryptionMode, KeyError, KeyId, Keyring, Rollout},
    delegate_hooks::{Admit, Broadcast, Export, Merge, Pinged, Sender, SharedState, UserBytes},
    discover::{
        Discover, JoinError, JoinState, Joined, Refusal, RefusedPeer, Resolver, Resolving, SystemResolver,
    },
    member_info::{
        Accusation, AccusationOutcome, Condition, Evidence, MemberAccusations, MemberError, Name, ProbeStats,
        Sparse, UpdateError, VersionRange, Versions,
    },
    metrics::{Histogram, InboxMetrics, LaneMetrics, Metrics},
    node_actor::{
        ForceLeave, Join, Leave, Members, Node, Ping, SetMeta, SetPingPayload, SetTags, Shutdown, Subscribe,
    },
    peer_messages::{
        Body, Fanout, FromPeer, Lane, LinkEvent, LinkStatus, MessageType, NoResult, Receiver, Responder,
        Upload, from_bytes, to_bytes,
    },
    shared_values::{
        FlushReport, MapEvent, MapEvents, MissingReason, Shareable, Shared, SharedValue, SyncState, Watcher,
    },
    store::{FileStore, Store},
    supervisor::RestartPolicy,
    trace_hooks::{
        IncomingTrace, SpanRelation, TraceContext, TraceContextError, TraceHook, TracedAddr, TracedMailbox,
    },
};

#[cfg(feature = "testing")]
mod testing {
    use std::net::SocketAddr;

    use crate::network::faulty::{Faults, NoSuchPeer, Way, Whom};
    use crate::network::memory::MemoryNetwork;

    impl Faults {
        /// The earlier name of [`heal`](Self::heal).
        #[doc(hidden)]
        pub fn mend<W: Whom + ?Sized>(&self, who: &W) -> Result<(), NoSuchPeer> {
            self.heal(who)
        }
    }

    impl Way {
        /// The earlier name of [`heal`](Self::heal).
        #[doc(hidden)]
        pub fn mend(&self) -> &Self {
            self.heal()
        }
    }

    impl MemoryNetwork {
        /// The earlier name of [`heal_link`](Self::heal_link).
        #[doc(hidden)]
        pub fn mend(&self, from: SocketAddr, to: SocketAddr) {
            self.heal_link(from, to);
        }

        /// The earlier name of [`continue_process`](Self::continue_process).
        #[doc(hidden)]
        pub fn go_on(&self, addr: SocketAddr) {
            self.continue_process(addr);
        }
    }
}
