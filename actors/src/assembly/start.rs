//! Node startup: restores the state saved by the previous instance, binds the sockets, and starts the actors.
//!
//! The actors share their state through *contexts*, such as [`Core`], [`NodeShared`] and [`JoiningContext`]. Each
//! context refers to earlier ones, which determines the order of the steps. The order of the random draws must not
//! change either, because a test with a fixed seed must replay identically.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Instant, SystemTime};

use actix::Addr;
use memberlist_protocol::config::Config;
use memberlist_protocol::config::address::DEFAULT_PORT;
use memberlist_protocol::detector::probe::Detector;
use memberlist_protocol::gossip::relay::Relays;
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Member, Phase, View, canonical};
use memberlist_protocol::wire::packet::{Labels, PacketCodec, SPARE_LABEL};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;

use crate::assembly::end::{CloseGuard, run_until_end};
use crate::assembly::plan::StartPlan;
use crate::assembly::supervised::{ActorStates, start_actors};
use crate::cluster::handle::{HandleContext, NodeThread};
use crate::cluster::node_actor::Node;
use crate::cluster::registration::Registration;
use crate::cluster::simulation::SimulationRng;
use crate::cluster::{Cluster, phase};
use crate::context::{NodeLocal, NodeShared};
use crate::joining::advertise::Advertised;
use crate::joining::advertise::route::AutoAddress;
use crate::joining::discover::RunningSource;
use crate::joining::snapshot::RestoredSnapshot;
use crate::joining::{JoiningContext, advertise, discover, snapshot};
use crate::membership::context::MembershipContext;
use crate::membership::delegates::DelegatesState;
use crate::membership::node_state::MembershipState;
use crate::messaging::broadcasts::SeenBroadcasts;
use crate::messaging::local::MessagingLocal;
use crate::network::Endpoint;
#[cfg(feature = "tls")]
use crate::network::secured::Secured;
use crate::public_types::StartError;
use crate::runtime::store::RunningStore;
use crate::runtime::timers::Timers;
use crate::runtime::{Core, logs, now};
use crate::security::{Credentials, Keyring, keyring};

/// A guard for a newly started node. It stops the node if it is dropped before `into_cluster` is called.
pub(crate) struct StartedNode {
    handle: Arc<HandleContext>,
    actor: Addr<Node>,
    stops_on_drop: bool,
}

impl StartedNode {
    /// Passes the node to the application's first handle, which keeps it running.
    pub(crate) fn into_cluster(mut self, thread: Option<JoinHandle<()>>) -> Cluster {
        self.stops_on_drop = false;
        let cluster = Cluster::new(self.handle.clone(), self.actor.clone(), thread);
        phase::serve_once_started(&cluster);
        cluster
    }
}

impl Drop for StartedNode {
    fn drop(&mut self) {
        if self.stops_on_drop {
            self.handle.stop();
        }
    }
}

/// A seed source, and the random generator for its searches.
type SeedSearch = (RunningSource, Xoshiro256PlusPlus);

/// Runs a node on its dedicated thread until the node stops. The result of the startup is sent through `responder`.
/// The startup is cancelled if the receiver is dropped.
pub(crate) async fn run_dedicated_thread(
    plan: StartPlan,
    advertised: Advertised,
    mut responder: oneshot::Sender<Result<StartedNode, StartError>>,
) {
    let result = tokio::select! {
        biased;
        () = responder.closed() => return,
        result = start(plan, advertised, NodeThread::Dedicated) => result,
    };

    // The thread exits when this function returns, so after a successful start it waits until the node has stopped.
    let done = result.as_ref().ok().map(|started| started.handle.done.follow());
    let _ = responder.send(result);
    if let Some(mut done) = done {
        let _ = done.until(|is_done| *is_done).await;
    }
}

/// Starts a node on the current thread. Several helpers move values out of `plan`, so later steps cannot read those
/// values.
pub(crate) async fn start(
    mut plan: StartPlan,
    advertised: Advertised,
    thread: NodeThread,
) -> Result<StartedNode, StartError> {
    // Turn off the features that the configured wire protocol does not support.
    plan.config = Arc::new(Config::clone(&plan.config).on_its_wire());

    // Read the files of the previous instance, and bind the sockets.
    open_keyring_file(&mut plan).await?;
    let drain_file = plan.restore_drain().await?;
    let mut restored = read_rejoin_file(&mut plan).await?;
    // Take the handle for faults first, because `bind` may wrap the network in TLS.
    #[cfg(feature = "testing")]
    let faults = plan.network.faults();
    let endpoint = bind(&mut plan).await?;

    // A simulation with a fixed seed gets a further generator, for values that are otherwise unpredictable.
    let mut rng = plan.rng()?;
    let simulation_rng = match plan.rng_seed {
        Some(_) => SimulationRng::new(plan.network_kind, &plan.name, &rng),
        None => None,
    };

    let started_at = now();
    let addr = complete_and_log_address(&advertised, canonical(endpoint.local_addr()));

    // Start the sources of seeds. Their threads exit if a later step fails.
    let sources = start_seed_sources(&mut plan)?;

    // Create the member table.
    let local_member = local_member(&mut plan, addr, restored.as_ref(), &mut rng, started_at);
    let mut members = Members::new(plan.config.clone(), local_member, rng.random());
    if let Some(restored) = &mut restored {
        restored.restore_members(&mut members, started_at);
    }
    let view = members.view();

    // Callers on other threads, the searches and the rejoin file get generators of their own. They are derived from a
    // clone, so that they do not disturb the node's random sequence.
    let mut shared_rng = Xoshiro256PlusPlus::seed_from_u64(rng.clone().random());
    let searches: Vec<SeedSearch> =
        sources.into_iter().map(|source| (source, Xoshiro256PlusPlus::from_rng(&mut shared_rng))).collect();
    let snapshot_rng = restored.is_some().then(|| Xoshiro256PlusPlus::from_rng(&mut shared_rng));
    log_start(&plan, endpoint.local_addr(), addr);

    // Create the contexts that any thread may use.
    let (codec, credentials) = codec_and_credentials(&mut plan, restored.as_ref(), &mut rng)?;
    let core = create_core(&mut plan, view.clone(), shared_rng)?;
    let shared = NodeShared::new(core, credentials, plan.is_tcp_only);
    #[cfg(feature = "testing")]
    let shared = shared.with_faults(faults);
    let shared = Arc::new(shared);
    let is_address_automatic = advertised.choice.is_some();
    let joining = create_joining(&plan, &shared, advertised, addr);
    let handle = create_handle(&mut plan, &joining, simulation_rng, &endpoint, thread);

    // Pass the saved drain and the application's initial values to those contexts.
    if let Some(file) = drain_file {
        joining.drain.resume(file);
    }
    *shared.ping_payload() = std::mem::take(&mut plan.ping_payload);
    let registrations = attach_shared_values(&mut plan, &handle)?;
    for registration in &registrations {
        registration.hold_readiness(&handle);
    }

    // Create the state that survives the restarts of the actors, and start the actors.
    let detector = Detector::new(plan.config.clone(), started_at, &mut rng);
    let membership = MembershipState::new(members, &mut rng, started_at);
    let local = Rc::new(NodeLocal::new(shared.clone(), codec, endpoint, rng));
    let membership_node = create_membership_node(&plan, &handle, &local, detector);
    let handlers = membership_node.local_messaging.handlers.clone();
    let delegates = Rc::new(RefCell::new(DelegatesState::new(view, plan.admit)));
    let states = ActorStates {
        handle: handle.clone(),
        node: Rc::new(membership_node),
        membership: Rc::new(RefCell::new(membership)),
        delegates: delegates.clone(),
        previous_instance: restored.as_ref().and_then(|restored| restored.previous_instance),
    };
    let (supervisor, actor) = start_actors(states, registrations, plan.has_watchdog, started_at);

    // Start the background tasks.
    let snapshot_writer = match restored.zip(snapshot_rng) {
        Some((restored, rng)) => restored.resume(&joining, &local, rng),
        None => None,
    };
    if is_address_automatic {
        let joining = joining.clone();
        local.spawn_restarting("address", async move || advertise::watch(&joining).await);
    }
    #[cfg(feature = "tls")]
    if let Some(tls) = handle.tls.clone() {
        local.spawn_restarting("certificate", async move || tls.clone().watch().await);
    }
    spawn_seed_searches(&local, &joining, searches);

    // Publish the first join state only now, because it depends on the sources that were just added.
    joining.attempts.publish(&shared, &shared.core.view());

    // The last task waits for the node to stop, and then cleans up.
    let close_guard = CloseGuard::new(handle.clone(), delegates, handlers);
    supervisor.spawn("keeper", run_until_end(close_guard, local, snapshot_writer, supervisor.clone()));
    Ok(StartedNode { handle, actor, stops_on_drop: true })
}

/// Replaces the configured keyring with the keyring from the keyring file, if the node has such a file.
async fn open_keyring_file(plan: &mut StartPlan) -> Result<(), StartError> {
    let Some(file) = plan.keyring_file.take() else { return Ok(()) };
    let configured = plan.keyring.take();
    let keyring = keyring::open(file, configured, &plan.name).await?;
    plan.keyring = Some(keyring);
    Ok(())
}

/// Returns the state that the previous instance has saved, or `None` if the node has no rejoin file.
async fn read_rejoin_file(plan: &mut StartPlan) -> Result<Option<RestoredSnapshot>, StartError> {
    let Some(place) = plan.store.take() else { return Ok(None) };
    let store = RunningStore::start(place).map_err(StartError::Thread)?;
    let peer_store = match plan.peer_store.take() {
        Some(place) => Some(RunningStore::start(place).map_err(StartError::Thread)?),
        None => None,
    };

    let restored = snapshot::read(store, peer_store, &plan.name, &plan.labels, &plan.config).await;
    Ok(Some(restored))
}

/// Binds the node's sockets. If TLS is configured, first wraps the network in TLS.
async fn bind(plan: &mut StartPlan) -> Result<Arc<dyn Endpoint>, StartError> {
    #[cfg(feature = "tls")]
    if let Some(tls) = &plan.tls {
        tls.warn();
        let secured = Secured::new(plan.network.clone(), tls.clone());
        plan.network = Arc::new(secured);
    }

    let addr = plan.bind;
    plan.network.bind(addr).await.map_err(|error| StartError::Bind(addr, error))
}

/// Returns the address that this node advertises to peers, with the bound port in place of port 0. Logs how the address
/// was chosen, and warns if peers are unlikely to reach it.
fn complete_and_log_address(advertised: &Advertised, bound: SocketAddr) -> SocketAddr {
    let mut addr = advertised.addr;
    if addr.port() == 0 {
        addr.set_port(bound.port());
    }
    if let Some(choice) = &advertised.choice {
        tracing::info!(%addr, "bound to all addresses; advertising the address of {choice}");
    }
    if let Some(warning) = advertised.warning {
        tracing::warn!(%addr, "some peers may be unable to reach the advertised address: {warning}");
    }
    addr
}

fn start_seed_sources(plan: &mut StartPlan) -> Result<Vec<RunningSource>, StartError> {
    std::mem::take(&mut plan.seed_sources)
        .into_iter()
        .filter(|source| !source.is_empty())
        .map(|source| source.start(plan.config.join_timeout).map_err(StartError::Thread))
        .collect()
}

/// Creates this node's own member record. If the node has restored its saved state, the record's incarnation
/// number is higher than the number from before the restart.
fn local_member(
    plan: &mut StartPlan,
    addr: SocketAddr,
    restored: Option<&RestoredSnapshot>,
    rng: &mut Xoshiro256PlusPlus,
    started_at: Instant,
) -> Member {
    // The ID contains a random instance number, called `run`, which must differ from that of the previous instance.
    // HashiCorp's wire protocol has no such numbers.
    let wire = plan.config.wire;
    let previous_instance = restored.and_then(|restored| restored.previous_instance);
    let mut id = wire.identify(plan.name.as_str(), rng);
    while wire.has_instances() && previous_instance == Some(id.run()) {
        id = wire.identify(plan.name.as_str(), rng);
    }
    let incarnation = restored.map_or(1, |restored| restored.incarnation);
    let mut member = Member::new(id, addr, incarnation, started_at);

    // `own_words` converts the tags and the metadata to the form that peers will see.
    let tags = std::mem::take(&mut plan.tags);
    let meta = std::mem::take(&mut plan.meta);
    let (tags, meta) = wire.own_words(Some(tags), Some(meta));
    member.tags = tags.unwrap_or_default().into();
    member.meta = meta.unwrap_or_default().into();

    member.versions = plan.config.versions();

    if wire.has_tags() {
        member = member.with_phase(Phase::Starting);
    }
    if wire.has_instances() {
        let unix_time = plan.network.time_of_day().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let unix_seconds = u32::try_from(unix_time.as_secs()).unwrap_or(u32::MAX);
        member = member.with_start(unix_seconds);
    }
    member
}

fn log_start(plan: &StartPlan, bound: SocketAddr, advertised: SocketAddr) {
    let is_encrypted = plan.keyring.is_some() && plan.config.sealing() != EncryptionMode::Off;
    let encryption = if is_encrypted { "on" } else { "off" };
    tracing::info!(node = %logs::name(&plan.name), %bound, %advertised, encryption, "the node has started");
}

/// Creates the packet codec, and the keys and labels that it uses. Restored labels override the configured labels.
fn codec_and_credentials(
    plan: &mut StartPlan,
    restored: Option<&RestoredSnapshot>,
    rng: &mut Xoshiro256PlusPlus,
) -> Result<(PacketCodec, Credentials), StartError> {
    let configured_labels = std::mem::replace(&mut plan.labels, Labels::new(""));
    let labels = match restored {
        Some(restored) => restored.labels.clone(),
        None => configured_labels.clone(),
    };

    let mode = plan.config.sealing();
    let keys = plan.keyring.as_ref().map(Keyring::list);
    let mut codec = PacketCodec::new(&plan.config, labels.clone(), keys.as_deref(), mode)?;
    if plan.config.wire.has_random_nonces() {
        codec = codec.salted(rng.random());
    }

    // Packets reserve this much space for a label that is set at run time.
    let max_label_len = labels.longest().max(SPARE_LABEL);
    let mut credentials = Credentials::new(plan.keyring.take(), labels, mode, max_label_len);
    credentials.configured = configured_labels;
    credentials.are_from_settings = plan.is_from_env || plan.is_agent;
    Ok((codec, credentials))
}

fn create_core(plan: &mut StartPlan, view: View, shared_rng: Xoshiro256PlusPlus) -> Result<Core, StartError> {
    let timers = Timers::new().map_err(StartError::Thread)?;
    let network = plan.network.clone();
    let time_of_day = Box::new(move || network.time_of_day());
    let hooks = std::mem::take(&mut plan.hooks);

    let mut core = Core::new(plan.config.clone(), view, shared_rng, hooks, timers, time_of_day);
    core.trace_hook = plan.trace_hook.take().map(std::panic::AssertUnwindSafe);
    Ok(core)
}

/// Creates the context for joins, and tells it how the node is to find its cluster. `addr` is the advertised address
/// with its final port.
fn create_joining(
    plan: &StartPlan,
    shared: &Arc<NodeShared>,
    advertised: Advertised,
    addr: SocketAddr,
) -> Arc<JoiningContext> {
    // A seed without a port is assumed to use this node's port, unless the operating system has chosen that port.
    let is_port_automatic = plan.bind.port() == 0 && advertised.addr.port() == 0;
    let seed_port = if is_port_automatic { DEFAULT_PORT } else { addr.port() };
    let network = &plan.network;
    let auto_address = advertised.choice.map(|choice| AutoAddress::new(network.clone(), plan.bind, choice));
    let joining =
        JoiningContext::new(shared.clone(), network.clone(), plan.resolver.clone(), seed_port, auto_address);

    #[cfg(feature = "testing")]
    if plan.network_kind == crate::cluster::simulation::NetworkKind::TestCluster {
        joining.attempts.trust_names();
    }
    if plan.bootstraps {
        joining.attempts.bootstrap();
    }
    Arc::new(joining)
}

fn create_handle(
    plan: &mut StartPlan,
    joining: &Arc<JoiningContext>,
    simulation_rng: Option<SimulationRng>,
    endpoint: &Arc<dyn Endpoint>,
    thread: NodeThread,
) -> Arc<HandleContext> {
    let state_settings = std::mem::take(&mut plan.states);
    let handle = HandleContext::new(
        joining.clone(),
        plan.network.clone(),
        plan.network_kind,
        simulation_rng,
        endpoint,
        thread,
        state_settings,
    );
    #[cfg(feature = "tls")]
    let handle = handle.with_tls(plan.tls.take());
    Arc::new(handle)
}

/// Attaches the builder's `Shared` values to the node. Returns the builder's registrations, extended with the
/// registrations of the actors that replicate those values.
fn attach_shared_values(
    plan: &mut StartPlan,
    handle: &Arc<HandleContext>,
) -> Result<Vec<Registration>, StartError> {
    let mut registrations = std::mem::take(&mut plan.registrations);
    for (key, attach) in plan.shared_values.drain(..) {
        match attach(handle.clone()) {
            Ok(value_registrations) => registrations.extend(value_registrations),
            Err(error) => {
                // Release the values that are already attached, so that another node can share them.
                handle.close();
                return Err(StartError::Share(key, error));
            }
        }
    }
    Ok(registrations)
}

/// Creates the context of the membership actors.
fn create_membership_node(
    plan: &StartPlan,
    handle: &HandleContext,
    local: &Rc<NodeLocal>,
    detector: Detector,
) -> MembershipContext {
    let local_messaging = MessagingLocal::new(local.clone(), handle.messaging.clone());
    MembershipContext {
        core: handle.core.clone(),
        shared: handle.shared.clone(),
        local: local.clone(),
        joining: handle.joining.clone(),
        messaging: handle.messaging.clone(),
        local_messaging: Rc::new(local_messaging),
        detector: RefCell::new(detector),
        relays: RefCell::new(Relays::new(&plan.config)),
        seen_broadcasts: SeenBroadcasts::default(),
        shared_state_count: handle.shared_state_count.clone(),
        has_admission_control: plan.admit.is_some(),
        was_declared_dead: Cell::new(false),
    }
}

fn spawn_seed_searches(local: &NodeLocal, joining: &Arc<JoiningContext>, searches: Vec<SeedSearch>) {
    for (index, (source, rng)) in searches.into_iter().enumerate() {
        let requester = source.requester(index);
        joining.attempts.add_source(requester);
        discover::spawn_search(local, joining.clone(), source, requester, rng);
    }
}
