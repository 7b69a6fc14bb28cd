//! Starts a node's actors under their supervisor. Each actor's state is stored outside the actor, so that it
//! survives restarts.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use actix::Addr;
use memberlist_protocol::detector::probe::Detector;
use memberlist_protocol::gossip::relay::Relays;
use memberlist_protocol::gossip::stream_fallback::StreamFallback;
use memberlist_protocol::internal::lock;
use tokio::sync::Semaphore;

use crate::api::handle::HandleNode;
use crate::api::node::Node;
use crate::api::registration::Registration;
use crate::assembly::end::announce_leave;
use crate::broadcast_queue::{BroadcastQueue, QueueNode, QueueState};
use crate::delegates::{Delegates, DelegatesNode, DelegatesState};
use crate::failure_detector::{DetectorNode, FailureDetector};
use crate::handlers::Handlers;
use crate::metrics::actor_names::{DELEGATES, DETECTOR, NODE, QUEUE, REPLICATOR, STATE, TRANSPORT};
use crate::metrics::{DropReason, up};
use crate::node_context::NodeLocal;
use crate::node_state::{MembershipState, NodeState, StateNode};
use crate::peer_link::LinkNode;
use crate::public_types::NodeEvent;
use crate::replicator::{Replicator, ReplicatorNode};
use crate::runtime::{LogLine, log, logs};
use crate::supervisor;
use crate::supervisor::Supervisor;
use crate::supervisor::watchdog::Heartbeat;
use crate::transport::former_instances::FormerInstances;
use crate::transport::packet_streams::ReceivedPackets;
use crate::transport::{Transport, TransportNode, TransportState};
use crate::user_messages::broadcasts::SeenBroadcasts;
use crate::user_messages::senders::Senders;

/// The state of the node's actors. It is created before the actors start, and survives their restarts.
pub(super) struct ActorStates {
    pub(super) handle: Arc<HandleNode>,
    pub(super) membership: Rc<RefCell<MembershipState>>,
    pub(super) delegates: Rc<RefCell<DelegatesState>>,
    pub(super) detector: Detector,
    pub(super) handlers: Rc<Handlers>,
    /// The instance ID that this node had before it restarted, if known.
    pub(super) last_run: Option<u64>,
}

/// Starts the node's actors under a supervisor. The start order matters: the supervisor restarts the actors
/// in that order, and stops them in reverse order.
pub(super) fn start_actors(
    node: &Rc<NodeLocal>,
    ActorStates { handle, membership, delegates, detector, handlers, last_run }: ActorStates,
    registrations: Vec<Registration>,
    watchdog: bool,
    start: Instant,
) -> (Supervisor, Addr<Node>) {
    // Several actors need this state for every packet, so they share it rather than exchange messages.
    let detector = Rc::new(RefCell::new(detector));
    let relays = Rc::new(RefCell::new(Relays::new(&node.config)));
    let (seen_broadcasts, senders) = (Rc::<SeenBroadcasts>::default(), Rc::<Senders>::default());

    let queue = Rc::new(RefCell::new(QueueState::new(node, start)));
    let (stream_packets, received) = ReceivedPackets::new();
    let transport = Rc::new(RefCell::new(TransportState::new(node, received)));
    let supervisor = supervise(node, &membership, watchdog);
    let _ = node.supervisor.set(supervisor.clone());
    let logs = node.logs.clone();
    node.spawn_restarting("logs", async move || logs::summarize(logs.clone()).await);

    let joining = handle.joining.clone();
    let n = Rc::new(StateNode { node: node.clone(), joining: joining.clone() });
    supervisor.supervise(STATE, 16, move || NodeState::new(n.clone(), membership.clone()));

    let n = Rc::new(QueueNode {
        node: node.clone(),
        detector: detector.clone(),
        seen_broadcasts: seen_broadcasts.clone(),
        relays: relays.clone(),
        own_broadcasts: Arc::downgrade(&handle.broadcasts),
        stream_fallback: RefCell::new(StreamFallback::new(&node.config)),
    });
    supervisor.supervise(QUEUE, 16, move || BroadcastQueue::new(n.clone(), queue.clone()));

    let delegates_node = Rc::new(DelegatesNode {
        node: node.clone(),
        handlers: handlers.clone(),
        seen_broadcasts: seen_broadcasts.clone(),
        shares: handle.shares.clone(),
    });
    // Register the builder's handlers before anything is read from the network.
    let first = Delegates::new(delegates_node.clone(), delegates.clone());
    for registration in registrations {
        first.register(registration.into_message(&node.shared, node.number()));
    }

    let n =
        Rc::new(DetectorNode { node: node.clone(), detector: detector.clone(), pings: RefCell::default() });
    supervisor.supervise(DETECTOR, 16, move || FailureDetector::new(n.clone()));

    let mut former_instances = FormerInstances::new(start);
    last_run.into_iter().for_each(|run| former_instances.note(run, start));
    let n = Rc::new(TransportNode {
        node: node.clone(),
        peer_links: Rc::new(LinkNode::new(
            node.clone(),
            handlers.clone(),
            senders.clone(),
            handle.inbounds.clone(),
        )),
        joining,
        shares: handle.shares.clone(),
        handlers,
        senders,
        detector,
        seen_broadcasts,
        relays,
        former_instances: RefCell::new(former_instances),
        state_reply_memory: Semaphore::new(node.config.max_state_size.div_ceil(1024)),
        stream_packets,
        check_turns: Default::default(),
    });
    supervisor.supervise(TRANSPORT, 16, move || Transport::new(n.clone(), transport.clone()));

    supervisor.supervise(DELEGATES, 16, move || Delegates::new(delegates_node.clone(), delegates.clone()));

    let n = Rc::new(ReplicatorNode {
        node: node.clone(),
        joining: handle.joining.clone(),
        replicas: handle.replicas.clone(),
    });
    let state = Rc::default();
    let replicator =
        supervisor.supervise(REPLICATOR, 256, move || Replicator::new(n.clone(), Rc::clone(&state)));
    *lock(&handle.replicator) = Some(replicator);

    let actor = supervisor.supervise(NODE, 256, move || Node { node: handle.clone() });
    (supervisor, actor)
}

/// Starts the supervisor. Its events are logged, counted, and published as node events.
fn supervise(node: &Rc<NodeLocal>, state: &Rc<RefCell<MembershipState>>, watchdog: bool) -> Supervisor {
    let heartbeat = watchdog.then(|| {
        let core = Arc::downgrade(&node.core);
        let report = move |actor, since| {
            if let Some(core) = core.upgrade() {
                up(&core.counters.stalls);
                log!(core, LogLine::Stalled, warn, actor, ?since, "an internal handler has stalled");
                core.node_events.publish(&NodeEvent::Stalled { actor, since });
            }
        };
        let core = Arc::downgrade(&node.core);
        let on_slow_step = move |task, duration| {
            let Some(core) = core.upgrade() else { return };
            core.counters.recent_stalls.record(duration, Instant::now());
            if duration >= core.config.stall_after / 2 {
                log!(
                    core,
                    LogLine::ThreadStalled,
                    warn,
                    task,
                    ?duration,
                    "the node's thread has stalled; pings and messages were delayed"
                );
            }
        };
        let watched =
            || Heartbeat::watched(node.config.stall_after, Box::new(report), Box::new(on_slow_step));
        node.heartbeat.get_or_init(watched).clone()
    });
    let (weak, state) = (Rc::downgrade(node), Rc::downgrade(state));
    let observer = move |event| {
        let (Some(node), Some(state)) = (weak.upgrade(), state.upgrade()) else { return };
        match event {
            supervisor::Event::Restarted { actor, panic, nth } => {
                let what = logs::text(panic.clone());
                log!(node, LogLine::Panicked(actor), error, actor, panic = %what, nth, "an actor panicked and was restarted");
                node.counters.restarted(actor);
                node.counters.drop(DropReason::Panicked);
                let local = node.view.borrow().local().id.clone();
                node.hooks.record("restart", &local, actor.as_bytes());
                node.node_events.publish(&NodeEvent::Restarted { actor, panic, nth });
            }
            supervisor::Event::AllRestarted => {
                log!(node, LogLine::AllRestarted, error, "all actors were restarted");
            }
            supervisor::Event::TaskPanicked { task, panic } => {
                let panic = logs::text(panic);
                log!(node, LogLine::Panicked(task), error, task, %panic, "a task panicked");
                node.counters.drop(DropReason::Panicked);
            }
            supervisor::Event::GaveUp { actor, panic } => {
                let panic = logs::text(panic);
                tracing::error!(
                    node = %node.logs.node(), actor, %panic,
                    "too many panics; the node is stopping, and must be restarted to rejoin the \
                        cluster"
                );
                node.node_events.publish(&NodeEvent::GaveUp { actor });
                announce_leave(&node, &state);
            }
        }
    };
    Supervisor::with_pulse(node.config.restarts.clone(), observer, heartbeat)
}
