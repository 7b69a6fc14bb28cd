//! Messages for the Delegates actor, which passes events, broadcasts and requests on to the application's actors.

use std::sync::Arc;

use actix::Recipient;
use bytes::Bytes;
use memberlist_protocol::membership::table::Change;
use memberlist_protocol::membership::{Name, NodeId, View};
use memberlist_protocol::wire::message::{Receipt, UserBroadcast};

use crate::context::state_holders::StateHolders;
use crate::messaging::handlers::HandlerRegistration;
use crate::public_types::message_type::MessageType;
use crate::public_types::{Admit, Export, MemberEvent, Merge};
use crate::runtime::closing_handler::ClosingHandler;
use crate::runtime::inbox::{Item, Named, messages};
use crate::runtime::{Inbox, NewSubscription, Pump, ResponseSender, SubscriberQueue};

use super::{Addressed, Mailboxes, RelayHeader};

/// The component that asked the application whether to admit a node. The application's decision is sent back
/// to this component.
pub(crate) enum AdmissionOrigin {
    /// The `NodeState` actor asked whether to admit the new member with this name. `number` identifies its request.
    State { name: Name, number: u64 },
    /// The request came from a task that handles a push/pull stream. The decision is sent through the response
    /// channel.
    Stream(ResponseSender<Result<(), String>>),
}

/// The treatment of the queued messages of a handler that is removed.
pub(crate) enum Backlog {
    Deliver,
    /// Like `Deliver`, and lets the caller wait for the end of the messages.
    DeliverAndReport(ClosingHandler),
    /// Like `Deliver`, for an address that has ended right after its creation. Warns if it has never had a message.
    DeliverOrWarn,
    Discard,
}

/// The registration of an application actor whose state is exchanged with peers during push/pull.
pub(crate) struct SharedStateRegistration {
    /// The registration ID, by which [`ToDelegates::Unsubscribe`] removes the registration.
    pub(crate) number: u64,
    pub(crate) key: &'static str,
    /// The message type of the state, or `None` if the application encodes the state itself.
    pub(crate) state_type: Option<MessageType>,
    /// `None` for a state of the library, which has its own handoff.
    pub(crate) holders: Option<Arc<StateHolders>>,
    /// Asked for the current state when a peer needs it.
    pub(crate) export: Recipient<Export>,
    /// The peers' copies of the state, which wait to be merged.
    pub(crate) merges: Arc<SubscriberQueue<Merge>>,
    /// The task that forwards `merges` to the actor, until that task is started.
    pub(crate) pump: Option<Pump>,
    /// Whether this shared state was omitted from the last push/pull because it did not fit within the size
    /// limit for shared states.
    pub(crate) left_out: bool,
}

impl Drop for SharedStateRegistration {
    /// Ends the background task and the readiness check that wait for peers' copies of this shared state.
    fn drop(&mut self) {
        self.merges.close();
        if let Some(holders) = &self.holders {
            holders.is_searched.store(true, std::sync::atomic::Ordering::Relaxed);
        }
    }
}

messages! {
    /// A message to Delegates. The string before each variant is its name in traces and fail points.
    ToDelegates => delegates;

    /// Delivers a batch of membership changes, together with the view that results from them. Sent by
    /// `NodeState`.
    "events" Events { changes: Vec<(u64, Change)>, view: View },
    /// Delivers an application broadcast received from a peer, with the relay header if the broadcast was
    /// relayed. Sent by `Transport`.
    "user" User { message: UserBroadcast, relay_header: Option<RelayHeader> },
    /// Delivers a broadcast that arrived over a peer link. A link is used if the broadcast is too large for
    /// gossip, or if datagrams do not reach this node.
    "deliver" Deliver { broadcast: UserBroadcast, responder: ResponseSender<Receipt> },
    /// Asks the application whether to admit a node to the cluster. Sent by `NodeState` and by the tasks that
    /// handle push/pull streams.
    "admit" Admit { request: Admit, asker: AdmissionOrigin },
    /// Requests the application's shared states, encoded for a peer. Sent by a task that handles a push/pull
    /// stream.
    "export" Export { joining: bool, responder: ResponseSender<Bytes> },
    /// Delivers the shared states received from a peer, so that the application can merge them. Sent by a
    /// task that handles a push/pull stream.
    "merge_shared" MergeShared { from: NodeId, joining: bool, shared: Bytes },
    /// Hands the application's shared states to their holders, and responds with the keys of those that are lost. Sent by
    /// a leave.
    "hand_over_states" HandOverStates { deadline: std::time::Instant, responder: ResponseSender<Vec<String>> },
    /// Registers an application actor whose state is shared with peers. Sent by the `Cluster` handle.
    "share" Share(SharedStateRegistration),
    /// Registers a subscriber to membership events. Sent by the `Cluster` handle.
    "subscribe" Subscribe(NewSubscription<MemberEvent>),
    /// Registers a handler for application messages. Sent by the `Cluster` handle.
    "serve" Serve(HandlerRegistration),
    /// Starts a task that forwards node events or link events to a subscriber. Sent by the `Cluster` handle.
    "run" Run(Pump),
    /// Starts a task on the node's thread. The task runs until it completes or the node stops. Sent by the
    /// `Cluster` handle.
    "work" Work(Pump),
    /// Removes the subscription whose registration ID is `number`. Sent when a `Subscription` is dropped.
    "unsubscribe" Unsubscribe { number: u64, backlog: Backlog },
}

impl Item for ToDelegates {
    fn weight(&self) -> usize {
        match self {
            Self::User { message, .. } => message.kind.len() + message.bytes.len(),
            _ => 0,
        }
    }
}
