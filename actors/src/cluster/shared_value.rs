//! Custom CRDTs. Each node keeps a copy of the value, broadcasts its changes, and merges the copies of its
//! peers.

use std::cell::Cell;
use std::fmt;
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use actix::dev::channel;
use actix::dev::channel::AddressReceiver;
use actix::{Actor, Addr, AsyncContext, Context, Handler, Message, MessageResult, Supervised, WeakAddr};
use bytes::Bytes;
use memberlist_protocol::internal::{ignore_poison, lock};
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::native;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::handle::HandleNode;
use crate::cluster::registration::Registration;
use crate::context::actor_messages::ToDelegates;
use crate::metrics::DropReason;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{Export, Merge, SendError, ShareError, SharedState, peer_message, readable};
use crate::runtime::{LogLine, Restarts, log, thread};
use crate::supervisor::catch;

/// A custom CRDT (conflict-free replicated data type) that can be replicated with [`Shared`].
///
/// Prefer a [`SharedMap`](crate::SharedMap), or a shared set, cell or counter, unless you need your own merge
/// function.
///
/// A change is a value of the same type, such as a map that contains only the new entry. Changes may arrive
/// more than once and in any order, so [`merge`](Self::merge) must be commutative, associative and
/// idempotent. To resolve conflicts, store a timestamp or a version in each entry, and keep the newer entry.
///
/// To support deletion, store a tombstone in place of the deleted item.
///
/// ```
/// use std::collections::BTreeMap;
/// use actix_memberlist::SharedValue;
/// use serde::{Deserialize, Serialize};
///
/// /// Notes by name, each with the time at which it was written.
/// #[derive(Default, Serialize, Deserialize)]
/// struct Notes(BTreeMap<String, (u64, String)>);
///
/// impl SharedValue for Notes {
///     const KEY: &'static str = "notes/1";
///
///     fn merge(&mut self, other: Self) {
///         for (name, note) in other.0 {
///             let own = self.0.entry(name).or_default();
///             *own = note.max(std::mem::take(own));
///         }
///     }
/// }
/// ```
pub trait SharedValue: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name that identifies the value on the wire, 1 to 64 bytes long. The name must be the same on all
    /// nodes, and must differ from the [`KIND`](PeerMessage::KIND) of every message.
    ///
    /// A node rejects a peer's value if the fields of the peer's type are incompatible with the local type.
    /// So choose a new name when you change the type. If you want to add fields without changing the name,
    /// wrap the data in a [`Json`](crate::Json).
    const KEY: &'static str;

    /// Merges a peer's copy, or a single change, into this value.
    fn merge(&mut self, other: Self);
}

/// A handle to a replicated custom CRDT; see [`SharedValue`]. Clones refer to the same value.
///
/// Prefer a [`SharedMap`](crate::SharedMap), or a shared set, cell or counter, unless you need your own merge
/// function.
///
/// To start replication, pass the handle to
/// [`ClusterBuilder::share_value`](crate::ClusterBuilder::share_value) or
/// [`Cluster::share_value`](crate::Cluster::share_value). A joining node exchanges the whole value with its
/// peers.
///
/// The encoded size of all shared state on a node is limited to
/// [`Config::max_shared_state`](crate::Config::max_shared_state) (8 MiB by default), and to half of
/// [`Config::max_state_size`](crate::Config::max_state_size). A change that could exceed the limit is
/// refused.
///
/// Each update is broadcast, and the whole value is included in every push/pull (the periodic state exchange
/// between two nodes). Maps do not count towards the limit, except for one checksum for each open map.
#[doc(alias = "CRDT")]
pub struct Shared<T: SharedValue>(Arc<SharedValueState<T>>);

/// The node to which a `Shared` value is attached, and the address of the actor that replicates the value.
type SharingNode<T> = (Arc<HandleNode>, WeakAddr<SharedValueActor<T>>);

struct SharedValueState<T: SharedValue> {
    value: RwLock<T>,
    node: RwLock<Option<SharingNode<T>>>,
    size: Mutex<SizeEstimate>,
    unsent: Mutex<UnsentChanges>,
}

/// Encoded changes that have not been broadcast yet.
#[derive(Default)]
struct UnsentChanges {
    changes: Vec<Bytes>,
    bytes: usize,
    /// Whether the `SharedValueActor` is already scheduled to broadcast these changes.
    is_send_scheduled: bool,
}

/// Maximum total size of the changes waiting to be broadcast, in bytes. If the application writes more than
/// this within one gossip interval, further writes fail with `SendError::Full`.
const MAX_UNSENT: usize = 8 << 20;

/// An upper bound on the encoded size of a value.
#[derive(Clone, Copy, Debug)]
struct SizeEstimate {
    bytes: usize,
    /// Whether `bytes` is the exact size. The size is exact if nothing has been merged since the value was
    /// last encoded.
    exact: bool,
}

impl<T: SharedValue> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: SharedValue + fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Shared").field(&self.0.value).finish()
    }
}

impl<T: SharedValue + Default> Default for Shared<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

thread_local! {
    /// The memory address of the `Shared` value that this thread is currently reading, or 0 if there is none.
    /// Used to detect a write from inside `read`, which would deadlock.
    static READING: Cell<usize> = const { Cell::new(0) };
}

/// A guard that restores the previous value of `READING` when a read ends.
struct Reading(usize);

impl Drop for Reading {
    fn drop(&mut self) {
        READING.set(self.0);
    }
}

impl<T: SharedValue> Shared<T> {
    /// Creates a value. It stays local until it is passed to [`share_value`](crate::Cluster::share_value).
    pub fn new(value: T) -> Self {
        const { assert!(!T::KEY.is_empty() && T::KEY.len() <= MAX_KIND, "KEY must be 1 to 64 bytes long") };
        let size = Mutex::new(SizeEstimate { bytes: usize::MAX, exact: false });
        let (node, unsent) = Default::default();
        Self(Arc::new(SharedValueState { value: RwLock::new(value), node, size, unsent }))
    }

    /// Calls `look` with the local copy of the value, and returns its result.
    ///
    /// The closure runs under a read lock that blocks changes. It should be short, and must not read the same
    /// value again, which could deadlock.
    pub fn read<R>(&self, look: impl FnOnce(&T) -> R) -> R {
        let value = ignore_poison(self.0.value.read());
        let _reading = Reading(READING.replace(self.address()));
        look(&value)
    }

    /// Returns the memory address of the value's state, which is the same for all clones of this handle.
    fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Merges a change into the local copy, and replicates the change to all other nodes.
    ///
    /// The change is broadcast immediately. Further changes within one
    /// [`gossip_interval`](crate::Config::gossip_interval) are batched. A node that misses the broadcast
    /// receives the change with the next push/pull.
    ///
    /// # Errors
    /// The value is unchanged if the call fails.
    /// - [`ShareError::TooLarge`] if the merged value could exceed the size limit.
    /// - [`ShareError::Reading`] if called from inside [`read`](Self::read).
    /// - [`ShareError::Send`] if the change cannot be encoded, too many changes are unsent, or the node has
    ///   left or stopped.
    pub fn merge(&self, change: T) -> Result<(), ShareError> {
        if READING.get() == self.address() {
            return Err(ShareError::Reading);
        }
        let node = ignore_poison(self.0.node.read()).clone();
        let Some((node, actor)) = node else {
            self.merge_in(change, usize::MAX);
            return Ok(());
        };
        let change = Change(change);
        let bytes = peer_message::encode(&change)?;
        let len = bytes.len();
        let actor = actor.upgrade().filter(|_| !node.core.is_stopped()).ok_or(SendError::Stopped)?;
        if node.messaging.links.is_leaving() {
            return Err(SendError::Leaving.into());
        }
        self.check_capacity(len, node.shared.max_share(T::KEY))?;
        // Allow a single change to exceed the limit, because it could never be sent otherwise.
        let waiting = lock(&self.0.unsent).bytes;
        if waiting > 0 && waiting + len > MAX_UNSENT {
            return Err(SendError::Full.into());
        }
        // Merge before queueing, so that a change whose merge panics is not sent.
        self.merge_in(change.0, len);
        let is_send_scheduled = {
            let mut unsent = lock(&self.0.unsent);
            unsent.changes.push(bytes);
            unsent.bytes += len;
            std::mem::replace(&mut unsent.is_send_scheduled, true)
        };
        if !is_send_scheduled {
            actor.do_send(SendChanges);
        }
        Ok(())
    }

    /// Checks that the encoded value will stay within `max` bytes after merging a change of `more` bytes.
    ///
    /// A merge grows the value by at most the size of the change, so the node keeps a running upper bound on
    /// the size. This method encodes and measures the value only if that bound plus `more` exceeds `max`.
    fn check_capacity(&self, more: usize, max: usize) -> Result<(), ShareError> {
        let size = *lock(&self.0.size);
        let fits = |bytes: usize| bytes.saturating_add(more) <= max;
        if fits(size.bytes) {
            return Ok(());
        }
        let len = if size.exact { size.bytes } else { self.export()?.len() };
        if fits(len) { Ok(()) } else { Err(ShareError::TooLarge { len: len.saturating_add(more), max }) }
    }

    fn merge_in(&self, other: T, len: usize) {
        let mut value = ignore_poison(self.0.value.write());
        value.merge(other);
        let mut size = lock(&self.0.size);
        *size = SizeEstimate { bytes: size.bytes.saturating_add(len), exact: false };
    }

    fn export(&self) -> Result<Bytes, SendError> {
        let value = ignore_poison(self.0.value.read());
        let mut bytes = Vec::new();
        native::encode_payload(&*value, &mut bytes).map_err(SendError::Encode)?;
        *lock(&self.0.size) = SizeEstimate { bytes: bytes.len(), exact: true };
        Ok(bytes.into())
    }

    /// Attaches this shared value to a node, and starts the actor that replicates the value. Returns the
    /// actor's two registrations: one for push/pull, and one for broadcast changes. Replication starts once
    /// both are registered with the node.
    pub(crate) fn attach(&self, node: Arc<HandleNode>) -> Result<[Registration; 2], ShareError> {
        let value = self.export()?;
        readable::check::<Change<T>>(&value).map_err(SendError::Encode)?;
        let (len, max) = (value.len(), node.shared.max_share(T::KEY));
        if len > max {
            return Err(ShareError::TooLarge { len, max });
        }
        let mut place = ignore_poison(self.0.node.write());
        if place.as_ref().is_some_and(|(other, _)| !other.core.is_stopped()) {
            return Err(ShareError::Taken);
        }
        let mut shared = lock(&node.shared_values);
        if !shared.insert(T::KEY) {
            return Err(ShareError::Taken);
        }
        drop(shared);
        let (sender, receiver) = channel::channel(0);
        let actor = Addr::new(sender);
        run(SharedValueActor { shared: self.clone(), node: node.clone() }, receiver, &node)?;
        *lock(&self.0.unsent) = UnsentChanges::default();
        *place = Some((node, actor.downgrade()));
        Ok([
            Registration::share_as(actor.clone(), Some(MessageType::of::<Change<T>>())),
            Registration::messages::<Change<T>>(0, None, actor.recipient()).of_library(),
        ])
    }
}

/// Starts the actor that replicates a `Shared` value. The actor runs until the node drops the actor's
/// address.
///
/// The actor gets a dedicated thread, because merging calls application code. If the application has provided
/// an arbiter for the node, the actor runs on that arbiter instead.
fn run<T: SharedValue>(
    actor: SharedValueActor<T>,
    receiver: AddressReceiver<SharedValueActor<T>>,
    node: &Arc<HandleNode>,
) -> Result<(), ShareError> {
    let restarts = Restarts::new(&node.core, "shared value");
    if node.own_thread {
        let main = move || restarts.run_actor(actor, receiver);
        thread::start("shared value", main).map(drop).map_err(|error| ShareError::Thread(error.to_string()))
    } else {
        let run = async move { restarts.spawn_actor(actor, receiver) };
        node.shared
            .mailboxes
            .delegates
            .push_unbounded(ToDelegates::Work(Box::pin(run)))
            .map_err(|_| SendError::Stopped.into())
    }
}

/// The message that carries a change of a `Shared` value to peers.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
#[serde(bound = "T: SharedValue")]
pub(crate) struct Change<T>(T);

impl<T: SharedValue> Message for Change<T> {
    type Result = ();
}

impl<T: SharedValue> PeerMessage for Change<T> {
    const KIND: &'static str = T::KEY;
}

/// The actor that replicates a `Shared` value between this node and its peers.
struct SharedValueActor<T: SharedValue> {
    shared: Shared<T>,
    node: Arc<HandleNode>,
}

impl<T: SharedValue> SharedValueActor<T> {
    /// Merges a value received from a peer. If the application's `merge` panics, only the received value is
    /// lost.
    ///
    /// The merged value is allowed to reach twice the size limit, because concurrent changes on several nodes
    /// can together exceed the limit.
    fn merge_in(&self, other: T, len: usize) {
        let max = self.node.shared.max_share(T::KEY).saturating_mul(2);
        if !matches!(catch(|| self.shared.check_capacity(len, max)), Ok(Ok(()))) {
            return self.node.core.counters.drop(DropReason::Unshared);
        }
        if let Err(panic) = catch(|| self.shared.merge_in(other, len)) {
            self.node.core.counters.drop(DropReason::Panicked);
            log!(
                self.node.core, LogLine::Panicked("merge"), error, key = T::KEY, %panic,
                "merging a shared value panicked"
            );
        }
    }
}

/// Tells a `SharedValueActor` to broadcast its unsent changes.
#[derive(Message)]
#[rtype(result = "()")]
struct SendChanges;

impl<T: SharedValue> Handler<SendChanges> for SharedValueActor<T> {
    type Result = ();
    fn handle(&mut self, _: SendChanges, ctx: &mut Context<Self>) {
        let changes = {
            let mut unsent = lock(&self.shared.0.unsent);
            unsent.bytes = 0;
            unsent.is_send_scheduled = !unsent.changes.is_empty();
            std::mem::take(&mut unsent.changes)
        };
        if changes.is_empty() {
            return;
        }
        // HashiCorp's wire protocol has no typed messages, so values replicate only by push/pull there.
        if self.node.core.config.wire.has_typed_messages() {
            let bytes = catch(|| merge_changes::<T>(changes)).ok().flatten();
            let send =
                |bytes| self.node.messaging.broadcast_checked(&MessageType::of::<Change<T>>(), bytes).ok();
            if bytes.and_then(send).is_none() {
                // Peers receive the changes with the next push/pull.
                self.node.core.counters.drop(DropReason::Undelivered);
            }
        }
        ctx.notify_later(SendChanges, self.node.core.config.gossip_interval.max(MIN_BROADCAST_INTERVAL));
    }
}

/// Minimum interval between two broadcasts of the changes to a `Shared` value.
const MIN_BROADCAST_INTERVAL: Duration = Duration::from_millis(10);

/// Merges several encoded changes into a single change.
fn merge_changes<T: SharedValue>(changes: Vec<Bytes>) -> Option<Bytes> {
    if let [one] = &changes[..] {
        return Some(one.clone());
    }
    let mut read = changes.iter().filter_map(|bytes| native::decode_payload::<T>(bytes).ok());
    let mut all = read.next()?;
    read.for_each(|change| all.merge(change));
    peer_message::encode(&Change(all)).ok()
}

impl<T: SharedValue> Actor for SharedValueActor<T> {
    type Context = Context<Self>;
}

impl<T: SharedValue> Supervised for SharedValueActor<T> {
    fn restarting(&mut self, ctx: &mut Context<Self>) {
        // The restart has cancelled the timer for the next broadcast. Trigger a broadcast now, because
        // writers assume that one is still scheduled.
        ctx.address().do_send(SendChanges);
    }
}

impl<T: SharedValue> SharedState for SharedValueActor<T> {
    const KEY: &'static str = T::KEY;
}

impl<T: SharedValue> Handler<Export> for SharedValueActor<T> {
    type Result = MessageResult<Export>;
    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        let exported = catch(|| self.shared.export());
        MessageResult(exported.ok().and_then(Result::ok).unwrap_or_default())
    }
}

impl<T: SharedValue> Handler<Merge> for SharedValueActor<T> {
    type Result = ();
    fn handle(&mut self, merge: Merge, _: &mut Context<Self>) {
        match catch(|| native::decode_payload(&merge.state)) {
            Ok(Ok(other)) => self.merge_in(other, merge.state.len()),
            _ => {
                self.node.core.counters.drop(DropReason::Undecodable);
                let key = T::KEY;
                log!(
                    self.node.core,
                    LogLine::Undecodable,
                    warn,
                    key,
                    why = readable::why_not::<T>(&merge.state),
                    "cannot decode a shared value from a peer as the local type"
                );
            }
        }
    }
}

impl<T: SharedValue> Handler<Change<T>> for SharedValueActor<T> {
    type Result = ();
    fn handle(&mut self, change: Change<T>, _: &mut Context<Self>) {
        let len = catch(|| peer_message::encode_in(&change, <[u8]>::len));
        self.merge_in(change.0, len.ok().and_then(Result::ok).unwrap_or_default());
    }
}
