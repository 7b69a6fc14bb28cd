//! The mailbox of a handler, and what this library knows about the code behind it.

use std::any::Any;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Mutex;

use actix::{Message, Recipient, WeakRecipient};
use memberlist_protocol::internal::{SortedMap, lock};

use super::calls::Batch;

/// The running functions of this process, because a `Recipient` does not reveal what is behind it.
static FUNCTIONS: Mutex<SortedMap<ActorId, Function>> = Mutex::new(SortedMap::new());

struct Function {
    /// The `WeakRecipient` of the function. It keeps the mailbox allocated, so no other actor can get the same ID.
    recipient: Box<dyn Any + Send>,
    concurrency: usize,
}

/// Identifies an actor for as long as one of its addresses exists.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ActorId(u64);

impl ActorId {
    /// Returns the ID of the actor behind `recipient`. actix hashes a `Recipient` by the address of its mailbox,
    /// whatever the message type.
    fn of<M: Message<Result: Send> + Send>(recipient: &Recipient<M>, unordered_kind: Option<&str>) -> Self {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        Self(hasher.hash_one((recipient, unordered_kind)))
    }
}

/// Lists a mailbox as that of a function, until this value is dropped.
pub(crate) struct FunctionEntry {
    id: ActorId,
}

impl FunctionEntry {
    /// Lists a function that runs `concurrency` calls at a time. If `M` is a [`Batch`], the function gets batches.
    pub(crate) fn new<M: Message<Result: Send> + Send + 'static>(
        recipient: &Recipient<M>,
        concurrency: usize,
    ) -> Self {
        let id = ActorId::of(recipient, None);
        let function = Function { recipient: Box::new(recipient.downgrade()), concurrency };
        lock(&FUNCTIONS).insert(id, function);
        Self { id }
    }
}

impl Drop for FunctionEntry {
    fn drop(&mut self) {
        lock(&FUNCTIONS).remove(&self.id);
    }
}

/// The mailbox of a handler, with the form in which it takes its messages.
pub(super) enum Target<M: Message<Result: Send> + Send> {
    Requests(Recipient<M>),
    Batches(Recipient<Batch<M>>),
}

impl<M: Message<Result: Send> + Send + 'static> Target<M> {
    /// Chooses batches if `recipient` belongs to a running function that takes them.
    pub(super) fn of(recipient: Recipient<M>) -> Self {
        let functions = lock(&FUNCTIONS);
        let function = functions.get(&ActorId::of(&recipient, None));
        let batches =
            function.and_then(|function| function.recipient.downcast_ref::<WeakRecipient<Batch<M>>>());

        match batches.and_then(WeakRecipient::upgrade) {
            Some(batches) => Self::Batches(batches),
            None => Self::Requests(recipient),
        }
    }

    /// Returns the ID of the handler's actor. A message type that is not ordered relative to other types counts as a
    /// separate actor. For such a type, `unordered_kind` is its KIND.
    pub(super) fn actor_id(&self, unordered_kind: Option<&str>) -> ActorId {
        match self {
            Self::Requests(recipient) => ActorId::of(recipient, unordered_kind),
            Self::Batches(recipient) => ActorId::of(recipient, unordered_kind),
        }
    }

    /// Returns the number of calls that run at a time, if the handler is a function.
    pub(super) fn concurrency(&self) -> Option<usize> {
        Some(lock(&FUNCTIONS).get(&self.actor_id(None))?.concurrency)
    }

    pub(super) fn connected(&self) -> bool {
        match self {
            Self::Requests(recipient) => recipient.connected(),
            Self::Batches(recipient) => recipient.connected(),
        }
    }
}
