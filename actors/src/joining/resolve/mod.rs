//! Name resolution. Production nodes use DNS or the system resolver, and tests can supply their own resolver.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

#[cfg(feature = "dns")]
mod dns;
mod system;

use memberlist_protocol::internal::is_service;

#[cfg(feature = "dns")]
pub use dns::DnsResolver;
pub use system::SystemResolver;

/// The future returned by [`Resolver::resolve`]. Dropping it cancels the lookup.
pub type Resolving = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// A resolver of host names.
///
/// The node calls the resolver on the node's thread, so the resolver must not block. Wait inside the future,
/// and move blocking calls to another thread. The node applies a timeout and limits the number of addresses
/// that it uses.
pub trait Resolver: Send + Sync + 'static {
    /// Returns all IPv4 and IPv6 addresses of a host, each with `port`.
    ///
    /// A name of the form `_service._proto.domain` denotes a service. Its SRV records specify hosts and
    /// ports, and `port` is ignored.
    ///
    /// # Errors
    /// Fails if no address is found. If the name has no address, return [`io::ErrorKind::NotFound`] instead
    /// of an empty list.
    fn resolve(&self, name: &str, port: u16) -> Resolving;
}

pub(super) const NO_ADDRESS: &str = "name not found, or it has no address";

fn no_address() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, NO_ADDRESS)
}

#[cfg(feature = "dns")]
pub(crate) fn default_resolver() -> Arc<dyn Resolver> {
    Arc::new(DnsResolver::system())
}

#[cfg(not(feature = "dns"))]
pub(crate) fn default_resolver() -> Arc<dyn Resolver> {
    Arc::new(SystemResolver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_name_begins_with_two_labels_with_underscores() {
        assert!(is_service("_gossip._tcp.example"));
        assert!(is_service("_gossip._tcp.ns.svc.cluster.local."));
        for host in ["my_db", "_db.example", "_a._b", "_a._b.", "_._tcp.example", "db._tcp.example"] {
            assert!(!is_service(host), "{host}");
        }
    }

    #[tokio::test]
    async fn default_resolver_knows_localhost() {
        let addrs = default_resolver().resolve("localhost", 7).await.unwrap();
        assert!(addrs.iter().all(|addr| addr.ip().is_loopback() && addr.port() == 7), "{addrs:?}");
        assert!(!addrs.is_empty());
    }
}
