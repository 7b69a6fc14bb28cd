//! Singletons with fenced placement. A singleton is hosted like a group of keyed actors that has only one
//! key. The singleton's future may run only while that key is active on this node. A fenced scheduled job
//! runs inside such a singleton.
//!
//! Each period during which this node owns the singleton is called a turn. The host announces a turn through a
//! channel, and the application's own task then runs the singleton's future.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use actix::System;
use actix_memberlist::{NodeId, Stopped};
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;

use super::fenced::Fenced;
use crate::keyed::activation::Activation;
use crate::keyed::activation::runner::{NewBody, Runner};
use crate::keyed::activation::shared::Limits;
use crate::keyed::clock::{self, MAX_DURATION};
use crate::keyed::fencing::token::FencingToken;
use crate::keyed::host::supervisor::{HostHandle, start_host};
use crate::keyed::host::{HostSettings, OnLeave};
use crate::placement::offers::{Hosting, Hosts};
use crate::registry::error::ServicesError;
use crate::registry::state::State;
use crate::singleton::job::{SingletonResult, SingletonRuns};

/// How long a singleton may take to stop. A short timeout is enough, because the singleton's future is dropped
/// the next time that `take_turn` is polled, and does not run until then.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A period during which this node owns the singleton.
struct JobTurn {
    activation: Arc<Activation>,
    /// A channel that closes when this node must stop running the singleton.
    stop_signal: oneshot::Receiver<()>,
    /// Dropping this sender tells the host that the singleton's future has been dropped.
    _running_guard: oneshot::Sender<()>,
}

/// Keeps this node registered as a candidate to run a singleton. Dropping this value stops the singleton's
/// host, so that another node can take over.
pub(crate) struct FencedCandidate {
    host: HostHandle,
    turns: mpsc::UnboundedReceiver<JobTurn>,
}

impl FencedCandidate {
    /// Registers this node as a candidate to run the singleton `name`.
    pub(crate) fn start(fenced: &Fenced, name: &str, on_leave: OnLeave) -> Result<Self, ServicesError> {
        let (turn_sender, turns) = mpsc::unbounded_channel();
        let new_body: NewBody =
            Box::new(move |activation| Box::pin(offer_turn(activation, turn_sender.clone())));

        let settings = HostSettings {
            name: name.into(),
            hosting: Hosting::Singleton,
            fencing: Some(fenced.fencing.clone()),
            limits: Limits {
                idle: MAX_DURATION,
                lifetime: MAX_DURATION,
                has_keep_for: false,
                stop_within: Some(STOP_TIMEOUT),
            },
            request_types: Vec::new(),
            state_types: Rc::default(),
            resumes_after_move: false,
            max_keys: 1,
            max_state_bytes: None,
            has_periodic_backups: false,
            on_leave,
            runner: Runner::Local(new_body),
        };
        let host = start_host(&fenced.registry, settings)?;
        Ok(Self { host, turns })
    }

    /// Returns the other nodes that run the singleton `name`, or offer to run it.
    pub(crate) fn competitors(state: &State, name: &str) -> Vec<NodeId> {
        Hosts::read(state, name, &[Hosting::Singleton]).competitors(&state.id)
    }

    /// Returns a function that counts this candidate's failed calls of the lease store.
    pub(crate) fn store_errors(&self) -> impl Fn() -> u64 + Send + use<> {
        let host = self.host.clone();
        move || host.stats().register_errors
    }

    /// Waits until this node owns the singleton, and then runs `job`. Returns `None` if the node loses
    /// ownership before `job` completes.
    pub(crate) async fn take_turn<T>(
        &mut self,
        job: impl AsyncFnOnce(FencingToken) -> T,
    ) -> Result<Option<T>, Stopped> {
        let mut turn = self.turns.recv().await.ok_or(Stopped)?;
        let activation = &turn.activation;
        let Some(token) = activation.token else { return Ok(None) };

        // The block delays the call of `job` until the ownership has been checked.
        let mut running_job = pin!(async { job(token).await });
        let outcome = poll_fn(|cx| {
            let must_stop = pin!(&mut turn.stop_signal).poll(cx).is_ready();
            if must_stop || !activation.may_begin_request(clock::now()) {
                return Poll::Ready(None);
            }
            running_job.as_mut().poll(cx).map(Some)
        });
        Ok(outcome.await)
    }

    /// Withdraws this node as a candidate for the singleton. Returns once another node can take over without
    /// waiting for this node's lease to expire.
    pub(crate) async fn resign(self) {
        let host = self.host.clone();
        drop(self);
        host.ended().await;
    }
}

impl SingletonResult for FencingToken {}

impl Drop for FencedCandidate {
    fn drop(&mut self) {
        self.host.request_stop();
    }
}

impl Fenced {
    /// Runs the async closure `job` as a cluster singleton with a fencing token.
    ///
    /// Unlike [`Services::while_claimed`](crate::Services::while_claimed), this method uses the lease store,
    /// so the singleton runs on one node at a time even during a partition. The singleton receives a
    /// [`FencingToken`] with which to fence its writes.
    ///
    /// The singleton stays on its node until the node leaves, dies or loses its lease, and is then dropped at
    /// its next `await`. If the singleton's thread hangs for the duration of a lease, the singleton moves to
    /// another node. Errors, panics, joins, leaves and ineligible replicas are handled as in
    /// `Services::while_claimed`.
    ///
    /// A singleton of the same name that runs without the lease store is independent of this singleton, and
    /// is not excluded.
    ///
    /// The future is not `Send`. On plain tokio, await it in `main`, beside the server. If it is dropped there,
    /// the singleton moves only after its lease has expired.
    ///
    /// ```
    /// # use actix_memberlist_services::{MemoryLeaseStore, ServicesError, Services, FencingToken};
    /// # async fn forward_next_event(_: FencingToken) {}
    /// # async fn example(services: Services, lease_store: MemoryLeaseStore) -> Result<(), ServicesError> {
    /// let relay_outbox = async |token: FencingToken| {
    ///     loop {
    ///         forward_next_event(token).await;
    ///     }
    /// };
    /// services.fenced(lease_store).while_claimed("outbox", relay_outbox).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns a [`ServicesError`] if the name is invalid, the registry is full or the node stops. While the
    /// lease store is unavailable, the call waits and logs the reason.
    #[doc(alias = "singleton")]
    pub async fn while_claimed<T: SingletonResult>(
        &self,
        name: &str,
        job: impl AsyncFnMut(FencingToken) -> T,
    ) -> Result<T, ServicesError> {
        if System::is_registered() {
            return self.compete(name, job).await.map(|(result, _)| result);
        }

        // Without an actix system, the host runs in a `LocalSet`. The host ends with that set, so it must give up
        // its lease first.
        let run = async {
            let (result, candidate) = self.compete(name, job).await?;
            candidate.resign().await;
            Ok(result)
        };
        LocalSet::new().run_until(run).await
    }

    /// Runs `job` whenever this node owns the singleton, until `job` completes. Returns the job's result, and
    /// the candidate that still owns the singleton.
    async fn compete<T: SingletonResult>(
        &self,
        name: &str,
        mut job: impl AsyncFnMut(FencingToken) -> T,
    ) -> Result<(T, FencedCandidate), ServicesError> {
        let mut runs = SingletonRuns::new(&self.registry, name)?;
        let mut candidate = FencedCandidate::start(self, name, OnLeave::HandOver)?;

        loop {
            let run_job = async |token| {
                // Without the box, the layers around the future would multiply its size and overflow the stack.
                runs.run(async { Box::pin(job(token)).await }).await
            };
            match candidate.take_turn(run_job).await? {
                Some(Ok(result)) => return Ok((result, candidate)),
                // The job has failed. Another node can take over during the backoff.
                Some(Err(backoff)) => {
                    drop(candidate);
                    tokio::time::sleep(backoff).await;
                    candidate = FencedCandidate::start(self, name, OnLeave::HandOver)?;
                }
                // This node has lost the singleton, and waits for its next turn.
                None => {}
            }
        }
    }
}

/// Notifies the caller of `take_turn` that this node now owns the singleton. Completes after ownership has
/// ended and the caller has dropped the singleton's future.
async fn offer_turn(
    activation: Arc<Activation>,
    turns: mpsc::UnboundedSender<JobTurn>,
) -> Result<(), String> {
    let (stop_sender, stop_signal) = oneshot::channel();
    let (running_guard, job_dropped) = oneshot::channel();
    activation.is_created.store(true);

    // If the `FencedCandidate` has been dropped, it has already asked the host to stop.
    let _ =
        turns.send(JobTurn { activation: activation.clone(), stop_signal, _running_guard: running_guard });
    drop(turns);

    // No waker is needed, because the host wakes this task when it stops the activation.
    poll_fn(|_| if activation.key.stop_reason().is_some() { Poll::Ready(()) } else { Poll::Pending }).await;

    drop(stop_sender);
    let _ = job_dropped.await;
    Ok(())
}
