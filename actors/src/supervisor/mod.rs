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
//!  shell ───────────► Supervisor task ─────────────────────────► shell: fresh instance
//!  (one per child,        │  gives up, is stopped, or panics itself
//!   polls its context)    └─────────────────────────────────────► all shells: stop
//! ```
//!
//! Each instance has actix's usual life cycle, so it initializes itself in `Actor::started`. Spawn futures through the
//! context or with [`Supervisor::spawn`], because the supervisor cannot detect a panic in a plain `actix_rt::spawn`
//! task or in a `ResponseFuture`. A panic in a `ResponseFuture` fails only its own message, and causes no restart.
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
//! let supervisor = Supervisor::start(RestartPolicy::default(), |event| println!("{event:?}"));
//! let divider = supervisor.supervise("divider", 16, || Divider);
//! assert!(divider.send(Divide(1, 0)).await.is_err());
//! assert_eq!(divider.send(Divide(6, 3)).await.unwrap(), 2);
//! supervisor.stop().await;
//! # });
//! ```
//!
//! # A restart
//! When the restart is due, the supervisor calls `Supervised::restarting` on the old instance, and drops it. It then
//! calls the factory, and `started` on the new instance. A constructor can therefore bind a port or lock a file. The
//! futures that `restarting` schedules run on the new instance.
//!
//! The supervisor survives a panic in each of these steps. A panic in the factory or in `started` causes another
//! restart.
//!
//! # Differences from an unsupervised actor
//! - An instance that has panicked gets neither `stopping` nor `stopped`. Put its cleanup into `Drop`.
//! - The actor outlives its last [`Addr`]. An actor for one connection or one job must call `ctx.stop()`.
//! - After a `ctx.wait`, notifications, timers and streams can take their turn earlier or later. They also precede a
//!   message that arrives at the same moment, and those of `started` and of the first messages can swap their turns.
//! - An actor handles nothing during the delay before its restart.
//!
//! # The components of the libraries
//! This section lists what happens when a component of the libraries panics. A component runs on the node's thread,
//! unless another place is given. Names in parentheses appear in the reports, of which there are two kinds:
//!
//! - A *restart report* is an error in the log, a [`NodeEvent::Restarted`](crate::NodeEvent::Restarted), and an
//!   increment of `memberlist_restarts`. In that metric, each main actor has its own value for the label `actor`, and
//!   all other components share the value `Background`.
//! - A *task report* is an error in the log that ends in `task panicked`, and an increment of `memberlist_dropped` with
//!   the reason `panicked`.
//!
//! ## The main actors
//! `NodeState`, `BroadcastQueue`, `FailureDetector`, `Transport`, `Delegates`, `Replicator`, `Node` and each peer's
//! `PeerLink` are restarted with a restart report, according to the `restarts` settings. If they panic too often, or if
//! their supervisor panics, the node stops with `NodeEvent::GaveUp`. A panic of the node's thread, or of the task that
//! waits for the node to stop, is logged and stops the node with `NodeEvent::Stopped`. A `GracefulShutdown` then stops
//! its server and returns an error. Any other application keeps running, and should exit or start a new node.
//!
//! Mailboxes, subscriptions, handlers, the member list, shared map entries and registry entries survive a restart. For
//! the message that the component was processing, these rules apply:
//!
//! - A registration such as `serve`, `subscribe` or `share` is retried before any later registration. So is the
//!   cancellation of a `Subscription`. Only the last step, which inserts the handler and starts its task, cannot be
//!   retried.
//! - A call that waits for a result, such as `set_tags`, `join` or `ping`, completes or returns an error. A `leave`
//!   repeats the step that was lost.
//! - Any other message is lost, and is counted in `memberlist_dropped` with the reason `panicked`.
//!
//! ## The node's other components
//! These components are restarted with a restart report, and with the delays of the main actors. They are restarted any
//! number of times, even if `restarts.enabled` is off, and their panics never stop the node:
//!
//! - the task of each seed source (`seeds`), and the watchers of the address and the certificate (`address`,
//!   `certificate`);
//! - the writers of the rejoin file and of the log summaries (`rejoin file`, `logs`);
//! - the tasks that show whether the node's thread is running (`pulse`), and that end the starting phase (`phase`);
//! - the actor of a `Shared` value (`shared value`), on its own thread or on the arbiter that the node was given;
//! - the task behind the `Recipient`s of a peer, a name or an address (`recipient`);
//! - the task that polls a peer for `Remote::ended` (`ended`).
//!
//! These components cause a task report:
//!
//! - A shared map's search, pull, push or save (`replication`), `flush`, `close` or `hand-over` is retried.
//! - A link reconnects after a panic of its connection, which may run on the arbiter that uses it.
//! - A packet stream loses its queued packets, and the next packet opens a new stream.
//! - A single join, push/pull, ping, upload or accepted stream fails, and its caller gets an error.
//! - The task that delivers to a handler or subscriber (`pump`), which may run on the handler's thread, stops
//!   delivering. Senders get an error.
//! - A timer of a handler on another thread (`deadlines`, `blocked`) stops. The process's timer thread continues.
//! - An application's task that was spawned on the node stops.
//!
//! A call of a `handler_fn` runs on the caller's runtime. Its panic loses that message, with `AskError::HandlerGone`.
//! The remaining components have their own threads:
//!
//! - A call of a seed source, a rejoin file, a map file, a keyring file or a name lookup fails, with a log line or an
//!   error for its caller.
//! - A readiness check counts as failed, is logged, and is polled again after 10 s.
//! - The process's watchdog logs the panic and continues.
//! - The signal watcher, the stand-in for the actix system while actix-web stops, and the release of a large collection
//!   end, and only the panic hook reports that. No result depends on the release, and the other two run no application
//!   code. While the signal watcher starts, `GracefulShutdown::on_signal` also returns an error.
//!
//! ## `actix-memberlist-services`
//! - The registry actor, with its broadcast task, is restarted any number of times after at most 1 s, with a log line.
//!   If its supervisor panics, the registry stops, with a log line and `ServicesError::Stopped`.
//! - The upkeep tasks (`topics`, `rate limiter`, `session store`) are restarted with a restart report.
//! - The task that brings a topic subscriber up to date starts again within a second, with a task report.
//! - The task that passes a topic's messages to many subscribers, which may run on their thread, is replaced. Only the
//!   panic hook reports that.
//! - A host of keyed actors, or of a fenced singleton or job, runs on the application's arbiter. On plain tokio, it
//!   runs on its own thread, or in the task of the singleton or job. It is restarted after a panic, and after its
//!   thread hangs. The delay doubles from 100 ms up to 10 s, and only the states of `keep_state` survive. The log and
//!   `KeyedStats::restarts` report the restart.
//! - A keyed actor is dropped, and the next request for its key starts a new actor. A worker thread of
//!   `keyed_on_threads`, which outlives the application's actix system, is replaced if it stops, and its actors are
//!   dropped. The log and `KeyedStats::panics` report both.
//! - The store of `keep_state` logs the panic and keeps running. The request fails and is repeated.
//! - After a panic of a `while_claimed` singleton, which runs in the caller's task, the node returns to standby. The
//!   delay doubles from 1 s up to a minute. The log and `memberlist_job_events` report the panic.
//! - A run of a scheduled job is retried with backoff, logged, and counted in `memberlist_schedule_failures`. If the
//!   job's own task panics, it is restarted with a log line, and the node returns to standby. That delay doubles from
//!   200 ms up to a minute. Both run on the application's arbiter, or on the thread of `start_on_thread`.
//! - An operator's job command is lost, and returns an error.
//! - These tasks end with a task report: that of `Services::watch`, a host's watchdog, a wait for a claim, whose caller
//!   gets an error, and the move of a `stand_by` claim, whose name then stays until its node leaves.
//!
//! ## `actix-memberlist-admin`
//! - The socket and the HTTP server of `AdminServer` have their own threads, and are restarted with a log line.
//! - An answer to a survey of the application's data is lost, and the member is listed as missing. It is computed on
//!   the arbiter that created the `Admin`, or on its own thread on plain tokio.
//!
//! ## `actix-memberlist-raft`
//! These components run on the voter's thread, and log their panics:
//!
//! - The voter, with openraft's tasks and the disk writer, has `Role::Failed`, and is restarted from its file. The
//!   delay doubles from 1 s up to 30 s.
//! - The voter's message handler is restarted any number of times, after at most 1 s.
//! - If the voter's supervisor panics, the voter stops, and has `Role::Silent`.
//!
//! `KubernetesLeaseStore` and `PostgresLeaseStore` have no tasks, because the calls that use a connection poll it. If
//! the password function panics, the calls that wait for that connection fail.

use std::future::{Future, poll_fn};
use std::ops::ControlFlow;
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

mod feed;
pub(crate) mod first_starts;
mod instance;
mod orders;
mod panic;
mod shell;
pub(crate) mod spawn;
pub(crate) mod watchdog;

pub(crate) use panic::catch;

use orders::{Order, OrderSender};
use shell::{ChildId, Report, Shell};
pub(crate) use watchdog::Heartbeat;

/// An actor that can be supervised. `Actor::started` runs on each new instance.
pub trait Child: actix::Supervised + Actor<Context = Context<Self>> {}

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
    /// The channel on which children and tasks report to the supervisor task.
    reports: mpsc::UnboundedSender<Box<Report>>,
    ended: watch::Receiver<Option<Ended>>,
    heartbeat: Option<Arc<Heartbeat>>,
    /// The simulated process to which a test assigns the supervisor's tasks.
    process: Process,
    next_child_number: Arc<AtomicUsize>,
}

impl std::fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Supervisor").field("ended", &*self.ended.borrow()).finish_non_exhaustive()
    }
}

/// A message from a [`Supervisor`] handle to the supervisor task.
enum Command {
    Add(ChildSlot),
    /// Marks the supervisor as the application's, which logs the end of its children. The node's own supervisors do not
    /// send this, because they end by being dropped, and their children come and go with the peers.
    LogEnds,
    Stop,
}

impl Supervisor {
    /// Starts a supervisor on the current arbiter.
    ///
    /// The default policy restarts a child any number of times. With another policy, the supervisor may give up, and then
    /// logs an error.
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
        let supervisor = Self::with_heartbeat(policy, logging_observer, None);
        supervisor.send(Command::LogEnds);
        supervisor
    }

    /// Starts a supervisor with a heartbeat, which the watchdog uses to detect stalled handlers.
    pub(crate) fn with_heartbeat(
        policy: RestartPolicy,
        observer: impl FnMut(Event) + 'static,
        heartbeat: Option<Arc<Heartbeat>>,
    ) -> Self {
        panic::install_location_hook();

        let (commands, command_receiver) = mpsc::unbounded_channel();
        let (reports, report_receiver) = mpsc::unbounded_channel();
        let (end_sender, ended) = watch::channel(None);
        let mut task = SupervisorTask {
            escalation: RestartEscalation::new(policy),
            children: Vec::new(),
            observer: Box::new(observer),
            commands: command_receiver,
            reports: report_receiver,
            logs_ends: false,
        };

        let process = Process::current();
        spawn(&process, async move {
            // The initial reason remains only if the arbiter drops this task.
            let mut end_guard = EndGuard { sender: end_sender, reason: Ended::ArbiterGone };
            let result = CatchPanic(Box::pin(task.run())).await;
            // Dropping the task orders any remaining children to stop, before the guard reports the end.
            drop(task);
            end_guard.reason = result.unwrap_or_else(Ended::Panicked);
        });

        Self { commands, reports, ended, heartbeat, process, next_child_number: Arc::default() }
    }

    /// Starts a child on the current arbiter, with a mailbox of `capacity` messages (0 means unbounded).
    ///
    /// The child runs until it stops itself or the supervisor stops it. Unlike with actix's `Supervisor`, `ctx.stop()`
    /// causes no restart. That includes the end of a stream, on which actix stops an actor by default.
    ///
    /// `factory` creates the first instance during this call, and a new instance after each panic. Keep any state
    /// that must survive a panic in an `Rc<RefCell<_>>`, and capture it in `factory`. A `Mutex` would be poisoned.
    pub fn supervise<A: Child>(
        &self,
        name: &'static str,
        capacity: usize,
        factory: impl FnMut() -> A + 'static,
    ) -> Addr<A> {
        let number = self.next_child_number.fetch_add(1, Ordering::Relaxed);
        let id = ChildId { number, name };
        let (mailbox_sender, mailbox) = channel::channel(capacity);
        let (order_sender, orders) = OrderSender::new();
        let addr = Addr::new(mailbox_sender);
        let reports = self.reports.clone();
        let shell = Shell::new(id, mailbox, addr.clone(), factory, orders, reports, self.heartbeat.clone());

        // Commands are handled before reports, so the child is known before its first panic.
        let slot = ChildSlot::new(id, order_sender);
        self.send(Command::Add(slot));

        // Boxed, so that the runtime's task code is not compiled for each kind of child.
        let task: Pin<Box<dyn Future<Output = ()>>> = Box::pin(shell.run());
        spawn(&self.process, task);
        addr
    }

    /// Runs a task on the current arbiter. If the task panics, the supervisor reports [`Event::TaskPanicked`]
    /// but does not restart the task.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Not generic, so that the runtime's task code is compiled only once.
    fn spawn_boxed(&self, name: &'static str, task: Pin<Box<dyn Future<Output = ()>>>) {
        let reports = self.reports.clone();
        let heartbeat = self.heartbeat.clone();
        let mut task = CatchPanic(task);
        spawn(&self.process, async move {
            let measured_task = poll_fn(|cx| match &heartbeat {
                Some(heartbeat) => heartbeat.measure(name, || Pin::new(&mut task).poll(cx)),
                None => Pin::new(&mut task).poll(cx),
            });
            if let Err(panic) = measured_task.await {
                let _ = reports.send(Box::new(Report::TaskPanicked { task: name, panic }));
            }
        });
    }

    /// Stops the children in reverse start order, and waits until they have stopped.
    ///
    /// Each child gets 1 s for `stopping`, after which it is dropped with a warning. As with `ctx.stop()`, the messages
    /// in its mailbox are dropped. To finish them first, await the response to a last message:
    ///
    /// ```
    /// # use {actix::prelude::*, actix_memberlist::supervisor::Supervisor};
    /// #[derive(Message)]
    /// #[rtype(result = "()")]
    /// struct Flush;
    ///
    /// # async fn example(supervisor: Supervisor, writer: Recipient<Flush>) -> Result<(), MailboxError> {
    /// writer.send(Flush).await?;
    /// supervisor.stop().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn stop(&self) {
        self.send(Command::Stop);
        self.ended().await;
    }

    /// Waits until the supervisor has stopped, and returns the reason.
    pub async fn ended(&self) -> Ended {
        let mut ended = self.ended.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or(Ended::ArbiterGone),
            Err(_) => Ended::ArbiterGone,
        }
    }

    /// Sends a command to the supervisor task, unless that task has ended.
    fn send(&self, command: Command) {
        let _ = self.commands.send(Box::new(command));
    }
}

/// A guard that publishes why the supervisor stopped, even if the arbiter drops the task.
struct EndGuard {
    sender: watch::Sender<Option<Ended>>,
    reason: Ended,
}

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.sender.send_replace(Some(self.reason.clone()));
    }
}

/// The supervisor's record of a child.
struct ChildSlot {
    id: ChildId,
    orders: OrderSender,
    history: PanicHistory,
    panic_count: u32,
    delayed_restart: Option<DelayedRestart>,
    /// Becomes false only while all children are being stopped. At other times, an ended child's slot is removed.
    is_running: bool,
}

/// A restart for which a child is waiting.
struct DelayedRestart {
    due: Instant,
    /// The message of the panic that caused the restart.
    panic: String,
}

impl ChildSlot {
    fn new(id: ChildId, orders: OrderSender) -> Self {
        Self {
            id,
            orders,
            history: PanicHistory::default(),
            panic_count: 0,
            delayed_restart: None,
            is_running: true,
        }
    }

    fn restart(&mut self) {
        self.delayed_restart = None;
        self.orders.send(Order::Restart);
    }

    fn restart_event(&self, panic: String) -> Event {
        Event::Restarted { actor: self.id.name, panic, nth: self.panic_count }
    }
}

/// The supervisor's own task.
struct SupervisorTask {
    escalation: RestartEscalation,
    /// The children, in start order.
    children: Vec<ChildSlot>,
    observer: Box<dyn FnMut(Event)>,
    commands: mpsc::UnboundedReceiver<Box<Command>>,
    reports: mpsc::UnboundedReceiver<Box<Report>>,
    /// See [`Command::LogEnds`].
    logs_ends: bool,
}

impl SupervisorTask {
    /// Handles commands, reports and due restarts until one of them ends the supervisor. Then stops the children.
    async fn run(&mut self) -> Ended {
        loop {
            let next_restart = self.next_restart();
            let flow = tokio::select! {
                biased;
                command = self.commands.recv() => match command {
                    Some(command) => self.on_command(*command),
                    None => self.on_last_handle_dropped(),
                },
                Some(report) = self.reports.recv() => self.on_report(*report),
                () = sleep_until(next_restart), if next_restart.is_some() => {
                    self.restart_due_children();
                    ControlFlow::Continue(())
                }
            };

            if let ControlFlow::Break(reason) = flow {
                self.stop_all().await;
                return reason;
            }
        }
    }

    fn on_command(&mut self, command: Command) -> ControlFlow<Ended> {
        match command {
            Command::Add(slot) => self.children.push(slot),
            Command::LogEnds => self.logs_ends = true,
            Command::Stop => return ControlFlow::Break(Ended::Stopped),
        }
        ControlFlow::Continue(())
    }

    fn on_last_handle_dropped(&self) -> ControlFlow<Ended> {
        if self.logs_ends && !self.children.is_empty() {
            let children: Vec<_> = self.children.iter().map(|slot| slot.id.name).collect();
            tracing::warn!(?children, "the last handle of a supervisor was dropped; stopping its children");
        }
        ControlFlow::Break(Ended::Stopped)
    }

    fn on_report(&mut self, report: Report) -> ControlFlow<Ended> {
        match report {
            Report::TaskPanicked { task, panic } => (self.observer)(Event::TaskPanicked { task, panic }),
            Report::Ended(id) => {
                self.remove_child(id, "it has stopped itself, or one of its streams has ended");
            }
            Report::Panicked { id, panic, has_progressed } => {
                return self.on_child_panic(id, panic, has_progressed);
            }
            Report::Vanished(id) => {
                let reason = "its arbiter has stopped";
                // The child sends no further report, so `stop_all` must not wait for it.
                self.remove_child(id, reason);
                if self.escalation.may_give_up() {
                    return self.give_up(id, reason.into());
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Forgets a child that has ended without an order.
    fn remove_child(&mut self, id: ChildId, reason: &str) {
        self.children.retain(|slot| slot.id != id);
        if self.logs_ends {
            tracing::info!(actor = id.name, reason, "a supervised actor has ended, and is not restarted");
        }
    }

    /// Asks the restart policy what to do about a child's panic, and does it.
    fn on_child_panic(&mut self, id: ChildId, panic: String, has_progressed: bool) -> ControlFlow<Ended> {
        let Some(slot) = find_slot(&mut self.children, id) else { return ControlFlow::Continue(()) };
        slot.panic_count += 1;
        if has_progressed {
            self.escalation.progressed(&mut slot.history);
        }

        match self.escalation.panicked(&mut slot.history, Instant::now().into_std()) {
            RestartDecision::Now => {
                slot.restart();
                (self.observer)(slot.restart_event(panic));
            }
            // The observer is notified when the restart takes place.
            RestartDecision::After(delay) => {
                slot.delayed_restart = Some(DelayedRestart { due: Instant::now() + delay, panic });
            }
            RestartDecision::All => {
                let event = slot.restart_event(panic);
                for slot in &mut self.children {
                    slot.restart();
                }
                (self.observer)(event);
                (self.observer)(Event::AllRestarted);
            }
            RestartDecision::GiveUp => return self.give_up(id, panic),
        }
        ControlFlow::Continue(())
    }

    fn give_up(&mut self, child: ChildId, panic: String) -> ControlFlow<Ended> {
        (self.observer)(Event::GaveUp { actor: child.name, panic });
        ControlFlow::Break(Ended::GaveUp { actor: child.name })
    }

    /// Returns the time of the earliest delayed restart.
    fn next_restart(&self) -> Option<Instant> {
        let restarts = self.children.iter().filter_map(|slot| slot.delayed_restart.as_ref());
        restarts.map(|restart| restart.due).min()
    }

    fn restart_due_children(&mut self) {
        let now = Instant::now();
        for slot in &mut self.children {
            let Some(restart) = slot.delayed_restart.take_if(|restart| restart.due <= now) else { continue };
            slot.restart();
            (self.observer)(slot.restart_event(restart.panic));
        }
    }

    /// Stops the children sequentially in reverse start order, so that a child's final messages still reach
    /// the children started before it.
    async fn stop_all(&mut self) {
        for index in (0..self.children.len()).rev() {
            self.children[index].orders.send(Order::Stop);
            while self.children[index].is_running {
                let Some(report) = self.reports.recv().await else { return };
                self.on_report_while_stopping(&report);
            }
        }
    }

    fn on_report_while_stopping(&mut self, report: &Report) {
        match *report {
            Report::Ended(id) | Report::Vanished(id) => {
                if let Some(slot) = find_slot(&mut self.children, id) {
                    slot.is_running = false;
                }
            }
            // A child that panics while stopping is not restarted.
            Report::Panicked { id, .. } => {
                if let Some(slot) = find_slot(&mut self.children, id) {
                    slot.orders.send(Order::Stop);
                }
            }
            Report::TaskPanicked { .. } => {}
        }
    }
}

fn find_slot(children: &mut [ChildSlot], id: ChildId) -> Option<&mut ChildSlot> {
    children.iter_mut().find(|slot| slot.id == id)
}

/// Sleeps until `deadline`, or forever if there is none.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Wraps a future, and converts a panic into an error.
pub(crate) struct CatchPanic<F>(pub(crate) F);

impl<F: Future + Unpin> Future for CatchPanic<F> {
    type Output = Result<F::Output, String>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        let Self(future) = &mut *self;
        match panic::catch(|| Pin::new(future).poll(cx)) {
            Ok(polled) => polled.map(Ok),
            Err(panic) => Poll::Ready(Err(panic)),
        }
    }
}

#[cfg(test)]
mod tests;
