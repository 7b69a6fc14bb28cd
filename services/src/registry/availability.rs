//! Tells peers that this node is stopping, so that `find` avoids its actors before they refuse messages.
//!
//! The node publishes one registry entry, called its mark. The entry has the KIND of the marks in
//! [`eligibility`](crate::eligibility), which 0.1.4 accepts even in a full registry. It has its own name, because a
//! node that stops during its startup must keep its rank for keys and jobs.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::NodeId;
use actix_memberlist::internal::{SortedSet, is_stopping, phase_changed};

use super::entry::{Ended, Entry, INELIGIBLE, Record, Role};
use super::inner::Inner;
use super::registration::Registration;
use super::state::State;

pub(crate) const MARK_NAME: &str = "memberlist-stopping";

/// Returns the nodes that have begun to shut down or to leave.
pub(super) fn nodes(state: &State) -> SortedSet<&NodeId> {
    marks(state).map(|mark| &mark.node).collect()
}

fn marks(state: &State) -> impl Iterator<Item = &Arc<Entry>> {
    state.registry.of_name(MARK_NAME).filter(|mark| mark.kind() == INELIGIBLE)
}

/// Publishes the mark as soon as the node begins to stop.
pub(super) async fn watch(inner: Arc<Inner>) {
    loop {
        let Some(changed) = inner.node.upgrade().map(|node| phase_changed(&node)) else { return };
        update_mark(&inner);
        changed.await;
    }
}

/// Publishes the mark if the node is stopping, and withdraws it otherwise.
pub(super) fn update_mark(inner: &Arc<Inner>) {
    if !inner.has_registered_actor.load(Relaxed) {
        return;
    }
    let is_stopping = inner.node.upgrade().is_some_and(|node| is_stopping(&node));
    let state = inner.read();
    let own_mark = marks(&state).find(|mark| mark.node == state.id).map(|mark| mark.number);
    drop(state);

    match own_mark {
        Some(number) if !is_stopping => inner.end(number, Ended::Stopped),
        None if is_stopping => {
            let record =
                Record { name: MARK_NAME.into(), kind: INELIGIBLE.into(), label: None, role: Role::Hub };
            // The next tick retries. Without the mark, callers still learn that their messages were refused.
            if let Ok(mark) = Registration::enter(inner, record, Arc::new(|| true), None, |_, _| Ok(None)) {
                mark.detach();
            }
        }
        _ => {}
    }
}
