//! Notifies peers that this node is ineligible or stopping, so that `find` prefers the actors of other nodes.
//!
//! The node publishes one registry entry, called its mark. The entry has the KIND of the marks in
//! [`eligibility`](crate::eligibility), which 0.1.4 accepts even in a full registry. It has its own name, because a
//! node that stops during its startup must keep its rank for keys, singletons and jobs. Version 0.1.5 ignores
//! the label, and treats every marked node as stopping.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::internal::{SortedMap, is_stopping, phase_changed};
use actix_memberlist::{Cluster, NodeId};

use super::entry::{Ended, Entry, INELIGIBLE, Record, Role};
use super::inner::Inner;
use super::registration::Registration;
use super::state::State;

pub(crate) const MARK_NAME: &str = "memberlist-stopping";

/// The label of the mark of an ineligible node. The mark of a stopping node has no label.
pub(crate) const INELIGIBLE_LABEL: &str = "ineligible";

/// The variants are ordered from the best place for a request to the worst.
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

    fn of_local_node(inner: &Inner, node: &Cluster) -> Self {
        if is_stopping(node) {
            Self::Stopping
        } else if inner.extensions.iter().all(|extension| extension.is_eligible(node)) {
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
    state.registry.of_name(MARK_NAME).filter(|mark| mark.kind() == INELIGIBLE)
}

/// Publishes the mark as soon as the node's phase changes.
pub(super) async fn watch(inner: Arc<Inner>) {
    loop {
        let Some(changed) = inner.node.upgrade().map(|node| phase_changed(&node)) else { return };
        update_mark(&inner);
        changed.await;
    }
}

/// Must be called before an actor is registered, so that no peer sees that actor without the mark.
pub(crate) fn start_publishing(inner: &Arc<Inner>) {
    if !inner.has_registered_actor.swap(true, Relaxed) {
        update_mark(inner);
    }
}

/// Publishes the node's current availability, if the node has ever registered an actor.
pub(super) fn update_mark(inner: &Arc<Inner>) {
    if !inner.has_registered_actor.load(Relaxed) {
        return;
    }
    let Some(node) = inner.node.upgrade() else { return };
    let availability = Availability::of_local_node(inner, &node);

    let state = inner.read();
    let own_marks = marks(&state).filter(|mark| mark.node == state.id).cloned();
    let (current, outdated): (Vec<_>, Vec<_>) =
        own_marks.partition(|mark| Availability::of_mark(mark) == availability);
    drop(state);

    if current.is_empty() && availability != Availability::Eligible {
        let label = (availability == Availability::Ineligible).then(|| INELIGIBLE_LABEL.into());
        let record = Record { name: MARK_NAME.into(), kind: INELIGIBLE.into(), label, role: Role::Hub };
        // The next tick retries.
        let Ok(mark) = Registration::enter(inner, record, Arc::new(|| true), None, |_, _| Ok(None)) else {
            return;
        };
        mark.detach();
    }

    // The old mark ends last, so that the node never looks eligible in between.
    for mark in outdated {
        inner.end(mark.number, Ended::Stopped);
    }
}
