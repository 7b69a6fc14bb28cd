//! Standbys, which wait for a claimed name and take it over when the current claim ends.
//!
//! Each standby has a registry entry under the name, labelled with the KIND of the claim. The standby on the
//! most recently started node is first in line, so a rolling restart moves the claim once or twice instead of
//! once per node. If the first standby does not claim the name, the next standby does so after a short delay.
//!
//! The claim of an actor has the KIND of its messages. That of `while_claimed` or of a scheduled job has the KIND
//! `SINGLETON`. Each name and KIND has its own line. A standby leaves the line while its replica is
//! [outranked](crate::eligibility), or while the thread that would run the singleton is blocked.

use std::cmp::Reverse;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use actix::Recipient;
use actix_memberlist::internal::spawn;
use actix_memberlist::{Cluster, NodeId, PeerMessage, Stopped, View};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::handoff::Handoff;
use super::join_gate::JoinGate;
use super::node_jobs::NodeSingletons;
use crate::eligibility::{self, Standing};
use crate::registry::claims::ClaimKey;
use crate::registry::entry::{Entry, Record, Role, STANDBY, check_name};
use crate::registry::error::ServicesError;
use crate::registry::registration::Registration;
use crate::registry::state::State;
use crate::services::{ActorHooks, Services};

/// How long a new standby waits before it claims a free name. The delay lets nodes that start together
/// discover each other.
const SETTLING_TIME: Duration = Duration::from_millis(500);

/// How long a new standby waits for the entries of members that have just appeared. The limit keeps a member that never
/// sends them from blocking the name.
const ENTRIES_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a standby gets to claim a free name before the next standby in line may try.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a standby checks again while its node is leaving, has not joined, or lacks the entries of a member.
const JOIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long the thread of a singleton may take to respond before it counts as blocked.
pub(super) const CALLER_TIMEOUT: Duration = Duration::from_secs(1);

type ClaimResult = Result<Registration, ServicesError>;

impl Services {
    /// Makes an actor a cluster singleton: waits as a standby for `name`, and then [claims](Services::claim) the name.
    ///
    /// To run work on one node, prefer [`schedule`](Services::schedule) or
    /// [`while_claimed`](Services::while_claimed). Use `stand_by` for a singleton that receives messages from peers.
    /// Run this loop on every replica:
    ///
    /// ```
    /// # use {actix::Recipient, actix_memberlist::PeerMessage, actix_memberlist_services::Services};
    /// # async fn example<M: PeerMessage>(services: Services, room: Recipient<M>) {
    /// while let Ok(claim) = services.stand_by("room", room.clone()).await {
    ///     claim.ended().await;
    /// }
    /// # }
    /// ```
    ///
    /// The name goes to the same replicas as that of `while_claimed`. It is not claimed before the node has found its
    /// cluster, or while a better replica competes for the same name and message type. Dropping the future cancels the
    /// wait.
    ///
    /// While you await [`ended`](Registration::ended), the name also moves away: when this replica is starting, drained
    /// or shutting down and a better replica can take over, and when its node leaves its peers. The actor first
    /// refuses new messages, and handles those that its node has accepted. `ended` then returns
    /// [`Replaced`](crate::Ended::Replaced), and only then does the successor get the name. After 30 s, the name moves
    /// anyway, and the unfinished messages fail.
    ///
    /// A holder that does not await `ended`, or whose thread is blocked, keeps the name until its node leaves, because
    /// nothing would stop its work.
    ///
    /// Standbys do not let the newest connection of a device or user win. The
    /// [`gateway` example](https://github.com/actix-memberlist/actix-memberlist/blob/main/examples/gateway/devices.rs)
    /// has the recipe for that.
    ///
    /// # Errors
    /// Returns the errors of [`register`](Services::register). Temporary errors, such as
    /// [`ServicesError::Taken`], are retried.
    #[doc(alias = "standby", alias = "failover")]
    pub async fn stand_by<M: PeerMessage>(
        &self,
        name: &str,
        actor: impl Into<Recipient<M>>,
    ) -> Result<Registration, ServicesError> {
        let hooks = ActorHooks::new(&self.registry, name, actor.into())?;
        let key = (name.into(), M::KIND.into());
        let claim = self.wait_for_claim(key, hooks, Duration::ZERO).await?;

        Handoff::spawn(&self.registry, &claim)?;
        Ok(claim)
    }

    /// Returns the nodes that are waiting as standbys to claim `name`, in the order in which they would take
    /// over. A replica is not listed while it leaves the name to a better replica.
    pub fn standing_by(&self, name: &str) -> Vec<NodeId> {
        let Some(node) = self.registry.node.upgrade() else { return Vec::new() };
        let view = node.view();
        let state = self.registry.read();

        let mut line: Vec<_> = standbys(&state, name).collect();
        line.sort_by_key(|entry| rank(entry, &view));
        line.into_iter().map(|entry| entry.node.clone()).collect()
    }

    /// Sleeps for `delay`, and then waits as a standby until the name is claimed for this node. The wait runs
    /// on the node's own runtime, so the caller may use any executor.
    pub(super) async fn wait_for_claim(
        &self,
        key: ClaimKey,
        hooks: ActorHooks,
        delay: Duration,
    ) -> ClaimResult {
        let (responder, mut response) = oneshot::channel();
        let (probe_sender, mut probes) = mpsc::channel(1);
        let caller = Caller { probes: probe_sender };
        let standby = Standby { caller, hooks, key, services: self.clone() };
        standby.spawn(delay, responder)?;

        loop {
            tokio::select! {
                biased;
                response = &mut response => return response.unwrap_or(Err(Stopped.into())),
                // Dropping the probe shows the standby that this thread is not blocked.
                Some(probe) = probes.recv() => drop(probe),
            }
        }
    }
}

/// The task that waits for a claim. It may run on another thread than its [`Standby`].
struct Caller {
    /// The caller drops each probe that it receives.
    probes: mpsc::Sender<oneshot::Sender<()>>,
}

impl Caller {
    /// Waits until the caller's task has been polled, or has ended.
    async fn responds(&self) {
        let (probe, probe_dropped) = oneshot::channel();
        if self.probes.send(probe).await.is_ok() {
            let _ = probe_dropped.await;
        }
    }
}

/// Waits in line for one name on the node's thread, and claims the name for its caller.
struct Standby {
    caller: Caller,
    hooks: ActorHooks,
    key: ClaimKey,
    services: Services,
}

impl Standby {
    /// Starts waiting after `delay`, and sends the claim to `responder`. The wait ends early if `responder` is closed.
    fn spawn(self, delay: Duration, mut responder: oneshot::Sender<ClaimResult>) -> Result<(), Stopped> {
        let node = self.services.registry.node.upgrade().ok_or(Stopped)?;
        spawn(&node, async move {
            let delayed_claim = async {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                self.claim_in_turn().await
            };
            let claim = tokio::select! {
                biased;
                () = responder.closed() => return,
                claim = delayed_claim => claim,
            };

            // If the caller has given up, the claim is dropped here, which ends it.
            let _ = responder.send(claim);
        })?;
        Ok(())
    }

    /// Waits in line until it is this standby's turn, and then claims the name.
    ///
    /// The standby leaves the line while its node may not claim, its replica is outranked, or its caller is blocked.
    /// It then enters the line like a new standby, so its timer starts again.
    async fn claim_in_turn(self) -> ClaimResult {
        let registry = &self.services.registry;
        let (name, _) = &self.key;
        check_name(name).map_err(|reason| ServicesError::text(name, reason))?;

        // Setting this registration to `None` leaves the line, so that the next standby does not wait for this node.
        let mut place_in_line = None;
        let mut gate = JoinGate::default();
        let notifier = registry.write().claim_notifier(&self.key);

        let is_alone = registry.read().table.member_count() <= 1;
        // Until the peers know of this standby, one of them may assume that it is first in line.
        let mut timer = TurnTimer::new(if is_alone { Duration::ZERO } else { SETTLING_TIME });
        let mut standing_changes = eligibility::changes(registry);

        loop {
            // Listen before the checks, so that no change is missed.
            let mut line_changed = pin!(notifier.notified());
            line_changed.as_mut().enable();
            if !(self.hooks.is_connected)() {
                return Err(ServicesError::ActorStopped);
            }

            if !self.may_node_claim(&mut gate)? {
                place_in_line = None;
                sleep(JOIN_CHECK_INTERVAL).await;
                // The registry learns of a join slightly later than the node.
                timer = TurnTimer::new(SETTLING_TIME);
                continue;
            }
            if self.is_outranked() {
                place_in_line = None;
                let _ = standing_changes.changed().await;
                timer = TurnTimer::new(SETTLING_TIME);
                continue;
            }

            let place = match &place_in_line {
                Some(place) => place,
                None => &*place_in_line.insert(self.enter_line()?),
            };
            let position = self.position_in_line(&place.entry())?;
            // Replicas that start together can complete their registries before they meet the holder.
            if position.is_some() && timer.is_new() && registry.read().table.may_lack_entries() {
                timer.restart_turns();
                sleep(JOIN_CHECK_INTERVAL).await;
                continue;
            }
            let turn_begins = timer.turn_begins(position);

            let has_turn = turn_begins.is_some_and(|time| time <= Instant::now());
            if has_turn {
                if self.is_caller_blocked().await {
                    place_in_line = None;
                    tracing::warn!(name = &**name, "not taking over a job because its thread is blocked");
                    self.caller.responds().await;
                    timer = TurnTimer::new(SETTLING_TIME);
                    continue;
                }
                if let Some(claim) = self.try_claim()? {
                    return Ok(claim);
                }
            }

            wait_for_next_check(line_changed, &mut standing_changes, turn_begins).await;
        }
    }

    /// Returns whether the node has joined the cluster, and is not leaving.
    fn may_node_claim(&self, gate: &mut JoinGate) -> Result<bool, Stopped> {
        let registry = &self.services.registry;
        let node = registry.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)?;
        if NodeSingletons::of(registry).is_leaving(&node) {
            return Ok(false);
        }

        let (name, _) = &self.key;
        Ok(gate.is_open(&node, name))
    }

    /// Returns whether this replica is ineligible for work, and a competitor is in a better state.
    fn is_outranked(&self) -> bool {
        let (name, kind) = &self.key;
        eligibility::standing(&self.services.registry, |state| competitors(state, name, kind))
            == Standing::Outranked
    }

    /// Publishes the registry entry of this standby. The entry has no message handler.
    fn enter_line(&self) -> Result<Registration, ServicesError> {
        let (name, kind) = self.key.clone();
        let record = Record { name, kind: STANDBY.into(), label: Some(kind), role: Role::Hub };
        let is_connected = self.hooks.is_connected.clone();
        Registration::register_shared(&self.services.registry, record, is_connected, None, |_, _| Ok(None))
    }

    /// Returns the number of standbys that are ahead of `local_entry`, which is the entry of this standby.
    /// Returns `None` while the name is claimed.
    fn position_in_line(&self, local_entry: &Entry) -> Result<Option<u32>, Stopped> {
        let registry = &self.services.registry;
        let node = registry.node.upgrade().ok_or(Stopped)?;
        let view = node.view();
        let state = registry.read();
        if state.is_closed {
            return Err(Stopped);
        }
        if state.holder(&self.key).is_some() {
            return Ok(None);
        }

        let (name, kind) = &self.key;
        let position = standbys(&state, name)
            .filter(|entry| entry.record.label.as_ref() == Some(kind))
            .filter(|entry| rank(entry, &view) < rank(local_entry, &view))
            .count();
        Ok(Some(position as u32))
    }

    async fn is_caller_blocked(&self) -> bool {
        timeout(CALLER_TIMEOUT, self.caller.responds()).await.is_err()
    }

    /// Claims the name. Returns `None` after a temporary error.
    fn try_claim(&self) -> Result<Option<Registration>, ServicesError> {
        let claim = Registration::claim(
            &self.services.registry,
            self.key.clone(),
            self.hooks.is_connected.clone(),
            self.services.needs_majority,
            self.hooks.serve.clone(),
        );
        match claim {
            Ok(registration) => Ok(Some(registration)),
            Err(ServicesError::Taken(_) | ServicesError::NotReady | ServicesError::NoMajority) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Computes when a standby may try to claim a free name.
struct TurnTimer {
    /// The time before which the standby never claims the name.
    settles_at: Instant,
    /// When the turn of the first standby in line began, or will begin. `None` while the name is claimed.
    first_turn: Option<Instant>,
}

impl TurnTimer {
    fn new(settling_time: Duration) -> Self {
        Self { settles_at: Instant::now() + settling_time, first_turn: None }
    }

    /// Returns whether the standby has entered the line so recently that it waits for missing entries.
    fn is_new(&self) -> bool {
        Instant::now() < self.settles_at + ENTRIES_TIMEOUT
    }

    fn restart_turns(&mut self) {
        self.first_turn = None;
    }

    /// Returns when the turn of the standby at `position` begins. Both are `None` while the name is claimed.
    fn turn_begins(&mut self, position: Option<u32>) -> Option<Instant> {
        let Some(position) = position else {
            self.restart_turns();
            return None;
        };

        let first_turn = *self.first_turn.get_or_insert_with(|| self.settles_at.max(Instant::now()));
        Some(first_turn + TURN_TIMEOUT * position)
    }
}

/// Waits until the line or this replica's standing changes, or until the standby's turn begins.
async fn wait_for_next_check(
    line_changed: impl Future<Output = ()>,
    standing_changes: &mut watch::Receiver<()>,
    turn_begins: Option<Instant>,
) {
    // Also check periodically, to detect a stopped actor or a lost notification.
    let periodic_check = Instant::now() + TURN_TIMEOUT;
    let next_check = match turn_begins {
        Some(time) if time > Instant::now() => time.min(periodic_check),
        _ => periodic_check,
    };

    tokio::select! {
        biased;
        () = line_changed => {}
        _ = standing_changes.changed() => {}
        () = sleep_until(next_check) => {}
    }
}

/// Returns the other nodes that have claimed a name and KIND, or wait to claim them.
pub(crate) fn competitors(state: &State, name: &str, kind: &str) -> Vec<NodeId> {
    let waiting = standbys(state, name).filter(|entry| entry.label() == kind);
    let holder = state.table.claim(name, kind);
    let nodes = waiting.chain(holder).map(|entry| &entry.node);
    nodes.filter(|node| **node != state.id).cloned().collect()
}

/// Returns the entries of the standbys for a name.
fn standbys<'s>(state: &'s State, name: &str) -> impl Iterator<Item = &'s Arc<Entry>> {
    state.table.of_name(name).filter(|entry| entry.kind() == STANDBY)
}

/// The sort key of a standby. The fields are compared in order, and the lowest rank is first in line.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'e> {
    /// The most recently started node comes first, and a node whose start is unknown comes last.
    node_started: Reverse<Option<SystemTime>>,
    node: &'e NodeId,
    registration_number: u64,
}

fn rank<'e>(entry: &'e Entry, view: &View) -> Rank<'e> {
    let node_started = view.get(entry.node.name()).and_then(|member| member.started());
    Rank { node_started: Reverse(node_started), node: &entry.node, registration_number: entry.number }
}
