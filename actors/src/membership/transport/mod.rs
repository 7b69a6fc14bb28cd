//! The **Transport** actor connects the node to the network.
//!
//! It receives datagrams, dispatches their messages to the responsible actors, and sends user datagrams. It
//! also opens and accepts streams, each of which runs as a separate task (see [`streams`](crate::context::streams)).
//!
//! Besides its inbox and its timer, the sockets wake this actor: see [`TransportState::has_network_work`].

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task;

use actix::{Actor, Context, StreamHandler};
use memberlist_protocol::detector::probe::DialOutcome;
use memberlist_protocol::membership::{Member, Name, NodeId};
use memberlist_protocol::util::rate_limit::TokenBucket;
use rand::RngExt;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use crate::context::actor_messages::{
    JoinFailure, MemberCommand, OutboundUpload, PushPull, ToDetector, ToTransport,
};
use crate::context::streams::limits::{StreamLimits, StreamPermit, StreamUse};
use crate::context::streams::sources::Accepted;
use crate::context::streams::{self, FramedStream, StreamError};
use crate::context::{NodeLocal, NodeShared};
use crate::joining::JoiningContext;
use crate::membership::context::MembershipContext;
use crate::messaging::context::MessagingContext;
use crate::messaging::local::MessagingLocal;
use crate::messaging::peer_link::LinkContext;
use crate::messaging::uploads;
use crate::metrics::DropReason;
use crate::metrics::actor_names::TRANSPORT;
use crate::public_types::{AskError, Cause, JoinError, NotSent};
use crate::runtime::inbox::{ReadyCheck, keep_waker};
use crate::runtime::{Core, LogLine, ResponseSender, Subject, Timer, Wakeup, Wakeups, log, logs, now};
use crate::supervisor::Child;

mod accepted_streams;
mod accepting;
mod backlog;
mod error_backoff;
pub(crate) mod former_instances;
mod join_check;
mod key_commands;
mod other_keys;
pub(crate) mod packet_streams;
mod push_pull;
mod receiving;
mod relayed;
mod sending;

use backlog::Backlog;
use error_backoff::ErrorBackoff;
use former_instances::FormerInstances;
use join_check::{CheckTurns, JoinCheck};
use packet_streams::{ReceivedPackets, StreamPacket};

/// The number of bytes that one permit of [`TransportContext::state_response_memory`] represents.
const BYTES_PER_MEMORY_PERMIT: usize = 1024;

/// The state of Transport, which survives a restart of the actor.
pub(crate) struct TransportState {
    /// Accepted streams that are not being served yet.
    accepted: VecDeque<Accepted>,
    /// Counts the open streams and enforces the limits on their number.
    limits: Rc<StreamLimits>,
    /// The received user messages that wait for their handlers.
    backlog: Backlog,
    /// The packets that have arrived over TCP instead of UDP.
    stream_packets: ReceivedPackets,
    /// The backoff after errors in reading datagrams.
    read_backoff: ErrorBackoff,
    /// The backoff after errors in accepting streams. Datagrams are still read during this backoff.
    accept_backoff: ErrorBackoff,
    /// Limits the rate at which this node responds to senders that are not members.
    non_member_limit: TokenBucket,
}

impl TransportState {
    pub(crate) fn new(node: &NodeLocal, stream_packets: ReceivedPackets) -> Self {
        Self {
            accepted: VecDeque::new(),
            limits: StreamLimits::new(&node.core.config, node.source_memory()),
            backlog: Backlog::default(),
            stream_packets,
            read_backoff: ErrorBackoff::default(),
            accept_backoff: ErrorBackoff::default(),
            non_member_limit: TokenBucket::new(node.core.config.max_stranger_answers),
        }
    }

    /// Accepts waiting connections, and returns whether any input is ready or any pending output can be written. If
    /// not, the task of `cx` is woken when that changes.
    fn has_network_work(&mut self, node: &TransportContext, cx: &mut task::Context<'_>) -> bool {
        let endpoint = &*node.local.endpoint;
        let is_readable = self.read_backoff.is_over() && endpoint.poll_readable(cx).is_ready();

        let accept_result = self.accept_streams(node, cx);
        if accept_result.is_err() {
            // The actor must run to set its backoff timer.
            return true;
        }

        // The actor must also run when a stream frees its permit, or a handler has capacity again.
        keep_waker(&mut self.limits.waker.borrow_mut(), cx.waker());
        keep_waker(&mut self.backlog.waker, cx.waker());
        let can_deliver = self.backlog.is_ready(&node.local_messaging);

        // Packets are held back while the socket would block.
        let mut held_packets = node.local.held_packets.borrow_mut();
        let is_writable = held_packets.poll_writable(endpoint, cx);
        let can_send =
            is_writable && (held_packets.has_packets() || node.shared.datagrams.is_ready(now(), cx.waker()));

        is_readable || self.stream_packets.is_ready(cx) || can_deliver || can_send || self.can_serve_stream()
    }
}

/// The contexts that Transport uses, and the state that it shares only with the tasks of its streams.
pub(crate) struct TransportContext {
    core: Arc<Core>,
    shared: Arc<NodeShared>,
    local: Rc<NodeLocal>,
    joining: Arc<JoiningContext>,
    messaging: Arc<MessagingContext>,
    local_messaging: Rc<MessagingLocal>,
    membership: Rc<MembershipContext>,
    /// Transport starts the PeerLinks, and passes the accepted connections of links to them.
    peer_links: Rc<LinkContext>,
    /// This node's previous instances, from before it restarted or rejoined.
    former_instances: RefCell<FormerInstances>,
    /// Limits the memory used by push/pull responses that are being sent.
    state_response_memory: Semaphore,
    /// Lets only one peer at a time dial this node for a [join check](join_check).
    check_turns: CheckTurns,
    /// Passes the packets that arrive on packet streams to the actor.
    stream_packets: mpsc::Sender<StreamPacket>,
}

impl TransportContext {
    pub(crate) fn new(
        membership: Rc<MembershipContext>,
        peer_links: LinkContext,
        former_instances: FormerInstances,
        stream_packets: mpsc::Sender<StreamPacket>,
    ) -> Self {
        let memory_permits = membership.core.config.max_state_size.div_ceil(BYTES_PER_MEMORY_PERMIT);
        Self {
            core: membership.core.clone(),
            shared: membership.shared.clone(),
            local: membership.local.clone(),
            joining: membership.joining.clone(),
            messaging: membership.messaging.clone(),
            local_messaging: membership.local_messaging.clone(),
            peer_links: Rc::new(peer_links),
            former_instances: RefCell::new(former_instances),
            state_response_memory: Semaphore::new(memory_permits),
            check_turns: CheckTurns::default(),
            stream_packets,
            membership,
        }
    }

    /// Dials `addr`. The caller then performs the handshake for its kind of stream.
    async fn connect(&self, addr: SocketAddr) -> Result<FramedStream<'_>, StreamError> {
        let connection = streams::dial(&self.local, addr, self.core.config.tcp_timeout).await?;
        Ok(FramedStream::new(&self.local, connection))
    }
}

/// The actor that owns the node's network I/O.
pub(crate) struct Transport {
    node: Rc<TransportContext>,
    state: Rc<RefCell<TransportState>>,
    timer: Timer,
    /// Whether the packet that is being handled arrived over UDP rather than a packet stream.
    is_datagram: Cell<bool>,
}

impl Transport {
    pub(crate) fn new(node: Rc<TransportContext>, state: Rc<RefCell<TransportState>>) -> Self {
        Self { node, state, timer: Timer::default(), is_datagram: Cell::new(true) }
    }

    fn on_message(&self, message: ToTransport) {
        match message {
            ToTransport::StreamPing { seq, target, addr, deadline } => {
                self.start_stream_ping(seq, target, addr, deadline);
            }
            ToTransport::Link { peer } => {
                if let Some(link) = self.node.messaging.links.get(&peer) {
                    self.node.peer_links.start(link);
                }
            }
            ToTransport::Upload(upload) => self.start_upload(upload),
            ToTransport::PushPull { addr, purpose } => self.start_push_pull(addr, purpose),
            ToTransport::FormerRun(run) => self.node.former_instances.borrow_mut().note(run, now()),
            ToTransport::Command { member, command } => self.start_command(member, command),
            ToTransport::Join { addr, expected_name, purpose, responder } => {
                self.start_join(addr, expected_name, purpose, responder);
            }
        }
    }

    /// Pings a node over a stream, and reports the outcome to FailureDetector. If the stream limit has been
    /// reached, the ping is not sent, and counts as unanswered.
    fn start_stream_ping(&self, seq: u32, target: NodeId, addr: SocketAddr, deadline: Instant) {
        let route = self.node.local.route(addr);
        let Some(permit) = self.outbound_permit() else {
            self.node.shared.command(ToDetector::StreamPinged {
                seq,
                outcome: DialOutcome::Unanswered,
                route,
            });
            return;
        };

        let node = self.node.clone();
        self.node.local.spawn("stream ping", async move {
            let outcome = streams::ping(&node.local, &permit, seq, target, addr, deadline).await;
            node.shared.command(ToDetector::StreamPinged { seq, outcome, route });
        });
    }

    fn start_upload(&self, upload: OutboundUpload) {
        let permit = self.state.borrow().limits.permit(StreamUse::Upload, None);
        let Some(permit) = permit else {
            uploads::report_too_many(&self.node.core);
            let error = AskError::NotSent(NotSent::Never(Cause::Busy));
            let _ = upload.responder.send(Err(error));
            return;
        };

        let task = uploads::send(self.node.local_messaging.clone(), permit, upload);
        self.node.local.spawn("upload", task);
    }

    fn start_push_pull(&self, addr: SocketAddr, reason: PushPull) {
        let Some(permit) = self.outbound_permit() else { return };

        let node = self.node.clone();
        self.node.local.spawn("push/pull", async move {
            if let Err(failure) = push_pull::run(&node, permit, addr, reason).await {
                let error = logs::text(failure.error);
                log!(
                    node.core, LogLine::PushPullFailed.of(Subject::At(addr)), debug, %addr, %error,
                    "push/pull failed"
                );
            }
        });
    }

    fn start_command(&self, member: Arc<Member>, command: MemberCommand) {
        let Some(permit) = self.outbound_permit() else {
            command.fail("this node has reached max_streams");
            return;
        };

        let task = key_commands::run(self.node.clone(), permit, member, command);
        self.node.local.spawn("order", task);
    }

    /// Spawns a task that joins the node at `addr`, responds with the result, and then runs any [`JoinCheck`].
    fn start_join(
        &self,
        addr: SocketAddr,
        expected_name: Option<Name>,
        reason: PushPull,
        responder: ResponseSender<Result<NodeId, JoinFailure>>,
    ) {
        let Some(permit) = self.outbound_permit() else {
            let _ = responder.send(Err(JoinError::Busy.into()));
            return;
        };

        let node = self.node.clone();
        self.node.local.spawn("join", async move {
            let mut pending_check = None;
            respond_with(responder, async {
                let (peer, check) = join(&node, permit, expected_name, addr, reason).await?;
                pending_check = check;
                Ok(peer)
            })
            .await;

            // The check runs after the response, so that the deadline of the join does not cancel it.
            if let Some(check) = pending_check {
                check.run().await;
            }
        });
    }

    /// Returns a permit for an outbound stream. If the stream limit has been reached, counts and logs the
    /// failure and returns `None`.
    fn outbound_permit(&self) -> Option<StreamPermit> {
        let permit = self.state.borrow().limits.permit(StreamUse::Own, None);
        if permit.is_none() {
            let core = &self.node.core;
            core.counters.count_drop(DropReason::TooManyStreams);
            let max = core.config.max_streams;
            log!(core, LogLine::TooManyStreams, warn, max, "cannot open a stream: max_streams reached");
        }
        permit
    }

    /// Starts a task for each packet stream that the node has decided to open.
    fn dial_packet_streams(&self) {
        loop {
            let next = self.node.local.packet_streams.borrow_mut().next_undialled();
            let Some(stream) = next else { return };
            let task = packet_streams::dial(self.node.clone(), stream);
            self.node.local.spawn("packet stream", task);
        }
    }

    fn clear_expired_backoffs(&self) {
        let mut state = self.state.borrow_mut();
        state.read_backoff.clear_expired();
        state.accept_backoff.clear_expired();
    }

    fn set_timer(&self) {
        let state = self.state.borrow();
        let retries = [state.read_backoff.until, state.accept_backoff.until, state.backlog.next_retry()];
        let next_retry = retries.into_iter().flatten().min().map(Instant::into_std);
        let pause_end = self.node.shared.datagrams.held_until();
        self.timer.set(next_retry.into_iter().chain(pause_end).min());
    }

    /// Returns a closure that checks whether the actor has network work to do.
    fn network_check(&self) -> ReadyCheck {
        let state = self.state.clone();
        let node = self.node.clone();
        Box::new(move |cx: &mut task::Context<'_>| state.borrow_mut().has_network_work(&node, cx))
    }
}

/// Runs `work` and sends its result to `responder`. The work is cancelled if the receiver of `responder` is dropped.
async fn respond_with<T>(mut responder: ResponseSender<T>, work: impl Future<Output = T>) {
    tokio::select! {
        biased;
        () = responder.closed() => {}
        result = work => {
            let _ = responder.send(result);
        }
    }
}

/// Runs a push/pull with the node at `addr`.
///
/// A node from another cluster may have taken over a dead member's address. So if `expected_name` is given, this
/// first pings the member with that name.
///
/// A rejoin skips this ping, because it may go through any node of this node's former cluster. Instead, a
/// rejoin checks the peer's membership state before confirming the join.
async fn join(
    node: &Rc<TransportContext>,
    permit: StreamPermit,
    expected_name: Option<Name>,
    addr: SocketAddr,
    mut reason: PushPull,
) -> Result<(NodeId, Option<JoinCheck<'_>>), JoinFailure> {
    // A rejoin needs a wire protocol in which joins can be confirmed.
    if reason == PushPull::Rejoin && !node.core.config.wire.has_tentative_joins() {
        reason = PushPull::Join;
    }

    if reason != PushPull::Rejoin
        && let Some(name) = expected_name
    {
        let target = NodeId::new(name.clone(), NodeId::ANY_RUN);
        let seq = node.local.rng.borrow_mut().random();
        let deadline = Instant::now() + node.core.config.tcp_timeout;
        let outcome = streams::ping(&node.local, &permit, seq, target, addr, deadline).await;
        if outcome != DialOutcome::Answered {
            let error = JoinError::Unreachable(addr, format!("{name} does not answer at this address"));
            return Err(error.into());
        }
    }

    push_pull::run(node, permit, addr, reason).await
}

impl Actor for Transport {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        // Before a restart, this actor may have panicked without starting the actor for a new link.
        for link in self.node.messaging.links.all() {
            self.node.peer_links.start(link);
        }
        self.dial_packet_streams();
        self.state.borrow().update_stream_metrics(&self.node);
        self.set_timer();

        let inbox = self.node.shared.mailboxes.transport.clone();
        let wakeups = Wakeups::new(inbox, self.timer.clone(), Some(self.network_check()));
        Self::add_stream(wakeups, ctx);
    }
}

impl actix::Supervised for Transport {}

impl Child for Transport {}

impl StreamHandler<Wakeup> for Transport {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        // Retry the packets for which the socket would have blocked, before any new packet is sent.
        self.node.local.send_held();
        let inbox = &self.node.shared.mailboxes.transport;
        self.node.core.turn(TRANSPORT, inbox, |message| self.on_message(message));

        self.node.core.hooks.fail_point(TRANSPORT, "outbox");
        self.send_user_datagrams();
        self.serve_accepted();

        self.clear_expired_backoffs();
        let is_backing_off = self.state.borrow().read_backoff.until.is_some();
        if !is_backing_off {
            self.receive_datagrams();
        }
        self.receive_from_streams();
        self.request_pauses();
        self.deliver_backlog();

        self.dial_packet_streams();
        self.state.borrow().update_stream_metrics(&self.node);
        self.set_timer();
    }
}
