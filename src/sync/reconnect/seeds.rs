//! Seeds: the addresses that a node has used to join a cluster, and the addresses configured for that
//! purpose. A seed's address may have been reassigned to another cluster, so each seed has an expected
//! identity.

use std::collections::VecDeque;
use std::net::SocketAddr;

use crate::membership::{Member, MemberState, Name, View, canonical};

/// Maximum number of seeds to remember. The oldest seed is evicted first.
pub const MAX_SEEDS: usize = 64;

/// The node that is expected at a seed address. If several variants apply to an address, the variant that is
/// declared first takes precedence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SeedIdentity {
    /// Any node is accepted, because the address was configured explicitly.
    Anybody,
    /// The seed address came from a DNS host name or service name. Any node at the address is accepted, but
    /// only while the name's most recent lookup includes the address. The second field is the default port,
    /// for DNS records that do not specify one.
    Host(Name, u16),
    /// The named member had this address before the local node restarted. Only that member, or another member
    /// of the same cluster, is accepted.
    Member(Name),
}

/// The seeds that a node remembers.
#[derive(Clone, Debug, Default)]
pub struct Seeds(VecDeque<(SocketAddr, SeedIdentity)>);

impl Seeds {
    /// Adds a configured address as the most recent seed.
    pub fn note(&mut self, addr: SocketAddr) {
        self.note_as(addr, SeedIdentity::Anybody);
    }

    /// Adds an address with the given identity as the most recent seed.
    pub fn note_as(&mut self, addr: SocketAddr, mut meant: SeedIdentity) {
        let addr = canonical(addr);
        if let Some(at) = self.0.iter().position(|(known, _)| *known == addr)
            && let Some((_, before)) = self.0.remove(at)
        {
            meant = meant.min(before);
        }
        if self.0.len() == MAX_SEEDS {
            self.0.pop_front();
        }
        self.0.push_back((addr, meant));
    }

    /// Updates the seeds after a DNS lookup of `host` has returned `addrs`. Seed addresses from earlier
    /// lookups of `host` are removed if they are not in `addrs`. If this removes the host's last seed
    /// address, the first address in `addrs` is added in its place.
    pub fn looked_up(&mut self, host: &str, port: u16, addrs: &[SocketAddr]) {
        let host = SeedIdentity::Host(host.into(), port);
        let before = self.0.len();
        self.0.retain(|(addr, meant)| *meant != host || addrs.contains(addr));
        if self.0.len() < before
            && !self.0.iter().any(|(_, meant)| *meant == host)
            && let Some(addr) = addrs.first()
        {
            self.note_as(*addr, host);
        }
    }

    /// Iterates over the seed addresses, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.iter().map(|(addr, _)| *addr)
    }

    /// Returns the identity expected at `addr`, or `None` if the address is not a seed.
    pub fn meant(&self, addr: SocketAddr) -> Option<&SeedIdentity> {
        self.0.iter().find(|(known, _)| *known == addr).map(|(_, meant)| meant)
    }

    /// Returns the seed addresses that this node should try to reconnect to. An address is included if it has
    /// no known member, or only a dead member. There are two exceptions:
    ///
    /// - The address of a member that has left is excluded, because that member rejoins on its own.
    /// - An address that was recorded for a specific member is excluded while that member is in the member
    ///   table.
    ///
    /// `cached` holds the members that were previously found at seed addresses. Checking them first usually
    /// avoids a scan of the member table.
    pub(super) fn missing(&self, view: &View, cached: &mut Vec<Name>) -> Vec<SocketAddr> {
        let is_missing = |(addr, meant): &&(SocketAddr, SeedIdentity)| match meant {
            // A known member is tried by name, at its current address.
            SeedIdentity::Member(name) => {
                (view.get(name).is_none() || view.restored().contains(name)) && view.local().addr != *addr
            }
            SeedIdentity::Anybody | SeedIdentity::Host(..) => view.local().addr != *addr,
        };
        let mut missing: Vec<_> = self.0.iter().filter(is_missing).map(|(addr, _)| *addr).collect();
        cached.retain(|name| view.get(name).is_some_and(|member| found(&mut missing, member)));
        let mut all = view.all();
        while !missing.is_empty()
            && let Some(member) = all.next()
        {
            if found(&mut missing, member) {
                cached.push(member.id.shared_name().clone());
            }
        }
        missing
    }
}

/// Removes the member's address from `missing` unless the member is dead. Returns `true` if an address was
/// removed.
fn found(missing: &mut Vec<SocketAddr>, member: &Member) -> bool {
    let before = missing.len();
    if member.state != MemberState::Dead {
        missing.retain(|addr| *addr != member.addr);
    }
    missing.len() < before
}
