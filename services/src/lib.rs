#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(not(test), warn(clippy::min_ident_chars))]
//! [`Services::start`]: Services::start
#![doc = include_str!("../README.md")]
//!
//! # Tasks
//!
//! | task | usual way | when you need more |
//! |---|---|---|
//! | notify all nodes (pub/sub) | [`Services::topic`], then [`Topic::subscribe`] and [`Topic::publish`] | [`Topic::keep_last`] to replay recent messages |
//! | list who is online (presence) | [`Topic::subscribe_as`] and [`Topic::presence`] | [`Services::watch`] to follow changes |
//! | run one actor per key | [`Services::keyed`], then [`Keyed::at`] | [`KeyedBuilder::keep_state`] to keep state in a deploy or a crash; [`Services::keyed_on_threads`]; [`Services::keys`] on nodes that only send requests |
//! | limit the rate of requests | [`Services::rate_limiter`], then [`check`](rate_limit::RateLimiter::check) | the middleware in [`rate_limit`] |
//! | run a cron or interval job on one node | [`Services::schedule`] with a [`Schedule`] | [`ScheduleBuilder::progress_file`] to survive a full shutdown; [`Services::jobs`], [`Services::run_job`] and [`Services::pause_job`] for operators |
//! | run a background loop on one node (leader election) | [`Services::while_claimed`] | [`Services::claim`] and [`Services::stand_by`] for an actor; [`Services::by_majority`] |
//! | prevent two owners in a partition (fencing) | [`Services::fenced`] with a [`LeaseStore`], then [`Fenced::keyed`], [`Fenced::schedule`] or [`Fenced::while_claimed`] | [`FencingToken`] for your storage |
//! | call an actor by name | [`Services::register`], then [`Services::find`] | [`Services::find_by`], [`Services::all`]; [`Services::recipient`] for an actix `Recipient` |
//! | follow registered actors | [`Services::watch`] | [`Service::ended`], [`Registration::known`] |
#![cfg_attr(
    feature = "session",
    doc = "| keep logins across replicas | [`session::ClusterSessionStore`] | [`session::SessionOptions`] |"
)]
//!
//! The [`prelude`] imports the usual items.

// The API reference lists the methods of `Services` in the order of these modules, so `start` comes first.
mod start;

mod eligibility;
#[doc(hidden)]
pub mod internal;
mod keyed;
mod lease_store;
mod placement;
pub mod prelude;
pub mod rate_limit;
mod registry;
#[cfg(test)]
mod released;
mod scheduler;
mod services;
#[cfg(feature = "session-store")]
pub mod session;
mod singleton;
mod topic;

pub use self::keyed::{
    ActorKey, Fenced, FencingToken, Keyed, KeyedActor, KeyedBuilder, KeyedContext, KeyedError, KeyedStats,
    MAX_KEY, NotHandled, StateOrigin, StopReason,
};
#[cfg(feature = "kubernetes")]
pub use self::lease_store::KubernetesLeaseStore;
#[cfg(feature = "postgres")]
pub use self::lease_store::PostgresLeaseStore;
pub use self::lease_store::{LeaseStore, LeaseStoreError, MemoryLeaseStore};
pub use self::registry::entry::{Ended, Entry, MAX_NAME};
pub use self::registry::error::{NotFound, ServicesError};
pub use self::registry::exchange::NotKnown;
pub use self::registry::registration::Registration;
pub use self::registry::service::{Choice, Service};
pub use self::registry::watch::{ServiceEvent, Watch};
pub use self::scheduler::{
    JobCommandError, JobError, JobOutcome, JobResult, JobRun, JobStatus, Run, Schedule, ScheduleBuilder,
    ScheduleError, ScheduledJob,
};
pub use self::services::Services;
pub use self::singleton::job::SingletonResult;
pub use self::start::MAX_BYTES;
pub use self::topic::{MAX_PUBLISHED, Missed, Published, Reach, Topic, TopicEvent, TopicMessage, TopicStats};
