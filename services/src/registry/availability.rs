//! Notifies peers that this node is ineligible or stopping, so that `find` prefers the actors of other nodes.
//!
//! Such a node publishes one registry entry, called its *mark*:
//!
//! - The mark has the same KIND as the entries of [`eligibility`](crate::eligibility), which even a full registry
//!   accepts.
//! - The mark has a different name than those entries, because a node that stops during its startup must keep its
//!   rank for keys, singletons and jobs.
//! - The label shows whether the node is ineligible or stopping.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::internal::{SortedMap, is_stopping, stage_changed};
use actix_memberlist::{Cluster, NodeId};

use super::entry::{Ended, Entry, INELIGIBLE, Record, Role};
use super::error::ServicesError;
use super::registration::Registration;
use super::shared::Registry;
use super::state::State;

pub(crate) const MARK_NAME: &str = "memberlist-stopping";

/// The label of the mark of an ineligible node. The mark of a stopping node has no label.
pub(crate) const INELIGIBLE_LABEL: &str = "ineligible";

/// How suitable a node is for new requests. The variants are ordered from best to worst.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Availability {
    #[default]
    Eligible,
    /// The node is drained or starting.
    Ineligible,
    /// The node has begun to shut down or to leave, and will soon refuse messages.
    Stopping,
}

impl Availability {
    fn of_mark(mark: &Entry) -> Self {
        if mark.label() == INELIGIBLE_LABEL { Self::Ineligible } else { Self::Stopping }
    }

    fn of_local_node(registry: &Registry, node: &Cluster) -> Self {
        if is_stopping(node) {
            Self::Stopping
        } else if registry.extensions.iter().all(|extension| extension.is_eligible(node)) {
            Self::Eligible
        } else {
            Self::Ineligible
        }
    }
}

/// Returns the availability of the nodes that are not eligible. If a node has two marks, the newer mark counts.
pub(super) fn marked_nodes(state: &State) -> SortedMap<&NodeId, Availability> {
    marks(state).map(|mark| (&mark.node, Availability::of_mark(mark))).collect()
}

fn marks(state: &State) -> impl Iterator<Item = &Arc<Entry>> {
    state.table.of_name(MARK_NAME).filter(|mark| mark.kind() == INELIGIBLE)
}

/// Publishes the mark as soon as the node's phase changes.
pub(super) async fn watch(registry: Arc<Registry>) {
    loop {
        let Some(changed) = registry.node.upgrade().map(|node| stage_changed(&node)) else { return };
        update_mark(&registry);
        changed.await;
    }
}

/// Makes this node publish its availability from now on. Must be called before an actor is registered, so that no
/// peer sees that actor without the mark.
pub(crate) fn start_publishing(registry: &Arc<Registry>) {
    if !registry.has_registered_actor.swap(true, Relaxed) {
        update_mark(registry);
    }
}

/// Publishes the node's current availability, if the node has ever registered an actor.
pub(super) fn update_mark(registry: &Arc<Registry>) {
    if !registry.has_registered_actor.load(Relaxed) {
        return;
    }
    let Some(node) = registry.node.upgrade() else { return };
    let availability = Availability::of_local_node(registry, &node);

    let state = registry.read();
    let local_marks = marks(&state).filter(|mark| mark.node == state.id).cloned();
    let (current, outdated): (Vec<_>, Vec<_>) =
        local_marks.partition(|mark| Availability::of_mark(mark) == availability);
    drop(state);

    if current.is_empty() && availability != Availability::Eligible {
        // If the mark cannot be registered, the next tick retries.
        let Ok(mark) = register_mark(registry, availability) else { return };
        mark.detach();
    }

    // The old mark ends last, so that the node never looks eligible in between.
    for mark in outdated {
        registry.end(mark.number, Ended::Stopped);
    }
}

fn register_mark(
    registry: &Arc<Registry>,
    availability: Availability,
) -> Result<Registration, ServicesError> {
    let label = (availability == Availability::Ineligible).then(|| INELIGIBLE_LABEL.into());
    let record = Record { name: MARK_NAME.into(), kind: INELIGIBLE.into(), label, role: Role::Hub };

    // A mark has no actor that could stop, and it receives no messages.
    let is_connected = Arc::new(|| true);
    let no_handler = |_: &Cluster, _| Ok(None);
    Registration::register_shared(registry, record, is_connected, None, no_handler)
}
