//! The check of a message's sender: one rule for datagrams, links and uploads, which keeps other
//! nodes from sending in a member's name.
//!
//! An encrypted message comes from the member that it names: a datagram from that member's own
//! instance, a stream from any holder of the key. A plain one has to come from the address that the
//! member advertises, or one from which it has answered a ping that went there. If no such address
//! is known, the member is pinged.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};

use memberlist_protocol::membership::Member;
use memberlist_protocol::membership::sender_address::SenderAddresses;
use tokio::sync::oneshot;

use crate::actor_messages::{AfterPing, ToDetector};
use crate::node_context::NodeShared;
use crate::runtime::{LogLine, log, logs};

/// The most pings of a member that has to prove its address, as some may be lost.
const ATTEMPTS: usize = 3;

/// The addresses from which members are known to send.
#[derive(Default)]
pub(crate) struct Senders(RefCell<SenderAddresses>);

impl Senders {
    /// Notes that a ping which went to `pinged` was answered from there.
    pub(crate) fn answered(&self, pinged: SocketAddr, from: IpAddr) {
        self.0.borrow_mut().answered(pinged, from);
    }

    /// Whether that address is known to be the member's.
    pub(crate) fn speaks_for(&self, member: &Member, from: IpAddr) -> bool {
        self.0.borrow().speaks(member.addr, from)
    }

    /// The same, after a ping if it is not known.
    pub(crate) async fn proves(&self, node: &NodeShared, member: &Member, from: IpAddr) -> bool {
        if self.speaks_for(member, from) {
            return true;
        }
        for _ in 0..ATTEMPTS {
            let (reply, answer) = oneshot::channel();
            let (target, then) = ((member.id.clone(), member.addr), AfterPing::Report(reply));
            let ask = ToDetector::Ping { target: Box::new(target), then: Box::new(then) };
            node.news(ask);
            if let Ok(Ok(_)) = answer.await {
                break;
            }
        }
        let proven = self.speaks_for(member, from);
        if !proven {
            let member = logs::node(&member.id);
            log!(
                node,
                LogLine::Elsewhere,
                warn,
                %member,
                %from,
                "messages in a member's name come from an address at which it does not answer: handlers that are told who \
                 sends get none of them"
            );
        }
        proven
    }
}
