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

/// The seeds that a node remembers, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Seeds(VecDeque<(SocketAddr, SeedIdentity)>);

impl Seeds {
    /// Adds a configured address as the most recent seed.
    pub fn note(&mut self, addr: SocketAddr) {
        self.note_as(addr, SeedIdentity::Anybody);
    }

    /// Adds an address with the given identity as the most recent seed. If the address is already a seed, it
    /// keeps whichever identity [takes precedence](SeedIdentity).
    pub fn note_as(&mut self, addr: SocketAddr, mut identity: SeedIdentity) {
        let Self(seeds) = self;
        let addr = canonical(addr);

        let old_index = seeds.iter().position(|(seed_addr, _)| *seed_addr == addr);
        if let Some(index) = old_index
            && let Some((_, old_identity)) = seeds.remove(index)
        {
            // The variant that is declared first takes precedence.
            identity = identity.min(old_identity);
        }

        if seeds.len() == MAX_SEEDS {
            seeds.pop_front();
        }
        seeds.push_back((addr, identity));
    }

    /// Updates the seeds after a DNS lookup of `host` has returned `addrs`. Seed addresses from earlier
    /// lookups of `host` are removed if they are not in `addrs`. If this removes the host's last seed
    /// address, the first address in `addrs` is added in its place.
    pub fn looked_up(&mut self, host: &str, port: u16, addrs: &[SocketAddr]) {
        let Self(seeds) = self;
        let host = SeedIdentity::Host(host.into(), port);

        let old_len = seeds.len();
        seeds.retain(|(addr, identity)| *identity != host || addrs.contains(addr));

        let has_lost_last_addr = seeds.len() < old_len && seeds.iter().all(|(_, identity)| *identity != host);
        if has_lost_last_addr && let Some(addr) = addrs.first() {
            self.note_as(*addr, host);
        }
    }

    /// Iterates over the seed addresses, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = SocketAddr> {
        let Self(seeds) = self;
        seeds.iter().map(|(addr, _)| *addr)
    }

    /// Returns the identity expected at `addr`, or `None` if the address is not a seed.
    pub fn meant(&self, addr: SocketAddr) -> Option<&SeedIdentity> {
        let Self(seeds) = self;
        let (_, identity) = seeds.iter().find(|(seed_addr, _)| *seed_addr == addr)?;
        Some(identity)
    }

    /// Returns the seed addresses that this node should try to reconnect to. An address is included if it has
    /// no known member, or only a dead member. There are two exceptions:
    ///
    /// - The address of a member that has left is excluded, because that member rejoins on its own.
    /// - An address that was recorded for a specific member is excluded while that member is in the member
    ///   table.
    ///
    /// `cached_members` holds the members that were previously found at seed addresses. Checking them first
    /// usually avoids a scan of the member table. This method also updates that cache.
    pub(super) fn missing(&self, view: &View, cached_members: &mut Vec<Name>) -> Vec<SocketAddr> {
        let Self(seeds) = self;
        let mut missing: Vec<_> = seeds
            .iter()
            .filter(|(addr, identity)| *addr != view.local().addr && !is_tried_by_name(identity, view))
            .map(|(addr, _)| *addr)
            .collect();

        // First remove the addresses of the cached members from `missing`. A member stays in the cache only if
        // its address was removed.
        cached_members.retain(|name| {
            let Some(member) = view.get(name) else { return false };
            remove_addr_unless_dead(&mut missing, member)
        });

        // Then search the table for the remaining addresses, and cache the members that are found.
        for member in view.all() {
            if missing.is_empty() {
                break;
            }
            let was_removed = remove_addr_unless_dead(&mut missing, member);
            if was_removed {
                cached_members.push(member.id.shared_name().clone());
            }
        }
        missing
    }
}

/// Returns `true` if the seed stands for a member that this node has learned of since its restart.
/// Reconnection tries such a member by name, at its current address.
fn is_tried_by_name(identity: &SeedIdentity, view: &View) -> bool {
    match identity {
        SeedIdentity::Member(name) => view.get(name).is_some() && !view.restored().contains(name),
        SeedIdentity::Anybody | SeedIdentity::Host(..) => false,
    }
}

/// Removes the member's address from `missing` unless the member is dead. Returns `true` if an address was
/// removed.
fn remove_addr_unless_dead(missing: &mut Vec<SocketAddr>, member: &Member) -> bool {
    if member.state == MemberState::Dead {
        return false;
    }

    let old_len = missing.len();
    missing.retain(|addr| *addr != member.addr);
    missing.len() < old_len
}
