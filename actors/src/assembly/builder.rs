//! The builder that configures and starts a node.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;

use actix::{Addr, Recipient};
use actix_rt::ArbiterHandle;
use bytes::Bytes;
use memberlist_protocol::config::address::{Address, AddressError, BindAddr, Host};
use memberlist_protocol::config::{Config, ConfigError};
use memberlist_protocol::keyring::Key;
use memberlist_protocol::membership::{Tags, check_name};
use memberlist_protocol::wire::packet::Labels;
use tokio::sync::oneshot;

use crate::assembly::plan::StartPlan;
use crate::assembly::{environment, start};
use crate::cluster::Cluster;
use crate::cluster::handle::{NodeThread, StateSettings};
use crate::cluster::registration::{DEFAULT_HANDLER, Registration};
use crate::cluster::shared_value::{Shared, SharedValue};
use crate::cluster::simulation::NetworkKind;
use crate::joining::advertise::Advertised;
use crate::joining::discover::{Discover, SeedSource};
use crate::joining::resolve;
use crate::joining::resolve::Resolver;
use crate::network::{Network, SystemNetwork};
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request};
use crate::public_types::trace_hook::TraceHook;
use crate::public_types::upload::Upload;
use crate::public_types::{Admit, MemberEvent, NodeEvent, Replay, SharedState, StartError, UserBytes};
use crate::runtime::store::{ConfiguredStore, FileStore, Store};
use crate::runtime::{logs, thread};
use crate::security::Keyring;
use crate::security::keyring::KeyringFile;
use crate::test_hooks::fail_points::Hooks;
use crate::test_hooks::process::Process;

/// The default port for an address without a port. HashiCorp memberlist also uses 7946.
pub const DEFAULT_PORT: u16 = memberlist_protocol::config::address::DEFAULT_PORT;

/// In an advertised address, this port stands for the port to which the node is bound.
const BOUND_PORT: u16 = 0;

/// The rule for the name of a machine, for error messages.
pub(super) const MACHINE_LIMIT: &str = "1 to 255 bytes without control characters";

impl Cluster {
    /// Returns a builder for a node called `name`.
    ///
    /// The name must be unique in the cluster, 1 to 255 bytes long, and free of control characters. To
    /// configure the node from environment variables, use [`ClusterBuilder::from_env`].
    pub fn builder(name: impl Into<String>) -> ClusterBuilder {
        ClusterBuilder::new(name.into())
    }
}

/// Configures and starts a node.
///
/// Most services use [`from_env`](Self::from_env). To configure a node in code, call [`Cluster::builder`],
/// and set a [preset](Self::config), the [bind address](Self::bind_addr), the encryption [key](Self::key) and
/// the [seeds](Self::seeds). By default, the node uses the LAN preset and binds to `127.0.0.1:7946`.
///
/// Most applications register handlers and subscribers on the running node, with [`Cluster::serve`] and
/// [`Cluster::subscribe`]. Register them on the builder only if they must receive everything from startup
/// onwards. These registrations last until the node or the actor stops.
#[must_use = "a builder does nothing until `start` is called"]
pub struct ClusterBuilder {
    pub(crate) plan: StartPlan,
    arbiter: Option<ArbiterHandle>,
}

impl std::fmt::Debug for ClusterBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let StartPlan { name, bind, .. } = &self.plan;
        f.debug_struct("ClusterBuilder").field("name", name).field("bind", bind).finish_non_exhaustive()
    }
}

impl ClusterBuilder {
    pub(crate) fn new(name: String) -> Self {
        let plan = StartPlan {
            name,
            config: Arc::new(Config::lan()),
            bind: (Ipv4Addr::LOCALHOST, DEFAULT_PORT).into(),
            advertise: None,
            labels: Labels::new(""),
            keyring: None,
            keyring_file: None,
            allows_plaintext: false,
            is_tcp_only: false,
            bootstraps: false,
            states: StateSettings::default(),
            meta: Bytes::new(),
            tags: Tags::new(),
            ping_payload: Bytes::new(),
            network: Arc::new(SystemNetwork),
            network_kind: NetworkKind::System,
            #[cfg(feature = "tls")]
            tls: None,
            resolver: resolve::default_resolver(),
            seed_sources: Vec::new(),
            expects_seeds: false,
            unknown_variable: None,
            store: None,
            peer_store: None,
            drain_store: None,
            rng_seed: None,
            has_watchdog: true,
            hooks: Hooks::default(),
            trace_hook: None,
            admit: None,
            registrations: Vec::new(),
            shared_values: Vec::new(),
            argument_error: None,
            ignored: Vec::new(),
            config_variables: Vec::new(),
            is_from_env: false,
            is_agent: false,
        };
        Self { plan, arbiter: None }
    }

    /// Sets the protocol settings, usually to one of the presets [`Config::lan`], [`Config::wan`] or
    /// [`Config::local`]. The default is `lan`.
    ///
    /// This replaces `MEMBERLIST_PRESET` and `MEMBERLIST_DEAD_RETENTION`, and the node warns if one of them is set.
    pub fn config(mut self, config: Config) -> Self {
        if config != *self.plan.config {
            self.plan.ignored.append(&mut self.plan.config_variables);
        }
        self.plan.config = Arc::new(config);
        self
    }

    /// Sets the local address for UDP and TCP. The default is `127.0.0.1:7946`.
    ///
    /// Accepts a `SocketAddr`, or forms such as `"10.0.0.1"`, `"0.0.0.0:7946"`, `":7946"` and
    /// `("0.0.0.0", 7946)`; see [`BindAddr`]. The default port is 7946. Port 0 selects a port that is free
    /// for both protocols. An invalid address makes [`start`](Self::start) fail.
    ///
    /// A host name is resolved immediately, which blocks the calling thread. The node uses the first IPv4
    /// address of the host name. If there is no IPv4 address, the node uses the first address.
    ///
    /// If the node binds to `0.0.0.0` or `::` without an [`advertise_addr`](Self::advertise_addr), it
    /// chooses among the host's addresses, as described there. `::` listens on IPv4 and IPv6, and `0.0.0.0`
    /// only on IPv4.
    pub fn bind_addr<A: TryInto<BindAddr, Error: Into<AddressError>>>(mut self, addr: A) -> Self {
        match resolve_argument("bind", addr.try_into(), DEFAULT_PORT) {
            Ok(addr) => self.plan.bind = addr,
            Err(error) => self.record_error(error),
        }
        self
    }

    /// Sets the address at which peers reach this node. Use this if that address differs from the bind
    /// address, for example behind NAT.
    ///
    /// Accepts the same forms as [`bind_addr`](Self::bind_addr). If the port is missing or 0, the node
    /// advertises the port to which it is bound. The address stays fixed while the node runs.
    ///
    /// Without this setting, the node advertises its bind address. If that is `0.0.0.0` or `::`:
    ///
    /// - The node starts with the address of the host's default route, or else the first private address. It
    ///   prefers an address inside [`Config::cidrs_allowed`]. Startup fails if no address is suitable.
    /// - The node then switches to the source address of its route to its first peer. That peer is the first
    ///   seed that accepts the join, or the first node that joins this node. Routes over loopback, link-local
    ///   addresses and container bridges are ignored.
    /// - Later peers do not change the address, but the node follows changes of the host's addresses.
    /// - The log line `advertised address changed` names the interface and the peer.
    /// - If seeds respond equally quickly over several networks, the node keeps the address of the default route.
    /// - If a private interface goes down, the node does not fall back to the default route.
    ///
    /// Startup fails if no peer could use the configured address:
    ///
    /// - an unspecified, multicast or broadcast address;
    /// - a loopback address, if the node is bound to a different address;
    /// - an IPv6 link-local address, which requires an interface.
    ///
    /// The node logs a warning if only some peers could use the address:
    ///
    /// - an IPv4 link-local address;
    /// - an address reserved for documentation;
    /// - a loopback address, if the node is bound to all addresses.
    pub fn advertise_addr<A: TryInto<BindAddr, Error: Into<AddressError>>>(mut self, addr: A) -> Self {
        match resolve_argument("advertise", addr.try_into(), BOUND_PORT) {
            Ok(addr) => self.plan.advertise = Some(addr),
            Err(error) => self.record_error(error),
        }
        self
    }

    /// Stores the error for an invalid argument, so that `start` can return it. Only the first error is kept.
    fn record_error(&mut self, error: ConfigError) {
        self.plan.argument_error.get_or_insert(error);
    }

    /// Sets the cluster label, at most 255 bytes. The default is empty.
    ///
    /// Nodes with different labels ignore each other, which prevents two clusters from merging by accident.
    /// The label is not secret, and is no substitute for a [`key`](Self::key).
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.plan.labels.own = label.into();
        self
    }

    /// Sets up to 16 cluster labels that the node accepts in addition to its own label. The empty string
    /// matches nodes without a label.
    ///
    /// Use this to change the label in a rolling deploy: all nodes first accept the new label, then send it,
    /// and finally stop accepting the old label.
    pub fn accept_labels<I: IntoIterator<Item = String>>(mut self, labels: I) -> Self {
        self.plan.labels.accepted = labels.into_iter().collect();
        self
    }

    /// Sets the cluster's encryption key, which enables encryption of all traffic. This is shorthand for
    /// [`keyring`](Self::keyring) with a single key.
    ///
    /// A node on a non-loopback address requires a key, unless you call [`plaintext`](Self::plaintext).
    pub fn key(self, key: Key) -> Self {
        self.keyring(Keyring::new(key))
    }

    /// Sets the cluster's encryption keys. Later changes to the keyring also apply to this node.
    ///
    /// This replaces the keys of an earlier call or of the environment, with a warning.
    pub fn keyring(mut self, keyring: Keyring) -> Self {
        if let Some(earlier) = &self.plan.keyring {
            let keys = keyring.list();
            if earlier.list().iter().any(|key| !keys.contains(key)) {
                self.plan
                    .ignored
                    .push("the keys from MEMBERLIST_KEY, its file, or an earlier `key` or `keyring`");
            }
        }
        self.plan.keyring = Some(keyring);
        self
    }

    /// Persists the encryption keys in a file, so that a key rotation survives a restart. Each node needs its
    /// own file, in an existing directory.
    ///
    /// The first start writes the configured [`key`](Self::key) or [`keyring`](Self::keyring) to the file.
    /// From then on the file takes precedence, and no key needs to be configured. If the configured primary
    /// key differs from the file's primary key, the node logs a warning with both key ids.
    ///
    /// The node writes the file before any change to the keys takes effect. This applies both to manual
    /// changes and to rotations. If the write fails, the change returns an error and the keys stay unchanged.
    ///
    /// If peers refuse the key from the file during a join, the node tries the configured key. If the peers
    /// have that key, the node switches to it. This helps after an operator has corrected the configuration,
    /// or after the node has missed a rotation. The node never falls back to a key that it has replaced. The
    /// ids of replaced keys are kept in a second file, with the suffix `.replaced`.
    ///
    /// The file is a JSON array of base64 keys with the primary key first, as in Serf and Consul. The file is
    /// readable only by its owner. A file with one base64 or hexadecimal key per line is also accepted.
    ///
    /// If the file cannot be read, startup fails with [`StartError::KeyringFile`]. The node does not use the
    /// configured key instead, because that key may have been compromised.
    pub fn keyring_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.plan.keyring_file = Some(KeyringFile::new(path.into()));
        self
    }

    /// Stores the encryption keys in memory instead of in a [`keyring_file`](Self::keyring_file). Intended
    /// for tests.
    #[cfg(feature = "testing")]
    pub fn memory_keyring(mut self, store: &crate::runtime::store::MemoryStore) -> Self {
        self.plan.keyring_file = Some(KeyringFile::Memory(store.clone()));
        self
    }

    /// Allows the node to start on a non-loopback address without requiring encryption.
    ///
    /// Anyone who can reach the node's port can then join the cluster, and read or forge messages.
    pub fn plaintext(mut self) -> Self {
        self.plan.allows_plaintext = true;
        self
    }

    /// Declares that the network has no UDP. Probes, gossip and casts then travel over a bounded set of
    /// persistent TCP connections, and every feature works as usual. Off by default.
    ///
    /// Each connection uses a file descriptor, and a lost TCP segment delays all later packets to the same peer.
    ///
    /// The node still receives datagrams, so you can change this setting node by node.
    /// It is not available with HashiCorp's wire protocol.
    ///
    /// Without this setting, a node that finds UDP blocked falls back to TCP after a few seconds, and keeps
    /// warning about it.
    pub fn tcp_only(mut self, is_enabled: bool) -> Self {
        self.plan.is_tcp_only = is_enabled;
        self
    }

    /// Performs a [bootstrap](Cluster::bootstrap) after the first attempt to reach the seeds. Off by default.
    ///
    /// Use this for one start only. With this setting, every replica that starts during a partition or with a
    /// wrong key becomes ready without the data of its peers.
    pub fn bootstrap(mut self, is_enabled: bool) -> Self {
        self.plan.bootstraps = is_enabled;
        self
    }

    /// Sets the name of the machine on which this node runs, such as the name of its Kubernetes node. By default, the
    /// machine is unknown.
    ///
    /// Keyed actors with `keep_state` prefer a replica on another machine for their backups.
    ///
    /// [`start`](Self::start) fails unless the name has 1 to 255 bytes and no control characters.
    #[doc(alias = "failure domain", alias = "anti-affinity")]
    pub fn machine(mut self, name: impl Into<String>) -> Self {
        let name = name.into();
        if check_name(&name).is_err() {
            let error = ConfigError::new("machine", format!("{} bytes long", name.len()), MACHINE_LIMIT);
            self.record_error(error);
        }

        self.plan.states.machine = Some(name);
        self
    }

    /// Lets the replica become ready even if it cannot read the states of its peers' keyed actors.
    ///
    /// Before its first readiness, a replica with `keep_state` samples those states. By default, a replica that cannot
    /// read most of them stays unready, which stops the rollout of an incompatible release. A rollback may need this
    /// override. A key whose state is unreadable still refuses requests until the state is deleted.
    pub fn accept_unreadable_states(mut self) -> Self {
        self.plan.states.accepts_unreadable = true;
        self
    }

    /// Sets the node's opaque metadata, like `NodeMeta` in HashiCorp memberlist. Prefer [`tag`](Self::tag).
    /// Metadata and tags share a limit of 512 bytes.
    #[doc(alias = "NodeMeta")]
    pub fn meta(mut self, meta: Bytes) -> Self {
        self.plan.meta = meta;
        self
    }

    /// Adds a tag that all members can see. Tags are the usual way to publish facts about a node, such as its
    /// role or zone.
    ///
    /// Tags and any metadata share a limit of 512 bytes. Each tag uses 4 bytes in addition to its key and
    /// value. Use [`Cluster::set_tags`] to change the tags later.
    pub fn tag(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.plan.tags.insert(key.into(), value.into());
        self
    }

    /// Sets the actor that decides whether to admit new members; see [`Admit`]. By default, all members are
    /// admitted. A node has only one such actor, so a second call replaces the first, with a warning.
    ///
    /// ```
    /// use actix::prelude::*;
    /// use actix_memberlist::prelude::*;
    ///
    /// struct Gate;
    ///
    /// impl Actor for Gate {
    ///     type Context = Context<Self>;
    /// }
    ///
    /// impl Handler<Admit> for Gate {
    ///     type Result = Result<(), String>;
    ///
    ///     fn handle(&mut self, request: Admit, _: &mut Context<Self>) -> Self::Result {
    ///         match request {
    ///             Admit::Member(member) if member.tags().contains_key("guest") => Err("no guests".into()),
    ///             _ => Ok(()),
    ///         }
    ///     }
    /// }
    ///
    /// fn with_admission_control(builder: ClusterBuilder) -> ClusterBuilder {
    ///     builder.admit(Gate.start().recipient())
    /// }
    /// ```
    #[doc(alias = "AliveDelegate", alias = "NotifyAlive", alias = "MergeDelegate", alias = "NotifyMerge")]
    pub fn admit(mut self, to: Recipient<Admit>) -> Self {
        if self.plan.admit.as_ref().is_some_and(|earlier| *earlier != to) {
            self.plan.ignored.push("the actor of an earlier `admit`");
        }
        self.plan.admit = Some(to);
        self
    }

    /// Enables distributed tracing, so that messages carry the sender's trace context and their handlers get
    /// a span. Tracing is off by default.
    ///
    /// The `tracing` subscriber must be global, because spans are created on the thread that reads the message, which
    /// is often the node's thread.
    ///
    /// A traced message is 30 bytes longer. Without a hook, tracing causes no allocations, takes no locks and adds no
    /// bytes.
    ///
    /// A peer without a trace hook still handles these messages, but creates no span.
    pub fn trace_hook(mut self, hook: impl TraceHook) -> Self {
        self.plan.trace_hook = Some(Box::new(hook));
        self
    }

    /// Subscribes an actor to membership events from startup; see [`Cluster::subscribe`].
    ///
    /// Use this if the actor needs each event of the first join. Otherwise use `Cluster::subscribe`, whose
    /// snapshot includes the effects of the earlier events.
    pub fn subscribe(self, to: Recipient<MemberEvent>, replay: Replay) -> Self {
        self.register(Registration::events(to, replay))
    }

    /// Subscribes an actor to events about this node from startup; see [`Cluster::subscribe_node`].
    pub fn subscribe_node(self, to: Recipient<NodeEvent>) -> Self {
        self.register(Registration::node_events(to))
    }

    /// Registers the handler for messages of type `M` from startup; see [`Cluster::serve`].
    ///
    /// Use this if the handler must get the casts and broadcasts that arrive right after the join, and
    /// `Cluster::serve` otherwise.
    pub fn serve<M: PeerMessage>(self, to: Recipient<M>) -> Self {
        self.register(Registration::messages(DEFAULT_HANDLER, None, to))
    }

    /// Registers a handler that receives each message with its sender; see [`Cluster::serve_from`]. Prefer
    /// [`serve_requests`](Self::serve_requests).
    pub fn serve_from<M: PeerMessage>(self, to: Recipient<FromPeer<M>>) -> Self {
        self.register(Registration::messages_from(DEFAULT_HANDLER, to))
    }

    /// Registers a handler that receives each message with its sender and deadline; see
    /// [`Cluster::serve_requests`].
    pub fn serve_requests<M: PeerMessage>(self, to: Recipient<Request<M>>) -> Self {
        self.register(Registration::requests(DEFAULT_HANDLER, to))
    }

    /// Registers the handler for uploads whose head (the message sent before the body) has type `M`; see
    /// [`Cluster::serve_upload`].
    pub fn serve_upload<M: PeerMessage>(self, to: Recipient<Upload<M>>) -> Self {
        self.register(Registration::uploads(DEFAULT_HANDLER, to))
    }

    /// Registers a handler for untyped bytes; see [`Cluster::serve_bytes`]. Prefer [`serve`](Self::serve).
    #[doc(alias = "NotifyMsg")]
    pub fn serve_bytes(self, to: Recipient<UserBytes>) -> Self {
        self.register(Registration::bytes(to))
    }

    /// Shares an actor's state with peers from startup, so that the state is already exchanged when the node
    /// joins; see [`Cluster::share`]. Prefer a [`SharedMap`](crate::SharedMap) or
    /// [`share_value`](Self::share_value).
    #[doc(alias = "LocalState", alias = "MergeRemoteState")]
    pub fn share<S: SharedState>(self, to: Addr<S>) -> Self {
        self.register(Registration::share(to))
    }

    /// Replicates a custom CRDT from startup, so that the value is already exchanged when the node joins; see
    /// [`Cluster::share_value`].
    pub fn share_value<T: SharedValue>(mut self, value: &Shared<T>) -> Self {
        let value = value.clone();
        let attach = move |node| value.attach(node);
        self.plan.shared_values.push((T::KEY, Box::new(attach)));
        self
    }

    fn register(mut self, registration: Registration) -> Self {
        self.plan.registrations.push(registration);
        self
    }

    /// Sets the payload of the node's ping acks, at most 512 bytes; see [`Cluster::set_ping_payload`]. Prefer
    /// [`tag`](Self::tag).
    #[doc(alias = "AckPayload")]
    pub fn ping_payload(mut self, payload: impl Into<Bytes>) -> Self {
        self.plan.ping_payload = payload.into();
        self
    }

    /// Runs the node's actors on the given arbiter.
    ///
    /// By default, the node has a dedicated thread and actix system, so it outlives the application's system
    /// and can still [leave](Cluster::leave). On a custom arbiter, the node stops with the arbiter. Several
    /// nodes may share an arbiter, but no code on that arbiter may block.
    pub fn arbiter(mut self, arbiter: ArbiterHandle) -> Self {
        self.arbiter = Some(arbiter);
        self
    }

    /// Sets the network implementation (the transport). The default is [`SystemNetwork`].
    #[doc(alias = "transport")]
    pub fn network<N: Network>(mut self, network: N) -> Self {
        self.plan.network = Arc::new(network);
        self.plan.network_kind = NetworkKind::of::<N>();
        self
    }

    /// Declares that the current network is that of a `TestCluster`, which always runs in virtual time.
    #[cfg(feature = "testing")]
    pub(crate) fn in_test_cluster(mut self) -> Self {
        self.plan.network_kind = NetworkKind::TestCluster;
        self
    }

    /// Enables TLS for all streams, on any network; see [`tls`](crate::security::tls).
    ///
    /// TLS does not protect datagrams, so a node on a non-loopback address still requires a
    /// [`key`](Self::key). If only one of two nodes uses TLS, they can neither push/pull nor open a link.
    /// Both nodes log the mismatch.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: crate::tls::Tls) -> Self {
        self.plan.tls = Some(tls);
        self
    }

    /// Sets the resolver for host names. The default is `DnsResolver::system`, or
    /// [`SystemResolver`](crate::SystemResolver) if the `dns` feature is disabled.
    pub fn resolver<R: Resolver>(mut self, resolver: R) -> Self {
        self.plan.resolver = Arc::new(resolver);
        self
    }

    /// Adds a source of seeds. This is the usual way to join a cluster.
    ///
    /// A source can be an address, a string with one or more seeds, a list of seeds, or a custom
    /// [discovery](crate::joining::discover) source. The node queries each source at startup and repeatedly
    /// afterwards, and joins any seed that is not yet a member. A node can have up to 16 sources.
    ///
    /// See [`Cluster::join`] for the seed formats.
    ///
    /// A joining node contacts all of its seeds, up to 64 addresses per host name, and each seed sends its full state.
    /// A seed that is already sending as many states as it can drops the request with the reason `too_many_states`, and
    /// the node retries.
    ///
    /// # Finding the cluster
    /// The first row that applies decides whether a replica has found its cluster. Its *group* is the replica
    /// and the members that it sees. Each address of a DNS name counts as one seed. Give every replica the
    /// same seeds, including its own address.
    ///
    /// | Situation | Decision |
    /// |---|---|
    /// | The replica has no seeds, has found its cluster before, or was bootstrapped. | found |
    /// | Peers report that they cannot dial the replica. | refused |
    /// | A peer has found the cluster. | found |
    /// | A seed refuses the group, for example because of a wrong key. | refused |
    /// | The group holds more than half of a list of IP addresses. | found |
    /// | The group holds more than half of the seeds from DNS. | found after 15 s |
    /// | The group holds a seed, and all other seeds have closed ports or unknown names. | found after 15 s |
    /// | A seed accepts connections, but does not complete a join. | keeps searching |
    /// | The replica has a rejoin file, and no node outside its group responds. | found after 15 s |
    /// | Any other situation. | keeps searching |
    ///
    /// A replica that has not found its cluster is unready, has no keys, singletons or jobs, and keeps searching. A lone
    /// replica that relies on its rejoin file also needs its readiness checks to pass before it works.
    ///
    /// A seed's refusal lasts until that address admits the replica, closes its port or leaves the seed list. One
    /// misconfigured replica therefore stalls a first start, or a restart of all other replicas.
    ///
    /// Closed ports count as stopped replicas only with [`Config::count_refusals`]. Except on Linux 5.8 and later, a
    /// firewall's ICMP port-unreachable error looks like a closed port. So does a firewall that sends TCP resets,
    /// behind which even one new replica can found a second cluster.
    ///
    /// New replicas can found a second cluster if DNS omits the running one for 15 s, or if no seed refuses
    /// them and one of the later rows applies. With HashiCorp's wire protocol, every peer counts as having found the
    /// cluster.
    ///
    /// A lone replica that relies on its rejoin file may be cut off, so its shared values and sessions stay unsynced,
    /// unless all members in the file have closed ports. Their readiness checks keep the replica unready in the
    /// meantime. If a replica's only peer dies before the first sync, the replica waits for that peer's data until the
    /// seeds no longer list the peer, or the peer's port is closed.
    ///
    /// When the first peer joins a replica that became ready without its seeds, requests to the replica's keyed actors
    /// wait for up to 3 s, because the peer may belong to a running cluster. That cluster's states then win any
    /// conflict.
    pub fn seeds<D: Discover>(mut self, source: D) -> Self {
        self.plan.seed_sources.push(SeedSource::new(source));
        self
    }

    /// Persists the known members and this node's incarnation in a file; see
    /// [`store`](crate::runtime::store). After a restart, the node can then rejoin without seeds.
    ///
    /// The directory must exist. The file contains member addresses, but no secrets. A second file, whose
    /// name ends in `.peers`, keeps up to 256 dead and absent members known across a restart.
    ///
    /// The rejoin file also stores a label that was changed at run time, which applies until you change the configured
    /// label. A renamed node starts a new file once it has joined its peers.
    ///
    /// A damaged or missing file does not prevent startup. An unresponsive disk only causes delays: one
    /// second at startup, and half a second at shutdown.
    #[doc(alias = "snapshot")]
    pub fn rejoin_file(self, path: impl Into<PathBuf>) -> Self {
        let file = FileStore::new(path);
        let peer_file = file.with_suffix(".peers");
        let drain_file = file.with_suffix(".drain");

        let mut builder = self.store(file);
        builder.plan.peer_store = Some(ConfiguredStore::new(peer_file));
        builder.plan.drain_store = Some(ConfiguredStore::new(drain_file));
        builder
    }

    /// Saves the node's rejoin state in a custom store instead of in a [`rejoin_file`](Self::rejoin_file).
    /// With a custom store, the node forgets dead and absent members when it restarts.
    pub fn store<S: Store>(mut self, store: S) -> Self {
        self.plan.store = Some(ConfiguredStore::new(store));
        self.plan.peer_store = None;
        self.plan.drain_store = None;
        self
    }

    /// Saves the node's rejoin state in memory instead of in a [`rejoin_file`](Self::rejoin_file). Intended
    /// for tests.
    #[cfg(feature = "testing")]
    pub fn memory_store(mut self, store: &crate::runtime::store::MemoryStore) -> Self {
        // `companion` simulates a further file next to a store.
        let peer_store = store.companion();
        let drain_store = peer_store.companion();
        self.plan.store = Some(ConfiguredStore::Memory(store.clone()));
        self.plan.peer_store = Some(ConfiguredStore::Memory(peer_store));
        self.plan.drain_store = Some(ConfiguredStore::Memory(drain_store));
        self
    }

    /// Seeds the random number generator, for deterministic tests. By default, the operating system provides
    /// the seed.
    ///
    /// **Never set this in a cluster that relies on encryption.** If a node is started twice with the same
    /// seed, it reuses encryption state. An eavesdropper can then read and forge messages.
    ///
    /// A `MemoryNetwork` tracks restarts. If a node restarts on that network with the same seed, the node
    /// becomes a new instance. The id of that instance is the same in every test run. Other networks may not
    /// track restarts (see [`Network::note_start`](crate::network::Network::note_start)), so use a different
    /// seed for each start on those networks.
    ///
    /// On a `MemoryNetwork` with a paused clock, the seed also determines session keys, new cookie keys, and the
    /// ids and election timeouts of Raft voters. Everywhere else, those values stay unpredictable.
    pub fn rng_seed(mut self, seed: u64) -> Self {
        self.plan.rng_seed = Some(seed);
        self
    }

    /// Injects panics at fail points, for tests. This also disables the watchdog, which does not support
    /// virtual time.
    #[cfg(feature = "testing")]
    #[doc(alias = "fail_points")]
    pub fn strikes(mut self, strikes: crate::test_hooks::fail_points::testing::Strikes) -> Self {
        self.plan.hooks.strikes = Some(strikes);
        self.without_watchdog()
    }

    /// Records the node's events and restarts in a trace, for tests. This also disables the watchdog.
    #[cfg(feature = "testing")]
    pub fn trace(mut self, trace: crate::test_hooks::trace::Trace) -> Self {
        self.plan.hooks.trace = Some(trace);
        self.without_watchdog()
    }

    /// Disables the watchdog that detects stalled handlers. Use this in tests with virtual time, which the
    /// watchdog does not support.
    #[cfg(feature = "testing")]
    pub fn without_watchdog(mut self) -> Self {
        self.plan.has_watchdog = false;
        self
    }

    /// Starts the node. This can be called from any async runtime.
    ///
    /// When the future completes, the node has bound its sockets and responds to peers. Actors registered on
    /// the builder receive every event and message.
    ///
    /// # Errors
    /// Returns a [`StartError`] if, for example, a setting is invalid or the address is in use. If startup
    /// fails or the future is dropped, no tasks or sockets are left behind.
    pub async fn start(self) -> Result<Cluster, StartError> {
        let advertised = self.check_settings()?;
        self.check_actors()?;
        self.warn_of_ignored_settings();
        let plan = self.plan.with_faults();

        // The startup runs on the node's own thread, which is the application's arbiter or a new thread.
        // `Process::start` lets a test suspend the node, and does nothing otherwise.
        let (responder, response) = oneshot::channel();
        let dedicated_thread = if let Some(arbiter) = self.arbiter {
            let startup = Process::start(start::start(plan, advertised, NodeThread::Arbiter));
            let is_spawned = arbiter.spawn(async move {
                let result = startup.await;
                let _ = responder.send(result);
            });
            if !is_spawned {
                return Err(arbiter_stopped());
            }
            None
        } else {
            let main = move || Process::start(start::run_dedicated_thread(plan, advertised, responder));
            let thread = thread::start("memberlist", main).map_err(StartError::Thread)?;
            Some(thread)
        };

        // Without a response, the thread has dropped the startup before it finished.
        let Ok(result) = response.await else { return Err(arbiter_stopped()) };
        let started = result?;
        Ok(started.into_cluster(dedicated_thread))
    }

    /// Checks all settings, and returns the address to advertise.
    fn check_settings(&self) -> Result<Advertised, ConfigError> {
        match self.plan.check() {
            Err(error) if self.plan.is_from_env => Err(environment::mention_variable(error)),
            result => result,
        }
    }

    fn warn_of_ignored_settings(&self) {
        for ignored in &self.plan.ignored {
            let node = logs::name(&self.plan.name);
            tracing::warn!(%node, ignored, "a setting is ignored, because a later builder call has replaced it");
        }
    }

    /// Checks that the registered actors are still running, and that their message types do not conflict.
    fn check_actors(&self) -> Result<(), StartError> {
        if self.plan.admit.as_ref().is_some_and(|actor| !actor.connected()) {
            return Err(StartError::ActorStopped("admission".to_owned()));
        }
        if let Some(purpose) = self.plan.registrations.iter().find_map(Registration::purpose_if_stopped) {
            return Err(StartError::ActorStopped(purpose.to_owned()));
        }
        if let Some((first, second)) = Registration::find_conflict(&self.plan.registrations) {
            return Err(StartError::SameKind { kind: first.kind(), types: [first.name(), second.name()] });
        }
        Ok(())
    }
}

fn arbiter_stopped() -> StartError {
    StartError::Thread(io::Error::other("the arbiter has stopped"))
}

/// Converts the address argument of the setting `field` to a socket address. This blocks while a host name is resolved.
fn resolve_argument(
    field: &'static str,
    argument: Result<BindAddr, impl Into<AddressError>>,
    default_port: u16,
) -> Result<SocketAddr, ConfigError> {
    let BindAddr(Address { host, port }) = argument.map_err(|error| {
        let error: AddressError = error.into();
        invalid_address(field, &error.text, &error.why())
    })?;

    let port = port.unwrap_or(default_port);
    match host {
        Host::Ip(ip) => Ok(SocketAddr::new(ip, port)),
        Host::Name(name) => {
            resolve_host(&name, port).map_err(|reason| invalid_address(field, &name, &reason))
        }
    }
}

/// Returns the first IPv4 address of a host, or else its first address.
fn resolve_host(name: &str, port: u16) -> Result<SocketAddr, String> {
    let addrs: Vec<_> = (name, port).to_socket_addrs().map_err(|error| error.to_string())?.collect();
    let first_ipv4 = addrs.iter().find(|addr| addr.is_ipv4());
    match first_ipv4.or(addrs.first()) {
        Some(addr) => Ok(*addr),
        None => Err("the name resolves to no address".to_owned()),
    }
}

fn invalid_address(field: &'static str, value: &str, reason: &str) -> ConfigError {
    let limit = format!("an address such as 0.0.0.0:7946 ({reason})");
    ConfigError::new(field, format!("{value:?}"), limit)
}
