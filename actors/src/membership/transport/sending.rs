//! Sends user datagrams, and implements their backpressure. This node asks peers to pause their user
//! datagrams, and it honours pause requests from peers.
//!
//! The queued packets for one node are encoded into a [`PacketBatch`], which one system call can send. If a *packet
//! stream*, a TCP connection that replaces UDP, leads to that node, the packets are written to the stream instead.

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
use crate::context::packets::PACKET_BUFFER;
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
        let node = &self.node;
        let from = node.core.view.borrow().local().id.clone();
        let message = Message::Wait(Wait { from, to: to.clone(), millis });

        let mut body = vec![0; node.core.config.udp_buffer_size];
        let mut packer = Packer::body(&mut body).speaking(node.core.config.wire);
        let fits = packer.push(&message);
        if fits {
            let len = packer.len();
            node.core.counters.sent(&message);
            node.local.send(addr, to.run(), &body[..len], None);
        }
    }

    /// Pauses user datagrams to a member that has requested a pause.
    pub(super) fn on_pause_request(&self, request: &Wait, from: SocketAddr) -> Result<(), ProbeDropReason> {
        let view = self.node.core.view.borrow();
        if view.local().id != request.to {
            return Err(ProbeDropReason::NotForMe);
        }
        let member = probe::member_at(&view, &request.from, from).ok_or(ProbeDropReason::UnknownAsker)?;

        let pause = Duration::from_millis(request.millis.into()).min(MAX_PAUSE_DURATION);
        self.node.shared.datagrams.pause(member.addr, member.id.run(), now() + pause);
        Ok(())
    }

    /// Sends up to [`SENT_PER_TURN`] user datagrams, stopping early if the socket would block.
    pub(super) fn send_user_datagrams(&self) {
        let node = &self.node;
        let mut body_buffer = Vec::new();
        let mut batch = PacketBatch::default();

        let mut budget = SENT_PER_TURN;
        while budget > 0 && !node.local.held_packets.borrow().is_blocked() {
            // All of these packets go to the same node.
            let packets = node.shared.datagrams.take_batch(budget.min(MAX_BATCH_PACKETS));
            let Some(first) = packets.front() else { return };

            let Target { addr, run, .. } = first.to;
            if self.defer_if_stream_is_busy(addr, run) {
                // The stream ends this pause early when it has room again.
                node.shared.datagrams.pause(addr, run, now() + node.core.config.probe_timeout);
                self.put_back(packets.into_iter());
                continue;
            }

            // The buffer is allocated on first use, because most turns send nothing.
            if body_buffer.is_empty() {
                body_buffer.resize(self.max_body_size(), 0);
            }
            budget -= packets.len();
            self.send_to_peer(packets, &mut body_buffer, &mut batch);
        }
    }

    /// Returns whether a packet stream leads to `addr` and has no room for user datagrams. If so, the stream
    /// remembers that the datagrams for the instance `run` are waiting.
    fn defer_if_stream_is_busy(&self, addr: SocketAddr, run: u64) -> bool {
        self.node.local.packet_streams.borrow().get(addr).is_some_and(|stream| stream.defers(run))
    }

    fn max_body_size(&self) -> usize {
        let overhead = self.node.local.codec().overhead();
        self.node.core.config.udp_buffer_size.saturating_sub(overhead).max(1)
    }

    /// Sends packets to one node. If the socket would block, the unsent packets are returned to their queue.
    fn send_to_peer(
        &self,
        mut packets: VecDeque<DatagramPacket>,
        body_buffer: &mut [u8],
        batch: &mut PacketBatch,
    ) {
        PACKET_BUFFER.with_borrow_mut(|packet_buffer| {
            self.encode_and_queue(&mut packets, body_buffer, packet_buffer, batch);
        });

        // Send the last batch, unless packets remain because the socket would already block.
        let is_complete = packets.is_empty() && self.flush_batch(batch);
        if !is_complete {
            let unsent = batch.packets.drain(..).chain(packets);
            self.put_back(unsent);
        }
    }

    /// Encodes `packets`, and moves them to their node's packet stream or into `batch`. A full batch is written to
    /// the socket. If the socket would block, the remaining packets stay in `packets`.
    ///
    /// The two buffers are scratch space: `body_buffer` for a packet's messages, and `packet_buffer` for the finished
    /// packet.
    fn encode_and_queue(
        &self,
        packets: &mut VecDeque<DatagramPacket>,
        body_buffer: &mut [u8],
        packet_buffer: &mut Vec<u8>,
        batch: &mut PacketBatch,
    ) {
        let node = &self.node;
        let from = node.core.view.borrow().local().id.clone();
        let uses_stream = packets.front().is_some_and(|packet| node.local.uses_stream(packet.to.addr));
        let versions = packets.front().and_then(|packet| node.local.checksum_versions(packet.to.addr));

        while let Some(packet) = packets.pop_front() {
            let mut packer = Packer::body(body_buffer).speaking(node.core.config.wire);
            let fits = packer.push_direct(&from, packet.to.id.as_ref(), packet.parts.as_bytes());
            if !fits {
                let message_count = packet.parts.parts();
                node.core.counters.count_drops(DropReason::NoRoom, message_count);
                continue;
            }

            // Add the label, encryption and checksum.
            let len = packer.len();
            let is_wrapped = node.local.wrap(packet.to.run, versions, &body_buffer[..len], packet_buffer);
            if !is_wrapped {
                node.shared.datagrams.recycle(packet);
                continue;
            }

            if uses_stream {
                node.local.send_on_stream(packet.to.addr, packet_buffer);
                node.shared.datagrams.recycle(packet);
                continue;
            }

            if !batch.has_room(packet_buffer.len()) {
                let is_flushed = self.flush_batch(batch);
                if !is_flushed {
                    packets.push_front(packet);
                    return;
                }
            }
            batch.add(packet, packet_buffer);
        }
    }

    /// Writes the batch to the socket. Returns false if the socket would block before all packets are sent.
    fn flush_batch(&self, batch: &mut PacketBatch) -> bool {
        let node = &self.node;
        while let Some(first) = batch.packets.front() {
            let to = first.to.addr;
            let finished_count = match node.local.write_packets(to, batch.unsent(), batch.packet_len) {
                Ok(sent_count) => sent_count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
                Err(error) => {
                    node.core.counters.count_drop(DropReason::SendFailed);
                    let len = batch.packet_len;
                    log!(node.core, LogLine::NotSent, warn[DatagramNotSent], %to, %error, len, "failed to send packet");
                    // Give up on the first packet only.
                    1
                }
            };

            for packet in batch.remove_front(finished_count) {
                node.shared.datagrams.recycle(packet);
            }
        }
        true
    }

    /// Returns unsent packets to the front of their queue, in their original order.
    fn put_back(&self, packets: impl DoubleEndedIterator<Item = DatagramPacket>) {
        for packet in packets.rev() {
            self.node.shared.datagrams.put_back(packet);
        }
    }
}

/// A batch of encoded packets for one node, stored contiguously so that one system call can send them. All
/// packets have the same length, but the last may be shorter.
#[derive(Default)]
struct PacketBatch {
    /// The encoded packets, including those that have already been sent.
    bytes: Vec<u8>,
    packet_len: usize,
    /// The packets that have not been sent yet.
    packets: VecDeque<DatagramPacket>,
}

impl PacketBatch {
    /// Returns whether a packet of `len` bytes can be added.
    fn has_room(&self, len: usize) -> bool {
        if self.packets.is_empty() {
            return true;
        }
        let has_only_full_packets = self.bytes.len() == self.packets.len() * self.packet_len;
        has_only_full_packets && len <= self.packet_len && self.bytes.len() + len <= MAX_BATCH_BYTES
    }

    fn add(&mut self, packet: DatagramPacket, bytes: &[u8]) {
        if self.packets.is_empty() {
            self.bytes.clear();
            self.packet_len = bytes.len();
        }
        self.bytes.extend_from_slice(bytes);
        self.packets.push_back(packet);
    }

    /// Returns the bytes of the unsent packets.
    fn unsent(&self) -> &[u8] {
        let total_count = self.bytes.len().div_ceil(self.packet_len.max(1));
        let sent_count = total_count - self.packets.len();
        self.bytes.get(sent_count * self.packet_len..).unwrap_or_default()
    }

    /// Removes up to `count` packets from the front.
    fn remove_front(&mut self, count: usize) -> impl Iterator<Item = DatagramPacket> {
        self.packets.drain(..count.min(self.packets.len()))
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
        let mut batch = PacketBatch::default();
        for len in [30, 30, 30, 20] {
            assert!(batch.has_room(len));
            batch.add(packet(), &vec![len as u8; len]);
        }
        assert!(!batch.has_room(20), "a short packet must end the batch");
        assert_eq!((batch.unsent().len(), batch.packet_len), (110, 30));
        assert_eq!((batch.remove_front(3).count(), batch.unsent()), (3, &[20; 20][..]));
        assert_eq!((batch.remove_front(1).count(), batch.unsent().len()), (1, 0));
        batch.add(packet(), &[7; 50]);
        assert_eq!(batch.unsent(), [7; 50]);
        assert!(!batch.has_room(51) && batch.has_room(50));
        for _ in 1..MAX_BATCH_BYTES / 50 {
            batch.add(packet(), &[7; 50]);
        }
        assert!(!batch.has_room(50), "a batch must not exceed the maximum datagram size");
    }
}
