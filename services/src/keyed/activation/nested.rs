//! Tracks the requests that keyed actors send to each other, so that a move does not make them deadlock.

use std::cell::Cell;
use std::sync::Arc;

use super::Activation;

thread_local! {
    /// The activation that this thread is polling.
    pub(super) static CURRENT: Cell<Option<Arc<Activation>>> = const { Cell::new(None) };
}

pub(super) fn current_activation() -> Option<Arc<Activation>> {
    let current = CURRENT.take()?;
    CURRENT.set(Some(current.clone()));
    Some(current)
}

/// A guard that marks an actor as waiting for the response of another keyed actor.
pub(crate) struct NestedRequest(Arc<Activation>);

impl NestedRequest {
    /// Returns `None` if the caller is not a keyed actor.
    pub(crate) fn begin() -> Option<Self> {
        let current = current_activation()?;
        current.nested_requests.fetch_add(1);
        Some(Self(current))
    }
}

impl Drop for NestedRequest {
    fn drop(&mut self) {
        self.0.nested_requests.fetch_sub(1);
    }
}
