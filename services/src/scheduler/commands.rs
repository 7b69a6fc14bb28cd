//! The methods that list, run, pause and resume scheduled jobs. Each command is sent to the job's owner.

use std::time::Duration;

use actix_memberlist::internal::now;
use actix_memberlist::{AskError, Cluster, Json, NodeId, NotSent, Stopped};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use super::control::{COMMAND_TIMEOUT, Command, JobCommand, JobControls, Reply};
use super::status::JobStatus;
use crate::keyed::FencedCandidate;
use crate::placement::offers::peer_or_loopback;
use crate::registry::entry::SINGLETON;
use crate::services::Services;
use crate::singleton::standby;

/// How long a command is repeated while the job has no owner, or while a manual run waits for another run.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long the sender of a command waits for a response. It exceeds the owner's own timeout.
const RESPONSE_TIMEOUT: Duration = COMMAND_TIMEOUT.saturating_add(Duration::from_secs(1));

/// The reason why a job was not run, paused or resumed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JobCommandError {
    /// No reachable replica schedules a job with this name.
    #[error("no replica schedules a job named {0:?}")]
    Unknown(String),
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

actix_memberlist::internal::debug_as_display!(JobCommandError);

impl Services {
    /// Returns the status of the jobs that this replica schedules, ordered by name.
    ///
    /// With a lease store, the status is up to 15 s old unless this replica owns the job.
    pub fn jobs(&self) -> Vec<JobStatus> {
        let Some(node) = self.registry.node.upgrade() else { return Vec::new() };
        let controls = JobControls::of(&self.registry);
        let mut jobs: Vec<_> = controls.all().iter().map(|control| control.status(node.now())).collect();

        // A job whose thread is blocked cannot notice that it has moved.
        let state = self.registry.read();
        for job in &mut jobs {
            let claim = state.table.claim(&job.name, SINGLETON);
            if claim.is_some_and(|claim| claim.node != state.id) {
                job.owner = None;
            }
        }
        jobs
    }

    /// Runs a scheduled job now, on the replica that owns it, even if the job is paused. Returns when the run has
    /// started, with that run first in [`JobStatus::runs`].
    ///
    /// A manual run does not overlap another run, does not move the schedule, and is never retried. The call waits up
    /// to 15 s for a run in progress, and then fails. An occurrence that falls due during a manual run starts
    /// afterwards.
    ///
    /// In a manual run, `scheduled_for` is the start of the run, and `is_manual` is true. If the run succeeds, the job
    /// is no longer overdue.
    ///
    /// # Errors
    /// Returns a [`JobCommandError`]. After any error except `TimedOut`, no run has started.
    #[doc(alias = "trigger")]
    pub async fn run_job(&self, name: &str) -> Result<JobStatus, JobCommandError> {
        self.send_command(name, Command::Run).await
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
        self.send_command(name, Command::Pause(duration)).await
    }

    /// Ends the pause of a scheduled job, if it has one. The job runs again at its next occurrence.
    ///
    /// # Errors
    /// Returns a [`JobCommandError`]. It is safe to repeat the call.
    pub async fn resume_job(&self, name: &str) -> Result<JobStatus, JobCommandError> {
        self.send_command(name, Command::Resume).await
    }

    /// Sends a command to the job's owner, and repeats it after temporary errors.
    async fn send_command(&self, job: &str, command: Command) -> Result<JobStatus, JobCommandError> {
        let deadline = now() + RETRY_TIMEOUT;
        // The error of the latest attempt that may have taken effect. Later errors must not hide it.
        let mut uncertain_error = None;
        loop {
            let node = self.registry.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)?;
            let possible_owners = self.possible_owners(&node, job);
            let error = match ask_owner(&node, possible_owners, job, command).await {
                Ok(status) => return Ok(status),
                Err(error) => error,
            };

            if matches!(error, JobCommandError::TimedOut(_) | JobCommandError::Unconfirmed(_)) {
                uncertain_error = Some(error.clone());
            }
            if !may_repeat(command, &error) || now() >= deadline {
                return Err(uncertain_error.unwrap_or(error));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the replicas to which a command is sent.
    fn possible_owners(&self, node: &Cluster, job: &str) -> Vec<NodeId> {
        let state = self.registry.read();
        // Only the holder of the claim is asked. A replica that has lost its claim may not know that yet, and must not
        // start a second run.
        if let Some(claim) = state.table.claim(job, SINGLETON) {
            return vec![claim.node.clone()];
        }

        // A job with a lease store has no claim. The registry then does not show the owner, so all replicas are asked.
        let mut possible_owners = standby::competitors(&state, job, SINGLETON);
        possible_owners.extend(FencedCandidate::competitors(&state, job));
        drop(state);

        let is_scheduled_here = JobControls::of(&self.registry).get(job).is_some();
        if is_scheduled_here {
            possible_owners.push(node.view().local().id.clone());
        }
        possible_owners
    }
}

fn may_repeat(command: Command, error: &JobCommandError) -> bool {
    match error {
        JobCommandError::NoOwner | JobCommandError::Running => true,
        // The command may have taken effect, and only pausing and resuming are safe to repeat.
        JobCommandError::TimedOut(_) | JobCommandError::Unconfirmed(_) => command != Command::Run,
        JobCommandError::Unknown(_) | JobCommandError::Stopped(_) => false,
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
        let response = match peer_or_loopback(node, &id) {
            Some(peer) => peer.ask(message, RESPONSE_TIMEOUT).await.map(Json::into_inner),
            None => Ok(Reply::NotOwner),
        };
        (id, response)
    };
    let mut responses: FuturesUnordered<_> = replicas.into_iter().map(ask).collect();

    // The owner's response ends the loop. The other responses only decide the error if no owner responds.
    let mut is_scheduled = false;
    let mut unresponsive_replica = None;
    while let Some((id, response)) = responses.next().await {
        match response {
            Ok(Reply::Done(status)) => return Ok(status),
            Ok(Reply::Running) => return Err(JobCommandError::Running),
            Ok(Reply::Unconfirmed(reason)) => return Err(JobCommandError::Unconfirmed(reason)),
            Ok(Reply::NotScheduled) => {}
            // The replica has certainly not executed the command. According to the registry, it schedules the job.
            Ok(Reply::NotOwner) | Err(AskError::Send(_) | AskError::NotSent(NotSent::Never(_))) => {
                is_scheduled = true;
            }
            Ok(Reply::TimedOut) | Err(_) => unresponsive_replica = Some(id.name().to_owned()),
        }
    }

    Err(match unresponsive_replica {
        Some(name) => JobCommandError::TimedOut(name),
        None if is_scheduled => JobCommandError::NoOwner,
        None => JobCommandError::Unknown(job.to_owned()),
    })
}
