//! The settings and components that the builder has collected. This module validates them before any socket
//! is bound.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use actix::Recipient;
use bytes::Bytes;
use memberlist_protocol::config::address::DEFAULT_PORT;
use memberlist_protocol::config::{Config, ConfigError};
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::member::MAX_META;
use memberlist_protocol::membership::{Tags, canonical, check_name};
use memberlist_protocol::wire::message::Ack;
use memberlist_protocol::wire::packet::Labels;
use rand::SeedableRng;
use rand::rngs::{SysRng, Xoshiro256PlusPlus};

use crate::assembly::environment::mistakes::{JOIN, advice_for_unknown};
use crate::cluster::handle::{HandleContext, StateSettings};
use crate::cluster::registration::Registration;
use crate::cluster::simulation::NetworkKind;
use crate::joining::advertise::Advertised;
use crate::joining::discover::{MAX_SOURCES, SeedSource};
use crate::joining::drain::{self, DrainFile};
use crate::joining::resolve::Resolver;
use crate::joining::{advertise, seed};
use crate::network::Network;
use crate::public_types::trace_hook::TraceHook;
use crate::public_types::{Admit, JoinError, ShareError, StartError, explain_bad_seed};
use crate::runtime::logs;
use crate::runtime::store::{ConfiguredStore, RunningStore};
use crate::security::Keyring;
use crate::security::keyring::KeyringFile;
use crate::test_hooks::fail_points::Hooks;

/// Maximum number of characters of an invalid name that an error shows.
const MAX_SHOWN_NAME_CHARS: usize = 40;

/// A function that attaches a `Shared` value to the node. It is called once the node exists.
pub(super) type Attach = Box<dyn FnOnce(Arc<HandleContext>) -> Result<[Registration; 2], ShareError> + Send>;

/// Everything that is needed to start a node.
pub(crate) struct StartPlan {
    pub(crate) name: String,
    pub(crate) config: Arc<Config>,
    pub(crate) bind: SocketAddr,
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) labels: Labels,
    pub(crate) keyring: Option<Keyring>,
    pub(crate) keyring_file: Option<KeyringFile>,
    pub(crate) allows_plaintext: bool,
    pub(crate) is_tcp_only: bool,
    /// Whether the node becomes ready even if it cannot join its seeds.
    pub(crate) bootstraps: bool,
    pub(crate) states: StateSettings,
    pub(crate) meta: Bytes,
    pub(crate) tags: Tags,
    pub(crate) ping_payload: Bytes,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) network_kind: NetworkKind,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::tls::Tls>,
    pub(crate) resolver: Arc<dyn Resolver>,
    pub(crate) seed_sources: Vec<SeedSource>,
    /// Whether `MEMBERLIST_JOIN` is set, even if it is empty.
    pub(crate) expects_seeds: bool,
    /// A `MEMBERLIST_` variable that no program of this project reads.
    pub(crate) unknown_variable: Option<String>,
    /// The rejoin file, or a custom store in its place.
    pub(crate) store: Option<ConfiguredStore>,
    /// The peer file, next to the rejoin file.
    pub(crate) peer_store: Option<ConfiguredStore>,
    /// The file of an operator's drain, next to the rejoin file.
    pub(crate) drain_store: Option<ConfiguredStore>,
    pub(crate) rng_seed: Option<u64>,
    pub(crate) has_watchdog: bool,
    /// The fail points and the event trace of a test.
    pub(crate) hooks: Hooks,
    pub(crate) trace_hook: Option<Box<dyn TraceHook>>,
    /// The actor that decides whether to admit new members.
    pub(crate) admit: Option<Recipient<Admit>>,
    pub(crate) registrations: Vec<Registration>,
    /// The `Shared` values to attach, with their keys.
    pub(crate) shared_values: Vec<(&'static str, Attach)>,
    /// The error for the first invalid builder argument.
    pub(crate) argument_error: Option<ConfigError>,
    /// Describes the settings that a later builder call has replaced, for the warnings at the start.
    pub(crate) ignored: Vec<&'static str>,
    /// The variables that have shaped `config`. They are ignored if the application replaces it.
    pub(crate) config_variables: Vec<&'static str>,
    /// Whether the builder was created by `from_env`, in which case startup errors mention the relevant
    /// environment variable.
    pub(crate) is_from_env: bool,
    /// Whether the node is the CLI's standalone agent.
    pub(crate) is_agent: bool,
}

impl StartPlan {
    /// Checks all settings, and returns the address to advertise.
    pub(crate) fn check(&self) -> Result<Advertised, ConfigError> {
        if let Some(error) = &self.argument_error {
            return Err(error.clone());
        }
        self.config.validate()?;
        if let Some(error) = self.setting_errors().next() {
            return Err(error);
        }
        let advertised = self.check_addresses()?;
        self.check_missing_seeds(advertised.addr)?;
        Ok(advertised)
    }

    /// Fails if the node has no seeds although they were probably intended. Each replica would be a cluster of its own.
    fn check_missing_seeds(&self, advertised: SocketAddr) -> Result<(), ConfigError> {
        if self.seed_sources.iter().any(|source| !source.is_empty()) {
            return Ok(());
        }
        if let Some(variable) = &self.unknown_variable {
            let value = format!("not set, but the unknown variable {} is", logs::name(variable));
            let limit = format!("only known variables; {}", advice_for_unknown(variable));
            return Err(ConfigError::new(JOIN, value, limit));
        }
        if self.expects_seeds && !canonical(advertised).ip().is_loopback() {
            let limit = "the addresses of the replicas; for a single replica, unset the variable";
            return Err(ConfigError::new(JOIN, "set but empty", limit));
        }
        Ok(())
    }

    /// Returns the errors that depend neither on each other nor on the host.
    pub(crate) fn setting_errors(&self) -> impl Iterator<Item = ConfigError> {
        let results = [
            self.check_name(),
            self.check_metadata(),
            self.check_packets(),
            self.labels.check(),
            self.check_seeds(),
        ];
        results.into_iter().filter_map(Result::err)
    }

    fn check_name(&self) -> Result<(), ConfigError> {
        check_name(&self.name).map_err(|error| {
            let prefix: String = self.name.chars().take(MAX_SHOWN_NAME_CHARS).collect();
            let value = format!("{prefix:?}, {} bytes", self.name.len());
            ConfigError::new("name", value, format!("1 to 255 bytes without control characters ({error})"))
        })
    }

    /// Checks the size of the ping payload, and that the wire protocol supports `tcp_only`.
    fn check_packets(&self) -> Result<(), ConfigError> {
        if self.ping_payload.len() > Ack::MAX_PAYLOAD {
            return Err(ConfigError::new(
                "ping_payload",
                format!("{} bytes long", self.ping_payload.len()),
                format!("at most {} bytes", Ack::MAX_PAYLOAD),
            ));
        }
        if self.is_tcp_only && !self.config.wire.has_framed_streams() {
            let limit = "false with HashiCorp's wire protocol, which cannot carry packets over TCP";
            return Err(ConfigError::new("tcp_only", "true", limit));
        }
        Ok(())
    }

    /// Chooses the address to advertise, and checks that the node is encrypted if other hosts can reach it.
    pub(crate) fn check_addresses(&self) -> Result<Advertised, ConfigError> {
        let advertised = advertise::choose(self.bind, self.advertise, &self.config, || self.network.host())?;
        self.check_encryption(advertised.addr)?;
        Ok(advertised)
    }

    /// Checks the size of tags and metadata, which share one limit.
    fn check_metadata(&self) -> Result<(), ConfigError> {
        let wire = self.config.wire;
        if !wire.has_tags() && !self.meta.is_empty() && !self.tags.is_empty() {
            return Err(ConfigError::new(
                "meta",
                "set together with tags",
                "either meta or tags, because HashiCorp's wire protocol stores tags in the metadata",
            ));
        }

        // `own_words` converts both values to the form that they have on the wire, and `words_len` measures that form.
        let (tags, meta) = wire.own_words(Some(self.tags.clone()), Some(self.meta.clone()));
        let len = wire.words_len(&tags.unwrap_or_default(), &meta.unwrap_or_default());
        if len > MAX_META {
            return Err(ConfigError::new(
                "meta",
                format!("{len} bytes long, including the tags"),
                "512 bytes for tags and metadata together, including 4 bytes of overhead per tag",
            ));
        }
        Ok(())
    }

    fn check_seeds(&self) -> Result<(), ConfigError> {
        if self.seed_sources.len() > MAX_SOURCES {
            let value = format!("{} sources", self.seed_sources.len());
            return Err(ConfigError::new("seeds", value, format!("at most {MAX_SOURCES} sources")));
        }

        for text in self.seed_sources.iter().flat_map(SeedSource::fixed) {
            if let Err(JoinError::BadSeed { seed, reason }) = seed::parse(text, DEFAULT_PORT) {
                let explanation = explain_bad_seed(&seed, reason);
                let limit = format!("a node address such as 10.0.0.1:7946 or db.example ({explanation})");
                return Err(ConfigError::new("seeds", format!("{seed:?}"), limit));
            }
        }
        Ok(())
    }

    /// Returns an error if other hosts can reach this node and the node would accept unencrypted traffic. The
    /// check is skipped if the application has explicitly allowed plaintext.
    fn check_encryption(&self, advertised: SocketAddr) -> Result<(), ConfigError> {
        if self.allows_plaintext {
            return Ok(());
        }

        // Other hosts can reach the node if either address is not loopback.
        let is_reachable = |addr: &SocketAddr| !canonical(*addr).ip().is_loopback();
        let Some(reachable_addr) = [advertised, self.bind].into_iter().find(is_reachable) else {
            return Ok(());
        };

        if self.keyring.is_none() && self.keyring_file.is_none() {
            return Err(ConfigError::new(
                "key",
                format!("not set, and {reachable_addr} is not on loopback{}", self.tls_hint()),
                "a key, set with .key(..), or .plaintext(), which lets anyone who can reach the port \
                    join and forge messages",
            ));
        }
        if self.config.sealing() != EncryptionMode::Required {
            return Err(ConfigError::new(
                "gossip_verify_incoming",
                format!("false, and {reachable_addr} is not on loopback"),
                "true, or false with .plaintext(), which lets anyone who can reach the port join and \
                    forge messages",
            ));
        }
        Ok(())
    }

    /// Returns a hint to append to the "missing encryption key" error. The hint explains that TLS is no
    /// substitute for a key. It is empty if TLS is not configured.
    fn tls_hint(&self) -> &'static str {
        #[cfg(feature = "tls")]
        if self.tls.is_some() {
            return " (TLS protects only streams; datagrams require a key)";
        }
        ""
    }

    /// Wraps the node's network in a fault-injection layer, so that tests can inject faults without changing
    /// the application.
    #[cfg(feature = "testing")]
    pub(crate) fn with_faults(mut self) -> Self {
        use crate::network::faulty::Faulty;
        if self.network.faults().is_none() {
            let faulty = Faulty::new(self.network.clone(), self.rng_seed.unwrap_or_default());
            self.network = Arc::new(faulty);
        }
        self
    }

    #[cfg(not(feature = "testing"))]
    pub(crate) fn with_faults(self) -> Self {
        self
    }

    /// Reads the drain file. If an operator drained the node before the restart, adds the tag `drain`, unless the tags
    /// would then be too large.
    pub(super) async fn restore_drain(&mut self) -> Result<Option<DrainFile>, StartError> {
        let Some(place) = self.drain_store.take() else { return Ok(None) };
        let store = RunningStore::start(place).map_err(StartError::Thread)?;
        let name = self.name.clone();
        let file = DrainFile::restore(store, name, || self.add_drain_tag()).await;
        Ok(Some(file))
    }

    /// Adds the tag `drain`, and removes it again if the tags and metadata are then invalid.
    fn add_drain_tag(&mut self) -> Result<(), String> {
        let is_drained = true;
        drain::set_tag(&mut self.tags, is_drained);
        if let Err(error) = self.check_metadata() {
            let is_drained = false;
            drain::set_tag(&mut self.tags, is_drained);
            return Err(error.to_string());
        }
        Ok(())
    }

    /// Creates the node's random number generator, from the operating system or from the configured seed.
    ///
    /// If a seed is configured, the generator for the node's first start depends only on that seed. Each
    /// restart of the node on the same network gets a different generator.
    pub(crate) fn rng(&self) -> Result<Xoshiro256PlusPlus, StartError> {
        let Some(seed) = self.rng_seed else {
            return Xoshiro256PlusPlus::try_from_rng(&mut SysRng).map_err(|error| {
                let error = io::Error::other(error.to_string());
                StartError::Thread(error)
            });
        };

        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let earlier_starts = self.network.note_start(&self.name, seed);
        for _ in 0..earlier_starts {
            rng = Xoshiro256PlusPlus::from_rng(&mut rng);
        }
        Ok(rng)
    }
}
