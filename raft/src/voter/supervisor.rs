//! The life of a voter: one session after the other, until it is stopped or its node ends.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix_memberlist::ReadinessCheck;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::disk::Owner;
use super::server::{Current, Server};
use super::session::Session;
use super::{Voter, VoterBuilder, VoterError, changes, compaction, founding, panics, readiness};

/// The first and the longest pause before a voter that has failed is started again.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// The pause between two looks at whether the node still runs.
const LOOK: Duration = Duration::from_millis(250);

/// A function for the voter's thread, which returns its task.
type Run = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// Checks the settings, and returns the voter's task and the result of its start.
pub(super) fn prepare(
    settings: VoterBuilder,
) -> Result<(Run, BoxFuture<'static, Result<Voter, VoterError>>), VoterError> {
    settings.check()?;
    let owner = settings.owner()?;
    let (report, started) = oneshot::channel();
    let run: Run = Box::new(|| Box::pin(run(settings, owner, report)));
    let gone = |_| Err(VoterError::Thread("it has ended at once".to_owned()));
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
            sleep(LOOK).await;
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
    let (mut end, mut pause) = (pin!(end), FIRST_PAUSE);
    loop {
        let (since, id) = (Instant::now(), session.store.id);
        let failure = tokio::select! {
            ended = panics::catch(work(&session, settings.log_size, is_ready)) => Some(ended.unwrap_or_else(|panic| panic)),
            () = &mut end => None,
        };
        if failure.is_none() && settings.group.node().is_ok() {
            session.hand_over(Duration::MAX).await;
        }
        *current.borrow_mut() = Err((id, failure.clone().unwrap_or_else(|| "it has stopped".to_owned())));
        is_ready.store(false, Relaxed);
        session.close().await;
        let Some(mut why) = failure else { return };
        if since.elapsed() > LONGEST_PAUSE {
            pause = FIRST_PAUSE;
        }
        session = loop {
            tracing::error!(group = &*settings.group.name, why, again_in = ?pause, "the voter has failed");
            tokio::select! {
                () = sleep(pause) => pause = LONGEST_PAUSE.min(2 * pause),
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

/// Does what a voter does besides answering, until openraft ends or one of its tasks panics. Returns the reason.
async fn work(session: &Session, log_size: usize, is_ready: &AtomicBool) -> String {
    let membership = async {
        founding::found(session).await;
        changes::keep_up(session).await
    };
    tokio::select! {
        biased;
        why = session.end() => why,
        panic = session.panics.first() => panic,
        never = membership => never,
        never = readiness::watch(session, is_ready) => never,
        never = compaction::compact(&session.raft, &session.store.log, &session.store.machine, log_size) => never,
    }
}
