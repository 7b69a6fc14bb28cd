//! Supervises a voter: restarts openraft after each failure, until the voter or its node is stopped.

use std::cell::RefCell;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix_memberlist::ReadinessCheck;
use actix_memberlist::internal::Backoff;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::disk::Owner;
use super::server::{Current, NotRunning, Server};
use super::session::Session;
use super::{Voter, VoterBuilder, VoterError, bootstrap, changes, compaction, panics, readiness, settings};

/// The initial delay before a failed voter is restarted. The delay grows up to `MAX_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Interval between checks that the node is still running.
const NODE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A function that runs on the voter's thread and returns the voter's task.
type Run = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// Validates the voter's settings. Returns the task that runs the voter, and a future that resolves to the
/// result of the voter's startup.
pub(super) fn prepare(
    settings: VoterBuilder,
) -> Result<(Run, BoxFuture<'static, Result<Voter, VoterError>>), VoterError> {
    settings.check()?;
    let owner = settings.owner()?;

    let (report, startup) = oneshot::channel();
    let task: Run = Box::new(|| Box::pin(run(settings, owner, report)));
    let startup = async move {
        startup.await.unwrap_or_else(|_| Err(VoterError::Thread("the thread exited immediately".to_owned())))
    };
    Ok((task, Box::pin(startup)))
}

/// Starts the voter, reports the result of the startup, and supervises the voter until it is stopped.
async fn run(settings: VoterBuilder, owner: Owner, report: oneshot::Sender<Result<Voter, VoterError>>) {
    let session = match Session::start(&settings, &owner).await {
        Ok(session) => Rc::new(session),
        Err(why) => {
            let _ = report.send(Err(settings.file_error(why)));
            return;
        }
    };

    let current: Current = Rc::new(RefCell::new(Ok(session.clone())));
    let serve = |node| Server::serve(&node, &settings, current.clone()).ok();
    let Some(serving) = settings.group.node().ok().and_then(serve) else {
        session.close().await;
        let _ = report.send(Err(VoterError::Stopped));
        return;
    };

    let (stop, stop_request) = oneshot::channel();
    // `Voter::stop` waits until this function returns and drops the sender.
    let (_end_guard, ended) = oneshot::channel();
    let is_ready = Arc::new(AtomicBool::new(false));
    let readiness = readiness_check(&settings, is_ready.clone());
    let _ = report.send(Ok(Voter { stop, ended, readiness }));

    let supervisor =
        Supervisor { settings: &settings, owner: &owner, current: &current, is_ready: &is_ready };
    let supervision = supervisor.supervise(session, wait_for_stop(&settings, stop_request));
    if let Err(why) = panics::catch(supervision).await {
        let group = &*settings.group.name;
        tracing::error!(group, why, "the voter's supervisor panicked; the voter has stopped");
    }
    drop(serving);
}

fn readiness_check(settings: &VoterBuilder, is_ready: Arc<AtomicBool>) -> ReadinessCheck {
    let name = format!("the Raft voter of {:?}", &*settings.group.name);
    ReadinessCheck::new(name, move || is_ready.load(Relaxed))
}

/// Waits until the application stops or drops the voter, or the node stops.
async fn wait_for_stop(settings: &VoterBuilder, stop_request: oneshot::Receiver<()>) {
    let node_stop = async {
        while settings.group.node().is_ok() {
            sleep(NODE_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = stop_request => {}
        () = node_stop => {}
    }
}

struct Supervisor<'a> {
    settings: &'a VoterBuilder,
    owner: &'a Owner,
    /// Tells the voter's message handlers which session to use.
    current: &'a Current,
    is_ready: &'a AtomicBool,
}

impl Supervisor<'_> {
    /// Runs `session`, and a new session after each failure, until `stop_signal` resolves.
    async fn supervise(&self, mut session: Rc<Session>, stop_signal: impl Future<Output = ()>) {
        let mut stop_signal = pin!(stop_signal);
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            let start = Instant::now();
            let failure = tokio::select! {
                result = panics::catch(self.run_until_failure(&session)) => match result {
                    Ok(reason) => reason,
                    Err(panic) => panic,
                },
                () = &mut stop_signal => break,
            };

            self.close(&session, failure.clone()).await;
            // A session that has run for a while does not belong to a series of failures.
            if start.elapsed() > MAX_BACKOFF {
                backoff.reset();
            }

            let restarted = self.restart(session.store.id, failure, &mut backoff, stop_signal.as_mut()).await;
            // If the voter is stopped during the restart, the failed session is already closed.
            let Some(restarted) = restarted else { return };
            session = Rc::new(restarted);
            *self.current.borrow_mut() = Ok(session.clone());
        }

        self.stop_gracefully(&session).await;
    }

    /// Transfers the leadership, if this voter has it, and closes the session.
    async fn stop_gracefully(&self, session: &Session) {
        // The transfer needs the node's links. It has a timeout of its own.
        if self.settings.group.node().is_ok() {
            session.transfer_leadership(Duration::MAX).await;
        }
        self.close(session, "the voter has stopped".to_owned()).await;
    }

    /// Reports the voter as not running and not ready, and closes the session.
    async fn close(&self, session: &Session, reason: String) {
        self.report_not_running(session.store.id, reason);
        self.is_ready.store(false, Relaxed);
        session.close().await;
    }

    /// Tries to start a new session until that succeeds, with a delay before each attempt. `why` describes the
    /// latest failure. Returns `None` if `stop_signal` resolves first.
    async fn restart(
        &self,
        id: u64,
        mut why: String,
        backoff: &mut Backoff,
        mut stop_signal: Pin<&mut impl Future<Output = ()>>,
    ) -> Option<Session> {
        loop {
            let delay = backoff.next_delay();
            tracing::error!(group = &*self.settings.group.name, why, again_in = ?delay, "the voter has failed");
            tokio::select! {
                () = sleep(delay) => {}
                () = &mut stop_signal => return None,
            }

            why = match panics::catch(Session::start(self.settings, self.owner)).await {
                Ok(Ok(session)) => return Some(session),
                Ok(Err(file_problem)) => format!("its file {file_problem}"),
                Err(panic) => panic,
            };
            self.report_not_running(id, why.clone());
        }
    }

    fn report_not_running(&self, id: u64, reason: String) {
        *self.current.borrow_mut() = Err(NotRunning { id, reason });
    }

    /// Runs the voter's background tasks until openraft stops or one of its tasks panics. Returns the reason.
    async fn run_until_failure(&self, session: &Session) -> String {
        let Session { raft, store, .. } = session;
        let membership = async {
            bootstrap::run(session).await;
            changes::maintain_membership(session).await
        };
        tokio::select! {
            biased;
            why = session.wait_until_stopped() => why,
            panic = session.panics.first() => panic,
            never = membership => never,
            never = readiness::watch(session, self.is_ready) => never,
            never = settings::watch(session) => never,
            never = compaction::compact(raft, &store.log, &store.machine, self.settings.log_size) => never,
        }
    }
}
