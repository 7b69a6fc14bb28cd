//! Starts a node's actors under their supervisor. Each actor's state is stored outside the actor, so that it
//! survives restarts.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use actix::Addr;
use memberlist_protocol::internal::lock;

use crate::assembly::end::announce_leave;
use crate::cluster::handle::HandleNode;
use crate::cluster::node_actor::Node;
use crate::cluster::registration::Registration;
use crate::context::NodeLocal;
use crate::maps::replicator::{MapsNode, Replicator};
use crate::membership::broadcast_queue::{BroadcastQueue, QueueState};
use crate::membership::context::MembershipNode;
use crate::membership::delegates::{Delegates, DelegatesState};
use crate::membership::failure_detector::FailureDetector;
use crate::membership::node_state::{MembershipState, NodeState};
use crate::membership::transport::former_instances::FormerInstances;
use crate::membership::transport::packet_streams::ReceivedPackets;
use crate::membership::transport::{Transport, TransportNode, TransportState};
use crate::messaging::peer_link::LinkNode;
use crate::metrics::actor_names::{DELEGATES, DETECTOR, NODE, QUEUE, REPLICATOR, STATE, TRANSPORT};
use crate::metrics::{DropReason, up};
use crate::public_types::NodeEvent;
use crate::runtime::{Core, LogLine, log, logs};
use crate::supervisor;
use crate::supervisor::watchdog::Heartbeat;
use crate::supervisor::{Child, Supervisor};

/// The contexts and the state of the node's actors, as far as the startup has created them.
pub(super) struct ActorStates {
    pub(super) handle: Arc<HandleNode>,
    pub(super) node: Rc<MembershipNode>,
    pub(super) membership: Rc<RefCell<MembershipState>>,
    pub(super) delegates: Rc<RefCell<DelegatesState>>,
    /// The instance ID that this node had before it restarted, if known.
    pub(super) last_run: Option<u64>,
}

/// Starts the node's actors under a supervisor. The start order matters: the supervisor restarts the actors
/// in that order, and stops them in reverse order.
pub(super) fn start_actors(
    ActorStates { handle, node, membership, delegates, last_run }: ActorStates,
    registrations: Vec<Registration>,
    watchdog: bool,
    start: Instant,
) -> (Supervisor, Addr<Node>) {
    let queue = Rc::new(RefCell::new(QueueState::new(&node.local, start)));
    let (stream_packets, received) = ReceivedPackets::new();
    let transport = Rc::new(RefCell::new(TransportState::new(&node.local, received)));

    let heartbeat = watchdog.then(|| handle.heartbeat.get_or_init(|| watch_thread(&node.core)).clone());
    let supervisor = supervise(&node.local, &membership, heartbeat);
    let _ = node.local.supervisor.set(supervisor.clone());
    let logs = node.core.logs.clone();
    node.local.spawn_restarting("logs", async move || logs::summarize(logs.clone()).await);

    supervise_actor(&supervisor, STATE, &node, membership, NodeState::new);
    supervise_actor(&supervisor, QUEUE, &node, queue, BroadcastQueue::new);

    // Register the builder's handlers before anything is read from the network.
    let first = Delegates::new(node.clone(), delegates.clone());
    for registration in registrations {
        first.register(registration.into_message(&node.shared, node.core.number()));
    }

    supervise_actor(&supervisor, DETECTOR, &node, Rc::default(), FailureDetector::new);

    let mut former_instances = FormerInstances::new(start);
    if let Some(run) = last_run {
        former_instances.note(run, start);
    }
    let peer_links = LinkNode::new(node.local_messaging.clone(), handle.inbounds.clone());
    let transport_node =
        Rc::new(TransportNode::new(node.clone(), peer_links, former_instances, stream_packets));
    supervise_actor(&supervisor, TRANSPORT, &transport_node, transport, Transport::new);
    supervise_actor(&supervisor, DELEGATES, &node, delegates, Delegates::new);

    let maps = Rc::new(MapsNode {
        core: node.core.clone(),
        shared: node.shared.clone(),
        local: node.local.clone(),
        messaging: node.messaging.clone(),
        joining: node.joining.clone(),
        replicas: handle.replicas.clone(),
    });
    let state = Rc::default();
    let replicator =
        supervisor.supervise(REPLICATOR, 256, move || Replicator::new(maps.clone(), Rc::clone(&state)));
    *lock(&handle.replicator) = Some(replicator);

    let actor = supervisor.supervise(NODE, 256, move || Node { node: handle.clone() });
    (supervisor, actor)
}

/// Starts one of the five actors. Each restart calls `new` with the same context and state.
fn supervise_actor<A: Child, N: 'static, S: 'static>(
    supervisor: &Supervisor,
    name: &'static str,
    node: &Rc<N>,
    state: Rc<S>,
    new: fn(Rc<N>, Rc<S>) -> A,
) {
    let node = node.clone();
    supervisor.supervise(name, 16, move || new(node.clone(), state.clone()));
}

/// Starts the watchdog that reports the stalls of the node's thread.
fn watch_thread(core: &Arc<Core>) -> Arc<Heartbeat> {
    let weak = Arc::downgrade(core);
    let report = move |actor, since| {
        if let Some(core) = weak.upgrade() {
            up(&core.counters.stalls);
            log!(core, LogLine::Stalled, warn, actor, ?since, "an internal handler has stalled");
            core.node_events.publish(&NodeEvent::Stalled { actor, since });
        }
    };

    let weak = Arc::downgrade(core);
    let on_slow_step = move |task, duration| {
        let Some(core) = weak.upgrade() else { return };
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

    Heartbeat::watched(core.config.stall_after, Box::new(report), Box::new(on_slow_step))
}

/// Starts the supervisor. Its events are logged, counted, and published as node events.
fn supervise(
    node: &Rc<NodeLocal>,
    state: &Rc<RefCell<MembershipState>>,
    heartbeat: Option<Arc<Heartbeat>>,
) -> Supervisor {
    let (weak, state) = (Rc::downgrade(node), Rc::downgrade(state));
    let observer = move |event| {
        let (Some(node), Some(state)) = (weak.upgrade(), state.upgrade()) else { return };
        match event {
            supervisor::Event::Restarted { actor, panic, nth } => {
                let what = logs::text(panic.clone());
                log!(
                    node.core, LogLine::Panicked(actor), error, actor, panic = %what, nth,
                    "an actor panicked and was restarted"
                );
                node.core.counters.restarted(actor);
                node.core.counters.drop(DropReason::Panicked);
                let local = node.core.view.borrow().local().id.clone();
                node.core.hooks.record("restart", &local, actor.as_bytes());
                node.core.node_events.publish(&NodeEvent::Restarted { actor, panic, nth });
            }
            supervisor::Event::AllRestarted => {
                log!(node.core, LogLine::AllRestarted, error, "all actors were restarted");
            }
            supervisor::Event::TaskPanicked { task, panic } => {
                let panic = logs::text(panic);
                log!(node.core, LogLine::Panicked(task), error, task, %panic, "a task panicked");
                node.core.counters.drop(DropReason::Panicked);
            }
            supervisor::Event::GaveUp { actor, panic } => {
                let panic = logs::text(panic);
                tracing::error!(
                    node = %node.core.logs.node(), actor, %panic,
                    "too many panics; the node is stopping, and must be restarted to rejoin the \
                        cluster"
                );
                node.core.node_events.publish(&NodeEvent::GaveUp { actor });
                announce_leave(&node, &state);
            }
        }
    };
    Supervisor::with_pulse(node.core.config.restarts.clone(), observer, heartbeat)
}
