//! The typed views of this node's copies of shared maps.

mod cell;
mod counter;
pub(crate) mod encoding;
mod local_copy;
mod map;
mod replication;
mod set;
mod watch;

pub use self::cell::SharedCell;
pub use self::counter::SharedCounter;
pub use self::encoding::Shareable;
pub use self::local_copy::LocalCopy;
pub use self::map::SharedMap;
pub use self::set::SharedSet;
pub use self::watch::{MapEvents, Watcher};
