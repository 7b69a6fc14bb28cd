//! The state through which other threads and peers read the status of this replica's scheduled jobs, and send
//! commands to them.
//!
//! A command arrives on the node's thread. If this replica owns the job, the command is queued for the job's thread,
//! which executes it and responds.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use actix::Message;
use actix_memberlist::internal::{LibraryHandlers, SortedMap, lock, spawn};
use actix_memberlist::{Cluster, Json, PeerMessage, concurrent_handler_fn};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::obstacles::Obstacles;
use super::status::JobStatus;
use crate::registry::extension::Extension;
use crate::registry::shared::Registry;
use crate::singleton::node_jobs::NodeSingletons;

/// How long the owner of a job has to execute a command.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of commands that a replica handles concurrently. Further commands wait in the node's queue.
const MAX_COMMANDS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Command {
    Run,
    /// Pauses the job for a duration, or until it is resumed.
    Pause(Option<Duration>),
    Resume,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply {
    Done(JobStatus),
    NotScheduled,
    NotOwner,
    /// A manual run was refused, because another run is in progress.
    Running,
    /// The owner was blocked, or could not use the job's record. No run has started, but a pause may take effect.
    TimedOut,
    /// The pause or its end is in effect, but not every copy of the record has it.
    Unconfirmed(String),
}

#[derive(PeerMessage, Serialize, Deserialize)]
#[peer_message(library, kind = "memberlist.job-command/1")]
pub(super) struct JobCommand {
    pub(super) job: String,
    pub(super) command: Json<Command>,
}

impl Message for JobCommand {
    type Result = Json<Reply>;
}

/// A command on its way to the job's thread.
pub(super) struct QueuedCommand {
    pub(super) command: Command,
    pub(super) responder: oneshot::Sender<Reply>,
}

/// The part of a job that other threads use.
pub(super) struct JobControl {
    node_name: String,
    published: Mutex<PublishedStatus>,
    /// The queue of commands for the job's thread. It closes when this replica stops owning the job.
    queue: Mutex<Option<mpsc::Sender<QueuedCommand>>>,
    obstacles: Mutex<Obstacles>,
}

/// The status of a job when its record was last read.
#[derive(Clone, Default)]
struct PublishedStatus {
    status: JobStatus,
    overdue_at: Option<SystemTime>,
}

impl JobControl {
    pub(super) fn new(node_name: &str, obstacles: Obstacles) -> Self {
        Self {
            node_name: node_name.to_owned(),
            published: Mutex::default(),
            queue: Mutex::default(),
            obstacles: Mutex::new(obstacles),
        }
    }

    pub(super) fn obstacles(&self) -> MutexGuard<'_, Obstacles> {
        lock(&self.obstacles)
    }

    pub(super) fn publish(&self, status: JobStatus, overdue_at: Option<SystemTime>) {
        *lock(&self.published) = PublishedStatus { status, overdue_at };
    }

    /// Returns the published status, brought up to date for the time `now`.
    pub(super) fn status(&self, now: SystemTime) -> JobStatus {
        let PublishedStatus { mut status, overdue_at } = lock(&self.published).clone();

        let is_owner = self.queue_if_owner().is_some();
        status.owner = is_owner.then(|| self.node_name.clone());
        status.overdue = match overdue_at {
            Some(overdue_at) => now.duration_since(overdue_at).unwrap_or(Duration::ZERO),
            None => Duration::ZERO,
        };

        let has_pause_ended = status.paused_until.is_some_and(|end| end <= now);
        if has_pause_ended {
            status.is_paused = false;
            status.paused_until = None;
        }
        status
    }

    /// Accepts commands until the result is dropped. For that time, other threads see this replica as the owner.
    pub(super) fn accept_commands(&self) -> mpsc::Receiver<QueuedCommand> {
        let (sender, receiver) = mpsc::channel(MAX_COMMANDS);
        *lock(&self.queue) = Some(sender);
        receiver
    }

    fn queue_if_owner(&self) -> Option<mpsc::Sender<QueuedCommand>> {
        lock(&self.queue).clone().filter(|queue| !queue.is_closed())
    }

    /// Passes a command to the job's thread, and waits for its response.
    async fn execute(&self, command: Command) -> Reply {
        let Some(queue) = self.queue_if_owner() else { return Reply::NotOwner };
        let (responder, mut response) = oneshot::channel();
        if queue.try_send(QueuedCommand { command, responder }).is_err() {
            // The queue is full, or has just been closed.
            return Reply::TimedOut;
        }

        match timeout(COMMAND_TIMEOUT, &mut response).await {
            Ok(Ok(response)) => response,
            // The job's thread has dropped the command, for example because it lost the job. The sender tries again.
            Ok(Err(_dropped)) => Reply::NotOwner,
            Err(_elapsed) => {
                // A manual run starts only if its response was accepted, so no run starts after the channel is closed.
                // A response that has arrived just before that still counts.
                response.close();
                response.try_recv().unwrap_or(Reply::TimedOut)
            }
        }
    }
}

/// The scheduled jobs of a node, by name.
#[derive(Default)]
pub(crate) struct JobControls {
    jobs: Mutex<SortedMap<Arc<str>, Weak<JobControl>>>,
    /// Set when the first job is scheduled.
    registry: OnceLock<Weak<Registry>>,
}

impl Extension for JobControls {
    /// Refreshes each job's metric of why it cannot run.
    fn on_tick(&self, _: &Cluster) {
        let Some(registry) = self.registry.get().and_then(Weak::upgrade) else { return };
        let blocked = NodeSingletons::of(&registry).blocked();
        for job in self.all() {
            job.obstacles().update(&registry, &blocked);
        }
    }

    fn forget_unused(&self) {
        lock(&self.jobs).retain(|_, job| job.strong_count() > 0);
    }
}

impl JobControls {
    pub(super) fn of(registry: &Registry) -> &Self {
        registry.extensions.get()
    }

    /// Lists a job for as long as `control` lives. With its first job, the node starts to serve commands.
    pub(super) fn add(registry: &Arc<Registry>, node: &Cluster, name: Arc<str>, control: &Arc<JobControl>) {
        let controls = Self::of(registry);
        lock(&controls.jobs).insert(name, Arc::downgrade(control));

        let is_first_job = controls.registry.set(Arc::downgrade(registry)).is_ok();
        if is_first_job {
            serve(Arc::downgrade(registry), node);
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<Arc<JobControl>> {
        lock(&self.jobs).get(name)?.upgrade()
    }

    pub(super) fn all(&self) -> Vec<Arc<JobControl>> {
        lock(&self.jobs).values().filter_map(Weak::upgrade).collect()
    }
}

/// Receives the commands on the node's thread, so that a job that blocks its thread cannot delay those of other jobs.
fn serve(registry: Weak<Registry>, node: &Cluster) {
    let handle_command = async move |JobCommand { job, command }| {
        let control = registry.upgrade().and_then(|registry| JobControls::of(&registry).get(&job));
        let Some(control) = control else { return Json(Reply::NotScheduled) };
        let response = control.execute(command.into_inner()).await;
        Json(response)
    };

    // Spawning and serving fail only if the node has stopped.
    let weak_node = node.downgrade();
    let _ = spawn(node, async move {
        let Some(node) = weak_node.upgrade() else { return };
        let handler = concurrent_handler_fn(MAX_COMMANDS, handle_command);
        if let Ok(subscription) = LibraryHandlers(&node).serve(handler) {
            subscription.detach();
        }
    });
}
