//! Messages for the Delegates actor.

use std::sync::Arc;

use actix::Recipient;
use bytes::Bytes;
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{Name, NodeId, View};
use memberlist_protocol::wire::message::{Receipt, UserBroadcast};

use crate::handlers::HandlerRegistration;
use crate::public_types::message_type::MessageType;
use crate::public_types::{Admit, Export, MemberEvent, Merge};
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, NewSubscription, Pump, Reply, SubscriberQueue};

use super::{Addressed, Mailboxes, RelayHeader};

/// The origin of an admission request, which receives the application's decision.
pub(crate) enum AdmissionOrigin {
    /// NodeState, asking about the new member with this name.
    State { name: Name, number: u64 },
    /// The task that handles a push/pull stream.
    Stream(Reply<Result<(), String>>),
}

/// The registration of a state that the application shares.
pub(crate) struct SharedStateRegistration {
    pub(crate) number: u64,
    pub(crate) key: &'static str,
    /// The type of the state, unless the application encodes the state itself.
    pub(crate) of: Option<MessageType>,
    pub(crate) export: Recipient<Export>,
    pub(crate) merges: Arc<SubscriberQueue<Merge>>,
    pub(crate) pump: Option<Pump>,
    /// Whether the state was omitted from the last push/pull because of the size limit.
    pub(crate) left_out: bool,
}

impl Drop for SharedStateRegistration {
    /// Ends the task that waits for states to merge.
    fn drop(&mut self) {
        self.merges.close();
    }
}

messages! {
    /// A message to Delegates.
    ToDelegates => delegates;

    /// From NodeState: the changes of one turn, and the view after them.
    "events" Events { changes: Vec<(u64, Change)>, view: View },
    /// From Transport: a user broadcast, with its relay header if it was relayed.
    "user" User { message: UserBroadcast, relay_header: Option<RelayHeader> },
    /// From a link: a broadcast that is too large for gossip, or that cannot reach this node by datagram.
    "deliver" Deliver { broadcast: UserBroadcast, reply: Reply<Receipt> },
    /// From NodeState and streams: ask the application to admit a node.
    "admit" Admit { question: Admit, asker: AdmissionOrigin },
    /// From a stream: collect the states that the application shares.
    "export" Export { joining: bool, reply: Reply<Bytes> },
    /// From a stream: merge the states that a peer's application shares.
    "merge_shared" MergeShared { from: NodeId, joining: bool, shared: Bytes },
    /// From the handle: register an actor that shares a state.
    "share" Share(SharedStateRegistration),
    /// From the handle: a new subscriber to membership events.
    "subscribe" Subscribe(NewSubscription<MemberEvent>),
    /// From the handle: register a handler for user messages.
    "serve" Serve(HandlerRegistration),
    /// From the handle: run a task that forwards node or link events to a subscriber.
    "run" Run(Pump),
    /// From the handle: run a task on the node's thread until it completes or the node stops.
    "work" Work(Pump),
    /// From a dropped subscription: remove the subscription.
    "unsubscribe" Unsubscribe { number: u64 },
}

impl Item for ToDelegates {
    fn weight(&self) -> usize {
        match self {
            Self::User { message, .. } => message.kind.len() + message.bytes.len(),
            _ => 0,
        }
    }
}
