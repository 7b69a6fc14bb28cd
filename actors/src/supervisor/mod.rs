//! A supervisor that restarts actors after a panic.
//!
//! Actix's own `Supervisor` restarts an actor that stops itself, but an actor that panics is lost along with
//! its mailbox. This supervisor owns each child's context, catches the panic, and replaces the actor with a
//! fresh instance. The mailbox, [`Addr`] and [`Recipient`](actix::Recipient) remain valid. A restart loses
//! only the message whose handler panicked (its sender gets an error) and the futures that the old instance
//! spawned.
//!
//! ```text
//!           panic                       restart policy decides
//!  shell ───────────► Supervisor task ─────────────────────────► shell: fresh instance, boot
//!  (one per child,        │  gives up, is stopped, or panics itself
//!   polls its context)    └─────────────────────────────────────► all shells: stop
//! ```
//!
//! Because of how actix works, a child must follow two rules:
//! - Start timers, streams and futures in [`Child::boot`], not in `Actor::started`. After a restart, actix
//!   may cancel futures that `started` spawned.
//! - Spawn futures through the context or with [`Supervisor::spawn`]. The supervisor cannot detect a panic in
//!   a plain `actix_rt::spawn` task or in a `ResponseFuture`.
//!
//! ```
//! use actix::prelude::*;
//! use actix_memberlist::supervisor::{Child, RestartPolicy, Supervisor};
//!
//! struct Divider;
//!
//! impl Actor for Divider {
//!     type Context = Context<Self>;
//! }
//!
//! impl actix::Supervised for Divider {}
//! impl Child for Divider {}
//!
//! #[derive(Message)]
//! #[rtype(result = "u32")]
//! struct Divide(u32, u32);
//!
//! impl Handler<Divide> for Divider {
//!     type Result = u32;
//!
//!     fn handle(&mut self, Divide(dividend, divisor): Divide, _: &mut Context<Self>) -> u32 {
//!         dividend / divisor
//!     }
//! }
//!
//! # actix::System::new().block_on(async {
//! let supervisor = Supervisor::start(RestartPolicy::forever(), |event| println!("{event:?}"));
//! let divider = supervisor.supervise("divider", 16, || Divider);
//! assert!(divider.send(Divide(1, 0)).await.is_err());
//! assert_eq!(divider.send(Divide(6, 3)).await.unwrap(), 2);
//! supervisor.stop().await;
//! # });
//! ```

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task;
use std::task::Poll;

use actix::dev::channel;
use actix::{Actor, Addr, Context};
pub use memberlist_protocol::restart::RestartPolicy;
use memberlist_protocol::restart::{PanicHistory, RestartDecision, RestartEscalation};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::spawn::spawn;
use crate::test_hooks::process::Process;

mod orders;
mod panic;
mod shell;
pub(crate) mod spawn;
pub(crate) mod watchdog;

pub(crate) use panic::catch;

use orders::{Order, OrderSender};
use shell::{Report, Shell};
pub(crate) use watchdog::Heartbeat;

/// An actor that can be supervised.
pub trait Child: actix::Supervised + Actor<Context = Context<Self>> {
    /// Initializes each new instance before it handles any message. Use this method instead of
    /// `Actor::started`.
    fn boot(&mut self, ctx: &mut Context<Self>) {
        let _ = ctx;
    }
}

/// An event that a supervisor reports to its observer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A child panicked and was restarted.
    Restarted {
        /// The child's name.
        actor: &'static str,
        /// The panic message and source location.
        panic: String,
        /// The number of times that the child has panicked so far.
        nth: u32,
    },
    /// All children were restarted. This happens when the number of delayed restarts exceeds the restart
    /// policy's limit.
    AllRestarted,
    /// A task panicked. Tasks are not restarted.
    TaskPanicked {
        /// The task's name.
        task: &'static str,
        /// The panic message and source location.
        panic: String,
    },
    /// The supervisor has given up on restarts and is stopping all children.
    GaveUp {
        /// The child that panicked last.
        actor: &'static str,
        /// The panic message and source location.
        panic: String,
    },
}

/// The reason why a supervisor stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ended {
    /// [`Supervisor::stop`] was called.
    Stopped,
    /// A child panicked more often than the policy allows.
    GaveUp {
        /// The name of the child.
        actor: &'static str,
    },
    /// The supervisor's observer panicked. All children are stopped, so that no child runs unsupervised.
    Panicked(String),
    /// The supervisor's arbiter has stopped.
    ArbiterGone,
}

/// A handle to a supervisor. Clones refer to the same supervisor.
///
/// The children stop when [`stop`](Self::stop) is called or the last handle is dropped.
#[derive(Clone)]
pub struct Supervisor {
    /// The channel for commands to the supervisor task. The channel allocates space for 32 items but rarely
    /// holds more than one, so commands are boxed to save memory.
    commands: mpsc::UnboundedSender<Box<Command>>,
    reports: mpsc::UnboundedSender<Box<Report>>,
    ended: watch::Receiver<Option<Ended>>,
    heartbeat: Option<Arc<Heartbeat>>,
    process: Process,
    children: Arc<AtomicUsize>,
}

impl std::fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Supervisor").field("ended", &*self.ended.borrow()).finish_non_exhaustive()
    }
}

enum Command {
    Add(ChildSlot),
    /// The node's own supervisors do not send this, because they end by being dropped.
    WarnOnDrop,
    Stop,
}

impl Supervisor {
    /// Starts a supervisor on the current arbiter.
    ///
    /// Use [`RestartPolicy::forever`], unless repeated panics should stop all children. The supervisor logs an error
    /// if it gives up.
    ///
    /// `observer` is called on that arbiter for each event. If `observer` panics, all children are stopped.
    ///
    /// Outside an actix system, this logs an error, and the supervisor ends with [`Ended::ArbiterGone`].
    pub fn start(policy: RestartPolicy, mut observer: impl FnMut(Event) + 'static) -> Self {
        let logging_observer = move |event| {
            if let Event::GaveUp { actor, panic } = &event {
                tracing::error!(actor, panic, "supervisor has given up; stopping all of its children");
            }
            observer(event);
        };
        let supervisor = Self::with_pulse(policy, logging_observer, None);
        let _ = supervisor.commands.send(Box::new(Command::WarnOnDrop));
        supervisor
    }

    /// Starts a supervisor with a heartbeat, which the watchdog uses to detect stalled handlers.
    pub(crate) fn with_pulse(
        policy: RestartPolicy,
        observer: impl FnMut(Event) + 'static,
        heartbeat: Option<Arc<Heartbeat>>,
    ) -> Self {
        panic::install_location_hook();
        let (commands, command_queue) = mpsc::unbounded_channel();
        let (reports, report_queue) = mpsc::unbounded_channel();
        let (end, ended) = watch::channel(None);
        let mut task = SupervisorTask {
            escalation: RestartEscalation::new(policy),
            children: Vec::new(),
            observer: Box::new(observer),
            commands: command_queue,
            reports: report_queue,
        };
        let process = Process::current();
        spawn(&process, async move {
            let mut report = EndReport { end, outcome: Ended::ArbiterGone };
            let outcome = CatchPanic(Box::pin(task.run())).await.unwrap_or_else(Ended::Panicked);
            drop(task);
            report.outcome = outcome;
        });
        Self { commands, reports, ended, heartbeat, process, children: Arc::default() }
    }

    /// Starts a child on the current arbiter, with a mailbox of `capacity` messages (0 means unbounded).
    ///
    /// The child runs until it stops itself or the supervisor stops it. Unlike with actix's `Supervisor`, `ctx.stop()`
    /// causes no restart.
    ///
    /// `factory` creates the first instance during this call, and a new instance after each panic. Keep any state
    /// that must survive a panic outside the actor, and capture it in `factory`.
    pub fn supervise<A: Child>(
        &self,
        name: &'static str,
        capacity: usize,
        factory: impl FnMut() -> A + 'static,
    ) -> Addr<A> {
        let number = self.children.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = channel::channel(capacity);
        let (order_sender, orders) = OrderSender::new();
        let addr = Addr::new(sender);
        let reports = self.reports.clone();
        let shell = Shell::new(
            (number, name),
            receiver,
            addr.clone(),
            factory,
            orders,
            reports,
            self.heartbeat.clone(),
        );
        let slot = ChildSlot {
            number,
            name,
            orders: order_sender,
            history: PanicHistory::default(),
            panics: 0,
            resumes: None,
            running: true,
        };
        // Commands are handled before reports, so the child is known before its first panic.
        let _ = self.commands.send(Box::new(Command::Add(slot)));
        // Boxed, so that the runtime's task code is not compiled for each kind of child.
        let run: Pin<Box<dyn Future<Output = ()>>> = Box::pin(shell.run());
        spawn(&self.process, run);
        addr
    }

    /// Runs a task on the current arbiter. If the task panics, the supervisor reports [`Event::TaskPanicked`]
    /// but does not restart the task.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Not generic, so that the runtime's task code is compiled only once.
    fn spawn_boxed(&self, name: &'static str, task: Pin<Box<dyn Future<Output = ()>>>) {
        let (reports, heartbeat, mut task) = (self.reports.clone(), self.heartbeat.clone(), CatchPanic(task));
        spawn(&self.process, async move {
            let ended = std::future::poll_fn(|cx| match &heartbeat {
                Some(heartbeat) => heartbeat.measure(name, || Pin::new(&mut task).poll(cx)),
                None => Pin::new(&mut task).poll(cx),
            });
            if let Err(panic) = ended.await {
                let _ = reports.send(Box::new(Report::TaskPanicked { task: name, panic }));
            }
        });
    }

    /// Stops the children in reverse start order, and waits until they have stopped.
    pub async fn stop(&self) {
        let _ = self.commands.send(Box::new(Command::Stop));
        self.ended().await;
    }

    /// Waits until the supervisor has stopped, and returns the reason.
    pub async fn ended(&self) -> Ended {
        let mut ended = self.ended.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(outcome) => outcome.clone().unwrap_or(Ended::ArbiterGone),
            Err(_) => Ended::ArbiterGone,
        }
    }
}

/// A guard that publishes why the supervisor stopped, even if the arbiter drops the task.
struct EndReport {
    end: watch::Sender<Option<Ended>>,
    outcome: Ended,
}

impl Drop for EndReport {
    fn drop(&mut self) {
        self.end.send_replace(Some(self.outcome.clone()));
    }
}

/// The supervisor's record of a child.
struct ChildSlot {
    number: usize,
    name: &'static str,
    orders: OrderSender,
    history: PanicHistory,
    panics: u32,
    /// The time of the child's next restart, and the message of the panic that caused the restart. `None`
    /// unless the child is waiting for a delayed restart.
    resumes: Option<(Instant, String)>,
    running: bool,
}

/// The supervisor's own task.
struct SupervisorTask {
    escalation: RestartEscalation,
    children: Vec<ChildSlot>,
    observer: Box<dyn FnMut(Event)>,
    commands: mpsc::UnboundedReceiver<Box<Command>>,
    reports: mpsc::UnboundedReceiver<Box<Report>>,
}

impl SupervisorTask {
    async fn run(&mut self) -> Ended {
        let mut warns_on_drop = false;
        loop {
            let resume = self.next_resume();
            tokio::select! {
                biased;
                command = self.commands.recv() => match command.map(|command| *command) {
                    Some(Command::Add(slot)) => self.children.push(slot),
                    Some(Command::WarnOnDrop) => warns_on_drop = true,
                    stop @ (Some(Command::Stop) | None) => {
                        if stop.is_none() && warns_on_drop && !self.children.is_empty() {
                            let children: Vec<_> = self.children.iter().map(|child| child.name).collect();
                            tracing::warn!(?children, "the last handle of a supervisor was dropped; stopping its children");
                        }
                        self.stop_all().await;
                        return Ended::Stopped;
                    }
                },
                Some(report) = self.reports.recv() => {
                    if let Some(actor) = self.handle(*report) {
                        self.stop_all().await;
                        return Ended::GaveUp { actor };
                    }
                }
                () = sleep_until(resume), if resume.is_some() => self.resume_due(),
            }
        }
    }

    fn slot(&mut self, number: usize) -> Option<&mut ChildSlot> {
        self.children.iter_mut().find(|slot| slot.number == number)
    }

    /// Handles a report from a child actor or a task. If the supervisor must give up and stop all children,
    /// returns the name of the child that caused the failure.
    fn handle(&mut self, report: Report) -> Option<&'static str> {
        match report {
            Report::TaskPanicked { task, panic } => (self.observer)(Event::TaskPanicked { task, panic }),
            Report::Ended { number } => self.children.retain(|slot| slot.number != number),
            Report::Vanished { number, name } => {
                if self.slot(number).is_none_or(|slot| slot.running) {
                    (self.observer)(Event::GaveUp { actor: name, panic: "its arbiter has stopped".into() });
                    return Some(name);
                }
            }
            Report::Panicked { number, panic } => {
                let slot = self.children.iter_mut().find(|slot| slot.number == number)?;
                slot.panics += 1;
                let name = slot.name;
                match self.escalation.panicked(&mut slot.history, Instant::now().into_std()) {
                    RestartDecision::Now => self.restart(number, panic),
                    RestartDecision::After(delay) => slot.resumes = Some((Instant::now() + delay, panic)),
                    RestartDecision::All => {
                        let event = Event::Restarted { actor: name, panic, nth: slot.panics };
                        for slot in &mut self.children {
                            slot.resumes = None;
                            slot.orders.send(Order::Restart);
                        }
                        (self.observer)(event);
                        (self.observer)(Event::AllRestarted);
                    }
                    RestartDecision::GiveUp => {
                        (self.observer)(Event::GaveUp { actor: name, panic });
                        return Some(name);
                    }
                }
            }
        }
        None
    }

    fn restart(&mut self, number: usize, panic: String) {
        let Some(slot) = self.slot(number) else { return };
        slot.resumes = None;
        slot.orders.send(Order::Restart);
        let event = Event::Restarted { actor: slot.name, panic, nth: slot.panics };
        (self.observer)(event);
    }

    fn next_resume(&self) -> Option<Instant> {
        self.children.iter().filter_map(|slot| slot.resumes.as_ref().map(|(at, _)| *at)).min()
    }

    fn resume_due(&mut self) {
        let now = Instant::now();
        for at in 0..self.children.len() {
            let slot = &mut self.children[at];
            if let Some((_, panic)) = slot.resumes.take_if(|(at, _)| *at <= now) {
                let number = slot.number;
                self.restart(number, panic);
            }
        }
    }

    /// Stops the children sequentially in reverse start order, so that a child's final messages still reach
    /// the children started before it.
    async fn stop_all(&mut self) {
        for at in (0..self.children.len()).rev() {
            self.children[at].orders.send(Order::Stop);
            while self.children[at].running {
                match self.reports.recv().await.map(|report| *report) {
                    Some(Report::Ended { number } | Report::Vanished { number, .. }) => {
                        if let Some(slot) = self.slot(number) {
                            slot.running = false;
                        }
                    }
                    // A child that panics while stopping is not restarted.
                    Some(Report::Panicked { number, .. }) => {
                        if let Some(slot) = self.slot(number) {
                            slot.orders.send(Order::Stop);
                        }
                    }
                    Some(Report::TaskPanicked { .. }) => {}
                    None => return,
                }
            }
        }
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Wraps a future, and converts a panic into an error.
pub(crate) struct CatchPanic<F>(pub(crate) F);

impl<F: Future + Unpin> Future for CatchPanic<F> {
    type Output = Result<F::Output, String>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        match panic::catch(|| Pin::new(&mut self.0).poll(cx)) {
            Ok(polled) => polled.map(Ok),
            Err(panic) => Poll::Ready(Err(panic)),
        }
    }
}

#[cfg(test)]
mod tests;
