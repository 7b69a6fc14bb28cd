//! Records the problems that arise when a proxy rewrites the source addresses of incoming traffic. The
//! `doctor` command reports these problems.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::Name;

use crate::runtime::now;

/// How long a problem is reported after it last occurred.
const RETENTION: Duration = Duration::from_secs(60);

/// The addresses from which an Istio sidecar connects to the application in its pod.
const SIDECAR_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(127, 0, 0, 6)), IpAddr::V6(Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 6))];

/// Returns whether a stream from `from` was probably opened by a proxy on this node's host. `bound` and
/// `advertised` are this node's addresses.
pub(crate) fn is_local_proxy(from: IpAddr, bound: IpAddr, advertised: IpAddr) -> bool {
    if SIDECAR_ADDRESSES.contains(&from) {
        return true;
    }
    // In a cluster that runs on loopback, real peers have loopback addresses too.
    if advertised.is_loopback() {
        return false;
    }
    from.is_loopback() || from == bound
}

/// The current problems of a node that rewritten source addresses would explain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceProblems {
    /// An address on this node's host from which `cidrs_allowed` has refused a stream in the last minute.
    pub refused: Option<IpAddr>,
    /// The member whose unencrypted traffic most recently came from an address that could not be verified,
    /// and that address.
    pub unverified: Option<(Name, IpAddr)>,
}

/// Keeps [`SourceProblems::unverified`] set while a connection from an unverified address is open. A
/// connection is verified only once, but its messages are affected for as long as it stays open.
#[derive(Clone, Default)]
pub(crate) struct UnverifiedConnection {
    token: Arc<()>,
}

/// The most recent occurrence of each problem in [`SourceProblems`].
#[derive(Default)]
pub(crate) struct RewrittenSources {
    refused: Mutex<Option<Occurrence<IpAddr>>>,
    unverified: Mutex<Option<Occurrence<(Name, IpAddr)>>>,
    /// Each open connection from an unverified address holds a clone of this value.
    connections: UnverifiedConnection,
}

/// Where the traffic that caused a problem came from, and when it arrived.
#[derive(Clone, Copy)]
struct Occurrence<T> {
    source: T,
    time: Instant,
}

impl<T> Occurrence<T> {
    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.time) < RETENTION
    }
}

impl RewrittenSources {
    pub(crate) fn note_refused(&self, from: IpAddr) {
        *lock(&self.refused) = Some(Occurrence { source: from, time: now() });
    }

    pub(crate) fn note_unverified(&self, member: Name, from: IpAddr) {
        *lock(&self.unverified) = Some(Occurrence { source: (member, from), time: now() });
    }

    pub(crate) fn unverified_connection(&self) -> UnverifiedConnection {
        self.connections.clone()
    }

    pub(crate) fn problems(&self, now: Instant) -> SourceProblems {
        let has_unverified_connection = Arc::strong_count(&self.connections.token) > 1;
        let last_refused = *lock(&self.refused);
        let last_unverified = lock(&self.unverified).clone();

        SourceProblems {
            refused: last_refused.filter(|last| last.is_recent(now)).map(|last| last.source),
            unverified: last_unverified
                .filter(|last| has_unverified_connection || last.is_recent(now))
                .map(|last| last.source),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_proxy_is_told_apart_from_peers_on_loopback_and_other_hosts() {
        for (from, bound, advertised, expected) in [
            ("127.0.0.6", "127.0.0.1", "127.0.0.1", true),
            ("::6", "::", "fd00::1", true),
            ("127.0.0.1", "0.0.0.0", "10.0.0.1", true),
            ("172.17.0.2", "172.17.0.2", "10.0.0.1", true),
            ("127.0.0.2", "127.0.0.1", "127.0.0.1", false),
            ("192.0.2.1", "0.0.0.0", "10.0.0.1", false),
        ] {
            let [from, bound, advertised] = [from, bound, advertised].map(|ip| ip.parse().unwrap());
            assert_eq!(is_local_proxy(from, bound, advertised), expected, "{from} at {advertised}");
        }
    }

    #[test]
    fn problems_expire_unless_an_unverified_connection_is_open() {
        let (sources, from) = (RewrittenSources::default(), SIDECAR_ADDRESSES[0]);
        sources.note_refused(from);
        sources.note_unverified("n2".into(), from);
        let unverified = Some(("n2".into(), from));
        let both = SourceProblems { refused: Some(from), unverified: unverified.clone() };
        assert_eq!(sources.problems(now()), both);
        let connection = sources.unverified_connection();
        assert_eq!(sources.problems(now() + RETENTION), SourceProblems { refused: None, unverified });
        drop(connection);
        assert_eq!(sources.problems(now() + RETENTION), SourceProblems::default());
    }
}
