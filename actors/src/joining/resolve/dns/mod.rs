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
use self::system::{HostsFile, Setup, options};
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
pub struct DnsResolver(Arc<Settings>);

/// Limits concurrent DNS queries across all nodes in the process. The limit is needed because a query holds a
/// socket for each server that it contacts.
static QUERIES: Semaphore = Semaphore::const_new(64);

enum Settings {
    Given(Arc<Setup>),
    System { cached: Mutex<Option<(Instant, Arc<Setup>)>>, hosts: Arc<std::sync::Mutex<HostsFile>> },
}

impl std::fmt::Debug for DnsResolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &*self.0 {
            Settings::Given(setup) => f.debug_tuple("DnsResolver").field(&setup.config.name_servers).finish(),
            Settings::System { .. } => f.write_str("DnsResolver(system)"),
        }
    }
}

impl DnsResolver {
    /// Creates a resolver that uses the system's configuration. The resolver checks the hosts file first. It
    /// then uses the servers and search domains that `/etc/resolv.conf` lists.
    ///
    /// The settings are reloaded when they may have changed. Other name services, such as mDNS, are not used.
    pub fn system() -> Self {
        Self(Arc::new(Settings::System { cached: Mutex::default(), hosts: Arc::default() }))
    }

    /// Creates a resolver that queries only `servers`, and ignores the hosts file and search domains.
    pub fn with_servers(servers: &[SocketAddr]) -> Self {
        let server = |addr: &SocketAddr| {
            let connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()].map(|mut connection| {
                connection.port = addr.port();
                connection
            });
            NameServerConfig::new(addr.ip(), true, connections.into())
        };
        let config = ResolverConfig::from_name_servers(servers.iter().map(server).collect());
        let setup = Setup { config, options: options(ResolverOpts::default()), ..Setup::default() };
        Self(Arc::new(Settings::Given(Arc::new(setup))))
    }

    async fn setup(&self) -> io::Result<Arc<Setup>> {
        match &*self.0 {
            Settings::Given(setup) => Ok(setup.clone()),
            Settings::System { cached, hosts } => {
                let mut cached = cached.lock().await;
                if let Some((_, setup)) = cached.as_ref().filter(|(at, _)| at.elapsed() < SETTINGS_TTL) {
                    return Ok(setup.clone());
                }
                let hosts = hosts.clone();
                let setup = tokio::task::spawn_blocking(move || Setup::read(&hosts)).await;
                let setup = Arc::new(setup.map_err(io::Error::other)?);
                *cached = Some((Instant::now(), setup.clone()));
                Ok(setup)
            }
        }
    }
}

impl Default for DnsResolver {
    /// Returns [`DnsResolver::system`].
    fn default() -> Self {
        Self::system()
    }
}

impl Resolver for DnsResolver {
    fn resolve(&self, name: &str, port: u16) -> Resolving {
        let (resolver, name) = (self.clone(), name.to_owned());
        Box::pin(async move {
            let resolution = Resolution::new(resolver.setup().await?)?;
            if is_service(&name) {
                resolution.service(&name).await
            } else {
                resolution.host(&name, port).await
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

    async fn service(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let mut last = no_address();
        for name in self.setup.candidates(name)? {
            match self.records(&name, RecordType::SRV).await {
                Ok(records) => {
                    let mut targets: Vec<_> = records
                        .into_iter()
                        .filter_map(|record| match record {
                            // The target "." or port 0 means that the service is not available in this
                            // domain.
                            RData::SRV(srv) if srv.port != 0 && !srv.target.is_root() => {
                                Some((srv.priority, srv.target, srv.port))
                            }
                            _ => None,
                        })
                        .collect();
                    sort_by_key(&mut targets, Clone::clone);
                    targets.truncate(MAX_TARGETS);
                    let found =
                        join_all(targets.iter().map(|(_, host, port)| self.full_name(host, *port))).await;
                    return merge_results(found);
                }
                Err(error) => last = more_informative(last, error),
            }
        }
        Err(last)
    }

    async fn host(&self, name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let names = self.setup.candidates(name)?;
        // The hosts file may list the name without a search domain.
        if let Ok(name) = Name::from_utf8(name).or_else(|_| Name::from_ascii(name)) {
            let listed = self.in_hosts_file(&name, port);
            if !listed.is_empty() {
                return Ok(listed);
            }
        }
        let mut last = no_address();
        for name in names {
            match self.full_name(&name, port).await {
                Ok(addrs) => return Ok(addrs),
                Err(error) => last = more_informative(last, error),
            }
        }
        Err(last)
    }

    fn in_hosts_file(&self, name: &Name, port: u16) -> Vec<SocketAddr> {
        [RecordType::A, RecordType::AAAA]
            .into_iter()
            .filter_map(|kind| self.setup.hosts.lookup_static_host(&Query::query(name.clone(), kind)))
            .flat_map(|lookup| with_port(lookup.answers().iter().map(|record| &record.data), port))
            .collect()
    }

    /// Returns the IPv4 and IPv6 addresses of a fully qualified name. Once one address family has resolved,
    /// the function waits only briefly for the other family.
    async fn full_name(&self, name: &Name, port: u16) -> io::Result<Vec<SocketAddr>> {
        let listed = self.in_hosts_file(name, port);
        if !listed.is_empty() {
            return Ok(listed);
        }
        if name.is_localhost() {
            return Ok(vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()]);
        }
        let (mut v4, mut v6) =
            (pin!(self.records(name, RecordType::A)), pin!(self.records(name, RecordType::AAAA)));
        let (first, second) = tokio::select! {
            biased;
            first = &mut v4 => (first, v6),
            first = &mut v6 => (first, v4),
        };
        let second = match &first {
            Ok(_) => timeout(SECOND_FAMILY_TIMEOUT, second).await.unwrap_or(Ok(Vec::new())),
            Err(_) => second.await,
        };
        merge_results([first, second].map(|family| family.map(|records| with_port(&records, port))).into())
    }

    async fn records(&self, name: &Name, kind: RecordType) -> io::Result<Vec<RData>> {
        if let Some(config_error) = &self.setup.config_error {
            return Err(io::Error::other(format!("no DNS server is known: {config_error}")));
        }
        let _permit =
            QUERIES.acquire().await.map_err(|_| io::Error::other("the DNS query limiter is closed"))?;
        self.servers.records(name, kind).await
    }
}

fn with_port<'a>(records: impl IntoIterator<Item = &'a RData>, port: u16) -> Vec<SocketAddr> {
    records.into_iter().filter_map(RData::ip_addr).map(|ip| SocketAddr::new(ip, port)).collect()
}

/// Merges the results of several DNS lookups. Returns all addresses that were found, or the most informative
/// error if no lookup found an address.
fn merge_results(found: Vec<io::Result<Vec<SocketAddr>>>) -> io::Result<Vec<SocketAddr>> {
    let (mut addrs, mut last) = (Vec::new(), no_address());
    for found in found {
        match found {
            Ok(more) => addrs.extend(more),
            Err(error) => last = more_informative(last, error),
        }
    }
    if addrs.is_empty() { Err(last) } else { Ok(addrs) }
}

/// Returns the more informative of two lookup errors. `NotFound` is the least informative, because any other
/// error may indicate a temporary failure.
fn more_informative(one: io::Error, other: io::Error) -> io::Error {
    if one.kind() == io::ErrorKind::NotFound { other } else { one }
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
        let addrs = resolution.host("db", 7).await.unwrap();
        assert_eq!(addrs, ["10.1.2.3:7".parse().unwrap(), "[fd00::1]:7".parse().unwrap()]);
        let error = resolution.host("other", 7).await.unwrap_err();
        assert!(error.to_string().contains("no DNS server is known"), "{error}");
        assert!(!resolution.host("localhost", 7).await.unwrap().is_empty());
    }
}
