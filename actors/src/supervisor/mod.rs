//! A supervisor that restarts actors which panic.
//!
//! actix's own `Supervisor` restarts an actor that stops itself; one that panics is gone, and with it each
//! message in its mailbox. This one owns each child's context, catches the panic, and puts a fresh instance
//! into the same place: mailbox, [`Addr`] and [`Recipient`](actix::Recipient) survive. Two things are lost: the message
//! whose handler panicked (its sender gets an error), and the futures that the old instance had spawned.
//!
//! ```text
//!            panic                       decision by the policy
//!   shell ───────────► Supervisor task ─────────────────────────► shell: fresh instance, boot
//!   (one per child,        │  gives up, is stopped, or panics itself
//!    polls its context)    └─────────────────────────────────────► all shells: stop
//! ```
//!
//! Two rules for a child, which actix sets:
//! - Start timers, streams and futures in [`Child::boot`], not in `Actor::started`: after a restart actix may
//!   cancel what `started` has spawned.
//! - Spawn through the context, or with [`Supervisor::spawn`]: a panic in a bare `actix_rt::spawn`, or in a
//!   `ResponseFuture`, is not noticed.
//!
//! ```
//! use actix::prelude::*;
//! use actix_memberlist::supervisor::{Child, RestartPolicy, Supervisor};
//!
//! struct Divider;
//! impl Actor for Divider { type Context = Context<Self>; }
//! impl actix::Supervised for Divider {}
//! impl Child for Divider {}
//!
//! #[derive(Message)]
//! #[rtype(result = "u32")]
//! struct Divide(u32, u32);
//! impl Handler<Divide> for Divider {
//!     type Result = u32;
//!     fn handle(&mut self, m: Divide, _: &mut Context<Self>) -> u32 { m.0 / m.1 }
//! }
//!
//! # actix::System::new().block_on(async {
//! let supervisor = Supervisor::start(RestartPolicy::default(), |event| println!("{event:?}"));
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

use crate::test_hooks::process::Process;

mod orders;
mod panic;
mod shell;
pub(crate) mod watchdog;

pub(crate) use panic::{catch, lock};

use orders::{Order, OrderSender};
use shell::{Report, Shell};
use watchdog::Pulse;

/// An actor that can be supervised.
pub trait Child: actix::Supervised + Actor<Context = Context<Self>> {
    /// The first call to each instance, before any message. Use it in place of `Actor::started`.
    fn boot(&mut self, ctx: &mut Context<Self>) {
        let _ = ctx;
    }
}

/// An event that a supervisor reports to its owner.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A child panicked, and runs again.
    Restarted {
        /// Its name.
        actor: &'static str,
        /// The panic's message and place.
        panic: String,
        /// The number of its panics so far.
        nth: u32,
    },
    /// All children were restarted, because delayed restarts came too often.
    AllRestarted,
    /// A task panicked. It does not run again.
    TaskPanicked {
        /// Its name.
        task: &'static str,
        /// The panic's message and place.
        panic: String,
    },
    /// The supervisor restarts nothing any more, and stops all children.
    GaveUp {
        /// The child that panicked last.
        actor: &'static str,
        /// The panic's message and place.
        panic: String,
    },
}

/// The reason for the end of a supervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ended {
    /// A call of [`Supervisor::stop`].
    Stopped,
    /// A child panicked more often than the policy allows.
    GaveUp {
        /// The name of the child.
        actor: &'static str,
    },
    /// The supervisor itself panicked, in its owner's code. The children are stopped, so that none runs unsupervised.
    Panicked(String),
    /// The arbiter on which it ran has stopped.
    ArbiterGone,
}

/// A handle on a supervisor. Its children stop when it is stopped, not when handles are dropped.
#[derive(Clone)]
pub struct Supervisor {
    /// Boxed, as reports are: a channel allocates room for 32 items, and there are hardly ever two.
    commands: mpsc::UnboundedSender<Box<Command>>,
    reports: mpsc::UnboundedSender<Box<Report>>,
    ended: watch::Receiver<Option<Ended>>,
    pulse: Option<Arc<Pulse>>,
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
    Stop,
}

impl Supervisor {
    /// Starts a supervisor on the current arbiter. `observer` is called with each event, on that arbiter; if it panics, all
    /// children stop.
    pub fn start(policy: RestartPolicy, observer: impl FnMut(Event) + 'static) -> Self {
        Self::with_pulse(policy, observer, None)
    }

    /// Starts a supervisor with a pulse, by which the watchdog finds handlers that hang.
    pub(crate) fn with_pulse(
        policy: RestartPolicy,
        observer: impl FnMut(Event) + 'static,
        pulse: Option<Arc<Pulse>>,
    ) -> Self {
        panic::note_places();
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
        Self { commands, reports, ended, pulse, process, children: Arc::default() }
    }

    /// Starts a child on the current arbiter, with room for `capacity` messages in its mailbox (0 = no
    /// limit). It runs until it stops itself or the supervisor stops it. `factory` makes the first instance during this call,
    /// and a new one after each panic. State that is to survive a panic has to be outside of the actor, captured by `factory`.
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
        let shell =
            Shell::new((number, name), receiver, addr.clone(), factory, orders, reports, self.pulse.clone());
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
        spawn(&self.process, shell.run());
        addr
    }

    /// Runs a task on the current arbiter. It is not restarted, but its panic is an event.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + 'static) {
        let reports = self.reports.clone();
        // Boxed before the block: a captured value that is moved later would take its room in the future twice.
        let task = CatchPanic(Box::pin(task));
        spawn(&self.process, async move {
            if let Err(panic) = task.await {
                let _ = reports.send(Box::new(Report::TaskPanicked { task: name, panic }));
            }
        });
    }

    /// Stops the children, the last one first, and waits until they have stopped.
    pub async fn stop(&self) {
        let _ = self.commands.send(Box::new(Command::Stop));
        self.ended().await;
    }

    /// Waits for the supervisor's end, and returns the reason.
    pub async fn ended(&self) -> Ended {
        let mut ended = self.ended.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(outcome) => outcome.clone().unwrap_or(Ended::ArbiterGone),
            Err(_) => Ended::ArbiterGone,
        }
    }
}

/// A guard that reports the reason for the end, also when the arbiter drops the task.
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
    /// The time of a delayed restart, and the panic before it.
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
        loop {
            let resume = self.next_resume();
            tokio::select! {
                biased;
                command = self.commands.recv() => match command.map(|command| *command) {
                    Some(Command::Add(slot)) => self.children.push(slot),
                    Some(Command::Stop) | None => {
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

    /// Handles a report. Returns the actor that has panicked too often, if one has.
    fn handle(&mut self, report: Report) -> Option<&'static str> {
        match report {
            Report::TaskPanicked { task, panic } => (self.observer)(Event::TaskPanicked { task, panic }),
            Report::Ended { number } => self.children.retain(|slot| slot.number != number),
            Report::Vanished { number, name } => {
                if self.slot(number).is_none_or(|slot| slot.running) {
                    (self.observer)(Event::GaveUp { actor: name, panic: "its arbiter is gone".into() });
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

    /// Stops the children one by one, the last first, so that the last messages of each still reach those started before it.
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
                    // A child that panics during the stop is not restarted.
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

/// A future that returns its panic as an error.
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

/// Spawns a task that catches its own panics. All tasks are spawned here.
#[expect(clippy::disallowed_methods, reason = "this is what the others are to use")]
fn spawn(process: &Process, task: impl Future<Output = ()> + 'static) {
    drop(actix_rt::spawn(process.run(task)));
}

#[cfg(test)]
mod tests;
