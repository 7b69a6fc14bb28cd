//! The datagrams that Transport sends itself: users' messages, and requests to pause them
//! (backpressure).

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use memberlist_protocol::detector::probe;
use memberlist_protocol::detector::probe::ProbeDropReason;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::{Message, Wait};
use memberlist_protocol::wire::packet::packing::Packer;

use super::Transport;
use crate::metrics::DropReason;
use crate::node_context::packets::OUT;
use crate::runtime::{LogLine, log, now};
use crate::send_queues::datagrams::DatagramPacket;

/// The datagrams of users that are sent in one turn.
const SENT_PER_TURN: usize = 32;

/// The datagrams for one node that are sent before those for the next.
const SENT_TOGETHER: usize = 16;

/// The most bytes that go to the network at once: those of the largest datagram.
const MAX_TOGETHER: usize = 65_000;

/// The longest pause that another node may ask for.
const MAX_HOLD: Duration = Duration::from_millis(20);

impl Transport {
    /// Asks a member to send no users' messages for that time.
    pub(super) fn ask_to_wait(&self, to: &NodeId, addr: SocketAddr, millis: u8) {
        let from = self.node.view.borrow().local().id.clone();
        let message = Message::Wait(Wait { from, to: to.clone(), millis });
        let mut body = vec![0; self.node.config.udp_buffer_size];
        let mut packer = Packer::body(&mut body).speaking(self.node.config.wire);
        if packer.push(&message) {
            let len = packer.len();
            self.node.counters.sent(&message);
            self.node.send(addr, to.run(), &body[..len], None);
        }
    }

    /// Pauses users' messages to a member that has asked for it.
    pub(super) fn hold(&self, message: &Wait, from: SocketAddr) -> Result<(), ProbeDropReason> {
        let node = &self.node;
        let view = node.view.borrow();
        if view.local().id != message.to {
            return Err(ProbeDropReason::NotForMe);
        }
        let member = probe::member_at(&view, &message.from, from).ok_or(ProbeDropReason::UnknownAsker)?;
        let wait = Duration::from_millis(message.millis.into()).min(MAX_HOLD);
        node.datagrams.hold(member.addr, member.id.run(), now() + wait);
        Ok(())
    }

    /// Sends users' messages in datagrams, as many as one turn has time for and the network takes.
    pub(super) fn send_user_datagrams(&self) {
        let (node, mut left) = (&self.node, SENT_PER_TURN);
        let (mut body, mut written) = (Vec::new(), WrittenPackets::default());
        while left > 0 && !node.held_packets.borrow().is_blocked() {
            let packets = node.datagrams.next_some(left.min(SENT_TOGETHER));
            if packets.is_empty() {
                return;
            }
            if body.is_empty() {
                body.resize(node.config.udp_buffer_size.saturating_sub(node.codec().overhead()).max(1), 0);
            }
            left -= packets.len();
            self.send_to_one(packets, &mut body, &mut written);
        }
    }

    /// Sends packets that are for one node. Those that the network does not take just now go back
    /// into their queue.
    fn send_to_one(
        &self,
        mut packets: VecDeque<DatagramPacket>,
        body: &mut [u8],
        written: &mut WrittenPackets,
    ) {
        let node = &self.node;
        let from = node.view.borrow().local().id.clone();
        while let Some(packet) = packets.pop_front() {
            let mut packer = Packer::body(body).speaking(node.config.wire);
            if !packer.push_direct(&from, packet.to.id.as_ref(), packet.parts.as_bytes()) {
                node.counters.drop_many(DropReason::NoRoom, packet.parts.parts());
                continue;
            }
            let len = packer.len();
            let blocked = OUT.with_borrow_mut(|out| {
                if !node.wrap(packet.to.run, &body[..len], out) {
                    node.datagrams.done(packet);
                    return false;
                }
                if !written.has_room(out.len()) && !self.send_written(written) {
                    packets.push_front(packet);
                    return true;
                }
                written.add(packet, out);
                false
            });
            if blocked {
                break;
            }
        }
        if !self.send_written(written) {
            written.packets.drain(..).chain(packets).rev().for_each(|packet| node.datagrams.put_back(packet));
        }
    }

    /// Hands the written packets to the network. Returns false if it does not take all of them just
    /// now.
    fn send_written(&self, written: &mut WrittenPackets) -> bool {
        let node = &self.node;
        while let Some(first) = written.packets.front() {
            let to = first.to.addr;
            match node.hand_over_many(to, written.unsent(), written.len) {
                Ok(taken) => written.sent(taken).for_each(|packet| node.datagrams.done(packet)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
                Err(error) => {
                    node.counters.drop(DropReason::SendFailed);
                    let len = written.len;
                    log!(node, LogLine::NotSent, warn, %to, %error, len, "packet not sent");
                    written.sent(1).for_each(|packet| node.datagrams.done(packet));
                }
            }
        }
        true
    }
}

/// Complete packets for one node that lie one behind the other, so that one system call takes them:
/// all have one length, but for the last, which may be shorter.
#[derive(Default)]
struct WrittenPackets {
    bytes: Vec<u8>,
    len: usize,
    packets: VecDeque<DatagramPacket>,
}

impl WrittenPackets {
    fn has_room(&self, len: usize) -> bool {
        let whole = self.bytes.len() == self.packets.len() * self.len;
        self.packets.is_empty() || whole && len <= self.len && self.bytes.len() + len <= MAX_TOGETHER
    }

    fn add(&mut self, packet: DatagramPacket, bytes: &[u8]) {
        if self.packets.is_empty() {
            self.bytes.clear();
            self.len = bytes.len();
        }
        self.bytes.extend_from_slice(bytes);
        self.packets.push_back(packet);
    }

    /// The bytes of the packets that are still to be sent.
    fn unsent(&self) -> &[u8] {
        let all = self.bytes.len().div_ceil(self.len.max(1));
        self.bytes.get((all - self.packets.len()) * self.len..).unwrap_or_default()
    }

    /// Removes the first packets, which the network has taken.
    fn sent(&mut self, packets: usize) -> impl Iterator<Item = DatagramPacket> {
        self.packets.drain(..packets.min(self.packets.len()))
    }
}

#[cfg(test)]
mod tests {
    use memberlist_protocol::wire::bundle::Bundler;

    use super::*;
    use crate::send_queues::datagrams::Target;

    fn packet() -> DatagramPacket {
        let to = Target { addr: ([127, 0, 0, 1], 1).into(), id: None, run: 1 };
        DatagramPacket { to, parts: Bundler::reuse(Vec::new()) }
    }

    #[test]
    fn written_packets_of_one_length_go_together_up_to_a_shorter_one() {
        let mut written = WrittenPackets::default();
        for len in [30, 30, 30, 20] {
            assert!(written.has_room(len));
            written.add(packet(), &vec![len as u8; len]);
        }
        assert!(!written.has_room(20), "one behind the short one would be cut at the wrong place");
        assert_eq!((written.unsent().len(), written.len), (110, 30));
        assert_eq!((written.sent(3).count(), written.unsent()), (3, &[20; 20][..]));
        assert_eq!((written.sent(1).count(), written.unsent().len()), (1, 0));
        written.add(packet(), &[7; 50]);
        assert_eq!(written.unsent(), [7; 50]);
        assert!(!written.has_room(51) && written.has_room(50));
        for _ in 1..MAX_TOGETHER / 50 {
            written.add(packet(), &[7; 50]);
        }
        assert!(!written.has_room(50), "no datagram is larger");
    }
}
