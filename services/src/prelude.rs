//! The items that most applications need: `use actix_memberlist_services::prelude::*;`.
//!
//! [`Entry`](crate::Entry) is left out, because it is a common name in an application's own types.

#[cfg(feature = "kubernetes")]
#[doc(no_inline)]
pub use crate::KubernetesLeaseStore;
#[cfg(feature = "postgres")]
#[doc(no_inline)]
pub use crate::PostgresLeaseStore;
#[doc(no_inline)]
pub use crate::rate_limit::{ClientAddress, RateLimiter, RateLimiterError};
#[cfg(feature = "actix-session-0_12")]
#[doc(no_inline)]
pub use crate::session::ClusterSessionMiddleware;
#[cfg(any(feature = "actix-session-0_12", feature = "tower-sessions-0_15"))]
#[doc(no_inline)]
pub use crate::session::{ClusterSessionStore, SessionError, SessionOptions};
#[doc(no_inline)]
pub use crate::{
    ActorKey, Choice, Fenced, FencingToken, JobError, Keyed, KeyedBuilder, KeyedContext, KeyedError,
    LeaseStore, MemoryLeaseStore, NotHandled, Registration, Run, Schedule, ScheduledJob, ServiceEvent,
    Services, ServicesError, StopReason, Topic, TopicEvent, Watch,
};
