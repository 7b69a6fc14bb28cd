//! Storage for the snapshot with which a node rejoins after a restart: its incarnation, and the members that it knew. The
//! keys have a [file of their own](crate::ClusterBuilder::keyring_file).
//!
//! Without a snapshot a node needs a seed, starts with incarnation 1, and has to refute what the others know of its former
//! instance. With one, it starts with a higher incarnation and tries the members that it knew, until it is not alone. The
//! cost is one small file, written at most every [`Config::rejoin_interval`](crate::Config::rejoin_interval), when
//! something in it has changed.
//!
//! ```
//! # let dir = std::env::temp_dir().join(format!("rejoin-{}", std::process::id()));
//! # std::fs::create_dir_all(&dir)?;
//! # let file = dir.join("a");
//! # actix::System::new().block_on(async {
//! use actix_memberlist::{Cluster, Config};
//!
//! let start = || {
//!     Cluster::builder("a")
//!         .config(Config::local())
//!         .bind("127.0.0.1:0".parse().unwrap())
//!         .rejoin_file(&file)
//!         .start()
//! };
//! let node = start().await?;
//! assert_eq!(node.view().local().incarnation, 1);
//! # // A slow disk may take longer than a node that ends waits for it: here and after the last shutdown.
//! # while !file.exists() { actix::clock::sleep(std::time::Duration::from_millis(10)).await; }
//! node.shutdown().await;
//!
//! let node = start().await?;
//! assert_eq!(node.view().local().incarnation, 2);
//! node.shutdown().await;
//! # let _ = std::fs::remove_dir_all(&dir);
//! # Ok::<_, Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<_, Box<dyn std::error::Error>>(())
//! ```
//!
//! No problem with the file prevents a node from starting or running. Each of these is a warning in the log with the name
//! of the file, and is counted as `memberlist_rejoin_failures`:
//!
//! | problem | reaction |
//! |---|---|
//! | the file is incomplete, damaged, or of a later version | the node starts without it, and replaces it |
//! | it cannot be read, or not within a second | the same |
//! | it belongs to another node, or is no snapshot at all | the node starts without it, and writes nothing |
//! | it has another label than the node | the node starts without it, and replaces it once it has joined others under its own label |
//! | it is a directory, a device, a pipe or a socket | the node starts without it, leaves it as it is, and retries as for a failed write |
//! | it is older than [`Config::dead_retention`](crate::Config::dead_retention) | the node uses the incarnation, but not the members: another cluster may have their addresses by now |
//! | it cannot be written | the node retries, less and less often, down to once in a minute |
//!
//! After a [leave](crate::Cluster::leave) the file has the incarnation and no members: the node comes back only by a call
//! of the program.

use std::io;
use std::path::PathBuf;

mod file;
mod locked;
#[cfg(feature = "testing")]
mod memory;
mod replace;
mod running;

pub use file::FileStore;
#[cfg(feature = "testing")]
pub use memory::MemoryStore;
pub(crate) use running::RunningStore;

/// A store for one small record. Its methods are called on a thread of their own, one at a time, and may block.
pub trait Store: Send + 'static {
    /// The complete record that was saved last; `None` if there never was one.
    ///
    /// # Errors
    /// Any error; the node starts without the record.
    fn load(&mut self) -> io::Result<Option<Vec<u8>>>;

    /// Replaces the record. A crash at any moment must leave either the old one or the new one.
    ///
    /// # Errors
    /// Any error; the node retries later.
    fn save(&mut self, record: &[u8]) -> io::Result<()>;

    /// The name of the store in the log. The builder calls this once.
    fn place(&self) -> String;
}

pub(crate) enum StorePlace {
    Thread {
        thread_name: &'static str,
        place: String,
        store: Box<dyn Store>,
    },
    #[cfg(feature = "testing")]
    Memory(MemoryStore),
}

impl StorePlace {
    pub(crate) fn new<S: Store>(store: S) -> Self {
        Self::Thread { thread_name: "rejoin file", place: store.place(), store: Box::new(store) }
    }

    /// The file of a persistent map. Performs no I/O: the first `load` takes the lock, which can take
    /// two seconds, and `save` fails until a `load` has succeeded.
    pub(crate) fn locked_file(path: PathBuf) -> Self {
        let store = locked::LockedFile::new(path);
        Self::Thread { thread_name: "shared map file", place: store.place(), store: Box::new(store) }
    }
}
