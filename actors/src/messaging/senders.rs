//! Sender verification, which prevents other nodes from impersonating a member. The rules below apply to
//! datagrams, links and uploads.
//!
//! An encrypted message is trusted to come from the member that it names as its sender. A datagram must be
//! encrypted by that member's instance. A stream may come from any node that has the encryption key.
//!
//! An unencrypted message must come from one of these addresses:
//!
//! - The member's advertised address.
//! - An address that responded when this node pinged the advertised address.
//!
//! If the source address is not known yet, this node pings the member to verify the address.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};

use memberlist_protocol::membership::Member;
use memberlist_protocol::membership::sender_address::SenderAddresses;
use tokio::sync::oneshot;

use crate::context::NodeShared;
use crate::context::actor_messages::{AfterPing, ToDetector};
use crate::runtime::{LogLine, log, logs};

/// Maximum number of pings that are sent to verify a member's address. More than one is allowed because pings
/// may be lost.
const MAX_PING_ATTEMPTS: usize = 3;

/// The addresses from which members are known to send.
#[derive(Default)]
pub(crate) struct Senders {
    addresses: RefCell<SenderAddresses>,
}

impl Senders {
    /// Records that the ack for a ping sent to the address `pinged` came from the IP address `from`.
    pub(crate) fn answered(&self, pinged: SocketAddr, from: IpAddr) {
        self.addresses.borrow_mut().answered(pinged, from);
    }

    /// Returns whether `from` is a known address of the member.
    pub(crate) fn is_known_address(&self, member: &Member, from: IpAddr) -> bool {
        self.is_source_of(member.addr, from)
    }

    /// Returns whether `from` is a known source address of the node that advertises `addr`.
    pub(crate) fn is_source_of(&self, addr: SocketAddr, from: IpAddr) -> bool {
        self.addresses.borrow().speaks(addr, from)
    }

    /// Returns whether `from` belongs to the member. If the address is not known yet, pings the member first.
    pub(crate) async fn verify(&self, shared: &NodeShared, member: &Member, from: IpAddr) -> bool {
        if self.is_known_address(member, from) {
            return true;
        }

        // The ack's source address is recorded in `answered`.
        ping_until_acked(shared, member).await;
        let is_verified = self.is_known_address(member, from);
        if !is_verified {
            report_unverified(shared, member, from);
        }
        is_verified
    }
}

/// Pings the member's advertised address until an ack arrives, or the attempts are used up.
async fn ping_until_acked(shared: &NodeShared, member: &Member) {
    for _ in 0..MAX_PING_ATTEMPTS {
        let (responder, response) = oneshot::channel();
        let target = Box::new((member.id.clone(), member.addr));
        shared.push_update(ToDetector::Ping { target, after_ping: Box::new(AfterPing::Report(responder)) });

        if let Ok(Ok(_round_trip)) = response.await {
            return;
        }
    }
}

fn report_unverified(shared: &NodeShared, member: &Member, from: IpAddr) {
    shared.core.rewritten.note_unverified(member.id.shared_name().clone(), from);
    log!(
        shared.core,
        LogLine::UnverifiedSender,
        warn[RewrittenSource],
        member = %logs::node(&member.id),
        %from,
        "cannot verify that this address belongs to the member; its messages are not \
            delivered to handlers that require a sender; a proxy or NAT probably rewrites source \
            addresses, so set a key or exclude the cluster port from the service mesh"
    );
}
