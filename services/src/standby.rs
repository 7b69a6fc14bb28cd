//! Standing by for a name: all nodes know who waits for it, and one of those takes over when its
//! holder is gone.
//!
//! Each one that waits has an entry under the name, with the KIND of the claim as its label. The
//! first in line is the one whose node was started last: so a rolling restart moves the claim once
//! or twice, and not with each node. If the first does not claim the name, the next one does so a
//! little later.

use std::cmp::Reverse;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::{Cluster, NodeId, PeerMessage, Stopped, View};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use crate::claims::ClaimKey;
use crate::entry::{Entry, Record, Role, WAITS, check_name};
use crate::error::RegisterError;
use crate::inner::Inner;
use crate::job::JOB;
use crate::join_gate::JoinGate;
use crate::registration::Registration;
use crate::services::{Services, handler};
use crate::state::{IsConnected, ServeClaim, State};

/// How long a new waiter lets pass before it claims a free name: nodes that are started together
/// learn of each other in that time.
const SETTLING: Duration = Duration::from_millis(500);

/// How long each one in line has to claim a free name before it is the next one's turn.
const PATIENCE: Duration = Duration::from_secs(2);

const JOIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Services {
    /// Waits until the name is free and it is this actor's turn, and claims it then: see
    /// [`claim`](Services::claim). All nodes know who [stands by](Services::standing_by). Dropping
    /// the future ends the wait.
    ///
    /// # Errors
    /// [`RegisterError`], except for those that pass by themselves.
    pub async fn stand_by<M: PeerMessage>(
        &self,
        name: &str,
        to: impl Into<Recipient<M>>,
    ) -> Result<Registration, RegisterError> {
        let (is_connected, serve) = handler(&self.inner, name, to.into())?;
        self.wait_for((name.into(), M::KIND.into()), is_connected, serve, Duration::ZERO).await
    }

    /// The nodes that stand by for a name. The first one is the next to get it.
    pub fn standing_by(&self, name: &str) -> Vec<NodeId> {
        let Some(node) = self.inner.node.upgrade() else { return Vec::new() };
        let (view, state) = (node.view(), self.inner.read());
        let mut all: Vec<_> = waiting(&state, name).collect();
        all.sort_by_key(|entry| turn(entry, &view));
        all.into_iter().map(|entry| entry.node.clone()).collect()
    }

    /// Waits for a claim in a task of the node, so that any executor of the application will do. The node
    /// begins to stand by after `delay`.
    pub(crate) async fn wait_for(
        &self,
        key: ClaimKey,
        is_connected: Arc<IsConnected>,
        serve: Arc<ServeClaim>,
        delay: Duration,
    ) -> Result<Registration, RegisterError> {
        let (mut reply, claimed) = oneshot::channel();
        let services = self.clone();
        self.inner.node.upgrade().ok_or(Stopped)?.spawn(async move {
            let claim = async {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                services.claim_in_turn(key, is_connected, serve).await
            };
            let claim = tokio::select! {
                biased;
                () = reply.closed() => return,
                claim = claim => claim,
            };
            // If the caller has given up, the claim is dropped here, which ends it.
            let _ = reply.send(claim);
        })?;
        claimed.await.unwrap_or(Err(Stopped.into()))
    }

    async fn claim_in_turn(
        &self,
        key: ClaimKey,
        is_connected: Arc<IsConnected>,
        serve: Arc<ServeClaim>,
    ) -> Result<Registration, RegisterError> {
        let Self { inner, needs_majority } = self;
        check_name(&key.0).map_err(|why| RegisterError::text(&key.0, why))?;
        let record =
            Record { name: key.0.clone(), kind: WAITS.into(), label: Some(key.1.clone()), role: Role::Hub };
        let enter =
            || Registration::enter(inner, record.clone(), is_connected.clone(), None, |_, _| Ok(None));
        let (mut place, mut gate) = (None, JoinGate::default());
        let news = inner.write().claim_news(&key);
        let alone = inner.read().registry.members() <= 1;
        // Until the peers know that this node waits, one of them may take itself for the first in line.
        let mut settles = Instant::now() + if alone { Duration::ZERO } else { SETTLING };
        let mut free_since = None;
        loop {
            let mut changed = pin!(news.notified());
            changed.as_mut().enable();
            if !is_connected() {
                return Err(RegisterError::ActorStopped);
            }
            let may_claim = |node: Cluster| {
                !inner.jobs.is_leaving(&node) && (*key.1 != *JOB || gate.is_open(&node, &key.0))
            };
            if !inner.node.upgrade().filter(Cluster::is_running).map(may_claim).ok_or(Stopped)? {
                // Otherwise the next node in line would wait for this one.
                place = None;
                sleep(JOIN_CHECK_INTERVAL).await;
                // The registry learns of a join a moment after the node does.
                (settles, free_since) = (Instant::now() + SETTLING, None);
                continue;
            }
            let own = place.take().map_or_else(enter, Ok)?;
            let turn = own_turn(inner, &key, &place.insert(own).entry())?;
            free_since = turn.map(|_| free_since.unwrap_or_else(|| settles.max(Instant::now())));
            let due = free_since.zip(turn).map(|(since, turn)| since + PATIENCE * turn);
            if due.is_some_and(|due| due <= Instant::now()) {
                match Registration::claim(
                    inner,
                    key.clone(),
                    is_connected.clone(),
                    *needs_majority,
                    serve.clone(),
                ) {
                    Err(RegisterError::Taken(_) | RegisterError::NotReady | RegisterError::NoMajority) => {}
                    claimed => return claimed,
                }
            }
            // A check without a notification finds actors that have stopped, and notifications that
            // were lost.
            let look = Instant::now() + PATIENCE;
            let next = due.filter(|due| *due > Instant::now()).map_or(look, |due| due.min(look));
            tokio::select! {
                () = changed => {}
                () = sleep_until(next) => {}
            }
        }
    }
}

/// How many others are to claim the name before this one. `None` while the name is taken.
fn own_turn(inner: &Inner, key: &ClaimKey, own: &Entry) -> Result<Option<u32>, Stopped> {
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

/// The entries of those that stand by for a name.
fn waiting<'s>(state: &'s State, name: &str) -> impl Iterator<Item = &'s Arc<Entry>> {
    state.registry.of_name(name).iter().filter(|entry| entry.kind() == WAITS)
}

/// The sort key of an entry among those that stand by: the lowest is the first in line.
fn turn<'e>(entry: &'e Entry, view: &View) -> (Reverse<Option<std::time::SystemTime>>, &'e NodeId, u64) {
    let started = view.get(entry.node.name()).and_then(|member| member.started());
    (Reverse(started), &entry.node, entry.number)
}
