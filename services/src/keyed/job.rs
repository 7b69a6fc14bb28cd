//! A numbered job: the only key of a name, whose activation is a future of the caller.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use actix::Addr;
use actix_memberlist::Stopped;
use tokio::sync::{mpsc, oneshot};

use super::activation::{Activation, Limits};
use super::clock::LONGEST;
use super::host::{Host, Settings, StopHosting};
use super::hosts::Hosting;
use super::key::Term;
use super::numbered::Numbered;
use crate::error::RegisterError;

/// A time for which this node has the job.
struct Turn {
    activation: Rc<Activation>,
    /// Closed when the turn is to end.
    is_over: oneshot::Receiver<()>,
    /// Dropped when the job has been.
    _has_ended: oneshot::Sender<()>,
}

/// The host of a job, which gives the name back when this is dropped.
struct Candidate(Addr<Host>);

impl Drop for Candidate {
    fn drop(&mut self) {
        self.0.do_send(StopHosting);
    }
}

impl Numbered {
    /// [`Services::while_claimed`](crate::Services::while_claimed) with the register: the job runs on
    /// one node at a time also in a partition, and gets a [`Term`] for its writes. It stays on its node
    /// until that leaves, dies or loses its lease; then it is dropped at its next `await`. Nodes
    /// that run a job of the same name without the register do not know of it.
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
        let (sender, mut turns) = mpsc::unbounded_channel();
        let settings = Settings {
            name: name.into(),
            hosting: Hosting::Job,
            numbering: Some(self.numbering.clone()),
            // The job ends as soon as its caller polls it. Until then it does not run either.
            limits: Limits { idle: LONGEST, stop_within: Duration::from_secs(1) },
            served: Vec::new(),
            body: Box::new(move |activation| Box::pin(offer_turn(activation, sender.clone()))),
        };
        let _candidate = Candidate(Host::start(&self.inner, settings)?.0);
        while let Some(mut turn) = turns.recv().await {
            let activation = &turn.activation;
            let Some(term) = activation.term else { continue };
            let mut job = pin!(async { job(term).await });
            let done = poll_fn(|cx| {
                if pin!(&mut turn.is_over).poll(cx).is_ready() || !activation.may_begin() {
                    return Poll::Ready(None);
                }
                job.as_mut().poll(cx).map(Some)
            });
            if let Some(done) = done.await {
                return Ok(done);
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
