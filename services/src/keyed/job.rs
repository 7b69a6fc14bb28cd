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
use super::host::{self, HostHandle, OnLeave, Settings};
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
pub(crate) struct Candidate {
    host: HostHandle,
    turns: mpsc::UnboundedReceiver<Turn>,
}

impl Candidate {
    /// Starts to stand by for a job.
    pub(crate) fn start(numbered: &Numbered, name: &str, on_leave: OnLeave) -> Result<Self, RegisterError> {
        let (sender, turns) = mpsc::unbounded_channel();
        let settings = Settings {
            name: name.into(),
            hosting: Hosting::Job,
            numbering: Some(numbered.numbering.clone()),
            // The job ends as soon as its caller polls it. Until then it does not run either.
            limits: Limits { idle: MAX_DURATION, stop_within: Some(Duration::from_secs(1)) },
            served: Vec::new(),
            state_types: Rc::default(),
            resumes_after_move: false,
            on_leave,
            body: Box::new(move |activation| Box::pin(offer_turn(activation, sender.clone()))),
        };
        Ok(Self { host: host::start(&numbered.inner, settings)?, turns })
    }

    /// Waits for this node's next turn, and runs the job during it. Returns `None` if the turn ended first.
    pub(crate) async fn take_turn<T>(
        &mut self,
        job: impl AsyncFnOnce(Term) -> T,
    ) -> Result<Option<T>, Stopped> {
        let mut turn = self.turns.recv().await.ok_or(Stopped)?;
        let activation = &turn.activation;
        let Some(term) = activation.term else { return Ok(None) };
        let mut run = pin!(async { job(term).await });
        let outcome = poll_fn(|cx| {
            if pin!(&mut turn.is_over).poll(cx).is_ready() || !activation.may_begin() {
                return Poll::Ready(None);
            }
            run.as_mut().poll(cx).map(Some)
        });
        Ok(outcome.await)
    }

    /// Gives the name back, and waits until a successor no longer has to wait for this node's lease.
    pub(crate) async fn resign(self) {
        let host = self.host.clone();
        drop(self);
        host.ended().await;
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        self.host.request_stop();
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
    /// # use actix_memberlist_services::{MemoryRegister, RegisterError, Services, Term};
    /// # async fn forward_next_event(_: Term) {}
    /// # async fn example(services: Services, register: MemoryRegister) -> Result<(), RegisterError> {
    /// services.numbered(register).while_claimed("outbox", async |term| loop {
    ///     forward_next_event(term).await;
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
        let mut candidate = Candidate::start(self, name, OnLeave::HandOver)?;
        loop {
            match candidate.take_turn(async |term| runs.run(async { job(term).await }).await).await? {
                Some(Ok(result)) => return Ok(result),
                Some(Err(backoff)) => {
                    drop(candidate);
                    tokio::time::sleep(backoff).await;
                    candidate = Candidate::start(self, name, OnLeave::HandOver)?;
                }
                None => {}
            }
        }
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
