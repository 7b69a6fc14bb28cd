//! The threads on which a host runs its actors if the application has asked for several threads.
//!
//! The host stays on the thread that started it, and still admits and queues every request. Each actor runs
//! on one worker for its whole life.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use actix::{Arbiter, System};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use super::Activation;
use super::panics::catch;
use super::runner::{EndReport, NewBody};

/// Creates the application's callbacks on a worker's thread, because they need not be `Send`.
pub(crate) type Setup = Arc<dyn Fn() -> NewBody + Send + Sync>;

enum Command {
    Start(Arc<Activation>, EndReport),
    /// Proves that the thread is not blocked, by dropping the sender.
    Ping(oneshot::Sender<()>),
}

pub(crate) struct Workers {
    name: Arc<str>,
    setup: Setup,
    workers: RefCell<Vec<Worker>>,
    /// The index of the worker that gets the next actor.
    next_index: Cell<usize>,
}

/// A worker's thread, which stops when this value is dropped.
struct Worker {
    /// The channel is bounded by the host's limit on keys, because a key has one activation at a time.
    commands: mpsc::UnboundedSender<Command>,
    /// The channel of the latest ping.
    ping: Option<oneshot::Receiver<()>>,
}

impl Workers {
    pub(crate) fn new(name: Arc<str>, threads: usize, setup: Setup) -> Self {
        let workers = (0..threads).map(|_| Worker::spawn(setup.clone())).collect();
        Self { name, setup, workers: RefCell::new(workers), next_index: Cell::new(0) }
    }

    /// Starts an actor on the next worker in turn.
    pub(crate) fn start(&self, activation: Arc<Activation>, report: EndReport) {
        let mut workers = self.workers.borrow_mut();
        let index = self.next_index.get();
        self.next_index.set((index + 1) % workers.len());
        self.send(&mut workers[index], Command::Start(activation, report));
    }

    /// Returns whether all workers have responded to their latest ping. If so, pings them again.
    pub(crate) fn check_pings(&self) -> bool {
        let mut workers = self.workers.borrow_mut();
        if workers.iter_mut().any(Worker::has_unanswered_ping) {
            return false;
        }

        for worker in workers.iter_mut() {
            let (sender, ping) = oneshot::channel();
            self.send(worker, Command::Ping(sender));
            worker.ping = Some(ping);
        }
        true
    }

    /// Sends a command to a worker, and first replaces the worker if an actor has stopped its arbiter.
    fn send(&self, worker: &mut Worker, command: Command) {
        if worker.commands.is_closed() {
            tracing::warn!(name = &*self.name, "a thread of keyed actors has stopped; starting a new thread");
            *worker = Worker::spawn(self.setup.clone());
        }
        // A dropped command reports its own failure.
        let _ = worker.commands.send(command);
    }
}

impl Worker {
    fn spawn(setup: Setup) -> Self {
        let (commands, command_receiver) = mpsc::unbounded_channel();
        let application_system = System::try_current();

        independent_arbiter().spawn_fn(move || {
            // Actors still reach the application's system services, and can still stop its system.
            if let Some(system) = application_system {
                System::set_current(system);
            }
            #[expect(clippy::disallowed_methods, reason = "the host replaces a worker that has stopped")]
            actix::spawn(run_worker(setup, command_receiver));
        });
        Self { commands, ping: None }
    }

    fn has_unanswered_ping(&mut self) -> bool {
        self.ping.as_mut().is_some_and(|ping| ping.try_recv() == Err(TryRecvError::Empty))
    }
}

/// Starts an arbiter that the application's system does not stop.
///
/// The application may stop its system before the node leaves. The actors must outlive that moment to hand
/// over their state.
fn independent_arbiter() -> Arbiter {
    // An arbiter registers with the system of the thread that creates it.
    let creator = std::thread::spawn(|| {
        let _system = System::new();
        Arbiter::new()
    });
    creator.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Executes the host's commands, and stops the thread when the host has dropped the worker.
async fn run_worker(setup: Setup, mut commands: mpsc::UnboundedReceiver<Command>) {
    let new_body = catch(|| setup());

    while let Some(command) = commands.recv().await {
        match command {
            Command::Start(activation, report) => {
                let body = match &new_body {
                    Ok(new_body) => new_body(activation.clone()),
                    // If the setup has panicked, every actor on this thread fails to start.
                    Err(panic) => {
                        let error = format!("the builder function {panic}");
                        Box::pin(std::future::ready(Err(error)))
                    }
                };
                #[expect(
                    clippy::disallowed_methods,
                    reason = "an activation catches the panics of its actor"
                )]
                actix::spawn(async move { report.send(activation.run(body).await) });
            }
            Command::Ping(sender) => drop(sender),
        }
    }

    Arbiter::current().stop();
}
