//! The messages that a node's actors exchange.
//!
//! There is one submodule per receiving actor, which documents the sender and meaning of each message. Actors
//! never wait for each other. A response arrives through a [`ResponseSender`] or as a separate message.

use std::collections::BTreeMap;
use std::sync::Arc;

use memberlist_protocol::config::Config;
use memberlist_protocol::internal::btree_map;

use crate::metrics::InboxMetrics;
use crate::metrics::actor_names::{DELEGATES, DETECTOR, QUEUE, REPLICATOR, STATE, TRANSPORT};
use crate::runtime::Inbox;
use crate::runtime::inbox::Item;

mod broadcast_queue;
mod delegates;
mod failure_detector;
mod node_state;
mod replicator;
mod transport;

pub(crate) use self::broadcast_queue::{BroadcastRequest, RelayHeader, Reservation, ToQueue, WhenAlone};
pub(crate) use self::delegates::{AdmissionOrigin, Backlog, SharedStateRegistration, ToDelegates};
pub(crate) use self::failure_detector::{AfterPing, ClosedStream, ToDetector};
pub(crate) use self::node_state::{FailedProbe, OwnUpdate, ToState};
pub(crate) use self::replicator::ToReplicator;
pub(crate) use self::transport::{
    JoinFailure, MemberCommand, OutboundUpload, PushPull, Response, ToTransport,
};

/// Asserts that the message enums stay small. Each inbox holds hundreds of messages while many nodes join, so
/// large payloads are boxed. The assertion is compiled only for tests, so that a compiler that lays out the
/// enums differently cannot break an application's build.
#[cfg(test)]
const _: () =
    assert!(size_of::<ToState>() <= 32 && size_of::<ToDetector>() <= 32 && size_of::<ToQueue>() <= 16);

/// A message type that has an inbox in [`Mailboxes`].
pub(crate) trait Addressed: Item + Sized {
    fn inbox(mailboxes: &Mailboxes) -> &Inbox<Self>;
}

/// The inboxes of a node's actors. The inboxes of `PeerLink` actors are not included, because each of them is
/// stored in the link that its actor manages.
pub(crate) struct Mailboxes {
    pub(crate) state: Arc<Inbox<ToState>>,
    pub(crate) detector: Arc<Inbox<ToDetector>>,
    pub(crate) queue: Arc<Inbox<ToQueue>>,
    pub(crate) transport: Arc<Inbox<ToTransport>>,
    pub(crate) delegates: Arc<Inbox<ToDelegates>>,
    pub(crate) replicator: Arc<Inbox<ToReplicator>>,
}

impl Mailboxes {
    pub(crate) fn new(config: &Config) -> Self {
        let max_commands = config.control_queue_depth;
        let max_updates = config.handoff_queue_depth;
        Self {
            state: Inbox::new(max_commands, max_updates),
            detector: Inbox::new(max_commands, max_updates),
            queue: Inbox::new(max_commands, max_updates),
            transport: Inbox::new(max_commands, max_updates),
            delegates: Inbox::new(max_commands, max_updates),
            replicator: Inbox::new(max_commands, max_updates),
        }
    }

    /// Closes all inboxes. Callers waiting for a response get an error.
    pub(crate) fn close(&self) {
        self.state.close();
        self.detector.close();
        self.queue.close();
        self.transport.close();
        self.delegates.close();
        self.replicator.close();
    }

    /// Returns the metrics of each inbox, keyed by the name of its actor.
    pub(crate) fn metrics(&self) -> BTreeMap<&'static str, InboxMetrics> {
        btree_map([
            (STATE, self.state.metrics()),
            (QUEUE, self.queue.metrics()),
            (DETECTOR, self.detector.metrics()),
            (TRANSPORT, self.transport.metrics()),
            (DELEGATES, self.delegates.metrics()),
            (REPLICATOR, self.replicator.metrics()),
        ])
    }
}
