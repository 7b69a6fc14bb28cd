//! Lets operators inspect and change the application's data: shared maps, jobs, sessions, rate limits, keyed actors
//! and topics.
//!
//! Each submodule adds the methods for one kind of data to [`ClusterData`].

mod actors;
mod error;
mod exposed_map;
mod handle;
mod jobs;
mod map_contents;
mod map_file;
mod maps;
mod rate_limits;
mod serving;
mod sessions;
pub(crate) mod survey;
mod topics;

pub use self::actors::ActorStatus;
pub use self::error::DataError;
pub use self::handle::ClusterData;
pub use self::map_contents::{Import, MapChange};
pub(crate) use self::map_file::MAX_FILE;
pub use self::maps::MapStatus;
pub use self::rate_limits::RateLimitStatus;
pub(crate) use self::serving::serve;
pub use self::sessions::SessionStatus;
pub use self::survey::Survey;
pub use self::topics::TopicStatus;
