//! Hooks that only the crates `services`, `raft` and `admin` use. They are exempt from the stability promise,
//! and can change in any release, because those crates depend on an exact version of this crate.
//!
//! Write a new hook as a function in this module, not as a hidden method of a public type.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::cluster::leave::time_before_leave;
use crate::cluster::registration::Registration;
use crate::context::actor_messages::{Backlog, ToDelegates, WhenAlone};
use crate::messaging::send_queues::losses;
use crate::messaging::{handlers, responses};
use crate::metrics::{DropReason, RateLimitMetrics, RegistryMetrics};
use crate::public_types::trace_hook::SpanRelation;
use crate::runtime::Restarts;
use crate::runtime::trace_hook::SpanLabel;
use crate::supervisor::{Event, RestartPolicy, Supervisor};
use crate::{
    AskError, BroadcastSent, Cluster, FromPeer, MapOptions, MessageType, NodeId, Peer, PeerMessage,
    SendError, Sender, Stopped, Subscription, UpdateError,
};

pub use memberlist_protocol::internal::{
    Backoff, SortedMap, SortedSet, ignore_poison, lock, panic_error, panic_message,
};
pub use memberlist_protocol::sync::lww_map::Write;
pub use memberlist_protocol::sync::lww_map::eviction::{Policy, Rank};
pub use memberlist_protocol::wire::native::encode_payload;

pub use crate::assembly::agent::{for_agent, keyring_error, start_errors};
pub use crate::assembly::environment::mistakes::{is_unknown_variable, stray_character};
pub use crate::assembly::environment::written_keys::WrittenKeys;
pub use crate::assembly::environment::{builder_from_variables, parse_dead_retention};
pub use crate::cluster::checked_open::open_with_check;
pub use crate::cluster::join_hooks::{
    absent_seeds, has_dns_failure, is_barred_from_work, is_new, is_only_seed, is_presumed_alone, is_probed,
    join_decision, join_health, lacks_seeds,
};
pub use crate::cluster::library_handlers::LibraryHandlers;
pub use crate::cluster::probes::{Probe, ProbeResponse, liveness};
pub use crate::cluster::readiness::{eligibility, is_stopping, peek_eligibility, phase_changed, readiness};
pub use crate::cluster::shutdown::requested::{RequestedShutdown, request_shutdown};
pub use crate::joining::decision::{Basis, Decision};
pub use crate::joining::health::{DNS_ADVICE, JoinHealth, OddSide, START_PERIOD};
pub use crate::maps::handles::LocalCopy;
pub use crate::messaging::forwarder::{Forward, Forwarded, Waiting};
pub use crate::messaging::handlers::{Batch, Call, CallResponder, FlowGate};
pub use crate::messaging::message_bytes::{MessageBytes, encode_message};
pub use crate::messaging::outcome::UnseenFailures;
pub use crate::messaging::peer::send_wait;
pub use crate::messaging::recipients::{failure_since, is_at_limit};
pub use crate::messaging::transfers::Transfer;
pub use crate::messaging::type_mismatches::{Direction, TypeMismatch};
pub use crate::metrics::topics::TopicCounters;
pub use crate::public_types::embedded::{Embedded, Encoding};
pub use crate::public_types::handler_span::SavedSpan;
pub use crate::public_types::json::fields::{decode_value, unknown_fields};
pub use crate::public_types::link_observer::LinkObserver;
pub use crate::public_types::peer_message::{encode_in, encode_value, why_undecodable};
pub use crate::public_types::readiness::{DRAIN_TAG, Eligibility, needing_work, with_obstacle};
pub use crate::runtime::clock::{after, now};
pub use crate::runtime::closing_handler::ClosingHandler;
pub use crate::runtime::logs::limiter::LogLimiter;
pub use crate::runtime::slices::{drop_in_background, let_waiters_lock};
pub use crate::runtime::text_file::{decode_text, read_text_file};
pub use crate::runtime::thread::start_system;
pub use crate::runtime::waits::Wait;
pub use crate::supervisor::spawn::can_run_actors;

// Settings and state of the node.

/// Returns the node's [`Config::max_message_size`](crate::Config::max_message_size).
pub fn max_message_size(cluster: &Cluster) -> usize {
    cluster.node().core.config.max_message_size
}

/// Returns the name that was passed to [`ClusterBuilder::machine`](crate::ClusterBuilder::machine).
pub fn machine(cluster: &Cluster) -> Option<&str> {
    cluster.node().state_settings.machine.as_deref()
}

/// Returns whether the node was built with
/// [`accept_unreadable_states`](crate::ClusterBuilder::accept_unreadable_states).
pub fn accepts_unreadable_states(cluster: &Cluster) -> bool {
    cluster.node().state_settings.accepts_unreadable
}

/// Returns whether the application's code has chosen the node's key and label, without variables or a settings file.
pub fn is_configured_in_code(cluster: &Cluster) -> bool {
    !cluster.node().shared.credentials.are_from_settings
}

/// Returns a number that increases whenever the node's view changes. This takes no lock.
pub fn view_changes(cluster: &Cluster) -> u64 {
    cluster.node().core.view.changes()
}

/// Sets the tags that have a value and removes those without, in one step. `drain` also begins or ends a drain.
///
/// # Errors
/// Returns the errors of [`Cluster::set_tags`].
pub async fn change_tags(
    cluster: &Cluster,
    changes: Vec<(String, Option<String>)>,
    drain: Option<bool>,
) -> Result<(), UpdateError> {
    cluster.node().change_tags(changes, drain).await
}

/// Saves whether an operator has drained the node. Returns `false` if the node has no rejoin file.
///
/// # Errors
/// The error names the file that could not be written.
pub async fn save_drain(cluster: &Cluster) -> std::io::Result<bool> {
    cluster.node().joining.drain.save().await
}

// Tasks and simulations.

/// Runs a task on the node's thread until the task ends or the node stops. After a panic, `start` is called again.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn spawn_supervised(
    cluster: &Cluster,
    name: &'static str,
    start: impl Fn() -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> + Send + 'static,
) -> Result<(), Stopped> {
    let task = Restarts::new(&cluster.node().core, name).run_send_task(start);
    let work = ToDelegates::Work(Box::pin(task));
    let delegates = &cluster.node().shared.mailboxes.delegates;
    delegates.push_unbounded(work).map_err(|_| Stopped)
}

/// Starts a supervisor on the node's thread. The node measures the stalls of its actors.
pub fn start_supervisor(
    cluster: &Cluster,
    policy: RestartPolicy,
    observer: impl FnMut(Event) + 'static,
) -> Supervisor {
    Supervisor::with_heartbeat(policy, observer, cluster.node().heartbeat.get().cloned())
}

/// Returns a new generator that follows from the node's `rng_seed`, for values that are otherwise unpredictable.
/// Returns `None` unless the node has a seed, an in-memory network and a paused clock.
pub fn simulation_rng(cluster: &Cluster) -> Option<rand::rngs::Xoshiro256PlusPlus> {
    let simulation_rng = cluster.node().simulation_rng.as_ref()?;
    Some(simulation_rng.next_generator())
}

/// Returns whether the node runs in a test with a paused clock, which a new thread would not share.
pub fn is_clock_paused(cluster: &Cluster) -> bool {
    cluster.node().network_kind.is_clock_paused()
}

// Sending messages.

/// Returns the handle for a numbered handler of any node, including this node. The caller must check that `id` is a
/// member.
#[inline]
pub fn peer_at(cluster: &Cluster, id: NodeId, number: u64) -> Peer {
    Peer::new(id, cluster.node().messaging.clone()).into_numbered(number)
}

/// Returns a handle for one-way messages whose losses the caller repairs or reports, so that the node does not log
/// them.
pub fn unlogged(peer: Peer) -> Peer {
    peer.into_unlogged()
}

/// Returns whether `peer` is a member that supports version 5 of the wire protocol.
pub fn has_version_5(peer: &Peer) -> bool {
    let wire = peer.node.core.config.wire;
    peer.member().is_some_and(|member| wire.has_version_5(member.versions))
}

/// Works like [`Peer::ask`], for a caller that has already read the clock.
///
/// # Errors
/// Returns the same errors as [`Peer::ask`].
#[inline]
pub async fn ask_until<M: PeerMessage>(
    peer: &Peer,
    msg: &M,
    deadline: tokio::time::Instant,
) -> Result<M::Result, AskError> {
    let response = peer.begin_ask(msg, deadline).map_err(AskError::Send)?;
    peer.node.response::<M>(response, deadline).await
}

/// Returns a `Recipient` whose messages are passed to `target` on the node's thread.
///
/// # Errors
/// Returns [`Stopped`] if the node has stopped.
pub fn recipient<M: PeerMessage<Result: Send>>(
    cluster: &Cluster,
    target: impl Forward<M>,
) -> Result<actix::Recipient<M>, Stopped> {
    let node = cluster.node();
    node.messaging.forwarders.recipient(&node.shared, target)
}

/// Broadcasts a message like [`Cluster::broadcast`], but does not hold it for the node's first peer.
///
/// # Errors
/// Returns the same errors as [`Cluster::broadcast`].
pub fn broadcast_now<M: PeerMessage>(cluster: &Cluster, msg: &M) -> Result<BroadcastSent, SendError> {
    cluster.node().messaging.broadcast_message(msg, WhenAlone::Discard)
}

/// Sets the observer of the node's links, unless the node already has one.
pub fn observe_links(cluster: &Cluster, observer: Box<dyn LinkObserver>) {
    let _ = cluster.node().core.link_observer.set(observer);
}

// Handling messages.

/// Registers a function like [`Cluster::serve_topic_in_place`], with flow control. `call` also gets the size of the
/// encoded message.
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

// Failed messages and type mismatches.

/// Counts and logs a result that could not be sent to its `caller`.
pub fn report_lost_response(caller: &Peer, reason: &str) {
    responses::report_lost(&caller.node.core, caller.id(), reason);
}

/// Counts and logs a request to `peer` that has finally failed with `error`, if a limit is the cause.
pub fn report_refused(cluster: &Cluster, peer: &NodeId, kind: &'static str, error: &SendError) {
    losses::report_refused(&cluster.node().core, peer, kind, error);
}

/// Counts a message that a `Recipient` has dropped before it reached a link.
pub fn count_undelivered(cluster: &Cluster) {
    cluster.node().core.counters.count_drop(DropReason::Undelivered);
}

/// Records and logs that `peer` could not decode an `M` that this node has sent inside an envelope.
pub fn report_undecodable<M: PeerMessage>(peer: &Peer) {
    peer.node.links.mismatches.report_undecodable(
        &peer.node.core,
        peer.id(),
        M::KIND,
        std::any::type_name::<M>(),
    );
}

/// Counts and logs that the `bytes`, which `from` has sent in pieces, are not a valid `M`.
pub fn report_unreadable<M: PeerMessage>(cluster: &Cluster, from: &NodeId, bytes: &[u8]) {
    let sender = Sender::Member(from.clone());
    handlers::report_unreadable::<M>(&cluster.node().core, &MessageType::of::<M>(), &sender, bytes);
}

/// Records that a request has failed because the keyed actors on `peer` do not handle its `kind`.
pub fn report_unhandled(cluster: &Cluster, peer: &NodeId, kind: &'static str) {
    let mismatches = &cluster.node().messaging.links.mismatches;
    let difference = "the keyed actors have no handler for this KIND";
    mismatches.note_difference(peer, kind, Direction::Outgoing, difference);
    mismatches.note_refusal(peer, kind, Direction::Outgoing);
}

/// Returns the type mismatches with live members that have made a message fail less than `window` ago.
pub fn type_mismatches(cluster: &Cluster, window: Duration) -> Vec<TypeMismatch> {
    let core = &cluster.node().core;
    let mut recent = cluster.node().messaging.links.mismatches.recent(window);
    recent.retain(|mismatch| core.live_member(&mismatch.peer).is_some());
    recent
}

// Leaving and shutting down.

/// Returns whether a graceful shutdown has begun. A plain [`Cluster::leave`] does not count.
pub fn is_shutting_down(cluster: &Cluster) -> bool {
    cluster.node().life.borrow().shutdown.is_some()
}

/// During a graceful shutdown, returns the time that [`BeforeLeave`](crate::BeforeLeave) would allow if the node began
/// its leave now.
pub fn expected_handoff_time(cluster: &Cluster) -> Option<Duration> {
    let life = *cluster.node().life.borrow();
    let deadline = life.shutdown?.began_at + life.shutdown_deadline?;
    let time_left = deadline.saturating_duration_since(now());
    Some(time_before_leave(time_left))
}

/// Returns whether Ctrl-C has stopped a node without seeds and peers. The node then waits for no successor, and logs
/// all unsaved state in one line.
pub fn stops_alone(cluster: &Cluster) -> bool {
    cluster.node().core.waits.stops_alone.load(Relaxed)
}

/// Adds `description` to the log line that lists what a slow leave waits for.
pub fn begin_wait(cluster: &Cluster, description: String) -> Wait {
    cluster.node().core.waits.begin(description)
}

/// Makes a leave wait for a message that is not queued yet.
pub fn begin_transfer(cluster: &Cluster) -> Transfer {
    let node = cluster.node();
    node.messaging.transfers.begin(&node.core)
}

/// Returns the same future as [`GracefulShutdown::close_stream`](crate::GracefulShutdown::close_stream).
pub fn close_stream(cluster: &Cluster) -> impl Future<Output = ()> + Send + use<> {
    cluster.node().client_streams.closing()
}

/// Returns a future that completes when the node has stopped.
pub fn stopped(cluster: &Cluster) -> impl Future<Output = ()> + Send + use<> {
    let mut done = cluster.node().done.follow();
    async move {
        // The wait also ends if the node is dropped.
        let _ = done.until(|is_done| *is_done).await;
    }
}

// Metrics.

/// Returns the metrics of the rate limiter called `name`.
pub fn rate_limit_metrics(cluster: &Cluster, name: &str) -> Arc<Mutex<RateLimitMetrics>> {
    cluster.node().core.counters.rate_limits.entry(name)
}

/// Returns the counters of the topics whose messages have this `kind`.
pub fn topic_counters(cluster: &Cluster, kind: &'static str) -> Arc<TopicCounters> {
    cluster.node().core.counters.topics.entry(kind)
}

/// Changes the metrics of the registry.
pub fn update_registry_metrics(cluster: &Cluster, change: impl FnOnce(&mut RegistryMetrics)) {
    let mut metrics = lock(&cluster.node().core.counters.registry);
    change(metrics.get_or_insert_default());
}

// Options of shared maps.

/// Makes a map evict entries instead of refusing writes. The map must have a TTL.
pub fn evicting(mut options: MapOptions, policy: &'static Policy) -> MapOptions {
    options.eviction = Some(policy);
    options
}

/// Keeps missed events out of the metrics, for a subscriber that loses nothing by missing them.
pub fn tolerating_lag<K>(mut events: crate::MapEvents<K>) -> crate::MapEvents<K> {
    events.counts_lag = false;
    events
}

/// Prepares a map with a TTL for [`LocalCopy::evict_before`]. A copy from an old file then drops the entries that
/// its peers have evicted, if it has no room for their entries otherwise.
pub fn expiring_early(mut options: MapOptions) -> MapOptions {
    options.expires_early = true;
    options
}

/// Makes a persistent map confirm a peer's write only after it has saved the write.
pub fn confirming_when_saved(mut options: MapOptions) -> MapOptions {
    options.confirms_when_saved = true;
    options
}

/// Sets the size in bytes from which a persistent map has a journal.
pub fn with_journal_from(mut options: MapOptions, size: usize) -> MapOptions {
    options.journal_from = size;
    options
}

/// Selects another file of the store that was passed to [`MapOptions::persist_in_memory`].
#[cfg(feature = "testing")]
pub fn with_memory_file(options: MapOptions, name: &'static str) -> MapOptions {
    options.with_memory_file(name)
}

/// Sets the number of bytes that each stream accepts before its peer reads.
#[cfg(feature = "testing")]
pub fn set_stream_window(network: &crate::network::memory::MemoryNetwork, bytes: usize) {
    network.set_stream_window(bytes);
}
