//! Tracks members whose source address differs from their advertised address. This happens on multi-homed
//! hosts, where the route determines the source address.
//!
//! Without encryption, the address is the only way to identify a sender. An ack with the correct random
//! sequence number proves that its sender received the ping to the member. Anyone who receives the member's
//! pings is either the member or could impersonate it anyway. Later messages from the ack's source address
//! are therefore attributed to the member.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::internal::SortedMap;

/// Maximum number of members for which an alternative source address is remembered. If a member's entry is
/// evicted, the member's next message triggers a ping that verifies the address again.
const MAX_ENTRIES: usize = 16_384;

/// The source addresses of members that send from an address other than their advertised address.
#[derive(Debug, Default)]
pub struct SenderAddresses {
    /// The source address of each such member, keyed by its advertised address.
    others: SortedMap<SocketAddr, IpAddr>,
}

impl SenderAddresses {
    /// Records that a ping to `pinged` was acknowledged from the IP address `from`.
    pub fn answered(&mut self, pinged: SocketAddr, from: IpAddr) {
        if pinged.ip() == from {
            self.others.remove(&pinged);
            return;
        }

        if self.others.len() >= MAX_ENTRIES && !self.others.contains_key(&pinged) {
            self.others.pop_first();
        }
        self.others.insert(pinged, from);
    }

    /// Returns `true` if a message from the IP address `from` can be attributed to the member whose
    /// advertised address is `member`.
    pub fn speaks(&self, member: SocketAddr, from: IpAddr) -> bool {
        // Linux opens connections to all loopback addresses from 127.0.0.1, and any local process can use any
        // of them.
        let is_local = member.ip().is_loopback() && from == Ipv4Addr::LOCALHOST;
        is_local || member.ip() == from || self.others.get(&member) == Some(&from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_recognized_by_advertised_and_last_ack_address() {
        let (mut addresses, member) = (SenderAddresses::default(), SocketAddr::from(([10, 0, 0, 1], 1)));
        let [own, second, third] = [1, 2, 3].map(|host| IpAddr::from([10, 0, 0, host]));
        let speaks =
            |addresses: &SenderAddresses| [own, second, third].map(|ip| addresses.speaks(member, ip));
        assert_eq!(speaks(&addresses), [true, false, false]);
        addresses.answered(member, second);
        assert_eq!(speaks(&addresses), [true, true, false]);
        assert!(
            !addresses.speaks(SocketAddr::from(([10, 0, 0, 1], 2)), second),
            "a different port is a different member"
        );
        addresses.answered(member, third);
        assert_eq!(speaks(&addresses), [true, false, true]);
        addresses.answered(member, own);
        assert_eq!(speaks(&addresses), [true, false, false]);
    }

    #[test]
    fn localhost_speaks_only_for_members_on_loopback() {
        let speaks =
            |member: [u8; 4]| SenderAddresses::default().speaks((member, 1).into(), [127, 0, 0, 1].into());
        assert_eq!([[127, 0, 0, 2], [10, 0, 0, 2]].map(speaks), [true, false]);
        assert!(!SenderAddresses::default().speaks(([127, 0, 0, 2], 1).into(), [10, 0, 0, 2].into()));
    }

    #[test]
    fn sender_addresses_are_bounded() {
        let mut addresses = SenderAddresses::default();
        for port in 0..u16::MAX {
            addresses.answered(([10, 0, 0, 1], port).into(), [10, 0, 0, 2].into());
        }
        assert_eq!(addresses.others.len(), MAX_ENTRIES);
    }
}
