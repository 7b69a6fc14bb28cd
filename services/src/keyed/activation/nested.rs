//! Tracks nested requests, which keyed actors send to each other.
//!
//! An actor whose key is moving must still [begin](super::late_requests) such requests while it waits for one itself.
//! Otherwise two actors could wait for each other.

use std::cell::Cell;
use std::sync::Arc;

use super::Activation;

thread_local! {
    /// The activation that this thread is polling.
    pub(super) static CURRENT_ACTIVATION: Cell<Option<Arc<Activation>>> = const { Cell::new(None) };
}

pub(super) fn current_activation() -> Option<Arc<Activation>> {
    let current = CURRENT_ACTIVATION.take()?;
    CURRENT_ACTIVATION.set(Some(current.clone()));
    Some(current)
}

/// A guard that marks an actor as waiting for the response of another keyed actor.
pub(crate) struct NestedRequest {
    sender: Arc<Activation>,
}

impl NestedRequest {
    /// Returns `None` if the caller is not a keyed actor.
    pub(crate) fn begin() -> Option<Self> {
        let sender = current_activation()?;
        sender.nested_requests.fetch_add(1);
        Some(Self { sender })
    }
}

impl Drop for NestedRequest {
    fn drop(&mut self) {
        self.sender.nested_requests.fetch_sub(1);
    }
}
