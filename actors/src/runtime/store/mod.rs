//! Storage for the rejoin file, a membership snapshot that lets a node rejoin its cluster after a restart.
//!
//! The snapshot holds the node's incarnation and the members that the node knew. Keys are stored in a
//! [separate file](crate::ClusterBuilder::keyring_file).
//!
//! Without a snapshot, a restarted node needs a seed, starts with incarnation 1, and must refute its peers'
//! records of its previous instance. With a snapshot, the node starts with a higher incarnation and contacts
//! the members that it knew until it has joined one. The cost is one small file, which is rewritten when its
//! content changes, at most once per [`Config::rejoin_interval`](crate::Config::rejoin_interval).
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
//!         .bind_addr("127.0.0.1:0")
//!         .rejoin_file(&file)
//!         .start()
//! };
//! let node = start().await?;
//! assert_eq!(node.view().local().incarnation, 1);
//! # // Shutdown may stop waiting for a slow disk before the file is written, here and below.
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
//! A problem with the file never prevents a node from starting or running. Each of the following problems is
//! logged as a warning with the file name, and counted in `memberlist_rejoin_failures`:
//!
//! | Problem | Behaviour |
//! |---|---|
//! | The file is incomplete, corrupt, or from a newer version | The node ignores the file and replaces it |
//! | The file cannot be read within one second | The node ignores the file and replaces it |
//! | The file is not a snapshot | The node ignores the file and never writes to it |
//! | The file has a different cluster label | The node ignores the file, and replaces it after joining peers under its own label |
//! | The path is a directory, device, pipe or socket | The node leaves the path untouched, and retries as for a failed write |
//! | The file is older than [`Config::dead_retention`](crate::Config::dead_retention) | The node uses the incarnation but not the members, because another cluster may have reused their addresses |
//! | The file cannot be written | The node retries with a backoff of up to one minute |
//!
//! If the file has another node's name, the node assumes that it was renamed. It logs one warning, ignores the
//! file, and replaces it after joining peers, unless the file's writer is still running on the same host.
//!
//! With [`rejoin_file`](crate::ClusterBuilder::rejoin_file), the node also saves the states of up to 256
//! members in `<file>.peers`. After a restart, it lists the dead ones until `dead_retention` has passed since
//! their deaths. The rest are [expected back](crate::Cluster::expected_back) until the node sees them.
//! An operator's drain is saved in `<file>.drain`.
//!
//! After a [leave](crate::Cluster::leave), the file holds the incarnation but no members, so the node rejoins
//! only when the application asks it to.

use std::io;

mod file;
mod locked;
mod map_store;
#[cfg(feature = "testing")]
mod memory;
mod replace;
mod running;

pub use file::FileStore;
pub(crate) use locked::FileChange;
pub(crate) use map_store::{Base, MapStore};
#[cfg(feature = "testing")]
pub use memory::MemoryStore;
pub(crate) use running::RunningStore;

/// Persistent storage for one small record, such as a node's rejoin snapshot.
///
/// The node calls the methods one at a time on a dedicated thread, so the methods may block.
pub trait Store: Send + 'static {
    /// Returns the most recently saved record in full, or `None` if no record has been saved.
    ///
    /// # Errors
    /// May return any error. The node then starts without the record.
    fn load(&mut self) -> io::Result<Option<Vec<u8>>>;

    /// Replaces the record atomically. A crash at any moment must leave either the old or the new record.
    ///
    /// # Errors
    /// May return any error. The node then retries later.
    fn save(&mut self, record: &[u8]) -> io::Result<()>;

    /// Returns the name that identifies the store in log messages. The builder calls this method once.
    fn place(&self) -> String;
}

/// A store as it was passed to the builder. [`RunningStore::start`] makes it usable.
pub(crate) enum ConfiguredStore {
    /// A store whose methods may block, and which therefore gets a thread.
    Thread {
        thread_name: &'static str,
        /// See [`Store::place`].
        place: String,
        store: Box<dyn Store>,
    },
    #[cfg(feature = "testing")]
    Memory(MemoryStore),
}

impl ConfiguredStore {
    pub(crate) fn new<S: Store>(store: S) -> Self {
        Self::Thread { thread_name: "rejoin file", place: store.place(), store: Box::new(store) }
    }
}
