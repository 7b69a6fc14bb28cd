//! The items that most applications need: `use actix_memberlist_services::prelude::*;`.

#[cfg(feature = "kubernetes")]
#[doc(no_inline)]
pub use crate::KubernetesLeaseStore;
#[cfg(feature = "postgres")]
#[doc(no_inline)]
pub use crate::PostgresLeaseStore;
#[cfg(feature = "actix-session-0_12")]
#[doc(no_inline)]
pub use crate::session::ClusterSessionMiddleware;
#[cfg(any(
    feature = "actix-session-0_11",
    feature = "actix-session-0_12",
    feature = "tower-sessions-0_15"
))]
#[doc(no_inline)]
pub use crate::session::{ClusterSessionStore, SessionOptions};
#[doc(no_inline)]
pub use crate::{
    ActorKey, Fenced, FencingToken, JobError, Keyed, KeyedContext, KeyedError, LeaseStore, MemoryLeaseStore,
    Registration, Run, Schedule, ScheduledJob, ServiceEvent, Services, ServicesError, StopReason, Topic,
    TopicEvent,
};
