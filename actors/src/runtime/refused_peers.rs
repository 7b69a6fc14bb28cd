//! A bounded list of the peers whose packets or streams this node has rejected. It records the reason for
//! each peer, to help operators find misconfigured nodes.

use std::fmt;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{lock, sort_by_key};
use memberlist_protocol::util::text;

use crate::runtime::{Subject, now};

/// Maximum number of entries in the list of refused peers. When the list is full, the peer that was refused
/// least often is evicted.
const MAX_PEERS: usize = 64;

/// How long a peer stays in the list of refused peers. The time is measured from the last rejected packet or
/// stream from that peer.
const RETENTION: Duration = Duration::from_secs(3600);

/// Minimum interval between updates of the recorded reason for rejecting a peer. Updates are throttled
/// because a peer's packets may be rejected thousands of times per second.
const REASON_UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// A peer whose packets or streams this node has refused within the last hour.
///
/// Returned by [`Cluster::refused_peers`](crate::Cluster::refused_peers).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusedPeer {
    /// The peer's IP address.
    pub host: IpAddr,
    /// The peer's port. `None` if only streams were refused, because each stream has a different source port.
    pub port: Option<u16>,
    /// The peer's name, if the peer sent it.
    pub name: Option<String>,
    /// How the peer's settings differ from this node's settings, and what to check.
    pub why: String,
    /// Whether the peer was refused because a member already has its name.
    pub is_name_taken: bool,
    /// How many times this node has rejected a packet or stream from the peer.
    pub times: u64,
    /// When this node last rejected a packet or stream from the peer.
    pub last: Instant,
}

impl fmt::Display for RefusedPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = &self.name {
            write!(f, "{} at ", text::name(name))?;
        }
        match self.port {
            Some(port) => write!(f, "{}", std::net::SocketAddr::new(self.host, port))?,
            None => write!(f, "{}", self.host)?,
        }
        write!(f, ", refused {} times: {}", self.times, self.why)
    }
}

struct Entry {
    /// Identifies the peer.
    subject: Subject,
    peer: RefusedPeer,
    reason_updated_at: Instant,
}

impl Entry {
    /// Records a further refusal of this peer.
    fn repeat(&mut self, port: Option<u16>, describe_reason: impl FnOnce() -> String, now: Instant) {
        if now.saturating_duration_since(self.reason_updated_at) >= REASON_UPDATE_INTERVAL {
            self.peer.why = describe_reason();
            self.reason_updated_at = now;
        }
        self.peer.port = port.or(self.peer.port);
        self.peer.times += 1;
        self.peer.last = now;
    }

    fn time_since_refusal(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.peer.last)
    }
}

/// The list of refused peers.
#[derive(Default)]
pub(crate) struct RefusedPeers {
    entries: Mutex<Vec<Entry>>,
}

impl RefusedPeers {
    /// Records that this node rejected a packet or stream from a peer.
    ///
    /// A [`Subject::Node`] has one entry for each host, whatever its port. The port 0 stands for an unknown port.
    pub(crate) fn note(&self, subject: &Subject, describe_reason: impl FnOnce() -> String) {
        let (host, port, name) = match subject {
            Subject::At(addr) => (addr.ip(), Some(addr.port()), None),
            Subject::Host(ip) => (*ip, None, None),
            Subject::Node(name, addr) if addr.port() == 0 => (addr.ip(), None, Some(name)),
            Subject::Node(name, addr) => (addr.ip(), Some(addr.port()), Some(name)),
            Subject::Source(_) | Subject::Messages(..) | Subject::Kind(_) | Subject::Map(..) => return,
        };

        let now = now();
        let mut entries = lock(&self.entries);
        if let Some(entry) = entries.iter_mut().find(|entry| entry.subject.is(subject)) {
            entry.repeat(port, describe_reason, now);
            return;
        }

        if entries.len() == MAX_PEERS {
            evict_least_refused(&mut entries);
        }
        let peer = RefusedPeer {
            host,
            port,
            name: name.map(|name| str::to_owned(name)),
            why: describe_reason(),
            is_name_taken: false,
            times: 1,
            last: now,
        };
        entries.push(Entry { subject: subject.clone(), peer, reason_updated_at: now });
    }

    /// Records whether the latest refusal of a listed peer was due to its name.
    pub(crate) fn set_name_taken(&self, subject: &Subject, is_name_taken: bool) {
        let mut entries = lock(&self.entries);
        if let Some(entry) = entries.iter_mut().find(|entry| entry.subject.is(subject)) {
            entry.peer.is_name_taken = is_name_taken;
        }
    }

    /// Returns the peers that were refused within the last hour, most frequently refused first.
    pub(crate) fn list(&self) -> Vec<RefusedPeer> {
        let now = now();
        let mut entries = lock(&self.entries);
        entries.retain(|entry| entry.time_since_refusal(now) < RETENTION);
        let mut peers: Vec<_> = entries.iter().map(|entry| entry.peer.clone()).collect();
        drop(entries);

        sort_by_key(&mut peers, |peer| std::cmp::Reverse(peer.times));
        peers
    }

    /// Returns the peers that were refused less than `window` ago, each with its [`RefusedPeer::is_name_taken`].
    pub(crate) fn recent(&self, window: Duration) -> Vec<(Subject, bool)> {
        let now = now();
        lock(&self.entries)
            .iter()
            .filter(|entry| entry.time_since_refusal(now) < window)
            .map(|entry| (entry.subject.clone(), entry.peer.is_name_taken))
            .collect()
    }
}

/// Removes the peer that was refused least often. Among equals, it removes the peer whose last refusal is oldest.
fn evict_least_refused(entries: &mut Vec<Entry>) {
    let least_refused =
        entries.iter().enumerate().min_by_key(|(_, entry)| (entry.peer.times, entry.peer.last));
    if let Some((index, _)) = least_refused {
        entries.swap_remove(index);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn refusals_of_one_node_share_an_entry_whatever_their_port() {
        let peers = RefusedPeers::default();
        for (name, port) in [("n4", 0), ("n4", 0), ("n5", 0), ("n5", 7946), ("n5", 0)] {
            peers.note(&Subject::Node(name.into(), ([10, 0, 0, 9], port).into()), || "unknown".to_owned());
        }
        let listed: Vec<_> = peers.list().iter().map(ToString::to_string).collect();
        assert_eq!(
            listed,
            ["n5 at 10.0.0.9:7946, refused 3 times: unknown", "n4 at 10.0.0.9, refused 2 times: unknown"]
        );
    }

    #[test]
    fn refused_peers_keep_the_most_frequent_ones_in_a_flood() {
        let peers = RefusedPeers::default();
        let frequent = Subject::Host(Ipv4Addr::new(10, 0, 0, 9).into());
        for _ in 0..10 {
            peers.note(&frequent, || "wrong key".to_owned());
        }
        for i in 0..10_000_u32 {
            peers.note(&Subject::Host(Ipv4Addr::from_bits(i).into()), String::new);
        }
        let listed = peers.list();
        assert_eq!(listed.len(), MAX_PEERS);
        assert_eq!(listed[0].to_string(), "10.0.0.9, refused 10 times: wrong key");
    }
}
