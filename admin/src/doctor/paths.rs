//! Tracks blocked network paths. A path is blocked if this node's TCP or UDP traffic does not reach a live
//! peer.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::{Member, MemberState, View};
use serde::{Deserialize, Serialize};

/// Interval at which the node samples its problem counters and tests the network paths to its peers.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Number of peers to which each periodic check opens a test connection. The number is fixed so that the cost
/// does not grow with the cluster.
const DIALS_PER_CHECK: usize = 6;

/// Maximum number of blocked TCP paths that are retested in each periodic check. A node's report also lists
/// at most this many blocked paths.
const MAX_BLOCKED: usize = 16;

/// Number of consecutive lost pings after which the UDP path to a peer is considered blocked. False alarms
/// are rare. Even if a working path loses half of its pings, the probability of so many consecutive losses is
/// only about 1 in 1,000.
pub(super) const MIN_MISSED_PINGS: u32 = 10;

/// The protocol of a path. Firewalls have separate rules for TCP and UDP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Over {
    Tcp,
    Udp,
}

/// A blocked path, as reported by the sending node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Blocked {
    /// The name of the peer that cannot be reached.
    pub(crate) to: String,
    pub(crate) over: Over,
    /// How long the path has been blocked.
    pub(crate) seconds: u64,
}

/// A network path from this node.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Path {
    peer: String,
    protocol: Over,
}

/// The results of testing the network paths from this node.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    /// The time at which each blocked path became blocked.
    blocked_since: BTreeMap<Path, Instant>,
    /// The peer that was tested last, so that successive checks rotate through all peers.
    last_tested: String,
}

impl Paths {
    /// Returns the blocked network paths from this node to live members, oldest first. A path is included
    /// only if at least two checks have found it blocked.
    pub(super) fn blocked(&self, view: &View, now: Instant) -> Vec<Blocked> {
        let mut confirmed = Vec::new();
        for (path, since) in &self.blocked_since {
            let is_alive = view.get(&path.peer).is_some_and(|member| member.state == MemberState::Alive);
            let age = now.saturating_duration_since(*since);
            let is_confirmed = age > CHECK_INTERVAL;
            if is_alive && is_confirmed {
                confirmed.push((path, age));
            }
        }

        confirmed.sort_by_key(|(_, age)| Reverse(*age));
        confirmed
            .into_iter()
            .take(MAX_BLOCKED)
            .map(|(path, age)| Blocked { to: path.peer.clone(), over: path.protocol, seconds: age.as_secs() })
            .collect()
    }

    /// Chooses the peers to test in the next check. The check opens a test connection to each of them. The
    /// result contains:
    ///
    /// - the next few peers in name order;
    /// - up to `MAX_BLOCKED` peers whose last test connection failed.
    ///
    /// Also forgets the paths to the peers that are no longer alive.
    pub(super) fn choose_peers(&mut self, view: &View) -> Vec<(String, SocketAddr)> {
        let peers = sorted_live_peers(view);
        self.blocked_since.retain(|path, _| {
            let name = path.peer.as_str();
            peers.binary_search_by_key(&name, |peer| peer.name()).is_ok()
        });

        // The rotation continues after the peer that was tested last, and wraps around.
        let next_index = peers.partition_point(|peer| peer.name() <= self.last_tested.as_str());
        let (tested, untested) = peers.split_at(next_index);
        let mut chosen = BTreeMap::new();
        for peer in untested.iter().chain(tested).take(DIALS_PER_CHECK) {
            peer.name().clone_into(&mut self.last_tested);
            chosen.insert(peer.name().to_owned(), peer.addr);
        }

        let blocked_tcp_paths = self.blocked_since.keys().filter(|path| path.protocol == Over::Tcp);
        for path in blocked_tcp_paths.take(MAX_BLOCKED) {
            if let Some(peer) = view.get(&path.peer) {
                chosen.insert(peer.name().to_owned(), peer.addr);
            }
        }
        chosen.into_iter().collect()
    }

    /// Records the result of testing a path.
    pub(super) fn record(&mut self, peer: &str, protocol: Over, is_open: bool, now: Instant) {
        let path = Path { peer: peer.to_owned(), protocol };
        if is_open {
            self.blocked_since.remove(&path);
        } else {
            self.blocked_since.entry(path).or_insert(now);
        }
    }
}

/// Returns the live members other than this node, sorted by name.
fn sorted_live_peers(view: &View) -> Vec<&Arc<Member>> {
    let mut peers: Vec<_> = view
        .all()
        .filter(|member| member.state == MemberState::Alive && member.id != view.local().id)
        .collect();
    peers.sort_unstable_by_key(|peer| peer.name());
    peers
}
