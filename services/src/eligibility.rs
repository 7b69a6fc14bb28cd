//! The one rule that decides which replicas get keys, scheduled jobs and singletons.
//!
//! Eligible replicas always compete for work. An ineligible replica competes only while no competitor has a
//! better [`Eligibility`], so a first start, a single replica and a stop of all replicas still work. The order
//! is strict, which keeps two ineligible replicas from giving way to each other forever.
//!
//! An ineligible node publishes its reason in one registry entry, called its mark. The mark precedes the
//! node's offers in the registry, so no peer sees an offer without it. Versions up to 0.1.3 ignore marks and
//! publish none, so they count as eligible. They compute the same owners, because a replica that gives way
//! withdraws its offer.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use actix_memberlist::internal::{self, Eligibility, LogLimiter, lock, now};
use actix_memberlist::{Cluster, NodeId};
use tokio::sync::watch;

use crate::registry::entry::{Ended, INELIGIBLE, Record, Role};
use crate::registry::error::ServicesError;
use crate::registry::extension::Extension;
use crate::registry::inner::Inner;
use crate::registry::registration::Registration;
use crate::registry::state::State;

pub(crate) const LABELS: [(Eligibility, &str); 4] = [
    (Eligibility::Drained, "drained"),
    (Eligibility::Stopping, "stopping"),
    (Eligibility::Starting, "starting"),
    (Eligibility::Joining, "joining"),
];

/// How this replica compares with the peers that compete for the same work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Eligible,
    /// This replica is ineligible, but better than all of its competitors.
    Best,
    /// This replica is ineligible, and its best competitor is ineligible for the same reason.
    Tied,
    /// A competitor is better than this replica.
    Outranked,
}

#[derive(Default)]
struct Mark {
    eligibility: Eligibility,
    /// The registration number of the mark, or `None` while this node is eligible.
    number: Option<u64>,
}

/// A condition under which a replica counts as starting, although its node regards it as eligible.
pub(crate) type StartupHold = dyn Fn() -> bool + Send + Sync;

pub(crate) struct NodeEligibility {
    holds: Mutex<Vec<Weak<StartupHold>>>,
    mark: Mutex<Mark>,
    /// Signalled when the mark changes, and on each tick while this node is ineligible.
    recheck: watch::Sender<()>,
    warnings: LogLimiter,
}

impl Default for NodeEligibility {
    fn default() -> Self {
        let warnings = LogLimiter::new(1, Duration::from_secs(60));
        Self { holds: Mutex::default(), mark: Mutex::default(), recheck: watch::Sender::default(), warnings }
    }
}

impl NodeEligibility {
    fn current(&self, node: &Cluster) -> Eligibility {
        let eligibility = internal::eligibility(node);
        if self.is_held() { eligibility.max(Eligibility::Starting) } else { eligibility }
    }

    fn is_held(&self) -> bool {
        lock(&self.holds).iter().filter_map(Weak::upgrade).any(|holds| holds())
    }
}

impl Extension for NodeEligibility {
    fn is_eligible(&self, node: &Cluster) -> bool {
        internal::peek_eligibility(node) == Eligibility::Eligible && !self.is_held()
    }

    fn on_tick(&self, node: &Cluster) {
        if !self.recheck.is_closed()
            && (lock(&self.mark).number.is_some() || self.current(node) != Eligibility::Eligible)
        {
            self.recheck.send_replace(());
        }
    }
}

/// Applies `hold` until it is dropped. The node's eligibility disregards the readiness checks that wait for work, so
/// such a check needs a hold for a failure that no work can cure.
pub(crate) fn add_hold(inner: &Inner, hold: &Arc<StartupHold>) {
    let mut holds = lock(&inner.extensions.get::<NodeEligibility>().holds);
    holds.retain(|hold| hold.strong_count() > 0);
    holds.push(Arc::downgrade(hold));
}

pub(crate) fn is_eligible(inner: &Inner) -> bool {
    let this = inner.extensions.get::<NodeEligibility>();
    inner.node.upgrade().is_some_and(|node| this.current(&node) == Eligibility::Eligible)
}

/// Returns a receiver that signals when [`standing`] may have changed.
pub(crate) fn changes(inner: &Inner) -> watch::Receiver<()> {
    inner.extensions.get::<NodeEligibility>().recheck.subscribe()
}

/// Returns the eligibility that a node has published.
pub(crate) fn of(state: &State, node: &NodeId) -> Eligibility {
    let marks =
        state.registry.of_name(INELIGIBLE).filter(|mark| mark.node == *node && mark.kind() == INELIGIBLE);
    let read = |label: &str| {
        LABELS.iter().find(|known| known.1 == label).map_or(Eligibility::Starting, |known| known.0)
    };
    marks.map(|mark| read(mark.label())).max().unwrap_or_default()
}

/// Returns the nodes that have published a mark. A node can appear twice.
pub(crate) fn ineligible_nodes(state: &State) -> impl Iterator<Item = &NodeId> {
    state.registry.of_name(INELIGIBLE).filter(|mark| mark.kind() == INELIGIBLE).map(|mark| &mark.node)
}

/// Compares this replica with its `competitors`, which must not include this node. The caller must not hold
/// the registry's lock.
pub(crate) fn standing(inner: &Arc<Inner>, competitors: impl FnOnce(&State) -> Vec<NodeId>) -> Standing {
    let own = update_mark(inner);
    if own == Eligibility::Eligible {
        return Standing::Eligible;
    }
    let state = inner.read();
    match competitors(&state).iter().map(|node| of(&state, node)).min() {
        Some(best) if best < own => Standing::Outranked,
        Some(best) if best == own => Standing::Tied,
        _ => Standing::Best,
    }
}

/// Waits until one of the `competitors` is better than this replica. The future needs no timer.
pub(crate) async fn outranked(inner: &Arc<Inner>, competitors: impl Fn(&State) -> Vec<NodeId>) {
    let mut changes = changes(inner);
    while standing(inner, &competitors) != Standing::Outranked {
        let _ = changes.changed().await;
    }
}

/// Publishes this node's current eligibility. Returns the published value even if it is outdated, because all
/// nodes must compare the same values.
fn update_mark(inner: &Arc<Inner>) -> Eligibility {
    let this = inner.extensions.get::<NodeEligibility>();
    let mut mark = lock(&this.mark);
    let Some(node) = inner.node.upgrade() else { return mark.eligibility };
    let eligibility = this.current(&node);
    if eligibility == mark.eligibility {
        return eligibility;
    }
    let (view, reason) =
        (node.view(), LABELS.iter().find(|known| known.0 == eligibility).map(|known| known.1));
    let node = view.local().name();
    match reason.map(|reason| publish(inner, reason)).transpose() {
        Ok(number) => {
            // The old mark ends last, so that the node never looks eligible in between.
            let old = std::mem::replace(&mut *mark, Mark { eligibility, number });
            old.number.into_iter().for_each(|number| inner.end(number, Ended::Stopped));
            this.recheck.send_replace(());
            match reason {
                Some(reason) => {
                    tracing::info!(node, reason, "this replica leaves keys and jobs to its peers")
                }
                None => tracing::info!(node, "this replica now takes keys and jobs"),
            }
        }
        Err(ServicesError::Stopped(_)) => {}
        Err(error) => {
            if this.warnings.allow("mark", now()).is_some() {
                tracing::warn!(node, reason, %error, "cannot notify peers that this replica should get no work");
            }
        }
    }
    mark.eligibility
}

fn publish(inner: &Arc<Inner>, reason: &str) -> Result<u64, ServicesError> {
    let record = Record {
        name: INELIGIBLE.into(),
        kind: INELIGIBLE.into(),
        label: Some(reason.into()),
        role: Role::Hub,
    };
    let registration = Registration::enter(inner, record, Arc::new(|| true), None, |_, _| Ok(None))?;
    let number = registration.number();
    // The registry must not own a registration, which would keep the registry alive.
    registration.detach();
    Ok(number)
}
