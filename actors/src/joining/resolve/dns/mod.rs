//! A DNS client that bypasses the system resolver.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use memberlist_protocol::internal::sort_by_key;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout};

mod servers;
mod system;

use self::servers::Servers;
use self::system::{HostsFile, Setup, adjust_options};
use super::{Resolver, Resolving, is_service, no_address};
use crate::runtime::join_all;

/// How long a DNS lookup waits for the second address family (IPv4 or IPv6) after the first family has
/// resolved. RFC 8305 recommends 50 ms for opening a single connection. A join needs all addresses, however,
/// and can afford to wait longer.
const SECOND_FAMILY_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the system's DNS settings are cached. The cache avoids reading the configuration files a thousand
/// times for a thousand seeds. The time is short so that changes to `/etc/hosts` take effect quickly.
const SETTINGS_TTL: Duration = Duration::from_secs(2);

/// Maximum number of SRV targets that are resolved per service.
const MAX_TARGETS: usize = 64;

/// A DNS resolver that looks up A and AAAA records for hosts, and SRV records for services.
///
/// Queries use UDP, and fall back to TCP if the response is truncated. Responses are not cached, so address
/// changes take effect immediately. Servers are tried in order: the next server is queried only if the
/// previous server fails or is slow to respond.
///
/// ```
/// use actix_memberlist::{Cluster, Config, DnsResolver};
///
/// // Use a specific DNS server, such as a Consul agent.
/// let dns = DnsResolver::with_servers(&["127.0.0.1:8600".parse().unwrap()]);
/// let _ = Cluster::builder("a").resolver(dns);
/// ```
#[derive(Clone)]
pub struct DnsResolver {
    source: Arc<SetupSource>,
}

/// Limits concurrent DNS queries across all nodes in the process. The limit is needed because a query holds a
/// socket for each server that it contacts.
static QUERY_PERMITS: Semaphore = Semaphore::const_new(64);

/// Where a resolver gets its servers, search domains and hosts file.
enum SetupSource {
    /// The application has specified the servers.
    Fixed(Arc<Setup>),
    /// The settings are read from the system's files, and cached for [`SETTINGS_TTL`].
    System { cache: Mutex<Option<CachedSetup>>, hosts_file: Arc<std::sync::Mutex<HostsFile>> },
}

struct CachedSetup {
    setup: Arc<Setup>,
    read_at: Instant,
}

impl std::fmt::Debug for DnsResolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &*self.source {
            SetupSource::Fixed(setup) => {
                f.debug_tuple("DnsResolver").field(&setup.config.name_servers).finish()
            }
            SetupSource::System { .. } => f.write_str("DnsResolver(system)"),
        }
    }
}

impl DnsResolver {
    /// Creates a resolver that uses the system's configuration. The resolver checks the hosts file first. It
    /// then uses the servers and search domains that `/etc/resolv.conf` lists.
    ///
    /// The settings are reloaded when they may have changed. Other name services, such as mDNS, are not used.
    pub fn system() -> Self {
        let source = SetupSource::System { cache: Mutex::default(), hosts_file: Arc::default() };
        Self { source: Arc::new(source) }
    }

    /// Creates a resolver that queries only `servers`, and ignores the hosts file and search domains.
    pub fn with_servers(servers: &[SocketAddr]) -> Self {
        let name_servers = servers.iter().copied().map(name_server_config).collect();
        let config = ResolverConfig::from_name_servers(name_servers);
        let options = adjust_options(ResolverOpts::default());
        let setup = Arc::new(Setup { config, options, ..Setup::default() });
        Self { source: Arc::new(SetupSource::Fixed(setup)) }
    }

    async fn current_setup(&self) -> io::Result<Arc<Setup>> {
        let (cache, hosts_file) = match &*self.source {
            SetupSource::Fixed(setup) => return Ok(setup.clone()),
            SetupSource::System { cache, hosts_file } => (cache, hosts_file),
        };

        let mut cache = cache.lock().await;
        if let Some(cached) = cache.as_ref()
            && cached.read_at.elapsed() < SETTINGS_TTL
        {
            return Ok(cached.setup.clone());
        }

        let hosts_file = hosts_file.clone();
        let read = tokio::task::spawn_blocking(move || Arc::new(Setup::read(&hosts_file)));
        let setup = read.await.map_err(io::Error::other)?;
        *cache = Some(CachedSetup { setup: setup.clone(), read_at: Instant::now() });
        Ok(setup)
    }
}

/// Returns the configuration of a DNS server that listens at `addr` on both UDP and TCP.
fn name_server_config(addr: SocketAddr) -> NameServerConfig {
    let mut connections = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
    for connection in &mut connections {
        connection.port = addr.port();
    }
    let trusts_negative_responses = true;
    NameServerConfig::new(addr.ip(), trusts_negative_responses, connections)
}

impl Default for DnsResolver {
    /// Returns [`DnsResolver::system`].
    fn default() -> Self {
        Self::system()
    }
}

impl Resolver for DnsResolver {
    fn resolve(&self, name: &str, port: u16) -> Resolving {
        let resolver = self.clone();
        let name = name.to_owned();
        Box::pin(async move {
            let setup = resolver.current_setup().await?;
            let resolution = Resolution::new(setup)?;
            if is_service(&name) {
                resolution.resolve_service(&name).await
            } else {
                resolution.resolve_host(&name, port).await
            }
        })
    }
}

/// The state of a single DNS lookup. The lookup owns its sockets, and releases all resources when it
/// completes or is dropped.
struct Resolution {
    setup: Arc<Setup>,
    servers: Servers,
}

impl Resolution {
    fn new(setup: Arc<Setup>) -> io::Result<Self> {
        let servers = Servers::new(&setup.config, &setup.options)?;
        Ok(Self { setup, servers })
    }

    /// Returns the addresses of the targets of a service. The first search domain that has SRV records is used.
    async fn resolve_service(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let mut best_error = no_address();
        for full_name in self.setup.candidates(name)? {
            match self.records(&full_name, RecordType::SRV).await {
                Ok(records) => return self.resolve_targets(records).await,
                Err(error) => best_error = more_informative(best_error, error),
            }
        }
        Err(best_error)
    }

    async fn resolve_targets(&self, srv_records: Vec<RData>) -> io::Result<Vec<SocketAddr>> {
        let mut targets: Vec<_> = srv_records.into_iter().filter_map(ServiceTarget::of).collect();
        sort_by_key(&mut targets, ServiceTarget::clone);
        targets.truncate(MAX_TARGETS);

        let lookups = targets.iter().map(|target| self.resolve_full_name(&target.host, target.port));
        merge_results(join_all(lookups).await)
    }

    /// Returns the addresses of a host. The first search domain that has addresses is used.
    async fn resolve_host(&self, name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let full_names = self.setup.candidates(name)?;

        // The hosts file may list the name without a search domain.
        if let Ok(plain_name) = Name::from_utf8(name).or_else(|_| Name::from_ascii(name)) {
            let addrs = self.addrs_in_hosts_file(&plain_name, port);
            if !addrs.is_empty() {
                return Ok(addrs);
            }
        }

        let mut best_error = no_address();
        for full_name in full_names {
            match self.resolve_full_name(&full_name, port).await {
                Ok(addrs) => return Ok(addrs),
                Err(error) => best_error = more_informative(best_error, error),
            }
        }
        Err(best_error)
    }

    fn addrs_in_hosts_file(&self, name: &Name, port: u16) -> Vec<SocketAddr> {
        let mut addrs = Vec::new();
        for kind in [RecordType::A, RecordType::AAAA] {
            let query = Query::query(name.clone(), kind);
            if let Some(lookup) = self.setup.hosts.lookup_static_host(&query) {
                let records = lookup.answers().iter().map(|record| &record.data);
                addrs.extend(socket_addrs(records, port));
            }
        }
        addrs
    }

    /// Returns the IPv4 and IPv6 addresses of a fully qualified name. Once one address family has resolved,
    /// the function waits only briefly for the other family.
    async fn resolve_full_name(&self, name: &Name, port: u16) -> io::Result<Vec<SocketAddr>> {
        let addrs = self.addrs_in_hosts_file(name, port);
        if !addrs.is_empty() {
            return Ok(addrs);
        }
        if name.is_localhost() {
            return Ok(vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()]);
        }

        let mut ipv4_query = pin!(self.records(name, RecordType::A));
        let mut ipv6_query = pin!(self.records(name, RecordType::AAAA));
        let (first_response, second_query) = tokio::select! {
            biased;
            response = &mut ipv4_query => (response, ipv6_query),
            response = &mut ipv6_query => (response, ipv4_query),
        };
        // If the first family has failed, the second is the only chance, and gets its full time.
        let second_response = if first_response.is_ok() {
            timeout(SECOND_FAMILY_TIMEOUT, second_query).await.unwrap_or(Ok(Vec::new()))
        } else {
            second_query.await
        };

        let first_addrs = first_response.map(|records| socket_addrs(&records, port));
        let second_addrs = second_response.map(|records| socket_addrs(&records, port));
        merge_results(vec![first_addrs, second_addrs])
    }

    async fn records(&self, name: &Name, kind: RecordType) -> io::Result<Vec<RData>> {
        if let Some(config_error) = &self.setup.config_error {
            return Err(io::Error::other(format!("no DNS server is known: {config_error}")));
        }
        let _permit =
            QUERY_PERMITS.acquire().await.map_err(|_| io::Error::other("the DNS query limiter is closed"))?;
        self.servers.records(name, kind).await
    }
}

/// A host that provides a service. Targets sort by priority first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ServiceTarget {
    priority: u16,
    host: Name,
    port: u16,
}

impl ServiceTarget {
    fn of(record: RData) -> Option<Self> {
        let RData::SRV(srv) = record else { return None };
        // The target "." or port 0 means that the service is not available in this domain.
        if srv.port == 0 || srv.target.is_root() {
            return None;
        }
        Some(Self { priority: srv.priority, host: srv.target, port: srv.port })
    }
}

/// Combines the address of each A or AAAA record with `port`.
fn socket_addrs<'a>(records: impl IntoIterator<Item = &'a RData>, port: u16) -> Vec<SocketAddr> {
    records.into_iter().filter_map(RData::ip_addr).map(|ip| SocketAddr::new(ip, port)).collect()
}

/// Merges the results of several DNS lookups. Returns all addresses that were found, or the most informative
/// error if no lookup found an address.
fn merge_results(results: Vec<io::Result<Vec<SocketAddr>>>) -> io::Result<Vec<SocketAddr>> {
    let mut all_addrs = Vec::new();
    let mut best_error = no_address();
    for result in results {
        match result {
            Ok(addrs) => all_addrs.extend(addrs),
            Err(error) => best_error = more_informative(best_error, error),
        }
    }
    if all_addrs.is_empty() { Err(best_error) } else { Ok(all_addrs) }
}

/// Returns the more informative of two lookup errors. `NotFound` is the least informative, because any other
/// error may indicate a temporary failure.
fn more_informative(earlier: io::Error, later: io::Error) -> io::Error {
    if earlier.kind() == io::ErrorKind::NotFound { later } else { earlier }
}

#[cfg(test)]
mod tests {
    use hickory_resolver::Hosts;

    use super::*;

    #[tokio::test]
    async fn hosts_file_answers_for_short_names_without_a_server() {
        let mut hosts = Hosts::default();
        hosts.read_hosts_conf(&b"10.1.2.3 db db.example\nfd00::1 db\n"[..]).unwrap();
        // No server is configured, and the search domain would otherwise be tried first.
        let search = vec![Name::from_ascii("x.example.").unwrap()];
        let config = ResolverConfig::from_parts(None, search, vec![]);
        let config_error = Some("none".into());
        let setup = Setup { config, hosts: Arc::new(hosts), config_error, ..Setup::default() };
        let resolution = Resolution::new(Arc::new(setup)).unwrap();
        let addrs = resolution.resolve_host("db", 7).await.unwrap();
        assert_eq!(addrs, ["10.1.2.3:7".parse().unwrap(), "[fd00::1]:7".parse().unwrap()]);
        let error = resolution.resolve_host("other", 7).await.unwrap_err();
        assert!(error.to_string().contains("no DNS server is known"), "{error}");
        assert!(!resolution.resolve_host("localhost", 7).await.unwrap().is_empty());
    }
}
