//! Name resolution with the system resolver.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

use tokio::sync::Semaphore;

use super::{Resolver, Resolving, is_service, no_address};
use crate::runtime::user_thread::on_own_thread;

/// Limits the number of concurrent name lookups across all nodes in the process. Each lookup blocks a thread
/// until the system resolver responds. The response may arrive long after the node has stopped waiting for
/// it.
static LOOKUP_PERMITS: Semaphore = Semaphore::const_new(64);

/// A resolver that calls `getaddrinfo`.
///
/// It uses every name service that the system is configured for, such as the hosts file, DNS and mDNS. SRV
/// records are not supported, so a service name such as `_gossip._tcp.example` is an error.
///
/// Use this resolver if your network allows only TCP for DNS (`options use-vc`), because the default resolver needs
/// UDP.
///
/// ```
/// use actix_memberlist::{Cluster, SystemResolver};
///
/// let _ = Cluster::builder("a").resolver(SystemResolver);
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemResolver;

impl Resolver for SystemResolver {
    fn resolve(&self, name: &str, port: u16) -> Resolving {
        Box::pin(look_up(name.to_owned(), port))
    }
}

async fn look_up(name: String, port: u16) -> io::Result<Vec<SocketAddr>> {
    if is_service(&name) {
        let message = "SRV lookups require the feature `dns` and its `DnsResolver`";
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    }

    // The lookup blocks and cannot be cancelled. It runs on its own thread, because tokio's blocking
    // pool would prevent the node's thread from exiting until the lookup returned.
    let permit = LOOKUP_PERMITS.acquire().await.map_err(io::Error::other)?;
    let lookup = move || {
        let response = (name.as_str(), port).to_socket_addrs().map(Vec::from_iter);
        drop(permit);
        response
    };
    let response = on_own_thread("name lookup", lookup).await.map_err(io::Error::other)?;

    let addrs = response.map_err(detect_not_found)?;
    if addrs.is_empty() { Err(no_address()) } else { Ok(addrs) }
}

/// The error messages that mean that a host name does not exist or has no address. The list covers glibc,
/// musl, macOS and the BSDs.
const NO_ADDRESS_MESSAGES: [&str; 5] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
    "nodename nor servname provided, or not known",
];

/// The Windows error codes for a name without an address: `WSAHOST_NOT_FOUND` and `WSANO_DATA`.
const NO_ADDRESS_CODES: [i32; 2] = [11001, 11004];

/// Sets the error's kind to `NotFound` if the error means that a host name has no address. This is needed
/// because the standard library identifies that case only by a message or an OS error code.
fn detect_not_found(error: io::Error) -> io::Error {
    let text = error.to_string();
    let has_known_message = NO_ADDRESS_MESSAGES.iter().any(|message| text.contains(message));
    let has_known_code = error.raw_os_error().is_some_and(|code| NO_ADDRESS_CODES.contains(&code));
    if has_known_message || has_known_code { no_address() } else { error }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use super::*;

    #[tokio::test]
    async fn system_resolver_finds_hosts() {
        let addrs = SystemResolver.resolve("localhost", 7).await.unwrap();
        assert!(addrs.iter().all(|addr| addr.ip().is_loopback() && addr.port() == 7), "{addrs:?}");
    }

    #[tokio::test]
    async fn system_resolver_refuses_services() {
        let error = SystemResolver.resolve("_gossip._tcp.example", 7).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
        assert!(error.to_string().contains("feature `dns`"), "{error}");
    }

    #[test]
    fn lookup_error_is_not_found_only_for_a_name_without_an_address() {
        let lookup_error = |text: &str| {
            detect_not_found(io::Error::other(format!("failed to lookup address information: {text}")))
        };
        assert_eq!(lookup_error("Name or service not known").kind(), io::ErrorKind::NotFound);

        let temporary = lookup_error("Temporary failure in name resolution");
        assert_ne!(temporary.kind(), io::ErrorKind::NotFound);
        assert!(temporary.to_string().contains("Temporary failure"), "{temporary}");
    }

    #[test]
    fn lookup_that_hangs_does_not_keep_its_runtime_from_ending() {
        let (response, hangs) = mpsc::channel::<()>();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let start = Instant::now();
        let given_up = runtime.block_on(async {
            let lookup = on_own_thread("name lookup", move || hangs.recv_timeout(Duration::from_secs(60)));
            tokio::time::timeout(Duration::from_millis(10), lookup).await
        });
        assert!(given_up.is_err());
        drop(runtime);
        assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
        drop(response);
    }
}
