//! Runs tasks and actors on the node's thread or beside it.

use crate::context::actor_messages::ToDelegates;
use crate::runtime::Restarts;
use crate::supervisor::{Event, RestartPolicy, Supervisor};
use crate::{Cluster, Stopped};

pub use crate::runtime::clock::{after, now};
pub use crate::runtime::slices::{drop_in_background, let_waiters_lock};
pub use crate::runtime::thread::start_system;
pub use crate::supervisor::spawn::can_run_actors;

/// Runs a task on the node's thread until the task ends or the node stops. The task must not block. A panic is logged
/// and counted, and ends the task.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn spawn(cluster: &Cluster, task: impl Future<Output = ()> + Send + 'static) -> Result<(), Stopped> {
    cluster.node().spawn(task)
}

/// Runs a task on the node's thread until the task ends or the node stops. After a panic, `start` is called again.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn spawn_supervised(
    cluster: &Cluster,
    name: &'static str,
    start: impl Fn() -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> + Send + 'static,
) -> Result<(), Stopped> {
    let task = Restarts::new(&cluster.node().core, name).run_send_task(start);
    let work = ToDelegates::Work(Box::pin(task));
    let delegates = &cluster.node().shared.mailboxes.delegates;
    delegates.push_unbounded(work).map_err(|_| Stopped)
}

/// Starts a supervisor on the node's thread. The node measures the stalls of its actors.
pub fn start_supervisor(
    cluster: &Cluster,
    policy: RestartPolicy,
    observer: impl FnMut(Event) + 'static,
) -> Supervisor {
    Supervisor::with_heartbeat(policy, observer, cluster.node().heartbeat.get().cloned())
}
