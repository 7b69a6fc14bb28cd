//! The one rule that decides which replicas get keys, scheduled jobs and singletons.
//!
//! Eligible replicas always compete for work. An ineligible replica competes only while no competitor has a
//! better [`Eligibility`], so a first start, a single replica and a stop of all replicas still work. The order
//! is strict, which keeps two ineligible replicas from giving way to each other forever.
//!
//! An ineligible node publishes its reason in one registry entry, called its mark. The mark precedes the
//! node's offers in the registry, so no peer sees an offer without it. A replica that gives way withdraws its offer.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use actix_memberlist::internal::{self, Eligibility, LogLimiter, lock, now};
use actix_memberlist::{Cluster, NodeId};
use tokio::sync::watch;

use crate::registry::entry::{Ended, Entry, INELIGIBLE, Record, Role};
use crate::registry::error::ServicesError;
use crate::registry::extension::Extension;
use crate::registry::registration::Registration;
use crate::registry::shared::Registry;
use crate::registry::state::State;

/// The label of a mark, for each reason why a node can be ineligible.
pub(crate) const LABELS: [(Eligibility, &str); 4] = [
    (Eligibility::Drained, "drained"),
    (Eligibility::Stopping, "stopping"),
    (Eligibility::Starting, "starting"),
    (Eligibility::Joining, "joining"),
];

/// The minimum time between two warnings that the mark cannot be published.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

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

/// The eligibility that this node has published.
#[derive(Default)]
struct Mark {
    eligibility: Eligibility,
    /// The registration number of the mark, or `None` while this node is eligible.
    number: Option<u64>,
}

/// A condition under which a replica counts as starting, although its node regards it as eligible.
pub(crate) type StartupHold = dyn Fn() -> bool + Send + Sync;

/// The state that this module keeps for each node.
pub(crate) struct NodeEligibility {
    holds: Mutex<Vec<Weak<StartupHold>>>,
    mark: Mutex<Mark>,
    /// Signalled when the mark changes, and on each tick while this node is ineligible.
    recheck: watch::Sender<()>,
    warnings: LogLimiter,
}

impl Default for NodeEligibility {
    fn default() -> Self {
        Self {
            holds: Mutex::default(),
            mark: Mutex::default(),
            recheck: watch::Sender::default(),
            warnings: LogLimiter::new(1, WARNING_INTERVAL),
        }
    }
}

impl NodeEligibility {
    /// Returns the node's eligibility, or `Starting` if a hold applies and that is worse.
    fn current(&self, node: &Cluster) -> Eligibility {
        let eligibility = internal::eligibility(node);
        if self.is_held() { eligibility.max(Eligibility::Starting) } else { eligibility }
    }

    fn is_held(&self) -> bool {
        lock(&self.holds).iter().filter_map(Weak::upgrade).any(|hold_applies| hold_applies())
    }
}

impl Extension for NodeEligibility {
    fn is_eligible(&self, node: &Cluster) -> bool {
        internal::peek_eligibility(node) == Eligibility::Eligible && !self.is_held()
    }

    fn on_tick(&self, node: &Cluster) {
        let has_waiters = !self.recheck.is_closed();
        if !has_waiters {
            return;
        }

        let has_mark = lock(&self.mark).number.is_some();
        if has_mark || self.current(node) != Eligibility::Eligible {
            self.recheck.send_replace(());
        }
    }
}

/// Makes this replica count as starting whenever `hold` returns `true`, until `hold` is dropped.
///
/// The node's eligibility disregards the readiness checks that pass only once the replica gets work. If such a
/// check can also fail for a reason that work does not fix, the check needs a hold.
pub(crate) fn add_hold(registry: &Registry, hold: &Arc<StartupHold>) {
    let extension = registry.extensions.get::<NodeEligibility>();
    let mut holds = lock(&extension.holds);
    holds.retain(|hold| hold.strong_count() > 0);
    holds.push(Arc::downgrade(hold));
}

pub(crate) fn is_eligible(registry: &Registry) -> bool {
    let extension = registry.extensions.get::<NodeEligibility>();
    registry.node.upgrade().is_some_and(|node| extension.current(&node) == Eligibility::Eligible)
}

/// Returns a receiver that signals when [`standing`] may have changed.
pub(crate) fn changes(registry: &Registry) -> watch::Receiver<()> {
    registry.extensions.get::<NodeEligibility>().recheck.subscribe()
}

/// Returns the eligibility that a node has published. While the node replaces its mark, the worse mark counts.
pub(crate) fn of(state: &State, node: &NodeId) -> Eligibility {
    let marks_of_node = marks(state).filter(|mark| mark.node == *node);
    marks_of_node.map(|mark| parse_label(mark.label())).max().unwrap_or(Eligibility::Eligible)
}

/// Returns the nodes that have published a mark. A node can appear twice.
pub(crate) fn ineligible_nodes(state: &State) -> impl Iterator<Item = &NodeId> {
    marks(state).map(|mark| &mark.node)
}

fn marks(state: &State) -> impl Iterator<Item = &Arc<Entry>> {
    state.table.of_name(INELIGIBLE).filter(|entry| entry.kind() == INELIGIBLE)
}

/// Returns the eligibility that a mark's label stands for. An unknown label counts as `Starting`.
fn parse_label(label: &str) -> Eligibility {
    let row = LABELS.into_iter().find(|(_, known)| *known == label);
    row.map_or(Eligibility::Starting, |(eligibility, _)| eligibility)
}

/// Returns the label of the mark for `eligibility`, or `None` for an eligible node, which has no mark.
fn label_of(eligibility: Eligibility) -> Option<&'static str> {
    let (_, label) = LABELS.into_iter().find(|(known, _)| *known == eligibility)?;
    Some(label)
}

/// Updates this node's mark, and compares this replica with its `competitors`, which must not include this node.
/// The caller must not hold the registry's lock.
pub(crate) fn standing(
    registry: &Arc<Registry>,
    competitors: impl FnOnce(&State) -> Vec<NodeId>,
) -> Standing {
    let local = update_mark(registry);
    if local == Eligibility::Eligible {
        return Standing::Eligible;
    }

    // A lower `Eligibility` is better.
    let state = registry.read();
    let best_competitor = competitors(&state).iter().map(|node| of(&state, node)).min();
    match best_competitor {
        Some(best) if best < local => Standing::Outranked,
        Some(best) if best == local => Standing::Tied,
        _ => Standing::Best,
    }
}

/// Waits until one of the `competitors` is better than this replica. The future needs no timer.
pub(crate) async fn outranked(registry: &Arc<Registry>, competitors: impl Fn(&State) -> Vec<NodeId>) {
    let mut changes = changes(registry);
    while standing(registry, &competitors) != Standing::Outranked {
        let _ = changes.changed().await;
    }
}

/// Publishes this node's current eligibility. Returns the published value even if it is outdated, because all
/// nodes must compare the same values.
fn update_mark(registry: &Arc<Registry>) -> Eligibility {
    let extension = registry.extensions.get::<NodeEligibility>();
    let mut mark = lock(&extension.mark);
    let Some(cluster) = registry.node.upgrade() else { return mark.eligibility };
    let eligibility = extension.current(&cluster);
    if eligibility == mark.eligibility {
        return eligibility;
    }

    let view = cluster.view();
    let node = view.local().name();
    let reason = label_of(eligibility);
    let published = match reason {
        Some(reason) => publish_mark(registry, reason).map(Some),
        None => Ok(None),
    };
    let number = match published {
        Ok(number) => number,
        Err(ServicesError::Stopped(_)) => return mark.eligibility,
        Err(error) => {
            if extension.warnings.allow("mark", now()).is_some() {
                tracing::warn!(%node, reason, %error, "cannot notify peers that this replica should get no work");
            }
            return mark.eligibility;
        }
    };

    // The old mark ends last, so that the node never looks eligible in between.
    let old_mark = std::mem::replace(&mut *mark, Mark { eligibility, number });
    if let Some(old_number) = old_mark.number {
        registry.end(old_number, Ended::Stopped);
    }
    extension.recheck.send_replace(());

    if let Some(reason) = reason {
        tracing::info!(%node, reason, "this replica leaves keys and jobs to its peers");
    } else {
        tracing::info!(%node, "this replica now takes keys and jobs");
    }
    eligibility
}

/// Adds a mark to the registry, and returns its registration number.
fn publish_mark(registry: &Arc<Registry>, reason: &str) -> Result<u64, ServicesError> {
    let record = Record {
        name: INELIGIBLE.into(),
        kind: INELIGIBLE.into(),
        label: Some(reason.into()),
        role: Role::Hub,
    };
    // A mark has no actor that could stop, and no message handler.
    let is_connected = Arc::new(|| true);
    let registration = Registration::register_shared(registry, record, is_connected, None, |_, _| Ok(None))?;
    let number = registration.number();

    // The registry must not own a registration, which would keep the registry alive.
    registration.detach();
    Ok(number)
}
