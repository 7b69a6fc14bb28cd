#![cfg_attr(docsrs, feature(doc_cfg))]
#![doc = include_str!("../README.md")]

mod keyed;
mod lease_store;
mod registry;
mod scheduler;
mod services;
#[cfg(feature = "session")]
pub mod session;
mod singleton;
mod start;
mod topic;

pub use self::keyed::{
    Key, Keyed, KeyedActor, KeyedBuilder, KeyedError, KeyedStats, MAX_KEY, NotHandled, Numbered, StopReason,
    Term,
};
#[cfg(feature = "kubernetes")]
pub use self::lease_store::KubernetesRegister;
#[cfg(feature = "postgres")]
pub use self::lease_store::PostgresRegister;
pub use self::lease_store::{MemoryRegister, Register, RegisterFailure};
pub use self::registry::entry::{Ended, Entry, MAX_NAME};
pub use self::registry::error::{NotFound, RegisterError};
pub use self::registry::exchange::NotKnown;
pub use self::registry::registration::Registration;
pub use self::registry::service::{Choice, Service};
pub use self::registry::watch::{ServiceEvent, Watch};
pub use self::scheduler::{JobError, JobResult, Run, Schedule, ScheduleBuilder, ScheduleError, ScheduledJob};
pub use self::services::Services;
pub use self::start::MAX_BYTES;
pub use self::topic::{MAX_PUBLISHED, Missed, Published, Reach, Topic, TopicEvent, TopicMessage};
