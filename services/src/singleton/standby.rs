//! Standbys, which wait for a claimed name and take it over when the current claim ends.
//!
//! Each standby has a registry entry under the name, labelled with the KIND of the claim. The standby on the
//! most recently started node is first in line, so a rolling restart moves the claim once or twice instead of
//! once per node. If the first standby does not claim the name, the next standby does so after a short delay.
//! The standby of `while_claimed` or of a scheduled job leaves the line while its replica is
//! [outranked](crate::eligibility), or while the thread that would run that work is blocked.

use std::cmp::Reverse;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::{Cluster, NodeId, PeerMessage, Stopped, View};
use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::join_gate::JoinGate;
use super::node_jobs::NodeJobs;
use crate::eligibility::{self, Standing};
use crate::registry::claims::ClaimKey;
use crate::registry::entry::{Entry, JOB, Record, Role, STANDBY, check_name};
use crate::registry::error::ServicesError;
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;
use crate::registry::state::{IsConnected, ServeClaim, State};
use crate::services::{Services, handler};

/// How long a new standby waits before it claims a free name. The delay lets nodes that start together
/// discover each other.
const SETTLING_TIME: Duration = Duration::from_millis(500);

/// How long a standby gets to claim a free name before the next standby in line may try.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);

const JOIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long the thread of a singleton or job may take to respond before its standby leaves the line.
const CALLER_TIMEOUT: Duration = Duration::from_secs(1);

/// The task that waits for a claim. The standby itself runs on the node's thread.
struct Caller(mpsc::Sender<oneshot::Sender<()>>);

impl Caller {
    /// Waits until the caller's task has been polled, or has ended.
    async fn responds(&self) {
        let (reply, response) = oneshot::channel();
        if self.0.send(reply).await.is_ok() {
            let _ = response.await;
        }
    }
}

impl Services {
    /// Waits as a standby for `name`, and then [claims](Services::claim) the name. The wait ends when the
    /// name is free and no other standby is ahead of this actor.
    ///
    /// To run work on one node, prefer [`schedule`](Services::schedule) or
    /// [`while_claimed`](Services::while_claimed). Use `stand_by` for a cluster singleton that receives
    /// messages from peers. Run one standby actor on each node.
    ///
    /// All nodes can list the standbys with [`standing_by`](Services::standing_by). Dropping the future
    /// cancels the wait.
    ///
    /// To replace the current holder, as when a new login ends a user's previous session,
    /// [`find`](Services::find) the holder and ask it to stop. Then call this method with the new actor.
    ///
    /// # Errors
    /// Returns the errors of [`register`](Services::register). Temporary errors, such as
    /// [`ServicesError::Taken`], are retried.
    #[doc(alias = "standby", alias = "failover")]
    pub async fn stand_by<M: PeerMessage>(
        &self,
        name: &str,
        to: impl Into<Recipient<M>>,
    ) -> Result<Registration, ServicesError> {
        let (is_connected, serve) = handler(&self.inner, name, to.into())?;
        self.wait_for((name.into(), M::KIND.into()), is_connected, serve, Duration::ZERO).await
    }

    /// Returns the nodes that are waiting as standbys to claim `name`, in the order in which they would take
    /// over.
    pub fn standing_by(&self, name: &str) -> Vec<NodeId> {
        let Some(node) = self.inner.node.upgrade() else { return Vec::new() };
        let (view, state) = (node.view(), self.inner.read());
        let mut all: Vec<_> = waiting(&state, name).collect();
        all.sort_by_key(|entry| turn(entry, &view));
        all.into_iter().map(|entry| entry.node.clone()).collect()
    }

    /// Sleeps for `delay`, and then waits as a standby until the name is claimed for this node. The wait runs
    /// on the node's own runtime, so the caller may use any executor.
    pub(crate) async fn wait_for(
        &self,
        key: ClaimKey,
        is_connected: Arc<IsConnected>,
        serve: Arc<ServeClaim>,
        delay: Duration,
    ) -> Result<Registration, ServicesError> {
        let ((mut reply, mut claimed), (probe, mut probes)) = (oneshot::channel(), mpsc::channel(1));
        let services = self.clone();
        self.inner.node.upgrade().ok_or(Stopped)?.spawn(async move {
            let claim = async {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                services.claim_in_turn(key, is_connected, serve, Caller(probe)).await
            };
            let claim = tokio::select! {
                biased;
                () = reply.closed() => return,
                claim = claim => claim,
            };
            // If the caller has given up, the claim is dropped here, which ends it.
            let _ = reply.send(claim);
        })?;
        loop {
            tokio::select! {
                biased;
                claim = &mut claimed => return claim.unwrap_or(Err(Stopped.into())),
                Some(reply) = probes.recv() => drop(reply),
            }
        }
    }

    async fn claim_in_turn(
        &self,
        key: ClaimKey,
        is_connected: Arc<IsConnected>,
        serve: Arc<ServeClaim>,
        caller: Caller,
    ) -> Result<Registration, ServicesError> {
        let Self { inner, needs_majority } = self;
        check_name(&key.0).map_err(|why| ServicesError::text(&key.0, why))?;
        let record =
            Record { name: key.0.clone(), kind: STANDBY.into(), label: Some(key.1.clone()), role: Role::Hub };
        let enter =
            || Registration::enter(inner, record.clone(), is_connected.clone(), None, |_, _| Ok(None));
        let (mut place, mut gate) = (None, JoinGate::default());
        let notifier = inner.write().claim_notifier(&key);
        let alone = inner.read().registry.members() <= 1;
        // Until the peers know of this standby, one of them may assume that it is first in line.
        let mut settles = Instant::now() + if alone { Duration::ZERO } else { SETTLING_TIME };
        let mut free_since = None;
        let mut standing_changes = (*key.1 == *JOB).then(|| eligibility::changes(inner));
        loop {
            let mut changed = pin!(notifier.notified());
            changed.as_mut().enable();
            if !is_connected() {
                return Err(ServicesError::ActorStopped);
            }
            let may_claim = |node: Cluster| {
                !NodeJobs::of(inner).is_leaving(&node) && (*key.1 != *JOB || gate.is_open(&node, &key.0))
            };
            if !inner.node.upgrade().filter(Cluster::is_running).map(may_claim).ok_or(Stopped)? {
                // Leave the queue, because otherwise the next standby would wait for this node.
                place = None;
                sleep(JOIN_CHECK_INTERVAL).await;
                // The registry learns of a join slightly later than the node.
                (settles, free_since) = (Instant::now() + SETTLING_TIME, None);
                continue;
            }
            if let Some(changes) = &mut standing_changes
                && eligibility::standing(inner, |state| competitors(state, &key.0)) == Standing::Outranked
            {
                place = None;
                let _ = changes.changed().await;
                (settles, free_since) = (Instant::now() + SETTLING_TIME, None);
                continue;
            }
            let own = place.take().map_or_else(enter, Ok)?;
            let turn = position_in_line(inner, &key, &place.insert(own).entry())?;
            free_since = turn.map(|_| free_since.unwrap_or_else(|| settles.max(Instant::now())));
            let due = free_since.zip(turn).map(|(since, turn)| since + TURN_TIMEOUT * turn);
            if due.is_some_and(|due| due <= Instant::now()) {
                if *key.1 == *JOB && timeout(CALLER_TIMEOUT, caller.responds()).await.is_err() {
                    place = None;
                    tracing::warn!(name = &*key.0, "not taking over a job because its thread is blocked");
                    caller.responds().await;
                    (settles, free_since) = (Instant::now() + SETTLING_TIME, None);
                    continue;
                }
                match Registration::claim(
                    inner,
                    key.clone(),
                    is_connected.clone(),
                    *needs_majority,
                    serve.clone(),
                ) {
                    Err(ServicesError::Taken(_) | ServicesError::NotReady | ServicesError::NoMajority) => {}
                    claimed => return claimed,
                }
            }
            // Also check periodically, to detect a stopped actor or a lost notification.
            let next_check = Instant::now() + TURN_TIMEOUT;
            let next = due.filter(|due| *due > Instant::now()).map_or(next_check, |due| due.min(next_check));
            tokio::select! {
                biased;
                () = changed => {}
                Some(_) = OptionFuture::from(standing_changes.as_mut().map(watch::Receiver::changed)) => {}
                () = sleep_until(next) => {}
            }
        }
    }
}

/// Returns the number of standbys that are ahead of `own` in the line for the name in `key`. Returns `None`
/// while the name is claimed.
fn position_in_line(inner: &Inner, key: &ClaimKey, own: &Entry) -> Result<Option<u32>, Stopped> {
    let node = inner.node.upgrade().ok_or(Stopped)?;
    let (view, state) = (node.view(), inner.read());
    if state.closed {
        return Err(Stopped);
    }
    let before = |entry: &&Arc<Entry>| {
        entry.record.label.as_ref() == Some(&key.1) && turn(entry, &view) < turn(own, &view)
    };
    let first = waiting(&state, &key.0).filter(before).count();
    Ok(state.holder(key).is_none().then_some(first as u32))
}

/// Returns the other nodes that run the singleton or job `name`, or wait to run it.
pub(crate) fn competitors(state: &State, name: &str) -> Vec<NodeId> {
    let standbys = waiting(state, name).filter(|entry| entry.label() == JOB);
    let nodes = standbys.chain(state.registry.claim(name, JOB)).map(|entry| &entry.node);
    nodes.filter(|node| **node != state.id).cloned().collect()
}

/// Returns the entries of the standbys for a name.
fn waiting<'s>(state: &'s State, name: &str) -> impl Iterator<Item = &'s Arc<Entry>> {
    state.registry.of_name(name).filter(|entry| entry.kind() == STANDBY)
}

/// Returns the sort key of a standby. The lowest key is first in line.
fn turn<'e>(entry: &'e Entry, view: &View) -> (Reverse<Option<std::time::SystemTime>>, &'e NodeId, u64) {
    let started = view.get(entry.node.name()).and_then(|member| member.started());
    (Reverse(started), &entry.node, entry.number)
}
