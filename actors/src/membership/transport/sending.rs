//! Sends user datagrams, and implements their backpressure. This node asks peers to pause their user
//! datagrams, and it honours pause requests from peers.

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
use crate::context::datagrams::{DatagramPacket, Target};
use crate::context::packets::OUT;
use crate::metrics::DropReason;
use crate::runtime::{LogLine, log, now};

/// Maximum number of user datagrams that are sent before the actor yields.
const SENT_PER_TURN: usize = 32;

/// Maximum number of datagrams sent to one node before moving on to the next node.
const MAX_BATCH_PACKETS: usize = 16;

/// Maximum number of bytes per send call, which is about the size of the largest datagram.
const MAX_BATCH_BYTES: usize = 65_000;

/// Maximum time for which this node pauses its user datagrams at a peer's request. If a peer requests a
/// longer pause, the pause is shortened to this value.
const MAX_PAUSE_DURATION: Duration = Duration::from_millis(20);

impl Transport {
    /// Asks a member to pause its user datagrams for `millis` milliseconds.
    pub(super) fn request_pause(&self, to: &NodeId, addr: SocketAddr, millis: u8) {
        let from = self.node.core.view.borrow().local().id.clone();
        let message = Message::Wait(Wait { from, to: to.clone(), millis });
        let mut body = vec![0; self.node.core.config.udp_buffer_size];
        let mut packer = Packer::body(&mut body).speaking(self.node.core.config.wire);
        if packer.push(&message) {
            let len = packer.len();
            self.node.core.counters.sent(&message);
            self.node.local.send(addr, to.run(), &body[..len], None);
        }
    }

    /// Pauses user datagrams to a member that has requested a pause.
    pub(super) fn hold(&self, message: &Wait, from: SocketAddr) -> Result<(), ProbeDropReason> {
        let node = &self.node;
        let view = node.core.view.borrow();
        if view.local().id != message.to {
            return Err(ProbeDropReason::NotForMe);
        }
        let member = probe::member_at(&view, &message.from, from).ok_or(ProbeDropReason::UnknownAsker)?;
        let wait = Duration::from_millis(message.millis.into()).min(MAX_PAUSE_DURATION);
        node.shared.datagrams.hold(member.addr, member.id.run(), now() + wait);
        Ok(())
    }

    /// Sends one batch of user datagrams, stopping early if the socket would block.
    pub(super) fn send_user_datagrams(&self) {
        let (node, mut left) = (&self.node, SENT_PER_TURN);
        let (mut body, mut written) = (Vec::new(), PacketBatch::default());
        while left > 0 && !node.local.held_packets.borrow().is_blocked() {
            let packets = node.shared.datagrams.next_some(left.min(MAX_BATCH_PACKETS));
            if packets.is_empty() {
                return;
            }
            let Some(packets) = self.unless_deferred(packets) else { continue };
            if body.is_empty() {
                body.resize(
                    node.core.config.udp_buffer_size.saturating_sub(node.local.codec().overhead()).max(1),
                    0,
                );
            }
            left -= packets.len();
            self.send_to_one(packets, &mut body, &mut written);
        }
    }

    /// Returns the packets for one node, unless that node's packet stream is busy. In that case, the packets
    /// go back to their queue, which is paused until the stream has room.
    fn unless_deferred(&self, packets: VecDeque<DatagramPacket>) -> Option<VecDeque<DatagramPacket>> {
        let (node, &Target { addr, run, .. }) = (&self.node, &packets.front()?.to);
        if !node.local.packet_streams.borrow().get(addr).is_some_and(|stream| stream.defers(run)) {
            return Some(packets);
        }
        node.shared.datagrams.hold(addr, run, now() + node.core.config.probe_timeout);
        packets.into_iter().rev().for_each(|packet| node.shared.datagrams.put_back(packet));
        None
    }

    /// Sends packets to one node. If the socket would block, the unsent packets are returned to their queue.
    fn send_to_one(&self, mut packets: VecDeque<DatagramPacket>, body: &mut [u8], written: &mut PacketBatch) {
        let node = &self.node;
        let from = node.core.view.borrow().local().id.clone();
        let uses_stream = packets.front().is_some_and(|packet| node.local.uses_stream(packet.to.addr));
        while let Some(packet) = packets.pop_front() {
            let mut packer = Packer::body(body).speaking(node.core.config.wire);
            if !packer.push_direct(&from, packet.to.id.as_ref(), packet.parts.as_bytes()) {
                node.core.counters.drop_many(DropReason::NoRoom, packet.parts.parts());
                continue;
            }
            let len = packer.len();
            let blocked = OUT.with_borrow_mut(|out| {
                if !node.local.wrap(packet.to.run, &body[..len], out) {
                    node.shared.datagrams.done(packet);
                    return false;
                }
                if uses_stream {
                    node.local.send_on_stream(packet.to.addr, out);
                    node.shared.datagrams.done(packet);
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
            written
                .packets
                .drain(..)
                .chain(packets)
                .rev()
                .for_each(|packet| node.shared.datagrams.put_back(packet));
        }
    }

    /// Writes the batch to the socket. Returns false if the socket would block before all packets are sent.
    fn send_written(&self, written: &mut PacketBatch) -> bool {
        let node = &self.node;
        while let Some(first) = written.packets.front() {
            let to = first.to.addr;
            match node.local.write_packets(to, written.unsent(), written.len) {
                Ok(taken) => written.sent(taken).for_each(|packet| node.shared.datagrams.done(packet)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
                Err(error) => {
                    node.core.counters.drop(DropReason::SendFailed);
                    let len = written.len;
                    log!(node.core, LogLine::NotSent, warn[DatagramNotSent], %to, %error, len, "failed to send packet");
                    written.sent(1).for_each(|packet| node.shared.datagrams.done(packet));
                }
            }
        }
        true
    }
}

/// A batch of encoded packets for one node, stored contiguously so that one system call can send them. All
/// packets have the same length, but the last may be shorter.
#[derive(Default)]
struct PacketBatch {
    bytes: Vec<u8>,
    len: usize,
    packets: VecDeque<DatagramPacket>,
}

impl PacketBatch {
    fn has_room(&self, len: usize) -> bool {
        let whole = self.bytes.len() == self.packets.len() * self.len;
        self.packets.is_empty() || whole && len <= self.len && self.bytes.len() + len <= MAX_BATCH_BYTES
    }

    fn add(&mut self, packet: DatagramPacket, bytes: &[u8]) {
        if self.packets.is_empty() {
            self.bytes.clear();
            self.len = bytes.len();
        }
        self.bytes.extend_from_slice(bytes);
        self.packets.push_back(packet);
    }

    /// Returns the bytes of the unsent packets.
    fn unsent(&self) -> &[u8] {
        let all = self.bytes.len().div_ceil(self.len.max(1));
        self.bytes.get((all - self.packets.len()) * self.len..).unwrap_or_default()
    }

    /// Removes packets from the front after they have been sent.
    fn sent(&mut self, packets: usize) -> impl Iterator<Item = DatagramPacket> {
        self.packets.drain(..packets.min(self.packets.len()))
    }
}

#[cfg(test)]
mod tests {
    use memberlist_protocol::wire::bundle::Bundler;

    use super::*;

    fn packet() -> DatagramPacket {
        let to = Target { addr: ([127, 0, 0, 1], 1).into(), id: None, run: 1 };
        DatagramPacket { to, parts: Bundler::reuse(Vec::new()) }
    }

    #[test]
    fn batch_holds_equal_length_packets_and_ends_with_a_shorter_packet() {
        let mut written = PacketBatch::default();
        for len in [30, 30, 30, 20] {
            assert!(written.has_room(len));
            written.add(packet(), &vec![len as u8; len]);
        }
        assert!(!written.has_room(20), "a short packet must end the batch");
        assert_eq!((written.unsent().len(), written.len), (110, 30));
        assert_eq!((written.sent(3).count(), written.unsent()), (3, &[20; 20][..]));
        assert_eq!((written.sent(1).count(), written.unsent().len()), (1, 0));
        written.add(packet(), &[7; 50]);
        assert_eq!(written.unsent(), [7; 50]);
        assert!(!written.has_room(51) && written.has_room(50));
        for _ in 1..MAX_BATCH_BYTES / 50 {
            written.add(packet(), &[7; 50]);
        }
        assert!(!written.has_room(50), "a batch must not exceed the maximum datagram size");
    }
}
