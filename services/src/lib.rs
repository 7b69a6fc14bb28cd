#![cfg_attr(docsrs, feature(doc_cfg))]
#![doc = include_str!("../README.md")]

mod backoff;
mod claims;
mod entry;
mod error;
mod exchange;
mod inner;
mod job;
mod join_gate;
mod keyed;
mod register;
mod registration;
mod registry;
mod relay;
mod schedule;
mod scheduler;
mod service;
mod services;
#[cfg(feature = "session")]
pub mod session;
mod standby;
mod state;
mod stopped_actors;
mod subscriber;
mod topic;
mod watch;

pub use self::entry::{Ended, Entry, MAX_NAME};
pub use self::error::{NotFound, RegisterError};
pub use self::exchange::NotKnown;
pub use self::keyed::{
    Key, Keyed, KeyedActor, KeyedBuilder, KeyedError, KeyedStats, MAX_KEY, NotHandled, Numbered, StopReason,
    Term,
};
#[cfg(feature = "kubernetes")]
pub use self::register::KubernetesRegister;
#[cfg(feature = "postgres")]
pub use self::register::PostgresRegister;
pub use self::register::{MemoryRegister, Register, RegisterFailure};
pub use self::registration::Registration;
pub use self::schedule::{Schedule, ScheduleError};
pub use self::scheduler::{JobError, JobResult, Run, ScheduleBuilder, ScheduledJob};
pub use self::service::{Choice, Service};
pub use self::services::{MAX_BYTES, Services};
pub use self::subscriber::{TopicEvent, TopicMessage};
pub use self::topic::{MAX_PUBLISHED, Missed, Published, Reach, Topic};
pub use self::watch::{ServiceEvent, Watch};
