//! The messages to Delegates.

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
use crate::runtime::{Inbox, Pump, Reply, SubscriberQueue, Subscribing};

use super::{Addressed, Handover, Mailboxes};

/// The origin of an admission request, which gets the application's verdict.
pub(crate) enum Asker {
    /// NodeState, about a newcomer of that name.
    State { name: Name, number: u64 },
    /// A stream.
    Stream(Reply<Result<(), String>>),
}

/// The registration of a shared state of this node's application.
pub(crate) struct Sharing {
    pub(crate) number: u64,
    pub(crate) key: &'static str,
    /// The type of the state, unless the application encodes the state itself.
    pub(crate) of: Option<MessageType>,
    pub(crate) export: Recipient<Export>,
    pub(crate) merges: Arc<SubscriberQueue<Merge>>,
    pub(crate) pump: Option<Pump>,
    /// Whether it had no room in the last push/pull.
    pub(crate) left_out: bool,
}

impl Drop for Sharing {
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
    /// From Transport: a user's broadcast. One that was relayed comes with the header of its relay.
    "user" User { message: UserBroadcast, handover: Option<Handover> },
    /// From a link: a broadcast that is too large for gossip, or one for a member that no datagram
    /// reaches.
    "deliver" Deliver { broadcast: UserBroadcast, reply: Reply<Receipt> },
    /// From NodeState and streams: ask the application to admit a node.
    "admit" Admit { question: Admit, asker: Asker },
    /// From a stream: collect the states that the application shares.
    "export" Export { joining: bool, reply: Reply<Bytes> },
    /// From a stream: the states that another node's application shares.
    "merge_shared" MergeShared { from: NodeId, joining: bool, shared: Bytes },
    /// From the handle: an actor that shares a state.
    "share" Share(Sharing),
    /// From the handle: a new subscriber to membership events.
    "subscribe" Subscribe(Subscribing<MemberEvent>),
    /// From the handle: a new handler of users' messages.
    "serve" Serve(HandlerRegistration),
    /// From the handle: a task that forwards events about the node or its links to a subscriber.
    "run" Run(Pump),
    /// From the handle: a task to be run on the node's thread, which ends with the node.
    "work" Work(Pump),
    /// From a subscription that was dropped: remove it.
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
