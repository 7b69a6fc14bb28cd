//! Replicated values: each node has its own copy, changes are broadcast, and copies merge.

use std::cell::Cell;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use actix::dev::channel;
use actix::dev::channel::AddressReceiver;
use actix::{Actor, Addr, AsyncContext, Context, Handler, Message, MessageResult, Supervised, WeakAddr};
use bytes::Bytes;
use memberlist_protocol::wire::message::MAX_KIND;
use memberlist_protocol::wire::native;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::actor_messages::ToDelegates;
use crate::api::handle::HandleNode;
use crate::api::registration::Registration;
use crate::metrics::DropReason;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{Export, Merge, SendError, ShareError, SharedState, peer_message, readable};
use crate::runtime::{LogLine, Restarts, log, thread};
use crate::supervisor::{catch, lock};

/// A type whose values all nodes share, in a [`Shared`].
///
/// A change is a value of the same type: a map with the new entry alone, a set with one element. Changes come repeatedly and
/// in any order, so merging must be commutative, associative and idempotent (the type is a CRDT): where two values exclude
/// each other, let the newer one win by a time or a number that is part of the entry.
///
/// ```
/// use std::collections::BTreeMap;
/// use actix_memberlist::SharedValue;
/// use serde::{Deserialize, Serialize};
///
/// /// Texts by name, each with the time when it was written.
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
    /// The name of the value on the wire: 1 to 64 bytes, the same on all nodes, and no other message's
    /// [`KIND`](PeerMessage::KIND). Nodes refuse the values of a peer whose type has incompatible fields, so a changed
    /// type needs another name. To add fields under the same name, keep them in a [`Json`](crate::Json).
    const KEY: &'static str;

    /// Merges another copy, or a change, into this one.
    fn merge(&mut self, other: Self);
}

/// A value that all nodes share. Clones are the same value.
///
/// Give it to the [builder](crate::ClusterBuilder::share_value), or to a running [node](crate::Cluster::share_value).
/// A node that joins gets the whole value of the others, and gives its own.
///
/// The value takes at most [`Config::max_shared_state`](crate::Config::max_shared_state) bytes as bincode writes it,
/// 8 MiB by default, together with all other states that the node shares, and half of
/// [`Config::max_state_size`](crate::Config::max_state_size). A change that might not fit is refused.
pub struct Shared<T: SharedValue>(Arc<SharedValueState<T>>);

/// The node that shares a value, and the actor of the value there.
type SharingNode<T> = (Arc<HandleNode>, WeakAddr<SharedValueActor<T>>);

struct SharedValueState<T: SharedValue> {
    value: RwLock<T>,
    node: RwLock<Option<SharingNode<T>>>,
    size: Mutex<SizeEstimate>,
    unsent: Mutex<Unsent>,
}

/// Changes that are still to be broadcast, each encoded.
#[derive(Default)]
struct Unsent {
    changes: Vec<Bytes>,
    bytes: usize,
    /// True if the actor will look for more.
    expected: bool,
}

/// The most bytes of changes that wait to be sent. A program that makes more in a fifth of a second needs back-pressure.
const MAX_UNSENT: usize = 8 << 20;

/// An upper limit for the encoded size of a value.
#[derive(Clone, Copy, Debug)]
struct SizeEstimate {
    bytes: usize,
    /// True if nothing was merged since the value was measured.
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
    /// The value that this thread is reading, by its address.
    static READING: Cell<usize> = const { Cell::new(0) };
}

/// The guard of a read: it restores the value that the thread was reading before.
struct Reading(usize);

impl Drop for Reading {
    fn drop(&mut self) {
        READING.set(self.0);
    }
}

impl<T: SharedValue> Shared<T> {
    /// A value that only this program has, until a node shares it.
    pub fn new(value: T) -> Self {
        const { assert!(!T::KEY.is_empty() && T::KEY.len() <= MAX_KIND, "a KEY has 1 to 64 bytes") };
        let size = Mutex::new(SizeEstimate { bytes: usize::MAX, exact: false });
        let (node, unsent) = Default::default();
        Self(Arc::new(SharedValueState { value: RwLock::new(value), node, size, unsent }))
    }

    /// Reads this node's copy of the value. Changes wait meanwhile, so `look` should be short, and must not read the
    /// value again.
    pub fn read<R>(&self, look: impl FnOnce(&T) -> R) -> R {
        let value = self.0.value.read().unwrap_or_else(PoisonError::into_inner);
        let _reading = Reading(READING.replace(self.address()));
        look(&value)
    }

    /// The identity of this value.
    fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Merges a change into the value, here and on all other nodes. It is broadcast at once; changes that follow
    /// within a [`gossip_interval`](crate::Config::gossip_interval) are sent together. A node that the broadcast does
    /// not reach gets the change with the next push/pull.
    ///
    /// # Errors
    /// [`ShareError`]; nothing has changed then. It is also an error once the node has left or stopped, because the
    /// change could not be sent.
    pub fn merge(&self, change: T) -> Result<(), ShareError> {
        if READING.get() == self.address() {
            return Err(ShareError::Reading);
        }
        let node = self.0.node.read().unwrap_or_else(PoisonError::into_inner).clone();
        let Some((node, actor)) = node else {
            self.merge_in(change, usize::MAX);
            return Ok(());
        };
        let change = Change(change);
        let bytes = peer_message::encode(&change)?;
        let len = bytes.len();
        let actor = actor.upgrade().filter(|_| !node.is_stopped()).ok_or(SendError::Stopped)?;
        if node.links.is_leaving() {
            return Err(SendError::Leaving.into());
        }
        self.check_room(len, node.max_share(T::KEY))?;
        // A single change may exceed the bound, or it could never be sent.
        let waiting = lock(&self.0.unsent).bytes;
        if waiting > 0 && waiting + len > MAX_UNSENT {
            return Err(SendError::Full.into());
        }
        // First, so that a change whose merge panics is not sent.
        self.merge_in(change.0, len);
        let expected = {
            let mut unsent = lock(&self.0.unsent);
            unsent.changes.push(bytes);
            unsent.bytes += len;
            std::mem::replace(&mut unsent.expected, true)
        };
        if !expected {
            actor.do_send(SendChanges);
        }
        Ok(())
    }

    /// Checks that the value and `more` fit into `max` bytes. Merged they take at most the sum; only where that is
    /// too much the value is measured.
    fn check_room(&self, more: usize, max: usize) -> Result<(), ShareError> {
        let size = *lock(&self.0.size);
        let room = |bytes: usize| bytes.saturating_add(more) <= max;
        if room(size.bytes) {
            return Ok(());
        }
        let len = if size.exact { size.bytes } else { self.export()?.len() };
        if room(len) { Ok(()) } else { Err(ShareError::TooLarge { len: len.saturating_add(more), max }) }
    }

    fn merge_in(&self, other: T, len: usize) {
        let mut value = self.0.value.write().unwrap_or_else(PoisonError::into_inner);
        value.merge(other);
        let mut size = lock(&self.0.size);
        *size = SizeEstimate { bytes: size.bytes.saturating_add(len), exact: false };
    }

    fn export(&self) -> Result<Bytes, SendError> {
        let value = self.0.value.read().unwrap_or_else(PoisonError::into_inner);
        let mut bytes = Vec::new();
        native::encode_payload(&*value, &mut bytes).map_err(SendError::Encode)?;
        *lock(&self.0.size) = SizeEstimate { bytes: bytes.len(), exact: true };
        Ok(bytes.into())
    }

    /// Lets a node share the value, once it has registered the actors that this returns.
    pub(crate) fn attach(&self, node: Arc<HandleNode>) -> Result<[Registration; 2], ShareError> {
        let value = self.export()?;
        readable::check::<Change<T>>(&value).map_err(SendError::Encode)?;
        let (len, max) = (value.len(), node.max_share(T::KEY));
        if len > max {
            return Err(ShareError::TooLarge { len, max });
        }
        let mut place = self.0.node.write().unwrap_or_else(PoisonError::into_inner);
        if place.as_ref().is_some_and(|(other, _)| !other.is_stopped()) {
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
        *lock(&self.0.unsent) = Unsent::default();
        *place = Some((node, actor.downgrade()));
        Ok([
            Registration::share_as(actor.clone(), Some(MessageType::of::<Change<T>>())),
            Registration::messages::<Change<T>>(0, None, actor.recipient()),
        ])
    }
}

/// Runs the actor of a value for as long as the node uses it: on a thread of its own, because merging is the
/// program's code, or with the node if the program has chosen that thread.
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
        node.mailboxes
            .delegates
            .insist(ToDelegates::Work(Box::pin(run)))
            .map_err(|_| SendError::Stopped.into())
    }
}

/// A change on its way to the other nodes.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
#[serde(bound = "T: SharedValue")]
struct Change<T>(T);

impl<T: SharedValue> Message for Change<T> {
    type Result = ();
}

impl<T: SharedValue> PeerMessage for Change<T> {
    const KIND: &'static str = T::KEY;
}

/// The actor that exchanges the value with other nodes.
struct SharedValueActor<T: SharedValue> {
    shared: Shared<T>,
    node: Arc<HandleNode>,
}

impl<T: SharedValue> SharedValueActor<T> {
    /// Merges what another node has sent. Concurrent changes in several places may exceed the limit for sending, but
    /// honest ones do not reach twice that. A panic of the program's code costs only the value that caused it.
    fn merge_in(&self, other: T, len: usize) {
        let max = self.node.max_share(T::KEY).saturating_mul(2);
        if !matches!(catch(|| self.shared.check_room(len, max)), Ok(Ok(()))) {
            return self.node.counters.drop(DropReason::Unshared);
        }
        if let Err(panic) = catch(|| self.shared.merge_in(other, len)) {
            self.node.counters.drop(DropReason::Panicked);
            log!(self.node, LogLine::Panicked("merge"), error, key = T::KEY, %panic, "merging a shared value panicked");
        }
    }
}

/// The message to broadcast the changes that wait.
#[derive(Message)]
#[rtype(result = "()")]
struct SendChanges;

impl<T: SharedValue> Handler<SendChanges> for SharedValueActor<T> {
    type Result = ();
    fn handle(&mut self, _: SendChanges, ctx: &mut Context<Self>) {
        let changes = {
            let mut unsent = lock(&self.shared.0.unsent);
            unsent.bytes = 0;
            unsent.expected = !unsent.changes.is_empty();
            std::mem::take(&mut unsent.changes)
        };
        if changes.is_empty() {
            return;
        }
        // HashiCorp's wire has no typed messages: there values are sent by push/pull alone.
        if self.node.config.wire.has_typed_messages() {
            let bytes = catch(|| merge_changes::<T>(changes)).ok().flatten();
            let send = |bytes| self.node.broadcast_checked(&MessageType::of::<Change<T>>(), bytes).ok();
            if bytes.and_then(send).is_none() {
                // The others get it with the next push/pull.
                self.node.counters.drop(DropReason::Undelivered);
            }
        }
        ctx.notify_later(SendChanges, self.node.config.gossip_interval.max(PAUSE));
    }
}

/// The shortest time between two broadcasts of changes.
const PAUSE: Duration = Duration::from_millis(10);

/// Several changes merged into one.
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
        // The restart has cancelled the timer of the next broadcast, which writers rely on.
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
                self.node.counters.drop(DropReason::Undecodable);
                let key = T::KEY;
                log!(
                    self.node,
                    LogLine::Undecodable,
                    warn,
                    key,
                    why = readable::why_not::<T>(&merge.state),
                    "a shared value is none of the type that is shared here"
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
