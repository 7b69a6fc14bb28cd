//! The configuration and the start of a node.

use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;

use actix::{Addr, Recipient};
use actix_rt::ArbiterHandle;
use bytes::Bytes;
use memberlist_protocol::config::address::{Address, AddressError, BindAddr, Host};
use memberlist_protocol::config::{Config, ConfigError};
use memberlist_protocol::keyring::Key;
use memberlist_protocol::membership::Tags;
use memberlist_protocol::wire::packet::Labels;
use tokio::sync::oneshot;

use crate::api::cluster::Cluster;
use crate::api::registration::Registration;
use crate::api::shared_value::{Shared, SharedValue};
use crate::assembly::plan::Plan;
use crate::assembly::{environment, start};
use crate::joining::discover::{Discover, SeedSource};
use crate::joining::resolve;
use crate::joining::resolve::Resolver;
use crate::network::{Network, SystemNetwork};
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request};
use crate::public_types::trace_hook::TraceHook;
use crate::public_types::upload::Upload;
use crate::public_types::{Admit, MemberEvent, NodeEvent, Replay, SharedState, StartError, UserBytes};
use crate::runtime::store::{FileStore, Store, StorePlace};
use crate::runtime::thread;
use crate::security::Keyring;
use crate::security::keyring::KeyringFile;
use crate::test_hooks::fail_points::Hooks;
use crate::test_hooks::process::Process;

/// The port of an address that names none: 7946, as in memberlist.
pub const DEFAULT_PORT: u16 = memberlist_protocol::config::address::DEFAULT_PORT;

impl Cluster {
    /// The builder of a node called `name`. The name must be unique in the cluster: 1 to 255 bytes without control characters.
    pub fn builder(name: impl Into<String>) -> ClusterBuilder {
        ClusterBuilder::new(name.into())
    }
}

/// A node that is not started yet. The default is a node of a LAN on `127.0.0.1:7946`.
#[must_use = "a node runs once it is started"]
pub struct ClusterBuilder {
    pub(super) plan: Plan,
    arbiter: Option<ArbiterHandle>,
}

impl std::fmt::Debug for ClusterBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Plan { name, bind, .. } = &self.plan;
        f.debug_struct("ClusterBuilder").field("name", name).field("bind", bind).finish_non_exhaustive()
    }
}

impl ClusterBuilder {
    pub(crate) fn new(name: String) -> Self {
        let plan = Plan {
            name,
            config: Arc::new(Config::lan()),
            bind: (Ipv4Addr::LOCALHOST, DEFAULT_PORT).into(),
            advertise: None,
            labels: Labels::new(""),
            keyring: None,
            keyring_file: None,
            plaintext: false,
            meta: Bytes::new(),
            tags: Tags::new(),
            ping_payload: Bytes::new(),
            network: Arc::new(SystemNetwork),
            #[cfg(feature = "tls")]
            tls: None,
            resolver: resolve::default_resolver(),
            sources: Vec::new(),
            store: None,
            seed: None,
            watchdog: true,
            max_wire_version: None,
            hooks: Hooks::default(),
            trace_hook: None,
            admit: None,
            registrations: Vec::new(),
            shared_values: Vec::new(),
            bad_argument: None,
            is_from_env: false,
        };
        Self { plan, arbiter: None }
    }

    /// The settings; [`Config::lan`] by default.
    pub fn config(mut self, c: Config) -> Self {
        self.plan.config = Arc::new(c);
        self
    }

    /// The local address for datagrams and streams; `127.0.0.1:7946` by default. Port 0 selects one port that is free for both.
    ///
    /// A node that is bound to all addresses of its host, `0.0.0.0` or `::`, and has no address to
    /// [advertise](Self::advertise), advertises the one of the host's default route, or else the host's first private
    /// address. The start fails if there is neither. When the host's addresses change, the advertised one follows.
    pub fn bind(mut self, a: SocketAddr) -> Self {
        self.plan.bind = a;
        self
    }

    /// [`bind`](Self::bind) with an address in any form that `HttpServer::bind` takes: `"10.0.0.1"`,
    /// `"0.0.0.0:7946"`, `":7946"`, `("0.0.0.0", 7946)`; see [`BindAddr`]. The default port is 7946. A name is
    /// resolved at once, on the calling thread; its first IPv4 address is used, or else its first address. An invalid
    /// address is an error of [`start`](Self::start).
    pub fn bind_addr<A: TryInto<BindAddr, Error: Into<AddressError>>>(mut self, a: A) -> Self {
        if let Some(addr) = self.address("bind", a.try_into(), DEFAULT_PORT) {
            self.plan.bind = addr;
        }
        self
    }

    /// The address at which the others reach the node, if it differs from the bound one; port 0 stands for the bound
    /// port. It never changes.
    ///
    /// The start fails if no other node could use the address: an unspecified, multicast or broadcast one, loopback while the
    /// node is bound elsewhere, link-local in IPv6 (which needs an interface beside it). It logs a warning if only some could:
    /// loopback while the node is bound to all addresses, link-local in IPv4, or a documentation address.
    pub fn advertise(mut self, a: SocketAddr) -> Self {
        self.plan.advertise = Some(a);
        self
    }

    /// [`advertise`](Self::advertise) with an address in any form that [`bind_addr`](Self::bind_addr) takes. The
    /// default port is the bound one.
    pub fn advertise_addr<A: TryInto<BindAddr, Error: Into<AddressError>>>(mut self, a: A) -> Self {
        self.plan.advertise = self.address("advertise", a.try_into(), 0).or(self.plan.advertise);
        self
    }

    /// The socket address of an argument. An invalid one is kept as the error of the start.
    fn address(
        &mut self,
        field: &'static str,
        a: Result<BindAddr, impl Into<AddressError>>,
        port: u16,
    ) -> Option<SocketAddr> {
        let (value, why) = match a.map_err(Into::into) {
            Ok(BindAddr(Address { host: Host::Ip(ip), port: own })) => {
                return Some(SocketAddr::new(ip, own.unwrap_or(port)));
            }
            Ok(BindAddr(Address { host: Host::Name(name), port: own })) => {
                let found = (name.as_str(), own.unwrap_or(port)).to_socket_addrs().map(Vec::from_iter);
                match found.map(|found| found.iter().find(|addr| addr.is_ipv4()).or(found.first()).copied()) {
                    Ok(Some(addr)) => return Some(addr),
                    Ok(None) => (name, "that name has none".to_owned()),
                    Err(error) => (name, error.to_string()),
                }
            }
            Err(error) => (error.text.clone(), error.why()),
        };
        let limit = format!("an address such as 0.0.0.0:7946 ({why})");
        self.plan.bad_argument.get_or_insert(ConfigError::new(field, format!("{value:?}"), limit));
        None
    }

    /// The cluster's label, at most 255 bytes. Nodes with different labels ignore each other, so that two clusters
    /// never merge by accident. It is no secret.
    pub fn label(mut self, l: impl Into<String>) -> Self {
        self.plan.labels.own = l.into();
        self
    }

    /// Labels that the node accepts besides its own, 16 at most; the empty one is that of nodes without a label. A
    /// cluster changes its label in three steps: all nodes accept the new one, all send it, all accept it alone.
    pub fn accept_labels<I: IntoIterator<Item = String>>(mut self, l: I) -> Self {
        self.plan.labels.accepted = l.into_iter().collect();
        self
    }

    /// The cluster's encryption key; with it all traffic is encrypted. Short for [`keyring`](Self::keyring) with one key.
    pub fn key(self, k: Key) -> Self {
        self.keyring(Keyring::new(k))
    }

    /// The cluster's encryption keys. Later changes of the keyring apply to this node.
    pub fn keyring(mut self, k: Keyring) -> Self {
        self.plan.keyring = Some(k);
        self
    }

    /// The file that keeps the cluster's keys over a restart. Each node needs its own, in a directory that exists.
    ///
    /// The first start writes the configured [`key`](Self::key) or [`keyring`](Self::keyring) to it. From then on the
    /// file takes precedence, because it is newer: it is written whenever a key is installed, used or removed, by
    /// hand or by a key rotation, before that counts as done. If the configuration still has another key in use, a
    /// warning in the log names both by their ids; later starts need no configured key at all.
    ///
    /// Where the others refuse the key of the file, a node that is alone uses the configured one if they have that: it
    /// was corrected, or has come with a rotation that the node has missed. Keys that were replaced on this node are
    /// excepted. Their ids are in another file beside this one, whose name ends in `.replaced`.
    ///
    /// The file is a JSON list of keys in base64, the primary one first, as in Serf and Consul, and only its owner
    /// may read it. A file with one key a line, in base64 or hexadecimal digits, is read too.
    ///
    /// A node that cannot read its file does not start ([`StartError::KeyringFile`]): the configured key may be one
    /// that was stolen. If the file cannot be written, the keys stay as they are, and the change returns an error.
    pub fn keyring_file(mut self, p: impl Into<PathBuf>) -> Self {
        self.plan.keyring_file = Some(KeyringFile::new(p.into()));
        self
    }

    /// [`keyring_file`](Self::keyring_file) in memory.
    #[cfg(feature = "testing")]
    pub fn memory_keyring(mut self, s: &crate::runtime::store::MemoryStore) -> Self {
        self.plan.keyring_file = Some(KeyringFile::Memory(s.clone()));
        self
    }

    /// Allows the node to start on an address other than loopback without full encryption: anyone who reaches its
    /// port can read and forge messages, and join.
    pub fn plaintext(mut self) -> Self {
        self.plan.plaintext = true;
        self
    }

    /// Metadata that the others see, at most 512 bytes together with the tags.
    pub fn meta(mut self, m: Bytes) -> Self {
        self.plan.meta = m;
        self
    }

    /// A tag that the others see. Tags share 512 bytes with the metadata; each takes four bytes besides its key and its value.
    pub fn tag(mut self, k: impl Into<String>, v: impl Into<String>) -> Self {
        self.plan.tags.insert(k.into(), v.into());
        self
    }

    /// The actor that admits or refuses new members; by default all are admitted. See [`Admit`].
    pub fn admit(mut self, to: Recipient<Admit>) -> Self {
        self.plan.admit = Some(to);
        self
    }

    /// Enables distributed tracing: messages carry the sender's trace context, and their handlers get a span. Off by
    /// default. Peers without a hook, including releases up to 0.1.2, handle the same messages without a span.
    pub fn trace_hook(mut self, hook: impl TraceHook) -> Self {
        self.plan.trace_hook = Some(Box::new(hook));
        self
    }

    /// Sends each member event to an actor, from the first one on; see [`Cluster::subscribe`]. This registration and
    /// those below last as long as the node and the actor.
    pub fn subscribe(self, to: Recipient<MemberEvent>, replay: Replay) -> Self {
        self.register(Registration::events(to, replay))
    }

    /// Sends the events of the node itself to an actor, from the first one on; see [`Cluster::subscribe_node`].
    pub fn subscribe_node(self, to: Recipient<NodeEvent>) -> Self {
        self.register(Registration::node_events(to))
    }

    /// Sends an actor the messages of one type, from the first one on; see [`Cluster::serve`].
    pub fn serve<M: PeerMessage>(self, to: Recipient<M>) -> Self {
        self.register(Registration::messages(0, None, to))
    }

    /// Sends an actor the messages of one type with their senders; see [`Cluster::serve_from`].
    pub fn serve_from<M: PeerMessage>(self, to: Recipient<FromPeer<M>>) -> Self {
        self.register(Registration::messages_from(0, to))
    }

    /// Sends an actor the messages of one type with their senders and deadlines; see [`Cluster::serve_requests`].
    pub fn serve_requests<M: PeerMessage>(self, to: Recipient<Request<M>>) -> Self {
        self.register(Registration::requests(0, to))
    }

    /// Sends an actor the messages of one type that have a body, from the first one on; see [`Cluster::serve_upload`].
    pub fn serve_upload<M: PeerMessage>(self, to: Recipient<Upload<M>>) -> Self {
        self.register(Registration::uploads(0, to))
    }

    /// Sends an actor users' untyped bytes, from the first ones on; see [`Cluster::serve_bytes`].
    pub fn serve_bytes(self, to: Recipient<UserBytes>) -> Self {
        self.register(Registration::bytes(to))
    }

    /// Shares the state of an actor from the first push/pull on, which is that of the join; see
    /// [`Cluster::share`].
    pub fn share<S: SharedState>(self, to: Addr<S>) -> Self {
        self.register(Registration::share(to))
    }

    /// Shares a value from the first push/pull on, which is that of the join.
    pub fn share_value<T: SharedValue>(mut self, value: &Shared<T>) -> Self {
        let value = value.clone();
        self.plan.shared_values.push((T::KEY, Box::new(move |node| value.attach(node))));
        self
    }

    fn register(mut self, registration: Registration) -> Self {
        self.plan.registrations.push(registration);
        self
    }

    /// The payload of the node's answers to pings, at most 512 bytes; see [`Cluster::set_ping_payload`].
    pub fn ping_payload(mut self, p: impl Into<Bytes>) -> Self {
        self.plan.ping_payload = p.into();
        self
    }

    /// The thread for the node's actors. By default they get one of their own with its own actix system, so that the
    /// node outlives the program's system and can still [leave](Cluster::leave). On this one the node ends with the
    /// arbiter. Nothing may block there. Many nodes may share one.
    pub fn arbiter(mut self, a: ArbiterHandle) -> Self {
        self.arbiter = Some(a);
        self
    }

    /// The network; [`SystemNetwork`] by default.
    pub fn network<N: Network>(mut self, n: N) -> Self {
        self.plan.network = Arc::new(n);
        self
    }

    /// Puts all streams under TLS, over any network. Datagrams are not covered: they still need a [`key`](Self::key),
    /// and without one a start on another address than loopback still fails. See [`tls`](crate::security::tls).
    ///
    /// A node with TLS and one without it can neither push/pull nor have a link with each other; both log that.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, t: crate::Tls) -> Self {
        self.plan.tls = Some(t);
        self
    }

    /// The resolver of host names; by default `DnsResolver::system`, or [`SystemResolver`](crate::SystemResolver)
    /// without the feature `dns`.
    pub fn resolver<R: Resolver>(mut self, r: R) -> Self {
        self.plan.resolver = Arc::new(r);
        self
    }

    /// A source of seeds: an address, a text with one or more seeds, a list of them, or a custom
    /// [discovery](crate::joining::discover). The node queries it at the start and for as long as it runs, and joins the seeds
    /// that are not members; see [`discover`](crate::joining::discover). Each call adds a source, 16 at most.
    pub fn seeds<D: Discover>(mut self, d: D) -> Self {
        self.plan.sources.push(SeedSource::new(d));
        self
    }

    /// The snapshot file with this node's incarnation and the members that it knew, with which it rejoins after a
    /// restart without any seed: see [`store`](crate::runtime::store). Its directory must exist. It needs no secrecy
    /// beyond that of the members' addresses.
    ///
    /// A damaged or missing file does not prevent the start. A disk that does not answer delays the start by a
    /// second, the end by half a second, and nothing else.
    pub fn rejoin_file(self, p: impl Into<PathBuf>) -> Self {
        self.store(FileStore::new(p))
    }

    /// [`rejoin_file`](Self::rejoin_file) with another store than a file.
    pub fn store<S: Store>(mut self, s: S) -> Self {
        self.plan.store = Some(StorePlace::new(s));
        self
    }

    /// [`rejoin_file`](Self::rejoin_file) in memory.
    #[cfg(feature = "testing")]
    pub fn memory_store(mut self, s: &crate::runtime::store::MemoryStore) -> Self {
        self.plan.store = Some(StorePlace::Memory(s.clone()));
        self
    }

    /// The seed of the random generator, for tests only; by default it comes from the system. Never set it where a
    /// key protects the cluster: two starts with the same seed encrypt different messages alike, and an eavesdropper
    /// can then read and forge them.
    ///
    /// A node that is started again on the same `MemoryNetwork` with the same seed is
    /// a new instance, as any restarted node is, and the same one in each run of the test. Other networks may know nothing of
    /// the last start ([`Network::note_start`](crate::network::Network::note_start)): give each start another seed there.
    pub fn rng_seed(mut self, s: u64) -> Self {
        self.plan.seed = Some(s);
        self
    }

    /// [`rng_seed`](Self::rng_seed) under its first name, which is easily mistaken for [`seeds`](Self::seeds).
    pub fn seed(self, s: u64) -> Self {
        self.rng_seed(s)
    }

    /// Panics that a test injects. This also disables the watchdog, which uses real time only.
    #[cfg(feature = "testing")]
    pub fn strikes(mut self, s: crate::test_hooks::fail_points::testing::Strikes) -> Self {
        self.plan.hooks.strikes = Some(s);
        self.without_watchdog()
    }

    /// The trace that records the node's events and restarts in a test. This also disables the watchdog.
    #[cfg(feature = "testing")]
    pub fn trace(mut self, t: crate::test_hooks::trace::Trace) -> Self {
        self.plan.hooks.trace = Some(t);
        self.without_watchdog()
    }

    /// Disables the watchdog, which uses real time only.
    #[cfg(feature = "testing")]
    pub fn without_watchdog(mut self) -> Self {
        self.plan.watchdog = false;
        self
    }

    /// Starts the node as one of the first release, which understands version 1 of the protocol alone.
    #[cfg(feature = "testing")]
    pub fn of_version_1(self) -> Self {
        self.max_wire_version(1)
    }

    /// Advertises `max` as the highest wire version, so that peers treat the node as an older release.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn max_wire_version(mut self, max: u8) -> Self {
        self.plan.max_wire_version = Some(max);
        self
    }

    /// Starts the node, from any async runtime. When this returns, the node is bound and answers, and the registered
    /// actors miss nothing.
    ///
    /// # Errors
    /// [`StartError`]. Nothing is left running or bound then, nor when the future is dropped.
    pub async fn start(self) -> Result<Cluster, StartError> {
        let advertised = self
            .plan
            .check()
            .map_err(|error| if self.plan.is_from_env { environment::name_variable(error) } else { error })?;
        if self.plan.admit.as_ref().is_some_and(|to| !to.connected()) {
            return Err(StartError::ActorStopped("admission".to_owned()));
        }
        if let Some(purpose) = self.plan.registrations.iter().find_map(Registration::gone) {
            return Err(StartError::ActorStopped(purpose.to_owned()));
        }
        if let Some((first, second)) = Registration::conflict(&self.plan.registrations) {
            let (kind, types) = (first.kind(), [first.name(), second.name()]);
            return Err(StartError::SameKind { kind, types });
        }
        let (sender, started) = oneshot::channel();
        let plan = self.plan.with_faults();
        let gone = || StartError::Thread(std::io::Error::other("the arbiter has stopped"));
        let thread = match self.arbiter {
            None => {
                let run = move || Process::start(start::run(plan, advertised, sender));
                Some(thread::start("memberlist", run).map_err(StartError::Thread)?)
            }
            Some(arbiter) => {
                let start = Process::start(start::start(plan, advertised, false));
                let start = async move { drop(sender.send(start.await)) };
                if !arbiter.spawn(start) {
                    return Err(gone());
                }
                None
            }
        };
        let (node, actor) = started.await.map_err(|_| gone())??.take().ok_or_else(gone)?;
        Ok(Cluster::new(node, actor, thread))
    }
}
