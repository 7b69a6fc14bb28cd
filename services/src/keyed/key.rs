//! The values passed to a keyed actor: its key, the origin of its state and its stop reason.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

/// The maximum length of a key, in bytes.
pub const MAX_KEY: usize = 1024;

/// The key of a keyed actor, which dereferences to `str`.
///
/// An actor can keep its key and call [`stop_reason`](Self::stop_reason) to find out why it is being stopped.
#[derive(Clone)]
pub struct ActorKey {
    text: Arc<str>,
    origin: StateOrigin,
    stop_reason: Arc<OnceLock<StopReason>>,
}

impl ActorKey {
    pub(crate) fn new(text: Arc<str>, origin: StateOrigin) -> Self {
        Self { text, origin, stop_reason: Arc::default() }
    }

    pub(crate) fn text(&self) -> &Arc<str> {
        &self.text
    }

    /// Returns whether the actor continues an earlier actor's state. The start function can use this to skip
    /// loading data that the restored state will replace.
    pub fn state_origin(&self) -> StateOrigin {
        self.origin
    }

    /// Returns why the actor is being stopped, for use in `stopping`, `stopped` or `Drop`.
    ///
    /// Returns `None` while the actor is running, and if the actor stopped itself.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason.get().copied()
    }

    /// Sets the stop reason, unless it is already set.
    pub(crate) fn set_stop_reason(&self, reason: StopReason) {
        let _ = self.stop_reason.set(reason);
    }
}

impl Deref for ActorKey {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl AsRef<str> for ActorKey {
    fn as_ref(&self) -> &str {
        self
    }
}

/// Creates a key for testing an actor without a cluster.
impl From<&str> for ActorKey {
    fn from(text: &str) -> Self {
        Self::new(text.into(), StateOrigin::New)
    }
}

impl fmt::Display for ActorKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

impl fmt::Debug for ActorKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

/// Where the state of a starting actor comes from. Returned by [`ActorKey::state_origin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StateOrigin {
    /// The host has no state for the key. Without [`keep_state`](crate::KeyedBuilder::keep_state), this is also
    /// the case after a crash.
    New,
    /// The state of the key's previous actor is restored after the start function.
    Restored,
    /// The host has no state for the key, but the key may have had one. Both copies of the key's slot (its shard
    /// of keys) were lost within the lifetime of a state.
    MaybeLost,
}

/// The reason why a keyed actor is stopped.
///
/// Except with [`Lost`](Self::Lost), the actor finishes the requests that it has started, and then `stopping`
/// and `stopped` are called. If another host may have taken over the key during a pause or a partition, those
/// requests fail with an unknown outcome instead. An actor can also end without such a reason:
///
/// - **`ctx.stop()`:** The actor stops like any other actix actor, which fails its other requests in
///   progress. Its kept state is deleted, unless `keep_for` is set. A stop in `started` is a failed start.
/// - **A panic,** including a panic in a `ResponseFuture`: The actor is dropped, and the requests that it has
///   started fail with `KeyedError::Unknown`. If the actor had not started any request, the queued requests
///   fail with the panic message. Without `keep_state`, the `ResponseFuture`s of other requests can still complete.
///
/// When an actor stops, the futures of its handlers are dropped. Any tasks that a `ResponseFuture` has
/// started with `actix::spawn` are dropped too. All other tasks and threads that the actor has started keep
/// running. Only fencing can stop them from writing to your storage. The host does not detect a panic in a
/// spawned task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopReason {
    /// The actor received no message within the [idle timeout](crate::KeyedBuilder::idle), or has run for as
    /// long as it [may without a request](crate::KeyedBuilder::keep_for).
    Idle,
    /// The key is moving to another node, which waits until the actor has stopped. After a partition, an actor
    /// also stops for this reason so that it can be restarted with its state on the same node.
    Moved,
    /// Another node owned the key at the same time, so the actor's state may be stale. This happens only with
    /// best-effort placement.
    Replaced,
    /// The actor's node lost its lease, left without a handoff, or stopped. Another node may already own the
    /// key, so the actor is dropped immediately, without calls to `stopping` and `stopped`.
    Lost,
    /// The host has reached [a limit](crate::KeyedBuilder::max_keys), and evicts the actor's state, which has never
    /// changed.
    Unloaded,
    /// [`KeyedActor::delete_state`](crate::KeyedActor::delete_state) is about to delete the actor's state.
    Deleted,
}
