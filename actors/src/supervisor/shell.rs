//! The shell, which is the task that runs one supervised actor, or *child*. It polls the child's current instance,
//! catches and reports its panics, and executes the supervisor's orders to restart or stop it.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task;
use std::task::Poll;
use std::time::Duration;

use actix::dev::channel::AddressReceiver;
use actix::{ActorContext, Addr};
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;

use super::feed::Mailbox;
use super::first_starts::FirstStarts;
use super::instance::{Instance, Vacancy};
use super::orders::{Order, OrderReceiver};
use super::watchdog::Heartbeat;
use super::{CatchPanic, Child, catch};

/// How long a child may take to stop. This keeps an application's actor from delaying shutdown indefinitely.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Identifies a child.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ChildId {
    /// Unique among the children of one supervisor.
    pub(super) number: usize,
    pub(super) name: &'static str,
}

/// A report to the supervisor.
pub(super) enum Report {
    /// A child panicked and is waiting for the supervisor to restart or stop it. `has_progressed` says whether one of
    /// its handlers has returned since its previous panic.
    Panicked { id: ChildId, panic: String, has_progressed: bool },
    /// A child has stopped.
    Ended(ChildId),
    /// A child was dropped together with its arbiter.
    Vanished(ChildId),
    /// A task panicked.
    TaskPanicked { task: &'static str, panic: String },
}

pub(super) struct Shell<A: Child, F> {
    /// `None` only during a restart.
    state: Option<ChildState<A>>,
    /// Creates a fresh instance of the actor.
    factory: F,
    orders: OrderReceiver,
    heartbeat: Option<Arc<Heartbeat>>,
    reporter: Reporter,
}

enum ChildState<A: Child> {
    Running(Instance<A>),
    /// The instance is no longer polled. It is dropped only when the restart is due, so that its guards last through
    /// a backoff.
    Panicked(Instance<A>),
    /// The factory has panicked.
    Vacant(Vacancy<A>),
}

/// Sends reports about one child actor to the supervisor. If this value is dropped before the child has
/// stopped, it sends `Report::Vanished`.
struct Reporter {
    child: ChildId,
    sender: mpsc::UnboundedSender<Box<Report>>,
    has_ended: bool,
}

impl Reporter {
    fn report_panic(&self, panic: String, has_progressed: bool) {
        self.send(Report::Panicked { id: self.child, panic, has_progressed });
    }

    fn report_end(&mut self) {
        self.has_ended = true;
        self.send(Report::Ended(self.child));
    }

    fn send(&self, report: Report) {
        let _ = self.sender.send(Box::new(report));
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        if !self.has_ended {
            self.send(Report::Vanished(self.child));
        }
    }
}

/// An event that the task running a child actor must handle: an order from the supervisor, a panic, or the
/// actor's exit.
enum ShellInput {
    Order(Order),
    Panic(String),
    End,
}

impl<A: Child, F: FnMut() -> A + 'static> Shell<A, F> {
    pub(super) fn new(
        child: ChildId,
        mailbox: AddressReceiver<A>,
        addr: Addr<A>,
        mut factory: F,
        orders: OrderReceiver,
        reports: mpsc::UnboundedSender<Box<Report>>,
        heartbeat: Option<Arc<Heartbeat>>,
    ) -> Self {
        let first_instance =
            Instance::new(factory(), Vacancy::new(Mailbox::new(mailbox, addr), FirstStarts::add(child.name)));
        Self {
            state: Some(ChildState::Running(first_instance)),
            factory,
            orders,
            heartbeat,
            reporter: Reporter { child, sender: reports, has_ended: false },
        }
    }

    #[expect(clippy::manual_async_fn, reason = "an async fn would store the shell twice in its future")]
    pub(super) fn run(mut self) -> impl Future<Output = ()> {
        async move {
            loop {
                let input = poll_fn(|cx| self.poll(cx)).await;
                match input {
                    ShellInput::Order(Order::Restart) => self.restart(),
                    ShellInput::Order(Order::Stop) => {
                        self.stop().await;
                        break;
                    }
                    ShellInput::Panic(panic) => self.suspend(panic),
                    ShellInput::End => break,
                }
            }

            self.reporter.report_end();
        }
    }

    fn poll(&mut self, cx: &mut task::Context<'_>) -> Poll<ShellInput> {
        if let Poll::Ready(order) = self.orders.poll(cx.waker()) {
            return Poll::Ready(ShellInput::Order(order));
        }
        let Some(ChildState::Running(instance)) = &mut self.state else { return Poll::Pending };

        let name = self.reporter.child.name;
        match run_watched(self.heartbeat.as_deref(), name, || catch(|| instance.poll(cx))) {
            Ok(polled) => polled.map(|()| ShellInput::End),
            Err(panic) => Poll::Ready(ShellInput::Panic(panic)),
        }
    }

    fn suspend(&mut self, panic: String) {
        let Some(ChildState::Running(mut instance)) = self.state.take() else { return };
        // Dropping a context that is still running would call `stopping` and `stopped` on the broken instance.
        instance.ctx().terminate();
        let has_progressed = instance.take_progress();
        self.state = Some(ChildState::Panicked(instance));
        self.reporter.report_panic(panic, has_progressed);
    }

    /// Replaces the instance. The old one is dropped first, because it may hold a port or a lock that the factory needs.
    fn restart(&mut self) {
        let vacancy = match self.state.take() {
            Some(ChildState::Running(instance) | ChildState::Panicked(instance)) => {
                instance.retire(self.reporter.child.name)
            }
            Some(ChildState::Vacant(vacancy)) => vacancy,
            None => return,
        };

        match catch(&mut self.factory) {
            Ok(actor) => self.state = Some(ChildState::Running(Instance::new(actor, vacancy))),
            Err(panic) => {
                self.state = Some(ChildState::Vacant(vacancy));
                let has_progressed = false;
                self.reporter.report_panic(panic, has_progressed);
            }
        }
    }

    /// Stops the child actor, and polls its context until the actor has finished or [`STOP_TIMEOUT`] has passed.
    /// The polling ensures that the actor's lifecycle hooks run normally, and not while a panic is unwinding.
    async fn stop(&mut self) {
        let Some(ChildState::Running(instance)) = &mut self.state else { return };
        instance.ctx().stop();

        let stopped = CatchPanic(poll_fn(|cx| instance.poll(cx)));
        // Boxed, to keep the shell's future small.
        let result = Box::pin(tokio::time::timeout(STOP_TIMEOUT, stopped)).await;
        instance.ctx().terminate();
        log_unclean_stop(self.reporter.child.name, result);
    }
}

/// Runs one step of the child `name`. The heartbeat, if any, watches for a stall.
#[inline]
fn run_watched<T>(heartbeat: Option<&Heartbeat>, name: &'static str, step: impl FnOnce() -> T) -> T {
    let Some(heartbeat) = heartbeat else { return step() };

    // `enter` and `leave` let the watchdog notice a step that does not return. `measure` reports a slow step
    // afterwards.
    heartbeat.enter(name);
    let result = heartbeat.measure(name, step);
    heartbeat.leave();
    result
}

fn log_unclean_stop(actor: &'static str, result: Result<Result<(), String>, Elapsed>) {
    match result {
        Ok(Ok(())) => {}
        Ok(Err(panic)) => tracing::error!(actor, panic, "an actor panicked while it was stopping"),
        Err(_) => {
            tracing::warn!(actor, limit = ?STOP_TIMEOUT, "an actor did not stop in time; dropping its unfinished work");
        }
    }
}
