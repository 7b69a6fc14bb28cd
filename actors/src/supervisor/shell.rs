//! The shell that wraps each child. It polls the child's context, catches panics, and executes the
//! supervisor's orders.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task;
use std::task::Poll;

use actix::dev::ContextFut;
use actix::dev::channel::AddressReceiver;
use actix::{ActorContext, ActorFutureExt, Addr, AsyncContext, Context, fut};
use tokio::sync::mpsc;

use super::orders::Order;
use super::watchdog::Heartbeat;
use super::{CatchPanic, Child, orders, panic};

/// A report to the supervisor.
pub(super) enum Report {
    /// A child panicked and is waiting for the supervisor to restart or stop it.
    Panicked { number: usize, panic: String },
    /// A child has stopped.
    Ended { number: usize },
    /// A child was dropped together with its arbiter.
    Vanished { number: usize, name: &'static str },
    /// A task panicked.
    TaskPanicked { task: &'static str, panic: String },
}

pub(super) struct Shell<A: Child, F> {
    context: ContextFut<A, Context<A>>,
    factory: Rc<RefCell<F>>,
    /// An `Addr` of the child actor. It is kept because actix refuses to restart a context once all of its
    /// addresses have been dropped.
    _addr: Addr<A>,
    orders: orders::OrderReceiver,
    heartbeat: Option<Arc<Heartbeat>>,
    reports: ShellReports,
}

/// Sends reports about one child actor to the supervisor. If this value is dropped before the child has
/// stopped, it sends `Report::Vanished`.
struct ShellReports {
    number: usize,
    name: &'static str,
    sender: mpsc::UnboundedSender<Box<Report>>,
    done: bool,
}

impl ShellReports {
    fn send(&self, report: Report) {
        let _ = self.sender.send(Box::new(report));
    }
}

impl Drop for ShellReports {
    fn drop(&mut self) {
        if !self.done {
            self.send(Report::Vanished { number: self.number, name: self.name });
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
        (number, name): (usize, &'static str),
        receiver: AddressReceiver<A>,
        addr: Addr<A>,
        mut factory: F,
        orders: orders::OrderReceiver,
        reports: mpsc::UnboundedSender<Box<Report>>,
        heartbeat: Option<Arc<Heartbeat>>,
    ) -> Self {
        let first = factory();
        let mut context = Context::with_receiver(receiver).into_future(first);
        context.ctx().wait(fut::ready(()).map(|(), act: &mut A, ctx| act.boot(ctx)));
        let reports = ShellReports { number, name, sender: reports, done: false };
        Self { context, factory: Rc::new(RefCell::new(factory)), _addr: addr, orders, heartbeat, reports }
    }

    #[expect(clippy::manual_async_fn, reason = "an async fn would store the shell twice in its future")]
    pub(super) fn run(mut self) -> impl Future<Output = ()> {
        async move {
            let mut down = false;
            loop {
                let input = poll_fn(|cx| self.poll(down, cx)).await;
                match input {
                    ShellInput::Order(Order::Restart) => {
                        self.restart();
                        down = false;
                    }
                    ShellInput::Order(Order::Stop) => {
                        self.stop().await;
                        return;
                    }
                    ShellInput::Panic(panic) => {
                        down = true;
                        self.reports.send(Report::Panicked { number: self.reports.number, panic });
                    }
                    ShellInput::End => {
                        self.end();
                        return;
                    }
                }
            }
        }
    }

    fn poll(&mut self, down: bool, cx: &mut task::Context<'_>) -> Poll<ShellInput> {
        if let Poll::Ready(order) = self.orders.poll(cx.waker()) {
            return Poll::Ready(ShellInput::Order(order));
        }
        // A child that has panicked keeps its mailbox, but is not polled until it is restarted.
        if down {
            return Poll::Pending;
        }
        let mut step = || Pin::new(&mut CatchPanic(&mut self.context)).poll(cx);
        let polled = match &self.heartbeat {
            Some(heartbeat) => {
                heartbeat.enter(self.reports.name);
                let polled = heartbeat.measure(self.reports.name, step);
                heartbeat.leave();
                polled
            }
            None => step(),
        };
        polled.map(|ended| ended.map_or_else(ShellInput::Panic, |()| ShellInput::End))
    }

    /// Replaces the actor with a fresh instance before the next message is handled. The factory runs inside
    /// the actor's context, so a panic in the factory is handled like a panic in the actor.
    fn restart(&mut self) {
        let context = &mut self.context;
        // This drops the old instance's futures, whose destructors may panic too.
        let _ = panic::catch(|| context.restart());
        let factory = self.factory.clone();
        self.context.ctx().wait(fut::ready(()).map(move |(), act: &mut A, ctx| {
            *act = (factory.borrow_mut())();
            act.boot(ctx);
        }));
    }

    /// Stops the child actor, and polls its context until the actor has finished. Waits for at most one
    /// second. The polling ensures that the actor's lifecycle hooks run normally, and not while a panic is
    /// unwinding.
    async fn stop(&mut self) {
        self.context.ctx().stop();
        let stopped = CatchPanic(&mut self.context);
        // The timeout keeps an application's actor from delaying shutdown indefinitely. It is boxed to keep
        // the shell's future small.
        let _ = Box::pin(tokio::time::timeout(std::time::Duration::from_secs(1), stopped)).await;
        self.context.ctx().terminate();
        self.end();
    }

    fn end(&mut self) {
        self.reports.done = true;
        self.reports.send(Report::Ended { number: self.reports.number });
    }
}
