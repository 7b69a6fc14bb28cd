//! The scheduled jobs of all members, and the commands that run, pause and resume them.

use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist_services::JobStatus;
use actix_memberlist_services::internal::running_services;

use super::error::DataError;
use super::handle::ClusterData;
use super::survey::{Status, Survey, survey};

impl Status for JobStatus {
    const SUBJECT: &str = "jobs";

    async fn of_node(node: &Cluster) -> Vec<Self> {
        running_services(node).map_or_default(|services| services.jobs())
    }

    fn key(&self) -> String {
        self.name.clone()
    }

    /// Keeps the more recent status. The job's owner writes the job's record, so a status with an owner wins.
    /// Otherwise, the status with the later run wins.
    fn merge(&mut self, other: Self) {
        let recency = |job: &Self| {
            let latest_start = job.runs.first().map(|run| run.started);
            // `false` sorts before `true`, and a job without runs before a job with runs.
            (job.owner.is_some(), latest_start)
        };
        if recency(&other) > recency(self) {
            *self = other;
        }
    }
}

impl ClusterData {
    /// Returns the scheduled jobs of all members with their last ten runs, ordered by name.
    pub async fn jobs(&self) -> Survey<JobStatus> {
        survey(&self.node).await
    }

    /// Calls [`Services::run_job`](actix_memberlist_services::Services::run_job).
    ///
    /// # Errors
    /// Returns the error of that method, or [`DataError::Refused`] if this node has no services.
    pub async fn run_job(&self, name: &str) -> Result<JobStatus, DataError> {
        Ok(self.services()?.run_job(name).await?)
    }

    /// Calls [`Services::pause_job`](actix_memberlist_services::Services::pause_job).
    ///
    /// # Errors
    /// Returns the error of that method, or [`DataError::Refused`] if this node has no services.
    pub async fn pause_job(&self, name: &str, duration: Option<Duration>) -> Result<JobStatus, DataError> {
        Ok(self.services()?.pause_job(name, duration).await?)
    }

    /// Calls [`Services::resume_job`](actix_memberlist_services::Services::resume_job).
    ///
    /// # Errors
    /// Returns the error of that method, or [`DataError::Refused`] if this node has no services.
    pub async fn resume_job(&self, name: &str) -> Result<JobStatus, DataError> {
        Ok(self.services()?.resume_job(name).await?)
    }
}
