//! Supervises a voter: restarts openraft after each failure, until the voter or its node is stopped.

use std::cell::RefCell;
use std::pin::pin;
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
use super::server::{Current, Server};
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
    let (report, started) = oneshot::channel();
    let run: Run = Box::new(|| Box::pin(run(settings, owner, report)));
    let gone = |_| Err(VoterError::Thread("the thread exited immediately".to_owned()));
    Ok((run, Box::pin(async move { started.await.unwrap_or_else(gone) })))
}

async fn run(settings: VoterBuilder, owner: Owner, report: oneshot::Sender<Result<Voter, VoterError>>) {
    let session = match Session::start(&settings, &owner).await {
        Ok(session) => Rc::new(session),
        Err(why) => return drop(report.send(Err(settings.error_of_file(why)))),
    };
    let current: Current = Rc::new(RefCell::new(Ok(session.clone())));
    let serve = |node| Server::serve(&node, &settings, current.clone()).ok();
    let Some(serving) = settings.group.node().ok().and_then(serve) else {
        session.close().await;
        return drop(report.send(Err(VoterError::Stopped)));
    };
    let ((stop, stopped), (_ends, ended)) = (oneshot::channel(), oneshot::channel());
    let is_ready = Arc::new(AtomicBool::new(false));
    let readiness = ReadinessCheck::new(format!("the Raft voter of {:?}", &*settings.group.name), {
        let is_ready = is_ready.clone();
        move || is_ready.load(Relaxed)
    });
    drop(report.send(Ok(Voter { stop, ended, readiness })));
    let node_ends = async {
        while settings.group.node().is_ok() {
            sleep(NODE_CHECK_INTERVAL).await;
        }
    };
    let end = async {
        tokio::select! {
            _ = stopped => {}
            () = node_ends => {}
        }
    };
    if let Err(why) = panics::catch(supervise(&settings, &owner, session, &current, &is_ready, end)).await {
        tracing::error!(
            group = &*settings.group.name,
            why,
            "the voter's supervisor panicked; the voter has stopped"
        );
    }
    drop(serving);
}

async fn supervise(
    settings: &VoterBuilder,
    owner: &Owner,
    mut session: Rc<Session>,
    current: &Current,
    is_ready: &AtomicBool,
    end: impl Future<Output = ()>,
) {
    let (mut end, mut backoff) = (pin!(end), Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF));
    loop {
        let (since, id) = (Instant::now(), session.store.id);
        let failure = tokio::select! {
            ended = panics::catch(work(&session, settings.log_size, is_ready)) => Some(ended.unwrap_or_else(|panic| panic)),
            () = &mut end => None,
        };
        if failure.is_none() && settings.group.node().is_ok() {
            session.transfer_leadership(Duration::MAX).await;
        }
        *current.borrow_mut() =
            Err((id, failure.clone().unwrap_or_else(|| "the voter has stopped".to_owned())));
        is_ready.store(false, Relaxed);
        session.close().await;
        let Some(mut why) = failure else { return };
        if since.elapsed() > MAX_BACKOFF {
            backoff.reset();
        }
        session = loop {
            let pause = backoff.next_delay();
            tracing::error!(group = &*settings.group.name, why, again_in = ?pause, "the voter has failed");
            tokio::select! {
                () = sleep(pause) => {}
                () = &mut end => return,
            }
            match panics::catch(Session::start(settings, owner)).await {
                Ok(Ok(session)) => break Rc::new(session),
                Ok(Err(of_file)) => why = format!("its file {of_file}"),
                Err(panic) => why = panic,
            }
            *current.borrow_mut() = Err((id, why.clone()));
        };
        *current.borrow_mut() = Ok(session.clone());
    }
}

/// Runs the voter's background tasks until openraft stops or one of its tasks panics. Returns the reason.
async fn work(session: &Session, log_size: usize, is_ready: &AtomicBool) -> String {
    let membership = async {
        bootstrap::run(session).await;
        changes::maintain_membership(session).await
    };
    tokio::select! {
        biased;
        why = session.end() => why,
        panic = session.panics.first() => panic,
        never = membership => never,
        never = readiness::watch(session, is_ready) => never,
        never = settings::watch(session) => never,
        never = compaction::compact(&session.raft, &session.store.log, &session.store.machine, log_size) => never,
    }
}
