//! Sender verification, which prevents other nodes from impersonating a member. The rules below apply to
//! datagrams, links and uploads.
//!
//! An encrypted message is trusted to come from the member that it names as its sender. A datagram must be
//! encrypted by that member's instance. A stream may come from any node that has the encryption key.
//!
//! An unencrypted message must come from one of these addresses:
//!
//! - The member's advertised address.
//! - An address that replied when this node pinged the advertised address.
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
pub(crate) struct Senders(RefCell<SenderAddresses>);

impl Senders {
    /// Records that the ack for a ping sent to the address `pinged` came from the IP address `from`.
    pub(crate) fn answered(&self, pinged: SocketAddr, from: IpAddr) {
        self.0.borrow_mut().answered(pinged, from);
    }

    /// Returns whether `from` is a known address of the member.
    pub(crate) fn is_known_address(&self, member: &Member, from: IpAddr) -> bool {
        self.speaks_for(member.addr, from)
    }

    /// Returns whether `from` is a known source address of the node that advertises `addr`.
    pub(crate) fn speaks_for(&self, addr: SocketAddr, from: IpAddr) -> bool {
        self.0.borrow().speaks(addr, from)
    }

    /// Returns whether `from` belongs to the member. If the address is not known yet, pings the member first.
    pub(crate) async fn proves(&self, shared: &NodeShared, member: &Member, from: IpAddr) -> bool {
        if self.is_known_address(member, from) {
            return true;
        }
        for _ in 0..MAX_PING_ATTEMPTS {
            let (reply, answer) = oneshot::channel();
            let (target, then) = ((member.id.clone(), member.addr), AfterPing::Report(reply));
            let ask = ToDetector::Ping { target: Box::new(target), then: Box::new(then) };
            shared.push_update(ask);
            if let Ok(Ok(_)) = answer.await {
                break;
            }
        }
        let proven = self.is_known_address(member, from);
        if !proven {
            shared.core.rewritten.note_unverified(member.id.shared_name().clone(), from);
            let member = logs::node(&member.id);
            log!(
                shared.core,
                LogLine::UnverifiedSender,
                warn[RewrittenSource],
                %member,
                %from,
                "cannot verify that this address belongs to the member; its messages are not \
                    delivered to handlers that require a sender; a proxy or NAT probably rewrites source \
                    addresses, so set a key or exclude the cluster port from the service mesh"
            );
        }
        proven
    }
}
