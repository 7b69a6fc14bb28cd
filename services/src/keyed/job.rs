//! A numbered job: the only key of a name, whose activation is a future of the caller.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use actix_memberlist::Stopped;
use tokio::sync::{mpsc, oneshot};

use super::activation::{Activation, Limits};
use super::clock::MAX_DURATION;
use super::host::{self, HostHandle, Settings};
use super::hosts::Hosting;
use super::key::Term;
use super::numbered::Numbered;
use crate::error::RegisterError;
use crate::job::JobRuns;

/// A time for which this node has the job.
struct Turn {
    activation: Rc<Activation>,
    /// Closed when the turn is to end.
    is_over: oneshot::Receiver<()>,
    /// Dropped when the job has been.
    _has_ended: oneshot::Sender<()>,
}

/// The host of a job, which gives the name back when this is dropped.
struct Candidate(HostHandle);

impl Drop for Candidate {
    fn drop(&mut self) {
        self.0.request_stop();
    }
}

impl Numbered {
    /// [`Services::while_claimed`](crate::Services::while_claimed) with the register: the job runs on
    /// one node at a time also in a partition, and gets a [`Term`] for its writes. It stays on its node
    /// until that leaves, dies or loses its lease; then it is dropped at its next `await`. Nodes
    /// that run a job of the same name without the register do not know of it.
    ///
    /// Panics, joins and leaves are handled as without a register. If the job's thread hangs for a lease, the job moves.
    ///
    /// ```
    /// # use {actix_memberlist_services::{MemoryRegister, RegisterError, Services, Term}, std::time::Duration};
    /// # async fn sweep(_: Term) {}
    /// # async fn example(services: Services, register: MemoryRegister) -> Result<(), RegisterError> {
    /// services.numbered(register).while_claimed("cron", async |term| loop {
    ///     sweep(term).await;
    ///     actix::clock::sleep(Duration::from_secs(60)).await;
    /// }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`RegisterError`]. While the register fails this waits, and the log says why.
    ///
    /// # Panics
    /// Outside of an actix system.
    pub async fn while_claimed<T>(
        &self,
        name: &str,
        mut job: impl AsyncFnMut(Term) -> T,
    ) -> Result<T, RegisterError> {
        let mut runs = JobRuns::new(&self.inner, name)?;
        loop {
            match self.stand_by_until_done(name, &mut runs, &mut job).await? {
                Ok(result) => return Ok(result),
                Err(backoff) => tokio::time::sleep(backoff).await,
            }
        }
    }

    /// Runs the job in each of this node's turns, until it returns or panics. After a panic, returns the backoff.
    async fn stand_by_until_done<T>(
        &self,
        name: &str,
        runs: &mut JobRuns,
        job: &mut impl AsyncFnMut(Term) -> T,
    ) -> Result<Result<T, Duration>, RegisterError> {
        let (sender, mut turns) = mpsc::unbounded_channel();
        let settings = Settings {
            name: name.into(),
            hosting: Hosting::Job,
            numbering: Some(self.numbering.clone()),
            // The job ends as soon as its caller polls it. Until then it does not run either.
            limits: Limits { idle: MAX_DURATION, stop_within: Some(Duration::from_secs(1)) },
            served: Vec::new(),
            state_types: Rc::default(),
            resumes_after_move: false,
            body: Box::new(move |activation| Box::pin(offer_turn(activation, sender.clone()))),
        };
        let _candidate = Candidate(host::start(&self.inner, settings)?);
        while let Some(mut turn) = turns.recv().await {
            let activation = &turn.activation;
            let Some(term) = activation.term else { continue };
            let mut run = pin!(runs.run(async { job(term).await }));
            let outcome = poll_fn(|cx| {
                if pin!(&mut turn.is_over).poll(cx).is_ready() || !activation.may_begin() {
                    return Poll::Ready(None);
                }
                run.as_mut().poll(cx).map(Some)
            });
            if let Some(outcome) = outcome.await {
                return Ok(outcome);
            }
        }
        Err(Stopped.into())
    }
}

/// The body of a job's activation: it gives the caller a turn, and ends when that has.
async fn offer_turn(activation: Rc<Activation>, turns: mpsc::UnboundedSender<Turn>) -> Result<(), String> {
    let (end, is_over) = oneshot::channel();
    let (_has_ended, has_ended) = oneshot::channel();
    activation.is_started.set(true);
    // A caller that is gone has asked the host to stop.
    let _ = turns.send(Turn { activation: activation.clone(), is_over, _has_ended });
    drop(turns);
    poll_fn(|_| if activation.key.stop_reason().is_some() { Poll::Ready(()) } else { Poll::Pending }).await;
    drop(end);
    let _ = has_ended.await;
    Ok(())
}
