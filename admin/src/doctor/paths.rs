//! Tracks blocked network paths. A path is blocked if this node's TCP or UDP traffic does not reach a live
//! peer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use actix_memberlist::{MemberState, View};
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
    pub(crate) to: String,
    pub(crate) over: Over,
    pub(crate) seconds: u64,
}

/// Tracks the blocked network paths from this node, and the time at which each became blocked. Also remembers
/// which peer was tested last, so that successive checks rotate through all peers.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    blocked: BTreeMap<(String, Over), Instant>,
    last: String,
}

impl Paths {
    /// Returns the blocked network paths from this node to live members, oldest first. A path is included
    /// only if at least two checks have found it blocked.
    pub(crate) fn blocked(&self, view: &View, now: Instant) -> Vec<Blocked> {
        let is_reported = |((to, _), since): &(&(String, Over), &Instant)| {
            let is_alive = view.get(to).is_some_and(|member| member.state == MemberState::Alive);
            is_alive && now.saturating_duration_since(**since) > CHECK_INTERVAL
        };
        let mut paths: Vec<_> = self.blocked.iter().filter(is_reported).collect();
        paths.sort_by_key(|(_, since)| **since);
        let reported = paths.into_iter().take(MAX_BLOCKED).map(|((to, over), since)| {
            let seconds = now.saturating_duration_since(*since).as_secs();
            Blocked { to: to.clone(), over: *over, seconds }
        });
        reported.collect()
    }

    /// Chooses the peers to test in the next check. The check opens a test connection to each of them. The
    /// result contains:
    ///
    /// - the next few peers in name order;
    /// - up to `MAX_BLOCKED` peers whose last test connection failed.
    pub(super) fn next(&mut self, view: &View) -> Vec<(String, SocketAddr)> {
        let others = view.all().filter(|m| m.state == MemberState::Alive && m.id != view.local().id);
        let mut others: Vec<_> = others.collect();
        others.sort_unstable_by_key(|member| member.name());
        self.blocked.retain(|(to, _), _| others.binary_search_by_key(&&**to, |member| member.name()).is_ok());
        let at = others.partition_point(|member| member.name() <= &*self.last);
        let row = others[at..].iter().chain(&others[..at]).take(DIALS_PER_CHECK);
        let again = self.blocked.keys().filter(|(_, over)| *over == Over::Tcp).take(MAX_BLOCKED);
        let again = again.filter_map(|(to, _)| view.get(to));
        let mut chosen: BTreeMap<_, _> = BTreeMap::new();
        for member in row {
            member.name().clone_into(&mut self.last);
            chosen.insert(member.name().to_owned(), member.addr);
        }
        chosen.extend(again.map(|member| (member.name().to_owned(), member.addr)));
        chosen.into_iter().collect()
    }

    pub(super) fn note(&mut self, to: &str, over: Over, gets_through: bool, now: Instant) {
        let path = (to.to_owned(), over);
        if gets_through {
            self.blocked.remove(&path);
        } else {
            self.blocked.entry(path).or_insert(now);
        }
    }
}
