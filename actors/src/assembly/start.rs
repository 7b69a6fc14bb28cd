//! Node startup: binds the sockets, restores the state saved by the previous instance, and starts the actors.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use actix::Addr;
use memberlist_protocol::config::Config;
use memberlist_protocol::config::address::DEFAULT_PORT;
use memberlist_protocol::detector::probe::Detector;
use memberlist_protocol::gossip::relay::Relays;
use memberlist_protocol::keyring::{EncryptionMode, Key};
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Member, canonical};
use memberlist_protocol::wire::packet::{Labels, PacketCodec, SPARE_LABEL};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;

use crate::assembly::end::{CloseGuard, run_until_end};
use crate::assembly::plan::{Attach, StartPlan};
use crate::assembly::supervised::{ActorStates, start_actors};
use crate::cluster::handle::HandleNode;
use crate::cluster::node_actor::Node;
use crate::cluster::registration::Registration;
use crate::cluster::simulation::SimulationRng;
use crate::context::{NodeLocal, NodeShared};
use crate::joining::advertise::Advertised;
use crate::joining::advertise::route::AutoAddress;
use crate::joining::discover::SeedSource;
use crate::joining::snapshot::RestoredSnapshot;
use crate::joining::{JoiningNode, advertise, discover, snapshot};
use crate::membership::context::MembershipNode;
use crate::membership::delegates::DelegatesState;
use crate::membership::node_state::MembershipState;
use crate::messaging::broadcasts::SeenBroadcasts;
use crate::messaging::local::MessagingLocal;
#[cfg(feature = "tls")]
use crate::network::secured::Secured;
use crate::public_types::StartError;
use crate::runtime::timers::Timers;
use crate::runtime::{Core, logs, now, store};
use crate::security::{Credentials, Keyring, keyring};

/// A guard for a newly started node. It stops the node if it is dropped before `take` is called.
pub(crate) struct StartedNode(Option<(Arc<HandleNode>, Addr<Node>)>);

impl StartedNode {
    /// Takes the node out of the guard, so that it keeps running.
    pub(crate) fn take(mut self) -> Option<(Arc<HandleNode>, Addr<Node>)> {
        self.0.take()
    }
}

impl Drop for StartedNode {
    fn drop(&mut self) {
        if let Some((handle, _)) = &self.0 {
            handle.stop.notify_one();
        }
    }
}

/// Runs a node on its dedicated thread until the node stops. The startup result is sent through the `starter`
/// channel. Startup is cancelled if that channel's receiver is dropped.
pub(crate) async fn run(
    plan: StartPlan,
    advertised: Advertised,
    mut starter: oneshot::Sender<Result<StartedNode, StartError>>,
) {
    let started = tokio::select! {
        biased;
        () = starter.closed() => return,
        started = start(plan, advertised, true) => started,
    };
    let node = started.as_ref().ok().and_then(|started| started.0.as_ref());
    let done = node.map(|(handle, _)| handle.done.follow());
    drop(starter.send(started));
    if let Some(mut done) = done {
        let _ = done.until(|done| *done).await;
    }
}

/// Starts a node on the current thread. `own_thread` indicates that the thread is dedicated to the node, and
/// exits when the node stops.
pub(crate) async fn start(
    mut plan: StartPlan,
    advertised: Advertised,
    own_thread: bool,
) -> Result<StartedNode, StartError> {
    let bind = plan.bind;
    plan.config = Arc::new(Config::clone(&plan.config).on_its_wire());
    if let Some(file) = plan.keyring_file.take() {
        plan.keyring = Some(keyring::open(file, plan.keyring.take(), &plan.name).await?);
    }
    let drain_file = plan.restore_drain().await?;
    let [store, peer_store] = [plan.store.take(), plan.peer_store.take()]
        .map(|place| place.map(store::RunningStore::start).transpose().map_err(StartError::Thread));
    let mut restored = match store? {
        Some(store) => Some(snapshot::read(store, peer_store?, &plan.name, &plan.labels, &plan.config).await),
        None => None,
    };
    #[cfg(feature = "testing")]
    let faults = plan.network.faults();
    #[cfg(feature = "tls")]
    if let Some(tls) = &plan.tls {
        tls.warn();
        plan.network = Arc::new(Secured::new(plan.network, tls.clone()));
    }
    let endpoint = plan.network.bind(bind).await.map_err(|error| StartError::Bind(bind, error))?;
    let mut rng = plan.rng()?;
    let simulation_rng = plan.seed.and_then(|_| SimulationRng::new(plan.network_kind, &plan.name, &rng));
    let start = now();
    let addr = advertise(&advertised, canonical(endpoint.local_addr()));

    plan.sources.retain(|source| !source.is_empty());
    let lacks_seeds = plan.expects_seeds && plan.sources.is_empty() && !addr.ip().is_loopback();
    if lacks_seeds {
        // A search without seeds still checks the peers that find this node.
        plan.sources.push(SeedSource::new(Vec::<String>::new()));
    }
    // The threads of the seed sources exit if this function returns an error.
    let sources =
        std::mem::take(&mut plan.sources).into_iter().map(|source| source.start(plan.config.join_timeout));
    let sources: Vec<_> = sources.collect::<Result<_, _>>().map_err(StartError::Thread)?;

    let local = local_member(&mut plan, addr, restored.as_ref(), &mut rng, start);
    let mut members = Members::new(plan.config.clone(), local, rng.random());
    if let Some(restored) = &mut restored {
        restored.restore_members(&mut members, start);
    }
    let view = members.view();
    // Callers on other threads use a separate generator, so that they do not disturb the node's random
    // sequence.
    let mut shared_rng = Xoshiro256PlusPlus::seed_from_u64(rng.clone().random());
    let searches: Vec<_> =
        sources.into_iter().map(|source| (source, Xoshiro256PlusPlus::from_rng(&mut shared_rng))).collect();
    let snapshot_rng = restored.is_some().then(|| Xoshiro256PlusPlus::from_rng(&mut shared_rng));
    log_start(&plan, endpoint.local_addr(), addr);
    let (codec, credentials) = encryption(&mut plan, restored.as_ref(), &mut rng)?;
    let timers = Timers::new().map_err(StartError::Thread)?;
    let network = plan.network.clone();
    let time_of_day = Box::new(move || network.time_of_day());
    let mut core = Core::new(plan.config.clone(), view.clone(), shared_rng, plan.hooks, timers, time_of_day);
    core.trace_hook = plan.trace_hook.map(std::panic::AssertUnwindSafe);
    let shared = NodeShared::new(core, credentials, plan.is_tcp_only);
    #[cfg(feature = "testing")]
    let shared = shared.with_faults(faults);
    let shared = Arc::new(shared);
    // If the operating system chose this node's port, seeds are unlikely to listen on the same port.
    let chosen = bind.port() == 0 && advertised.addr.port() == 0;
    let seed_port = if chosen { DEFAULT_PORT } else { addr.port() };
    let address = advertised.choice.map(|choice| AutoAddress::new(plan.network.clone(), bind, choice));
    let is_address_automatic = address.is_some();
    let joining =
        Arc::new(JoiningNode::new(shared.clone(), plan.network.clone(), plan.resolver, seed_port, address));
    #[cfg(feature = "testing")]
    if plan.network_kind == crate::cluster::simulation::NetworkKind::TestCluster {
        joining.attempts.trust_names();
    }
    if lacks_seeds {
        wait_for_peers(&joining);
    }
    if plan.bootstraps {
        joining.attempts.bootstrap();
    }
    let handle = HandleNode::new(
        joining.clone(),
        plan.network.clone(),
        plan.network_kind,
        simulation_rng,
        &endpoint,
        own_thread,
        plan.states,
    );
    #[cfg(feature = "tls")]
    let handle = handle.with_tls(plan.tls.take());
    let handle = Arc::new(handle);
    if let Some(file) = drain_file {
        joining.drain.resume(file);
    }
    *shared.ping_payload() = plan.ping_payload;
    let registrations = share_values(&handle, plan.registrations, plan.shared_values)?;

    // The state of each actor, which survives its restarts.
    let detector = Detector::new(plan.config.clone(), start, &mut rng);
    let membership = Rc::new(RefCell::new(MembershipState::new(members, &mut rng, start)));
    let node = Rc::new(NodeLocal::new(shared.clone(), codec, endpoint, rng));
    let local_messaging = Rc::new(MessagingLocal::new(node.clone(), handle.messaging.clone()));
    let handlers = local_messaging.handlers.clone();
    let membership_node = MembershipNode {
        core: shared.core.clone(),
        shared: shared.clone(),
        local: node.clone(),
        joining: joining.clone(),
        messaging: handle.messaging.clone(),
        local_messaging,
        detector: RefCell::new(detector),
        relays: RefCell::new(Relays::new(&plan.config)),
        seen_broadcasts: SeenBroadcasts::default(),
        shares: handle.shares.clone(),
        gated: plan.admit.is_some(),
    };
    let delegates = Rc::new(RefCell::new(DelegatesState::new(view, plan.admit)));
    let states = ActorStates {
        handle: handle.clone(),
        node: Rc::new(membership_node),
        membership,
        delegates: delegates.clone(),
        last_run: restored.as_ref().and_then(|restored| restored.run),
    };
    let (supervisor, actor) = start_actors(states, registrations, plan.watchdog, start);

    let snapshots = restored.and_then(|restored| restored.resume(&joining, &node, snapshot_rng));
    if is_address_automatic {
        let joining = joining.clone();
        node.spawn_restarting("address", async move || advertise::watch(&joining).await);
    }
    #[cfg(feature = "tls")]
    if let Some(tls) = handle.tls.clone() {
        node.spawn_restarting("certificate", async move || tls.clone().watch().await);
    }
    for (i, (source, rng)) in searches.into_iter().enumerate() {
        let requester = source.requester(i);
        joining.attempts.add_source(requester);
        discover::spawn_search(&node, joining.clone(), source, requester, rng);
    }
    joining.attempts.publish(&shared, &shared.core.view());
    let closing = CloseGuard::new(handle.clone(), delegates, handlers);
    supervisor.spawn("keeper", run_until_end(closing, node, snapshots, supervisor.clone(), own_thread));
    Ok(StartedNode(Some((handle, actor))))
}

/// Attaches the builder's `Shared` values to the node. Returns `registrations`, extended with the
/// registrations of the actors that replicate those values.
fn share_values(
    handle: &Arc<HandleNode>,
    mut registrations: Vec<Registration>,
    values: Vec<(&'static str, Attach)>,
) -> Result<Vec<Registration>, StartError> {
    for (key, share) in values {
        match share(handle.clone()) {
            Ok(more) => registrations.extend(more),
            Err(error) => {
                // Release the values that are already attached, so that another node can share them.
                handle.close();
                return Err(StartError::Share(key, error));
            }
        }
    }
    Ok(registrations)
}

/// Returns the address that this node advertises to peers. Logs how the address was chosen, and warns if
/// peers are unlikely to reach it.
fn advertise(advertised: &Advertised, bound: SocketAddr) -> SocketAddr {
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

/// Keeps a node with an empty `MEMBERLIST_JOIN` from founding a second cluster before the running one has searched.
fn wait_for_peers(node: &JoiningNode) {
    node.attempts.expect_peers_within(node.core.config.discover_interval.saturating_mul(2));
    tracing::warn!(
        name: logs::LogCause::Joining.event_name(),
        node = %node.core.logs.node(),
        "MEMBERLIST_JOIN is set but empty, so this replica cannot search for its cluster; set the seeds, or unset \
            the variable for a single replica"
    );
}

fn log_start(plan: &StartPlan, bound: SocketAddr, advertised: SocketAddr) {
    let is_encrypted = plan.keyring.is_some() && plan.config.sealing() != EncryptionMode::Off;
    let encryption = if is_encrypted { "on" } else { "off" };
    tracing::info!(node = %logs::name(&plan.name), %bound, %advertised, encryption, "the node has started");
}

/// Creates this node's own member record. If the node has restored its saved state, the record's incarnation
/// number is higher than the number from before the restart.
fn local_member(
    plan: &mut StartPlan,
    addr: SocketAddr,
    restored: Option<&RestoredSnapshot>,
    rng: &mut Xoshiro256PlusPlus,
    start: Instant,
) -> Member {
    let wire = plan.config.wire;
    let mut id = wire.identify(plan.name.as_str(), rng);
    while wire.has_instances() && restored.is_some_and(|last| last.run == Some(id.run())) {
        id = wire.identify(plan.name.as_str(), rng);
    }
    let mut local = Member::new(id, addr, restored.map_or(1, |last| last.incarnation), start);
    let (tags, meta) =
        wire.own_words(Some(std::mem::take(&mut plan.tags)), Some(std::mem::take(&mut plan.meta)));
    (local.tags, local.meta) = (tags.unwrap_or_default().into(), meta.unwrap_or_default().into());
    local.versions = plan.config.versions();
    if let Some(max) = plan.max_wire_version {
        local.versions.protocol.max = max;
    }
    if wire.has_instances() {
        let since = plan.network.time_of_day().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        local = local.with_start(u32::try_from(since.as_secs()).unwrap_or(u32::MAX));
    }
    local
}

/// Creates the packet codec, and the keys and labels that it uses.
fn encryption(
    plan: &mut StartPlan,
    restored: Option<&RestoredSnapshot>,
    rng: &mut Xoshiro256PlusPlus,
) -> Result<(PacketCodec, Credentials), StartError> {
    let configured = std::mem::replace(&mut plan.labels, Labels::new(""));
    let labels = restored.map_or_else(|| configured.clone(), |last| last.labels.clone());
    let mode: EncryptionMode = plan.config.sealing();
    let keys: Option<Vec<Key>> = plan.keyring.as_ref().map(Keyring::list);
    let mut codec = PacketCodec::new(&plan.config, labels.clone(), keys.as_deref(), mode)?;
    if plan.config.wire.has_random_nonces() {
        codec = codec.salted(rng.random());
    }
    let max_label = labels.longest().max(SPARE_LABEL);
    let mut credentials = Credentials::new(plan.keyring.take(), labels, mode, max_label);
    credentials.configured = configured;
    credentials.are_from_settings = plan.is_from_env || plan.is_agent;
    Ok((codec, credentials))
}
