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

use crate::cluster::handle::{HandleContext, NodeThread};
use crate::cluster::registration::{DEFAULT_HANDLER, Registration};
use crate::context::actor_messages::WhenAlone;
use crate::context::state_holders::{Deliver, StateHolders};
use crate::messaging::peer::Peer;
use crate::messaging::send_queues::WhenFull;
use crate::metrics::DropReason;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{Export, Merge, SendError, ShareError, SharedState, peer_message, readable};
use crate::runtime::{LogLine, Restarts, log, thread};
use crate::supervisor::catch;

/// Maximum total size of the changes waiting to be broadcast, in bytes. If the application writes more than
/// this within one gossip interval, further writes fail with `SendError::Full`.
const MAX_UNSENT_BYTES: usize = 8 << 20;

/// Minimum interval between two broadcasts of the changes to a `Shared` value.
const MIN_BROADCAST_INTERVAL: Duration = Duration::from_millis(10);

/// Stands for an unknown encoded size. It exceeds every limit, so the next check measures the value.
const UNKNOWN_SIZE: usize = usize::MAX;

/// The capacity that gives an actix mailbox no limit.
const UNBOUNDED_MAILBOX: usize = 0;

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
/// [`Cluster::share_value`](crate::Cluster::share_value). The node then fetches the value from a member that shares it,
/// and hands it to such a member when it leaves. Each search tries up to 128 members.
///
/// A starting replica does not become ready while it can read no serving member's copy, unless it
/// [accepts that](crate::ClusterBuilder::accept_unreadable_states). If no member takes the value in a leave,
/// [`lost_maps`](crate::LeaveReport::lost_maps) lists its key.
///
/// The encoded size of all shared state on a node is limited to
/// [`Config::max_shared_state`](crate::Config::max_shared_state) (8 MiB by default), and to half of
/// [`Config::max_state_size`](crate::Config::max_state_size). A change that could exceed the limit is
/// refused.
///
/// Each update is broadcast, and the whole value is included in every push/pull (the periodic state exchange
/// between two nodes). Maps do not count towards the limit, except for one checksum for each open map.
#[doc(alias = "CRDT")]
pub struct Shared<T: SharedValue> {
    state: Arc<SharedValueState<T>>,
}

/// The node to which a `Shared` value is attached, and the address of the actor that replicates the value.
type Attachment<T> = (Arc<HandleContext>, WeakAddr<SharedValueActor<T>>);

struct SharedValueState<T: SharedValue> {
    value: RwLock<T>,
    /// `None` while the value is only local.
    attachment: RwLock<Option<Attachment<T>>>,
    size: Mutex<SizeEstimate>,
    unsent: Mutex<UnsentChanges>,
}

/// Encoded changes that have not been broadcast yet.
#[derive(Default)]
struct UnsentChanges {
    changes: Vec<Bytes>,
    total_len: usize,
    /// Whether the `SharedValueActor` is already scheduled to broadcast these changes.
    is_send_scheduled: bool,
}

/// An upper bound on the encoded size of a value.
#[derive(Clone, Copy, Debug)]
struct SizeEstimate {
    /// The bound, or [`UNKNOWN_SIZE`].
    bytes: usize,
    /// Whether `bytes` is the exact size. The size is exact if nothing has been merged since the value was
    /// last encoded.
    is_exact: bool,
}

impl<T: SharedValue> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self { state: self.state.clone() }
    }
}

impl<T: SharedValue + fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Shared").field(&self.state.value).finish()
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
struct ReadingGuard {
    previous_address: usize,
}

impl Drop for ReadingGuard {
    fn drop(&mut self) {
        READING.set(self.previous_address);
    }
}

impl<T: SharedValue> Shared<T> {
    /// Creates a value. It stays local until it is passed to [`share_value`](crate::Cluster::share_value).
    pub fn new(value: T) -> Self {
        const { assert!(!T::KEY.is_empty() && T::KEY.len() <= MAX_KIND, "KEY must be 1 to 64 bytes long") };
        let state = SharedValueState {
            value: RwLock::new(value),
            attachment: RwLock::default(),
            size: Mutex::new(SizeEstimate { bytes: UNKNOWN_SIZE, is_exact: false }),
            unsent: Mutex::default(),
        };
        Self { state: Arc::new(state) }
    }

    /// Calls `reader` with the local copy of the value, and returns its result.
    ///
    /// The closure runs under a read lock that blocks changes. It should be short, and must not read the same
    /// value again, which could deadlock.
    pub fn read<R>(&self, reader: impl FnOnce(&T) -> R) -> R {
        let value = ignore_poison(self.state.value.read());
        let previous_address = READING.replace(self.address());
        let _reading = ReadingGuard { previous_address };
        reader(&value)
    }

    /// Returns the memory address of the value's state, which is the same for all clones of this handle.
    fn address(&self) -> usize {
        Arc::as_ptr(&self.state).addr()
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

        let attachment = ignore_poison(self.state.attachment.read()).clone();
        let Some((node, actor)) = attachment else {
            // A local value has no size limit, so the change is not encoded, and its size is unknown.
            self.merge_locally(change, UNKNOWN_SIZE);
            return Ok(());
        };

        // Everything that can fail precedes the merge, so that an error leaves the value unchanged.
        let message = Change(change);
        let encoded = peer_message::encode(&message)?;
        let actor = actor.upgrade().ok_or(SendError::Stopped)?;
        self.check_change(&node, encoded.len())?;

        // Merge before queueing, so that a change whose merge panics is not sent.
        let Change(change) = message;
        self.merge_locally(change, encoded.len());
        self.queue_for_broadcast(encoded, &actor);
        Ok(())
    }

    /// Checks that the node can merge and broadcast a local change of `change_len` bytes.
    fn check_change(&self, node: &HandleContext, change_len: usize) -> Result<(), ShareError> {
        if node.core.is_stopped() {
            return Err(SendError::Stopped.into());
        }
        if node.local_maps.refuses_writes() {
            return Err(SendError::Leaving.into());
        }
        self.check_capacity(change_len, node.shared.max_share(T::KEY))?;

        // Allow a single change to exceed the limit, because it could never be sent otherwise.
        let unsent_len = lock(&self.state.unsent).total_len;
        if unsent_len > 0 && unsent_len + change_len > MAX_UNSENT_BYTES {
            return Err(SendError::Full.into());
        }
        Ok(())
    }

    /// Checks that the encoded value will stay within `max_len` bytes after merging a change of `change_len` bytes.
    ///
    /// A merge grows the value by at most the size of the change, so the node keeps a running upper bound on
    /// the size. This method encodes and measures the value only if that bound leaves no room for the change.
    fn check_capacity(&self, change_len: usize, max_len: usize) -> Result<(), ShareError> {
        let estimate = *lock(&self.state.size);
        if estimate.bytes.saturating_add(change_len) <= max_len {
            return Ok(());
        }

        let current_len = if estimate.is_exact { estimate.bytes } else { self.encode_and_measure()?.len() };
        let merged_len = current_len.saturating_add(change_len);
        if merged_len > max_len {
            return Err(ShareError::TooLarge { len: merged_len, max: max_len });
        }
        Ok(())
    }

    /// Merges `other` into the local copy, and adds its encoded size to the size estimate.
    fn merge_locally(&self, other: T, encoded_len: usize) {
        let mut value = ignore_poison(self.state.value.write());
        value.merge(other);
        let mut size = lock(&self.state.size);
        *size = SizeEstimate { bytes: size.bytes.saturating_add(encoded_len), is_exact: false };
    }

    /// Queues a change, and wakes the actor unless a broadcast is already scheduled.
    fn queue_for_broadcast(&self, change: Bytes, actor: &Addr<SharedValueActor<T>>) {
        let mut unsent = lock(&self.state.unsent);
        unsent.total_len += change.len();
        unsent.changes.push(change);
        let was_send_scheduled = std::mem::replace(&mut unsent.is_send_scheduled, true);
        drop(unsent);

        if !was_send_scheduled {
            actor.do_send(SendChanges);
        }
    }

    /// Encodes the whole value, and records its exact size.
    fn encode_and_measure(&self) -> Result<Bytes, SendError> {
        let value = ignore_poison(self.state.value.read());
        let mut bytes = Vec::new();
        readable::write_faithfully::<T>(&*value, &mut bytes).map_err(SendError::Encode)?;
        *lock(&self.state.size) = SizeEstimate { bytes: bytes.len(), is_exact: true };
        Ok(bytes.into())
    }

    /// Attaches this shared value to a node, and starts the actor that replicates the value. Returns the
    /// actor's two registrations: one for push/pull, and one for broadcast changes. Replication starts once
    /// both are registered with the node.
    pub(crate) fn attach(&self, node: Arc<HandleContext>) -> Result<[Registration; 2], ShareError> {
        let encoded = self.encode_and_measure()?;
        peer_message::check_tagged::<Change<T>>();
        let max_len = node.shared.max_share(T::KEY);
        if encoded.len() > max_len {
            return Err(ShareError::TooLarge { len: encoded.len(), max: max_len });
        }

        // A value belongs to one running node, and a node has one value for each key.
        let mut attachment = ignore_poison(self.state.attachment.write());
        let is_attached = attachment.as_ref().is_some_and(|(other_node, _)| !other_node.core.is_stopped());
        if is_attached {
            return Err(ShareError::Taken);
        }
        // The insertion also reserves the key for this value.
        let is_new_key = lock(&node.shared_values).insert(T::KEY);
        if !is_new_key {
            return Err(ShareError::Taken);
        }

        // The mailbox is created here, because the address is needed before the actor runs on its thread.
        let (sender, mailbox) = channel::channel(UNBOUNDED_MAILBOX);
        let address = Addr::new(sender);
        let holders = Arc::new(StateHolders::new(deliver::<T>(&node)));
        let actor = SharedValueActor { shared: self.clone(), node: node.clone(), holders: holders.clone() };
        start_actor(actor, mailbox, &node)?;

        // The value may have been attached before, to a node that has stopped with a broadcast still scheduled.
        *lock(&self.state.unsent) = UnsentChanges::default();
        *attachment = Some((node, address.downgrade()));

        let state_type = MessageType::of::<Change<T>>();
        let push_pull = Registration::share_as(address.clone(), Some(state_type), holders);
        let changes = Registration::messages::<Change<T>>(DEFAULT_HANDLER, None, address.recipient());
        Ok([push_pull, changes.of_library()])
    }
}

/// Returns the function with which a leaving node asks a holder to merge the whole value, if the wire protocol allows that.
fn deliver<T: SharedValue>(node: &HandleContext) -> Option<Deliver> {
    let messaging = node.messaging.clone();
    let deliver: Deliver = Box::new(move |holder, value, timeout| {
        let response = Peer::new(holder, messaging.clone()).request::<Change<T>>(Ok(value), timeout);
        Box::pin(async { response.await.is_ok() })
    });
    node.core.config.wire.has_typed_messages().then_some(deliver)
}

/// Starts the actor that replicates a `Shared` value. The actor runs until the node drops the actor's
/// address.
///
/// The actor gets a dedicated thread, because merging calls application code. If the application has provided
/// an arbiter for the node, the actor runs on that arbiter instead.
fn start_actor<T: SharedValue>(
    actor: SharedValueActor<T>,
    mailbox: AddressReceiver<SharedValueActor<T>>,
    node: &HandleContext,
) -> Result<(), ShareError> {
    let restarts = Restarts::new(&node.core, "shared value");
    match node.thread {
        NodeThread::Dedicated => {
            let started = thread::start("shared value", move || restarts.run_actor(actor, mailbox));
            started.map_err(|error| ShareError::Thread(error.to_string()))?;
        }
        NodeThread::Arbiter => {
            let spawned = node.spawn(async move { restarts.spawn_actor(actor, mailbox) });
            spawned.map_err(|_| SendError::Stopped)?;
        }
    }
    Ok(())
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
    const IS_LIBRARY: bool = true;
}

/// The actor that replicates a `Shared` value between this node and its peers.
struct SharedValueActor<T: SharedValue> {
    shared: Shared<T>,
    node: Arc<HandleContext>,
    holders: Arc<StateHolders>,
}

impl<T: SharedValue> SharedValueActor<T> {
    /// Merges a value received from a peer. If the application's `merge` panics, only the received value is
    /// lost.
    ///
    /// The merged value is allowed to reach twice the size limit, because concurrent changes on several nodes
    /// can together exceed the limit.
    fn merge_from_peer(&self, other: T, encoded_len: usize) {
        let max_len = self.node.shared.max_share(T::KEY).saturating_mul(2);
        // The check may encode the value, which runs application code and may therefore panic.
        let capacity_check = catch(|| self.shared.check_capacity(encoded_len, max_len));
        let fits = matches!(capacity_check, Ok(Ok(())));
        if !fits {
            self.node.core.counters.count_drop(DropReason::Unshared);
            return;
        }

        let merged = catch(|| self.shared.merge_locally(other, encoded_len));
        if let Err(panic) = merged {
            self.node.core.counters.count_drop(DropReason::Panicked);
            log!(
                self.node.core, LogLine::Panicked("merge"), error, key = T::KEY, %panic,
                "merging a shared value panicked"
            );
        }
    }

    /// Broadcasts the encoded changes as one message. Returns whether the node has accepted the broadcast.
    fn broadcast(&self, changes: Vec<Bytes>) -> bool {
        let Ok(Some(merged)) = catch(|| merge_changes::<T>(changes)) else { return false };
        let message_type = MessageType::of::<Change<T>>();
        self.node
            .messaging
            .broadcast_checked(&message_type, merged, WhenAlone::Discard, WhenFull::Overflow)
            .is_ok()
    }
}

/// Tells a `SharedValueActor` to broadcast its unsent changes.
#[derive(Message)]
#[rtype(result = "()")]
struct SendChanges;

impl<T: SharedValue> Handler<SendChanges> for SharedValueActor<T> {
    type Result = ();
    fn handle(&mut self, _: SendChanges, ctx: &mut Context<Self>) {
        let mut unsent = lock(&self.shared.state.unsent);
        let changes = std::mem::take(&mut unsent.changes);
        unsent.total_len = 0;
        // Each broadcast schedules another call below, so that the changes in between are batched. A call that finds no
        // changes ends this series, and the next change starts a new one.
        unsent.is_send_scheduled = !changes.is_empty();
        drop(unsent);
        if changes.is_empty() {
            return;
        }

        // HashiCorp's wire protocol has no typed messages, so values replicate only by push/pull there.
        let core = &self.node.core;
        if core.config.wire.has_typed_messages() {
            let is_sent = self.broadcast(changes);
            if !is_sent {
                // Peers receive the changes with the next push/pull.
                core.counters.count_drop(DropReason::Undelivered);
            }
        }

        let interval = core.config.gossip_interval.max(MIN_BROADCAST_INTERVAL);
        ctx.notify_later(SendChanges, interval);
    }
}

/// Merges several encoded changes into a single change.
fn merge_changes<T: SharedValue>(changes: Vec<Bytes>) -> Option<Bytes> {
    if let [only_change] = &changes[..] {
        return Some(only_change.clone());
    }

    let mut decoded = changes.iter().filter_map(|bytes| native::decode_payload::<T>(bytes).ok());
    let mut merged = decoded.next()?;
    for change in decoded {
        merged.merge(change);
    }
    peer_message::encode(&Change(merged)).ok()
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
        match catch(|| self.shared.encode_and_measure()) {
            Ok(Ok(encoded)) => MessageResult(encoded),
            // The encoding has failed or panicked.
            _ => MessageResult(Bytes::new()),
        }
    }
}

impl<T: SharedValue> Handler<Merge> for SharedValueActor<T> {
    type Result = ();
    fn handle(&mut self, merge: Merge, _: &mut Context<Self>) {
        let Ok(Ok(other)) = catch(|| native::decode_payload(&merge.state)) else {
            self.node.core.counters.count_drop(DropReason::Undecodable);
            log!(
                self.node.core,
                LogLine::Undecodable,
                warn,
                key = T::KEY,
                why = readable::why_not::<T>(&merge.state),
                "cannot decode a shared value from a peer as the local type"
            );
            return;
        };
        self.merge_from_peer(other, merge.state.len());

        let is_readable = true;
        self.holders.note(&merge.from, is_readable, &self.node.core.view.borrow());
    }
}

impl<T: SharedValue> Handler<Change<T>> for SharedValueActor<T> {
    type Result = ();
    fn handle(&mut self, message: Change<T>, _: &mut Context<Self>) {
        // The change arrives decoded, so encode it again to measure its size.
        let encoded_len = match catch(|| peer_message::encode_in(&message, <[u8]>::len)) {
            Ok(Ok(len)) => len,
            // A change that cannot be measured is still merged.
            _ => 0,
        };
        let Change(change) = message;
        self.merge_from_peer(change, encoded_len);
    }
}
