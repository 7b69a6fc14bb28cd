//! Registers and removes message handlers.
//!
//! A *number* lets several handlers serve one message type, each with its own queue. Senders select a handler with
//! [`at_handler`](super::at_handler). The `KIND` of such a message has at most 46 bytes.

use std::sync::Arc;

use actix::{Addr, Recipient};

use crate::cluster::registration::{DEFAULT_HANDLER, Registration};
use crate::context::actor_messages::Backlog;
use crate::peer_messages::{FromPeer, Upload};
use crate::public_types::peer_message::check_numbered;
use crate::runtime::trace_hook::SpanLabel;
use crate::{BeforeLeave, Cluster, PeerMessage, Request, SharedState, SpanRelation, Stopped, Subscription};

pub use crate::messaging::handlers::{Batch, Call, CallResponder, FlowGate};
pub use crate::messaging::traced_response::instrument_response;
pub use crate::public_types::handler_span::SavedSpan;
pub use crate::runtime::closing_handler::ClosingHandler;

/// Registers handlers that keep working while the node leaves, and for which a leave does not wait. Their message
/// types never wait for each other. In all other respects, the methods equal those of [`Cluster`].
#[derive(Clone, Copy, Debug)]
pub struct LibraryHandlers<'a>(pub &'a Cluster);

impl LibraryHandlers<'_> {
    /// See [`Cluster::serve`].
    pub fn serve<M: PeerMessage>(self, to: Recipient<M>) -> Result<Subscription, Stopped> {
        self.register(Registration::messages(DEFAULT_HANDLER, None, to))
    }

    /// See [`Cluster::serve_from`].
    pub fn serve_from<M: PeerMessage>(self, to: Recipient<FromPeer<M>>) -> Result<Subscription, Stopped> {
        self.register(Registration::messages_from(DEFAULT_HANDLER, to))
    }

    /// Like [`serve`](Self::serve), for the messages to the handler with this `number`.
    pub fn serve_at<M: PeerMessage>(self, number: u64, to: Recipient<M>) -> Result<Subscription, Stopped> {
        check_numbered::<M>();
        self.register(Registration::messages(number, None, to))
    }

    /// Like [`Cluster::serve_requests`], for the requests to the handler with this `number`.
    pub fn serve_requests_at<M: PeerMessage>(
        self,
        number: u64,
        to: Recipient<Request<M>>,
    ) -> Result<Subscription, Stopped> {
        check_numbered::<M>();
        self.register(Registration::requests(number, to))
    }

    /// Like [`serve_requests_at`](Self::serve_requests_at), but with one mailbox entry for many requests.
    pub fn serve_batches_at<M: PeerMessage>(
        self,
        number: u64,
        to: Recipient<Batch<Request<M>>>,
    ) -> Result<Subscription, Stopped> {
        check_numbered::<M>();
        self.register(Registration::request_batches(number, to))
    }

    /// Like [`Cluster::serve_upload`], for the uploads to the handler with this `number`.
    pub fn serve_upload_at<M: PeerMessage>(
        self,
        number: u64,
        to: Recipient<Upload<M>>,
    ) -> Result<Subscription, Stopped> {
        check_numbered::<M>();
        self.register(Registration::uploads(number, to))
    }

    /// Like [`Cluster::share`], but the node neither searches for the state's holders nor reports its loss.
    pub fn share<S: SharedState>(self, actor: Addr<S>) -> Result<Subscription, Stopped> {
        self.register(Registration::share(actor))
    }

    /// Like [`Cluster::before_leave`], but the message arrives at the start of the leave, and a failure is not counted.
    pub fn before_leave(self, to: Recipient<BeforeLeave>) {
        let Self(cluster) = self;
        cluster.node().library_hooks.add(to);
    }

    fn register(self, registration: Registration) -> Result<Subscription, Stopped> {
        let Self(cluster) = self;
        cluster.node().register(registration.of_library())
    }
}

/// Registers an actor of the application under a number. The node logs `name` if the actor panics or blocks its thread.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn serve_named<M: PeerMessage>(
    cluster: &Cluster,
    number: u64,
    name: Arc<str>,
    to: Recipient<M>,
) -> Result<Subscription, Stopped> {
    check_numbered::<M>();
    cluster.node().register(Registration::messages(number, Some(name), to))
}

/// Registers a function that runs on the thread that has read the message, without a queue or a mailbox. The function
/// must not block. It runs inside the span of the message, if there is one.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn serve_in_place<M: PeerMessage<Result = ()>>(
    cluster: &Cluster,
    number: u64,
    mut call: impl FnMut(FromPeer<M>) + Send + 'static,
) -> Result<Subscription, Stopped> {
    check_numbered::<M>();
    let label = SpanLabel::child(M::KIND, None);
    let forward = move |message, _size| {
        call(message);
        // The result tells whether the receivers keep up. There is no queue that could fall behind.
        true
    };
    cluster.node().register(Registration::in_place(number, label, None, Box::new(forward)))
}

/// Works like [`serve_in_place`] with flow control, for the envelopes of a topic. `kind` names the type of the wrapped
/// message, and the handler's spans are linked to the publisher's span.
///
/// `call` also gets the size of the encoded message. It returns whether the subscribers run on the current thread and
/// keep up, because only then may a connection run on that thread.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn serve_topic<M: PeerMessage<Result = ()>>(
    cluster: &Cluster,
    number: u64,
    (topic, kind): (Arc<str>, &'static str),
    gate: Arc<FlowGate>,
    call: impl FnMut(FromPeer<M>, usize) -> bool + Send + 'static,
) -> Result<Subscription, Stopped> {
    let label = SpanLabel { kind, name: Some(topic), relation: SpanRelation::Link };
    let registration = Registration::in_place(number, label, Some(gate), Box::new(call));
    cluster.node().register(registration)
}

/// Responds to the requests for the handler `number` on the thread that reads them, which saves two thread switches.
/// `respond` must return quickly, and gets no tracing span.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn respond_in_place<M: PeerMessage>(
    cluster: &Cluster,
    number: u64,
    respond: impl Fn(M) -> M::Result + Send + Sync + 'static,
) -> Result<Subscription, Stopped> {
    cluster.node().register(Registration::responder(number, respond))
}

/// Removes a handler, and fails its unfinished messages. The handler skips those that it has not started.
pub fn cancel_handler(mut subscription: Subscription) {
    subscription.end(Backlog::Discard);
}

/// Removes a typed handler. The result shows when the handler has finished the messages that the node has accepted.
pub fn close_handler(mut subscription: Subscription) -> ClosingHandler {
    let closing = ClosingHandler::default();
    subscription.end(Backlog::DeliverAndReport(closing.clone()));
    closing
}
