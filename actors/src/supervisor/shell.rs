//! The shell, which is the task that runs one supervised actor, or *child*. It polls the child's actix context,
//! catches and reports its panics, and executes the supervisor's orders to restart or stop it.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task;
use std::task::Poll;
use std::time::Duration;

use actix::dev::ContextFut;
use actix::dev::channel::AddressReceiver;
use actix::{ActorContext, ActorFutureExt, Addr, AsyncContext, Context, fut};
use tokio::sync::mpsc;

use super::orders::{Order, OrderReceiver};
use super::watchdog::Heartbeat;
use super::{CatchPanic, Child, panic};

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
    /// A child panicked and is waiting for the supervisor to restart or stop it.
    Panicked { id: ChildId, panic: String },
    /// A child has stopped.
    Ended(ChildId),
    /// A child was dropped together with its arbiter.
    Vanished(ChildId),
    /// A task panicked.
    TaskPanicked { task: &'static str, panic: String },
}

pub(super) struct Shell<A: Child, F> {
    context: ContextFut<A, Context<A>>,
    /// Creates a fresh instance of the actor.
    factory: Rc<RefCell<F>>,
    /// An `Addr` of the child actor. It is kept because actix refuses to restart a context once all of its
    /// addresses have been dropped.
    _addr: Addr<A>,
    orders: OrderReceiver,
    heartbeat: Option<Arc<Heartbeat>>,
    reporter: Reporter,
    /// Whether the actor has panicked and has not been restarted yet.
    is_down: bool,
}

/// Sends reports about one child actor to the supervisor. If this value is dropped before the child has
/// stopped, it sends `Report::Vanished`.
struct Reporter {
    child: ChildId,
    sender: mpsc::UnboundedSender<Box<Report>>,
    has_ended: bool,
}

impl Reporter {
    fn report_panic(&self, panic: String) {
        self.send(Report::Panicked { id: self.child, panic });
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
        let first_instance = factory();
        let mut context = Context::with_receiver(mailbox).into_future(first_instance);
        // A context handles no message while it waits for a future, so `boot` runs first.
        let boot = fut::ready(()).map(|(), actor: &mut A, ctx| actor.boot(ctx));
        context.ctx().wait(boot);

        Self {
            context,
            factory: Rc::new(RefCell::new(factory)),
            _addr: addr,
            orders,
            heartbeat,
            reporter: Reporter { child, sender: reports, has_ended: false },
            is_down: false,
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
                    ShellInput::Panic(panic) => {
                        self.is_down = true;
                        self.reporter.report_panic(panic);
                    }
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
        // A child that has panicked keeps its mailbox, but is not polled until it is restarted.
        if self.is_down {
            return Poll::Pending;
        }

        match self.poll_actor(cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Ok(())) => Poll::Ready(ShellInput::End),
            Poll::Ready(Err(panic)) => Poll::Ready(ShellInput::Panic(panic)),
        }
    }

    /// Polls the actor's context, and turns a panic into an error. The heartbeat, if any, watches for a stall.
    fn poll_actor(&mut self, cx: &mut task::Context<'_>) -> Poll<Result<(), String>> {
        let mut context = CatchPanic(&mut self.context);
        let mut step = || Pin::new(&mut context).poll(cx);
        let Some(heartbeat) = &self.heartbeat else { return step() };

        let name = self.reporter.child.name;
        // `enter` and `leave` let the watchdog notice a poll that does not return. `measure` reports a slow poll
        // afterwards.
        heartbeat.enter(name);
        let polled = heartbeat.measure(name, step);
        heartbeat.leave();
        polled
    }

    /// Replaces the actor with a fresh instance before the next message is handled. The factory runs inside
    /// the actor's context, so a panic in the factory is handled like a panic in the actor.
    fn restart(&mut self) {
        // This drops the old instance's futures, whose destructors may panic too.
        let _ = panic::catch(|| self.context.restart());

        let factory = self.factory.clone();
        let replace_and_boot = fut::ready(()).map(move |(), actor: &mut A, ctx| {
            *actor = (factory.borrow_mut())();
            actor.boot(ctx);
        });
        self.context.ctx().wait(replace_and_boot);
        self.is_down = false;
    }

    /// Stops the child actor, and polls its context until the actor has finished or [`STOP_TIMEOUT`] has passed.
    /// The polling ensures that the actor's lifecycle hooks run normally, and not while a panic is unwinding.
    async fn stop(&mut self) {
        self.context.ctx().stop();
        let stopped = CatchPanic(&mut self.context);
        // Boxed, to keep the shell's future small.
        let _ = Box::pin(tokio::time::timeout(STOP_TIMEOUT, stopped)).await;
        self.context.ctx().terminate();
    }
}
