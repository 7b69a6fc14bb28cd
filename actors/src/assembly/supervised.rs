//! Starts a node's actors under their supervisor. Each actor's state is stored outside the actor, so that it
//! survives restarts.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use actix::Addr;
use memberlist_protocol::internal::lock;

use crate::assembly::end::announce_leave;
use crate::cluster::handle::HandleContext;
use crate::cluster::node_actor::Node;
use crate::cluster::registration::Registration;
use crate::context::NodeLocal;
use crate::maps::context::MapsContext;
use crate::maps::replicator::Replicator;
use crate::membership::broadcast_queue::{BroadcastQueue, QueueState};
use crate::membership::context::MembershipContext;
use crate::membership::delegates::{Delegates, DelegatesState};
use crate::membership::failure_detector::FailureDetector;
use crate::membership::node_state::{MembershipState, NodeState};
use crate::membership::transport::former_instances::FormerInstances;
use crate::membership::transport::packet_streams::ReceivedPackets;
use crate::membership::transport::{Transport, TransportContext, TransportState};
use crate::messaging::peer_link::LinkContext;
use crate::metrics::actor_names::{DELEGATES, DETECTOR, NODE, QUEUE, REPLICATOR, STATE, TRANSPORT};
use crate::metrics::{DropReason, increment};
use crate::public_types::NodeEvent;
use crate::runtime::{Core, LogLine, log, logs};
use crate::supervisor;
use crate::supervisor::watchdog::Heartbeat;
use crate::supervisor::{Child, Supervisor};

/// The mailbox capacity of each of the five membership actors.
const MEMBERSHIP_MAILBOX_CAPACITY: usize = 16;

/// The mailbox capacity of the `Replicator` and of the `Node` actor.
const LARGE_MAILBOX_CAPACITY: usize = 256;

/// The contexts and the state of the node's actors, as far as the startup has created them.
pub(super) struct ActorStates {
    pub(super) handle: Arc<HandleContext>,
    pub(super) node: Rc<MembershipContext>,
    pub(super) membership: Rc<RefCell<MembershipState>>,
    pub(super) delegates: Rc<RefCell<DelegatesState>>,
    /// The instance ID that this node had before it restarted, if known.
    pub(super) previous_instance: Option<u64>,
}

/// Starts the supervisor, with its watchdog and its background tasks, and then the node's actors. The start
/// order matters: the supervisor restarts the actors in that order, and stops them in reverse order.
pub(super) fn start_actors(
    states: ActorStates,
    registrations: Vec<Registration>,
    has_watchdog: bool,
    started_at: Instant,
) -> (Supervisor, Addr<Node>) {
    let ActorStates { handle, node, membership, delegates, previous_instance } = states;
    let queue = Rc::new(RefCell::new(QueueState::new(&node.local, started_at)));
    // This channel passes the packets that arrive over TCP from their streams to the `Transport` actor.
    let (packet_sender, received_packets) = ReceivedPackets::new();
    let transport = Rc::new(RefCell::new(TransportState::new(&node.local, received_packets)));

    let heartbeat = if has_watchdog {
        let heartbeat = handle.heartbeat.get_or_init(|| start_watchdog(&node.core));
        Some(heartbeat.clone())
    } else {
        None
    };
    let supervisor = start_supervisor(&node.local, &membership, heartbeat);
    let _ = node.local.supervisor.set(supervisor.clone());
    let logs = node.core.logs.clone();
    node.local.spawn_restarting("logs", async move || logs::summarize(logs.clone()).await);
    let core = node.core.clone();
    node.local.spawn_restarting("pulse", async move || core.pulse.beat(&core.clock).await);

    supervise_actor(&supervisor, STATE, &node, membership, NodeState::new);
    supervise_actor(&supervisor, QUEUE, &node, queue, BroadcastQueue::new);

    // The builder's handlers must be registered before `Transport` reads anything from the network.
    register_before_start(&node, &delegates, registrations);

    supervise_actor(&supervisor, DETECTOR, &node, Rc::default(), FailureDetector::new);

    // Peers may still address the instance that ran before the restart.
    let mut former_instances = FormerInstances::new(started_at);
    if let Some(instance) = previous_instance {
        former_instances.note(instance, started_at);
    }
    let peer_links = LinkContext::new(node.local_messaging.clone(), handle.inbounds.clone());
    let transport_node = TransportContext::new(node.clone(), peer_links, former_instances, packet_sender);
    supervise_actor(&supervisor, TRANSPORT, &Rc::new(transport_node), transport, Transport::new);
    supervise_actor(&supervisor, DELEGATES, &node, delegates, Delegates::new);

    // The handle keeps the address until the first shared map is opened.
    let replicator = supervise_replicator(&supervisor, &node, &handle);
    *lock(&handle.replicator) = Some(replicator);

    let node_actor =
        supervisor.supervise(NODE, LARGE_MAILBOX_CAPACITY, move || Node { node: handle.clone() });
    (supervisor, node_actor)
}

/// Adds the registrations to the state of the `Delegates` actor. That actor is not running yet, so a temporary instance
/// does the work.
fn register_before_start(
    node: &Rc<MembershipContext>,
    state: &Rc<RefCell<DelegatesState>>,
    registrations: Vec<Registration>,
) {
    let temporary_delegates = Delegates::new(node.clone(), state.clone());
    for registration in registrations {
        let number = node.core.next_id();
        let message = registration.into_message(&node.shared, number);
        temporary_delegates.register(message);
    }
}

/// Starts one of the five membership actors. Each restart calls `new_actor` with the same context and state.
fn supervise_actor<A: Child, C: 'static, S: 'static>(
    supervisor: &Supervisor,
    name: &'static str,
    context: &Rc<C>,
    state: Rc<S>,
    new_actor: fn(Rc<C>, Rc<S>) -> A,
) {
    let context = context.clone();
    let factory = move || new_actor(context.clone(), state.clone());
    supervisor.supervise(name, MEMBERSHIP_MAILBOX_CAPACITY, factory);
}

/// Starts the actor that replicates shared maps.
fn supervise_replicator(
    supervisor: &Supervisor,
    node: &MembershipContext,
    handle: &HandleContext,
) -> Addr<Replicator> {
    let context = Rc::new(MapsContext {
        core: node.core.clone(),
        shared: node.shared.clone(),
        local: node.local.clone(),
        messaging: node.messaging.clone(),
        joining: node.joining.clone(),
        local_maps: handle.local_maps.clone(),
    });
    let state = Rc::default();
    let factory = move || Replicator::new(context.clone(), Rc::clone(&state));
    supervisor.supervise(REPLICATOR, LARGE_MAILBOX_CAPACITY, factory)
}

/// Starts the watchdog that reports the stalls of the node's thread.
fn start_watchdog(core: &Arc<Core>) -> Arc<Heartbeat> {
    // Called on the watchdog's thread, while a handler is still stalled.
    let weak_core = Arc::downgrade(core);
    let on_stall = move |actor, since| {
        let Some(core) = weak_core.upgrade() else { return };
        increment(&core.counters.stalls);
        log!(core, LogLine::Stalled, warn, actor, ?since, "an internal handler has stalled");
        core.node_events.publish(&NodeEvent::Stalled { actor, since });
    };

    // Called after each step that took a millisecond or more.
    let weak_core = Arc::downgrade(core);
    let on_slow_step = move |task, duration| {
        let Some(core) = weak_core.upgrade() else { return };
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

    Heartbeat::watched(core.config.stall_after, Box::new(on_stall), Box::new(on_slow_step))
}

fn start_supervisor(
    local: &Rc<NodeLocal>,
    membership: &Rc<RefCell<MembershipState>>,
    heartbeat: Option<Arc<Heartbeat>>,
) -> Supervisor {
    let weak_local = Rc::downgrade(local);
    let weak_membership = Rc::downgrade(membership);
    let observer = move |event| {
        let Some(local) = weak_local.upgrade() else { return };
        let Some(membership) = weak_membership.upgrade() else { return };
        handle_supervisor_event(&local, &membership, event);
    };
    Supervisor::with_heartbeat(local.core.config.restarts.clone().with_limit(), observer, heartbeat)
}

/// Logs, counts and publishes a panic. If the supervisor gives up, tells the peers that this node leaves.
fn handle_supervisor_event(
    local: &NodeLocal,
    membership: &RefCell<MembershipState>,
    event: supervisor::Event,
) {
    let core = &local.core;
    match event {
        supervisor::Event::Restarted { actor, panic, nth } => {
            let panic_text = logs::text(panic.clone());
            log!(
                core, LogLine::Panicked(actor), error, actor, panic = %panic_text, nth,
                "an actor panicked and was restarted"
            );
            core.counters.restarted(actor);
            core.counters.count_drop(DropReason::Panicked);

            let local_id = core.view.borrow().local().id.clone();
            core.hooks.record("restart", &local_id, actor.as_bytes());
            core.node_events.publish(&NodeEvent::Restarted { actor, panic, nth });
        }
        supervisor::Event::AllRestarted => {
            log!(core, LogLine::AllRestarted, error, "all actors were restarted");
        }
        supervisor::Event::TaskPanicked { task, panic } => {
            let panic = logs::text(panic);
            log!(core, LogLine::Panicked(task), error, task, %panic, "a task panicked");
            core.counters.count_drop(DropReason::Panicked);
        }
        supervisor::Event::GaveUp { actor, panic } => {
            let panic = logs::text(panic);
            tracing::error!(
                node = %core.logs.node(), actor, %panic,
                "too many panics; the node is stopping, and must be restarted to rejoin the \
                    cluster"
            );
            core.node_events.publish(&NodeEvent::GaveUp { actor });
            announce_leave(local, membership);
        }
    }
}
