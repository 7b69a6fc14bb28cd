//! The methods that list, run, pause and resume scheduled jobs. Each command is sent to the job's owner.

use std::time::Duration;

use actix_memberlist::internal::{has_version_5, now};
use actix_memberlist::{AskError, Cluster, Json, NodeId, NotSent, Stopped};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use super::control::{COMMAND_TIMEOUT, Command, JobCommand, JobControls, Reply};
use super::status::JobStatus;
use crate::keyed::FencedCandidate;
use crate::registry::entry::JOB;
use crate::services::Services;
use crate::singleton::standby;

/// How long a command is repeated while the job has no owner, or while a manual run waits for another run.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The reason why a job was not run, paused or resumed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JobCommandError {
    /// No reachable replica schedules a job with this name.
    #[error("no replica schedules a job named {0:?}")]
    Unknown(String),
    /// The named replica schedules the job with a version that has no pauses and no manual runs.
    #[error(
        "{0} schedules this job with version 0.1.3 or older, which ignores this command; upgrade or stop that replica"
    )]
    OldReplica(String),
    /// Another run was in progress for the whole time that the manual run could wait.
    #[error("the job is still running after {RETRY_TIMEOUT:?}; try again when that run has ended")]
    Running,
    /// No replica owned the job, for example because the lease store is unavailable.
    #[error(
        "no replica has taken over the job within {RETRY_TIMEOUT:?}; check the lease store and the replicas' logs"
    )]
    NoOwner,
    /// The named replica did not complete the command in time. The command may have taken effect.
    #[error(
        "{0} did not complete the command in time, and may still do so; look for a blocked thread or an unavailable \
         lease store"
    )]
    TimedOut(String),
    /// The command is in effect on the job's owner, but a copy of the job's record lacks it.
    #[error("the job's owner has executed the command, but a crash or a partition could undo it: {0}")]
    Unconfirmed(String),
    /// This node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

actix_memberlist::debug_as_display!(JobCommandError);

impl Services {
    /// Returns the status of the jobs that this replica schedules, ordered by name.
    ///
    /// With a lease store, the status is up to 15 s old unless this replica owns the job.
    pub fn jobs(&self) -> Vec<JobStatus> {
        let Some(node) = self.inner.node.upgrade() else { return Vec::new() };
        let mut jobs: Vec<_> =
            JobControls::of(&self.inner).all().iter().map(|job| job.status(node.now())).collect();

        // A job whose thread is blocked cannot notice that it has moved.
        let state = self.inner.read();
        for job in &mut jobs {
            if state.registry.claim(&job.name, JOB).is_some_and(|claim| claim.node != state.id) {
                job.owner = None;
            }
        }
        jobs
    }

    /// Runs a scheduled job now, on the replica that owns it, even if the job is paused. Returns when the run has
    /// started, with that run first in [`JobStatus::runs`].
    ///
    /// A manual run does not overlap another run, does not move the schedule, and is never retried.
    ///
    /// # Errors
    /// Returns a [`JobCommandError`]. After any error except `TimedOut`, no run has started.
    #[doc(alias = "trigger")]
    pub async fn run_job(&self, name: &str) -> Result<JobStatus, JobCommandError> {
        self.command(name, Command::Run).await
    }

    /// Pauses a scheduled job on all replicas, for `duration` or until it is [resumed](Self::resume_job). This
    /// replaces an earlier pause.
    ///
    /// A run in progress continues, but is not retried. The occurrences during the pause are skipped, and are not
    /// caught up. The pause is stored with the job's record, so it survives deploys and crashes.
    ///
    /// # Errors
    /// Returns a [`JobCommandError`]. It is safe to repeat the call.
    #[doc(alias = "suspend")]
    pub async fn pause_job(
        &self,
        name: &str,
        duration: Option<Duration>,
    ) -> Result<JobStatus, JobCommandError> {
        self.command(name, Command::Pause(duration)).await
    }

    /// Ends the pause of a scheduled job, if it has one. The job runs again at its next occurrence.
    ///
    /// # Errors
    /// Returns a [`JobCommandError`]. It is safe to repeat the call.
    pub async fn resume_job(&self, name: &str) -> Result<JobStatus, JobCommandError> {
        self.command(name, Command::Resume).await
    }

    async fn command(&self, job: &str, command: Command) -> Result<JobStatus, JobCommandError> {
        let (deadline, mut uncertain) = (now() + RETRY_TIMEOUT, None);
        loop {
            let node = self.inner.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)?;
            let (claimant, peers) = self.replicas_of(job);
            let is_old = |id: &&NodeId| node.peer(id).is_some_and(|peer| !has_version_5(&peer));
            let old = peers.iter().find(is_old).map(|id| JobCommandError::OldReplica(id.name().to_owned()));
            if let (Command::Pause(_), Some(old)) = (command, &old) {
                return Err(old.clone());
            }
            let own = JobControls::of(&self.inner).get(job).map(|_| node.view().local().id.clone());
            // A replica that has lost its claim may not know that yet, and must not start a second run.
            let possible_owners =
                claimant.map_or_else(|| peers.into_iter().chain(own).collect(), |id| vec![id]);
            let error = match ask_owner(&node, possible_owners, job, command).await {
                Ok(status) => return Ok(status),
                Err(JobCommandError::NoOwner) => old.unwrap_or(JobCommandError::NoOwner),
                Err(error) => error,
            };
            let may_repeat = match error {
                JobCommandError::NoOwner | JobCommandError::OldReplica(_) | JobCommandError::Running => true,
                JobCommandError::TimedOut(_) | JobCommandError::Unconfirmed(_) => {
                    uncertain = Some(error.clone());
                    command != Command::Run
                }
                _ => false,
            };
            if !may_repeat || now() >= deadline {
                // An earlier attempt may have taken effect.
                return Err(uncertain.unwrap_or(error));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the node that has claimed a job without a lease store, and all peers that compete for the job.
    fn replicas_of(&self, job: &str) -> (Option<NodeId>, Vec<NodeId>) {
        let state = self.inner.read();
        let peers = [standby::competitors(&state, job), FencedCandidate::competitors(&state, job)].concat();
        (state.registry.claim(job, JOB).map(|claim| claim.node.clone()), peers)
    }
}

/// Sends a command to several replicas, of which only the owner executes it.
async fn ask_owner(
    node: &Cluster,
    replicas: Vec<NodeId>,
    job: &str,
    command: Command,
) -> Result<JobStatus, JobCommandError> {
    let message = &JobCommand { job: job.to_owned(), command: Json(command) };
    let ask = |id: NodeId| async move {
        let peer = node.peer(&id).or_else(|| Some(node.loopback()).filter(|own| *own.id() == id));
        let reply = match peer {
            Some(peer) => peer.ask(message, COMMAND_TIMEOUT + Duration::from_secs(1)).await,
            None => Ok(Json(Reply::NotOwner)),
        };
        (id, reply.map(Json::into_inner))
    };
    let mut replies: FuturesUnordered<_> = replicas.into_iter().map(ask).collect();
    let (mut is_scheduled, mut unresponsive) = (false, None);
    while let Some((id, reply)) = replies.next().await {
        match reply {
            Ok(Reply::Done(status)) => return Ok(status),
            Ok(Reply::Running) => return Err(JobCommandError::Running),
            Ok(Reply::Unconfirmed(why)) => return Err(JobCommandError::Unconfirmed(why)),
            Ok(Reply::NotScheduled) => {}
            Ok(Reply::NotOwner) | Err(AskError::Send(_) | AskError::NotSent(NotSent::Never(_))) => {
                is_scheduled = true
            }
            Ok(Reply::TimedOut) | Err(_) => unresponsive = Some(id.name().to_owned()),
        }
    }
    Err(match unresponsive {
        Some(name) => JobCommandError::TimedOut(name),
        None if is_scheduled => JobCommandError::NoOwner,
        None => JobCommandError::Unknown(job.to_owned()),
    })
}
