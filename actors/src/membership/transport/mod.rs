//! The **Transport** actor connects the node to the network.
//!
//! It receives datagrams, dispatches their messages to the responsible actors, and sends user datagrams. It
//! also opens and accepts streams, each of which runs as a separate task (see [`streams`](crate::context::streams)).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context as Cx;

use actix::{Actor, Context, StreamHandler};
use memberlist_protocol::detector::probe::DialOutcome;
use memberlist_protocol::membership::{Name, NodeId};
use memberlist_protocol::util::rate_limit::TokenBucket;
use rand::RngExt;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use crate::context::actor_messages::{JoinFailure, PushPull, ToDetector, ToTransport};
use crate::context::streams;
use crate::context::streams::limits::{StreamLimits, StreamPermit, StreamUse};
use crate::context::streams::sources::Accepted;
use crate::context::{NodeLocal, NodeShared};
use crate::joining::JoiningNode;
use crate::membership::context::MembershipNode;
use crate::messaging::context::MessagingNode;
use crate::messaging::local::MessagingLocal;
use crate::messaging::peer_link::LinkNode;
use crate::messaging::uploads;
use crate::metrics::DropReason;
use crate::metrics::actor_names::TRANSPORT;
use crate::public_types::{AskError, Cause, JoinError, NotSent};
use crate::runtime::inbox::{ReadyCheck, keep_waker};
use crate::runtime::{Core, LogLine, Reply, Subject, Timer, Wakeup, Wakeups, log, logs, now};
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

/// The state of Transport, which survives a restart of the actor.
pub(crate) struct TransportState {
    /// Accepted streams that are not being served yet.
    accepted: VecDeque<Accepted>,
    /// Counts the open streams and enforces the limits on their number.
    open: Rc<StreamLimits>,
    backlog: Backlog,
    stream_packets: ReceivedPackets,
    /// The backoff after errors in reading datagrams.
    reading: ErrorBackoff,
    /// The backoff after errors in accepting streams. Datagrams are still read during this backoff.
    accepting: ErrorBackoff,
    /// Limits the rate at which this node replies to senders that are not members.
    non_member_limit: TokenBucket,
}

impl TransportState {
    pub(crate) fn new(node: &NodeLocal, stream_packets: ReceivedPackets) -> Self {
        Self {
            accepted: VecDeque::new(),
            open: StreamLimits::new(&node.core.config, node.source_memory()),
            backlog: Backlog::default(),
            stream_packets,
            reading: ErrorBackoff::default(),
            accepting: ErrorBackoff::default(),
            non_member_limit: TokenBucket::new(node.core.config.max_stranger_answers),
        }
    }
}

/// The contexts that Transport uses, and the state that it shares only with the tasks of its streams.
pub(crate) struct TransportNode {
    core: Arc<Core>,
    shared: Arc<NodeShared>,
    local: Rc<NodeLocal>,
    joining: Arc<JoiningNode>,
    messaging: Arc<MessagingNode>,
    local_messaging: Rc<MessagingLocal>,
    membership: Rc<MembershipNode>,
    /// Transport starts the PeerLinks, and passes the accepted connections of links to them.
    peer_links: Rc<LinkNode>,
    /// This node's previous instances, from before it restarted or rejoined.
    former_instances: RefCell<FormerInstances>,
    /// Limits the memory used by push/pull replies that are being sent. Each permit represents 1 KiB.
    state_reply_memory: Semaphore,
    check_turns: CheckTurns,
    /// Passes the packets that arrive on packet streams to the actor.
    stream_packets: mpsc::Sender<StreamPacket>,
}

impl TransportNode {
    pub(crate) fn new(
        membership: Rc<MembershipNode>,
        peer_links: LinkNode,
        former_instances: FormerInstances,
        stream_packets: mpsc::Sender<StreamPacket>,
    ) -> Self {
        Self {
            core: membership.core.clone(),
            shared: membership.shared.clone(),
            local: membership.local.clone(),
            joining: membership.joining.clone(),
            messaging: membership.messaging.clone(),
            local_messaging: membership.local_messaging.clone(),
            peer_links: Rc::new(peer_links),
            former_instances: RefCell::new(former_instances),
            state_reply_memory: Semaphore::new(membership.core.config.max_state_size.div_ceil(1024)),
            check_turns: CheckTurns::default(),
            stream_packets,
            membership,
        }
    }
}

/// The actor that owns the node's network I/O.
pub(crate) struct Transport {
    node: Rc<TransportNode>,
    state: Rc<RefCell<TransportState>>,
    timer: Timer,
    /// Whether the packet that is being handled arrived over UDP rather than a packet stream.
    is_datagram: Cell<bool>,
}

impl Transport {
    pub(crate) fn new(node: Rc<TransportNode>, state: Rc<RefCell<TransportState>>) -> Self {
        Self { node, state, timer: Timer::default(), is_datagram: Cell::new(true) }
    }

    fn on_message(&self, item: ToTransport) {
        match item {
            ToTransport::StreamPing { seq, target, addr, deadline } => {
                self.stream_ping(seq, target, addr, deadline);
            }
            ToTransport::Link { peer } => {
                if let Some(link) = self.node.messaging.links.get(&peer) {
                    self.node.peer_links.start(link);
                }
            }
            ToTransport::Upload(upload) => match self.state.borrow().open.permit(StreamUse::Upload, None) {
                Some(permit) => self
                    .node
                    .local
                    .spawn("upload", uploads::send(self.node.local_messaging.clone(), permit, upload)),
                None => {
                    uploads::report_too_many(&self.node.core);
                    let _ = upload.reply.send(Err(AskError::NotSent(NotSent::Never(Cause::Busy))));
                }
            },
            ToTransport::PushPull { addr, why } => {
                let Some(permit) = self.permit() else { return };
                let node = self.node.clone();
                self.node.local.spawn("push/pull", async move {
                    if let Err(failure) = push_pull::push_pull(&node, permit, addr, why).await {
                        let error = logs::text(failure.error);
                        log!(
                            node.core, LogLine::PushPullFailed.of(Subject::At(addr)), debug, %addr, %error,
                            "push/pull failed"
                        );
                    }
                });
            }
            ToTransport::FormerRun(run) => self.node.former_instances.borrow_mut().note(run, now()),
            ToTransport::Command { member, command } => match self.permit() {
                Some(permit) => {
                    self.node
                        .local
                        .spawn("order", key_commands::run(self.node.clone(), permit, member, command));
                }
                None => command.fail("this node has reached max_streams"),
            },
            ToTransport::Join { addr, whom, why, reply } => {
                let Some(permit) = self.permit() else {
                    return drop(reply.send(Err(JoinError::Busy.into())));
                };
                let node = self.node.clone();
                self.node.local.spawn("join", async move {
                    let mut check = None;
                    answer(reply, async {
                        let (peer, due) = join(&node, permit, whom, addr, why).await?;
                        check = due;
                        Ok(peer)
                    })
                    .await;

                    // The check runs after the reply, so that the deadline of the join does not cancel it.
                    if let Some(check) = check {
                        check.run().await;
                    }
                });
            }
        }
    }

    /// Pings a node over a stream. If the stream limit has been reached, no ping is sent. In that case, this
    /// immediately reports the ping to FailureDetector as unanswered.
    fn stream_ping(&self, seq: u32, target: NodeId, addr: SocketAddr, deadline: Instant) {
        let route = self.node.local.route(addr);
        let report = move |node: &TransportNode, outcome| {
            node.shared.command(ToDetector::StreamPinged { seq, outcome, route });
        };
        let Some(permit) = self.permit() else {
            return report(&self.node, DialOutcome::Unanswered);
        };
        let node = self.node.clone();
        self.node.local.spawn("stream ping", async move {
            let outcome = streams::ping(&node.local, &permit, seq, target, addr, deadline).await;
            report(&node, outcome);
        });
    }

    /// Starts a task for each packet stream that the node has decided to open.
    fn dial_packet_streams(&self) {
        loop {
            let Some(stream) = self.node.local.packet_streams.borrow_mut().next_undialled() else { return };
            self.node.local.spawn("packet stream", packet_streams::dial(self.node.clone(), stream));
        }
    }

    /// Returns a permit for an outbound stream. If the stream limit has been reached, counts and logs the
    /// failure and returns `None`.
    fn permit(&self) -> Option<StreamPermit> {
        let (node, permit) = (&self.node, self.state.borrow().open.permit(StreamUse::Own, None));
        if permit.is_none() {
            node.core.counters.drop(DropReason::TooManyStreams);
            let max = node.core.config.max_streams;
            log!(node.core, LogLine::TooManyStreams, warn, max, "cannot open a stream: max_streams reached");
        }
        permit
    }

    fn set_timer(&self) {
        let state = self.state.borrow();
        self.node.core.counters.streams_open.store((state.open.all() + state.open.uploads()) as u64, Relaxed);
        let until =
            [state.reading.until, state.accepting.until, state.backlog.until].into_iter().flatten().min();
        let until = until.map(Instant::into_std);
        self.timer.set(until.into_iter().chain(self.node.shared.datagrams.held_until()).min());
    }

    /// Returns a closure that checks whether the actor has network work to do. There is work if input is
    /// ready, or if pending output can be written.
    fn readiness(&self) -> ReadyCheck {
        let (endpoint, state, node) =
            (self.node.local.endpoint.clone(), self.state.clone(), self.node.clone());
        Box::new(move |cx: &mut Cx<'_>| {
            let state = &mut *state.borrow_mut();
            let readable = state.reading.is_over() && endpoint.poll_readable(cx).is_ready();
            if state.accept_some(&node, cx) {
                return true;
            }
            keep_waker(&mut state.open.waker.borrow_mut(), cx.waker());
            keep_waker(&mut state.backlog.waker, cx.waker());
            let backlog = state.backlog.is_ready(&node.local_messaging);
            let mut outgoing = node.local.held_packets.borrow_mut();
            let open = outgoing.is_open(&*endpoint, cx);
            let datagrams = open && (outgoing.holds() || node.shared.datagrams.is_ready(now(), cx.waker()));
            readable
                || state.stream_packets.is_ready(cx)
                || backlog
                || datagrams
                || (!state.accepted.is_empty() && state.open.has_room(StreamUse::Served, 0))
        })
    }
}

/// Runs `work` and sends its result to `reply`. The work is cancelled if the receiver of `reply` is dropped.
async fn answer<T>(mut reply: Reply<T>, work: impl Future<Output = T>) {
    tokio::select! {
        biased;
        () = reply.closed() => {}
        done = work => drop(reply.send(done)),
    }
}

/// Runs a push/pull with the node at `addr`.
///
/// A node from another cluster may have taken over a dead member's address. So if `whom` is given, this first
/// pings the member with that name.
///
/// A rejoin skips this ping, because it may go through any node of this node's former cluster. Instead, a
/// rejoin checks the peer's membership state before confirming the join.
async fn join(
    node: &Rc<TransportNode>,
    permit: StreamPermit,
    whom: Option<Name>,
    addr: SocketAddr,
    why: PushPull,
) -> Result<(NodeId, Option<JoinCheck<'_>>), JoinFailure> {
    let why = match why {
        PushPull::Rejoin if !node.core.config.wire.has_tentative_joins() => PushPull::Join,
        why => why,
    };
    if let Some(name) = whom.filter(|_| why != PushPull::Rejoin) {
        let (target, seq) =
            (NodeId::new(name.clone(), NodeId::ANY_RUN), node.local.rng.borrow_mut().random());
        let deadline = Instant::now() + node.core.config.tcp_timeout;
        if streams::ping(&node.local, &permit, seq, target, addr, deadline).await != DialOutcome::Answered {
            return Err(
                JoinError::Unreachable(addr, format!("{name} does not answer at this address")).into()
            );
        }
    }
    push_pull::push_pull(node, permit, addr, why).await
}

impl Actor for Transport {
    type Context = Context<Self>;
}

impl actix::Supervised for Transport {}

impl Child for Transport {
    fn boot(&mut self, ctx: &mut Context<Self>) {
        // Before a restart, this actor may have panicked without starting the actor for a new link.
        for link in self.node.messaging.links.all() {
            self.node.peer_links.start(link);
        }
        self.dial_packet_streams();
        self.set_timer();
        let wakeups = Wakeups::new(
            self.node.shared.mailboxes.transport.clone(),
            self.timer.clone(),
            Some(self.readiness()),
        );
        Self::add_stream(wakeups, ctx);
    }
}

impl StreamHandler<Wakeup> for Transport {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        self.node.local.send_held();
        self.node.core.turn(TRANSPORT, &self.node.shared.mailboxes.transport, |item| self.on_message(item));
        self.node.core.hooks.fail_point(TRANSPORT, "outbox");
        self.send_user_datagrams();
        self.serve_accepted();
        let mut state = self.state.borrow_mut();
        state.reading.clear_expired();
        state.accepting.clear_expired();
        let readable = state.reading.until.is_none();
        drop(state);
        if readable {
            self.receive_some();
        }
        self.receive_from_streams();
        self.deliver_some();
        self.dial_packet_streams();
        self.set_timer();
    }
}
