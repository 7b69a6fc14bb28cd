//! Names from earlier releases, kept for compatibility.

use std::path::PathBuf;

use actix_memberlist::MapOptions;

// `cargo semver-checks` checks hidden names only if they are deprecated. On a re-export, `#[deprecated]`
// causes no warning for users.
#[cfg(feature = "kubernetes")]
#[doc(hidden)]
#[deprecated]
pub use crate::KubernetesLeaseStore as KubernetesRegister;
#[cfg(feature = "postgres")]
#[doc(hidden)]
#[deprecated]
pub use crate::PostgresLeaseStore as PostgresRegister;
#[doc(hidden)]
#[deprecated]
pub use crate::{
    ActorKey as Key, Fenced as Numbered, FencingToken as Term, LeaseStore as Register,
    LeaseStoreError as RegisterFailure, MemoryLeaseStore as MemoryRegister, ServicesError as RegisterError,
};
use crate::{
    Fenced, FencingToken, JobError, JobResult, LeaseStore, Run, ScheduleBuilder, ScheduledJob, Services,
};

impl Services {
    /// The earlier name of [`fenced`](Self::fenced).
    #[doc(hidden)]
    pub fn numbered(&self, lease_store: impl LeaseStore) -> Fenced {
        self.fenced(lease_store)
    }
}

impl ScheduleBuilder<Services> {
    /// Works like [`progress_file`](Self::progress_file), and opens the file immediately.
    #[doc(hidden)]
    pub async fn persist(self, path: impl Into<PathBuf>) -> Result<Self, JobError> {
        self.persist_with(MapOptions::new().persist(path)).await
    }

    /// Works like [`progress_options`](Self::progress_options), and opens the shared map immediately.
    #[doc(hidden)]
    pub async fn persist_with(self, options: MapOptions) -> Result<Self, JobError> {
        let builder = self.progress_options(options);
        builder.open_progress().await?;
        Ok(builder)
    }

    /// Works like `start`, but does not wait for the progress file to open.
    #[doc(hidden)]
    pub fn run<R: JobResult>(
        self,
        job: impl AsyncFnMut(Run) -> R + 'static,
    ) -> Result<ScheduledJob, JobError> {
        self.spawn(job)
    }
}

impl ScheduleBuilder<Fenced> {
    /// Works like `start`, but is not `async`.
    #[doc(hidden)]
    pub fn run<R: JobResult>(
        self,
        job: impl AsyncFnMut(Run, FencingToken) -> R + 'static,
    ) -> Result<ScheduledJob, JobError> {
        self.spawn(job)
    }
}
