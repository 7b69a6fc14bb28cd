//! One simulated process of a test cluster, consisting of a node and its application.

use std::any::{Any, type_name};
use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use futures_util::future::LocalBoxFuture;
use tokio::time::{sleep, timeout};

use super::environment::{Dns, Identity, WallClock};
use super::tasks::TaskSet;
use crate::cluster::life::Stage;
use crate::cluster::readiness::readiness_despite_drain;
use crate::cluster::shutdown::simulated;
use crate::{Cluster, LeaveReport};

/// How long a replica may take to become ready before the test fails instead of hanging. The timeout is
/// generous because waiting in virtual time is cheap.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(600);

const READINESS_PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// How long after its grace period a replica is killed, so that a shutdown that ends at the deadline can finish.
const KILL_DELAY: Duration = Duration::from_millis(1);

/// The return value of the application's startup function.
pub(super) struct Output {
    value: Box<dyn Any>,
    type_name: &'static str,
}

/// A type-erased application: the async function that a replica runs on its node. The result is `None` if the
/// startup has failed.
pub(super) type Application = Rc<dyn Fn(Cluster) -> LocalBoxFuture<'static, Option<Output>>>;

/// Erases the type of an application whose startup cannot fail.
pub(super) fn erase<T: 'static>(app: impl AsyncFn(Cluster) -> T + 'static) -> Application {
    erase_fallible(async move |node| Ok::<_, Infallible>(app(node).await))
}

pub(super) fn erase_fallible<T: 'static, E>(
    app: impl AsyncFn(Cluster) -> Result<T, E> + 'static,
) -> Application {
    let app = Rc::new(app);
    Rc::new(move |node| {
        let app = app.clone();
        Box::pin(async move {
            let value = app(node).await.ok()?;
            Some(Output { value: Box::new(value), type_name: type_name::<T>() })
        })
    })
}

/// One process of a [`TestCluster`](super::TestCluster). Clones refer to the same process.
#[derive(Clone)]
pub struct Replica(Rc<ReplicaProcess>);

struct ReplicaProcess {
    identity: Identity,
    node: Cluster,
    clock: WallClock,
    dns: Dns,
    application: Application,
    tasks: TaskSet,
    output: OnceCell<Output>,
    /// Whether the test has begun to terminate or kill this replica.
    is_ending: Cell<bool>,
    /// Whether the test has begun to kill this replica. A termination also ends with a kill.
    is_killed: Cell<bool>,
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Replica").field(&self.0.identity.name).finish()
    }
}

impl Replica {
    pub(super) fn start(
        identity: Identity,
        node: Cluster,
        clock: WallClock,
        dns: Dns,
        application: Application,
    ) -> Self {
        // The application's graceful shutdown then waits for `terminate` instead of a real signal.
        node.node().simulated_signals.get_or_init(Default::default);

        Self(Rc::new(ReplicaProcess {
            identity,
            node,
            clock,
            dns,
            application,
            tasks: TaskSet::start(),
            output: OnceCell::new(),
            is_ending: Cell::new(false),
            is_killed: Cell::new(false),
        }))
    }

    /// Runs the application's startup. Returns `false` if the startup fails, panics or is killed.
    pub(super) async fn run_startup(&self) -> bool {
        let startup = (self.0.application)(self.0.node.clone());
        let Some(output) = self.0.tasks.run(startup).await.flatten() else { return false };
        // A test's application need not call `GracefulShutdown::run`.
        self.0.node.node().life.advance(Stage::Started);
        self.0.output.set(output).is_ok()
    }

    /// Runs the application's startup, and waits until the node is ready.
    pub(super) async fn run_until_ready(&self) {
        let name = &self.0.identity.name;
        match timeout(STARTUP_TIMEOUT, self.run_startup()).await {
            Ok(true) => {}
            // The test has killed the replica during its startup.
            Ok(false) if self.0.is_ending.get() => return,
            Ok(false) => panic!("the application panicked during the startup of {name}"),
            Err(_) => panic!(
                "the application of {name} has not returned after {STARTUP_TIMEOUT:?}: spawn endless loops as tasks"
            ),
        }
        wait_until_ready(&self.0.node).await;
    }

    /// Returns the node.
    pub fn node(&self) -> &Cluster {
        &self.0.node
    }

    /// Returns the node's address on the test network.
    pub fn addr(&self) -> SocketAddr {
        self.0.identity.addr
    }

    /// Returns true if a load balancer would send requests to this replica. All of these conditions must
    /// hold:
    ///
    /// - The application's startup function has returned.
    /// - The node is [ready](Cluster::readiness), or only drained.
    /// - The replica is not being stopped.
    pub fn is_ready(&self) -> bool {
        self.0.output.get().is_some()
            && !self.0.is_ending.get()
            && readiness_despite_drain(&self.0.node).is_ready()
    }

    /// Returns a clone of the application's return value.
    ///
    /// # Panics
    /// Panics if the application has not returned yet, or if it returned a different type.
    #[track_caller]
    pub fn app<T: Clone + 'static>(&self) -> T {
        let name = &self.0.identity.name;
        let Some(Output { value, type_name: actual }) = self.0.output.get() else {
            panic!("the application of {name} is still starting")
        };
        match value.downcast_ref::<T>() {
            Some(value) => value.clone(),
            None => panic!("the application of {name} returned {actual}, not {}", type_name::<T>()),
        }
    }

    /// Runs a task as part of the application. The task is paused and stopped with the replica.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.0.tasks.spawn(task);
    }

    pub(super) fn identity(&self) -> Identity {
        self.0.identity.clone()
    }

    pub(super) fn application(&self) -> Application {
        self.0.application.clone()
    }

    pub(super) fn set_clock(&self, time: SystemTime) {
        self.0.clock.set(time);
    }

    /// Pauses the application's tasks for `duration`.
    pub(super) async fn block(&self, duration: Duration) {
        self.0.tasks.set_paused(true);
        sleep(duration).await;
        // The tasks stay paused if the replica has been killed in the meantime.
        self.0.tasks.set_paused(self.0.is_killed.get());
    }

    /// Stops the replica gracefully, and kills it afterwards or when the grace period has expired.
    pub(super) async fn terminate(&self, grace_period: Duration) -> LeaveReport {
        self.0.is_ending.set(true);

        // A paused process cannot notice its own deadline, so the platform kills it.
        let kill_after = grace_period.saturating_add(KILL_DELAY);
        let outcome = timeout(kill_after, self.stop_gracefully(grace_period)).await;
        self.kill().await;

        if let Ok(Some(report)) = outcome {
            return report;
        }
        // The replica has produced no report, because its leave has failed or has not finished in time.
        let is_announced = false;
        LeaveReport::new(is_announced)
    }

    /// Runs the application's graceful shutdown if it has one, and otherwise leaves the cluster.
    async fn stop_gracefully(&self, grace_period: Duration) -> Option<LeaveReport> {
        match simulated::terminate(&self.0.node).await {
            Some(report) => Some(report),
            None => self.0.node.leave(grace_period).await.ok(),
        }
    }

    /// Stops the node and the application without a leave, as a crash does.
    pub(super) async fn kill(&self) {
        self.0.is_ending.set(true);
        // Do not kill the replica twice, because its replacement may already be using the same address.
        if self.0.is_killed.get() {
            return;
        }
        self.0.is_killed.set(true);

        self.0.dns.withdraw(self.addr());
        // As in a crash, the application must not react to the end of its node.
        self.0.tasks.set_paused(true);
        // A suspended node could not shut down.
        self.0.clock.network().continue_process(self.addr());
        self.0.node.shutdown().await;

        self.0.tasks.kill();
        // The runtime drops the tasks in its next turn.
        tokio::task::yield_now().await;
    }
}

/// Waits until the node is ready or has stopped. Panics after [`STARTUP_TIMEOUT`].
pub(super) async fn wait_until_ready(node: &Cluster) {
    let probe = async {
        while node.is_running() && !readiness_despite_drain(node).is_ready() {
            sleep(READINESS_PROBE_INTERVAL).await;
        }
    };
    if timeout(STARTUP_TIMEOUT, probe).await.is_err() {
        panic!("{} is not ready after {STARTUP_TIMEOUT:?}: {}", node.view().local().id, node.readiness());
    }
}
