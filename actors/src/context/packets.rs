//! Sends packets.
//!
//! Each actor writes to the socket directly, because an intermediate actor would cost a task switch per
//! packet. When the socket would block, user messages stay in their queue, and a few membership packets are
//! stored for a retry. Transport sends the stored membership packets before any user messages.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use memberlist_protocol::gossip::{Gossip, Piggyback};
use memberlist_protocol::membership::{NodeId, Versions};
use memberlist_protocol::wire::Wire;
use memberlist_protocol::wire::message::Message;

use crate::context::NodeLocal;
use crate::context::actor_messages::ToDetector;
use crate::context::held_packets::HeldPacket;
use crate::context::queued_broadcast::QueuedBroadcast;
use crate::metrics::DropReason;
use crate::runtime::{LogLine, log};

thread_local! {
    /// Scratch buffer for encoding packets. All nodes on a thread can share it, because it is used only
    /// within one call.
    pub(crate) static PACKET_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// How a packet travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    /// Over UDP or a packet stream, whichever the [route](super::routes) to the destination uses.
    Route,
    /// Over UDP in any case, to find out whether UDP works.
    Udp,
}

impl NodeLocal {
    /// Sends messages to one node, with piggybacked gossip.
    ///
    /// `run` is the instance number of the target node, or [`NodeId::ANY_RUN`]. If the packet contains a ping,
    /// `ping_seq` is the ping's sequence number, so that FailureDetector can be notified if the send fails.
    pub(crate) fn send_messages(
        &self,
        to: SocketAddr,
        run: u64,
        messages: &[Message],
        piggyback: Piggyback,
        ping_seq: Option<u32>,
    ) {
        self.send_messages_via(Via::Route, (to, run), messages, piggyback, ping_seq);
    }

    /// Like [`send_messages`](Self::send_messages), but lets the caller insist on UDP.
    pub(crate) fn send_messages_via(
        &self,
        via: Via,
        (to, run): (SocketAddr, u64),
        messages: &[Message],
        piggyback: Piggyback,
        ping_seq: Option<u32>,
    ) {
        // Gossip would be wasted on a datagram that probably does not arrive.
        let is_probably_lost = via == Via::Udp && self.uses_stream(to);
        let piggyback = if is_probably_lost { Piggyback::No } else { piggyback };

        let mut gossip = self.gossip.borrow_mut();
        let had_gossip = !gossip.is_empty();
        // The limit matters only for gossip, so it is not computed without any.
        let retransmit_limit = if had_gossip { self.core.retransmit_limit() } else { 0 };

        // Piggybacking counts as a transmission, so it can remove gossip that reaches the limit.
        let on_removed = |ticket, outcome| QueuedBroadcast::sent(&self.core.counters, ticket, outcome);
        match gossip.packet_with(messages, piggyback, retransmit_limit, on_removed) {
            Some(body) => {
                for message in messages {
                    self.core.counters.sent(message);
                }
                self.send_via(via, to, run, body, ping_seq);
            }
            None => self.report_too_large(),
        }

        if had_gossip {
            self.update_queue_metrics(&gossip);
        }
    }

    /// Updates the metrics for the length of the broadcast queue.
    pub(crate) fn update_queue_metrics(&self, gossip: &Gossip<QueuedBroadcast>) {
        let (updates, user_broadcasts) = gossip.len();
        self.core.counters.broadcasts_queued.store((updates + user_broadcasts) as u64, Relaxed);
        self.core.counters.news_queued.store(updates as u64, Relaxed);
    }

    /// Counts and logs a message that is too large for a packet.
    pub(crate) fn report_too_large(&self) {
        self.core.counters.count_drop(DropReason::NoRoom);
        log!(
            self.core,
            LogLine::NoRoom,
            warn,
            "message dropped: too large for a packet; check udp_buffer_size"
        );
    }

    /// Sends `body` in a packet. `run` and `ping_seq` are as in [`send_messages`](Self::send_messages). If the
    /// socket would block, the packet is queued for a retry, unless the retry queue is full.
    pub(crate) fn send(&self, to: SocketAddr, run: u64, body: &[u8], ping_seq: Option<u32>) {
        self.send_via(Via::Route, to, run, body, ping_seq);
    }

    fn send_via(&self, via: Via, to: SocketAddr, run: u64, body: &[u8], ping_seq: Option<u32>) {
        PACKET_BUFFER.with_borrow_mut(|packet| {
            let is_encoded = self.wrap(run, self.checksum_versions(to), body, packet);
            if !is_encoded {
                return;
            }

            if via == Via::Route && self.uses_stream(to) {
                self.send_on_stream(to, packet);
            } else {
                self.write_or_hold(to, packet, ping_seq);
            }
        });
    }

    /// Writes an encoded packet to the socket, or queues it for a retry if the socket would block.
    fn write_or_hold(&self, to: SocketAddr, packet: &[u8], ping_seq: Option<u32>) {
        // A socket that is known to be blocked is not tried again until Transport has found it writable.
        let is_blocked = self.held_packets.borrow().is_blocked();
        let sent =
            if is_blocked { Err(io::ErrorKind::WouldBlock.into()) } else { self.write_packet(to, packet) };
        let Err(error) = sent else { return };

        if error.kind() == io::ErrorKind::WouldBlock {
            let held = HeldPacket { to, bytes: Bytes::copy_from_slice(packet), ping_seq };
            let is_queued = self.held_packets.borrow_mut().push(held);
            if is_queued {
                return;
            }
        }
        // The send has failed for another reason, or the retry queue is full.
        self.report_unsent(to, packet, ping_seq, &error);
    }

    /// Sends `body` in a packet, without retrying. Returns whether the packet was sent.
    pub(crate) fn send_now(&self, to: SocketAddr, run: u64, body: &[u8]) -> bool {
        PACKET_BUFFER.with_borrow_mut(|packet| {
            let is_encoded = self.wrap(run, self.checksum_versions(to), body, packet);
            if !is_encoded {
                return false;
            }
            if self.uses_stream(to) {
                return self.send_on_stream(to, packet);
            }

            let sent = self.write_packet(to, packet);
            if let Err(error) = &sent {
                self.report_unsent(to, packet, None, error);
            }
            sent.is_ok()
        })
    }

    /// Sends an encoded packet over the packet stream to `to`. Returns whether the packet was queued.
    pub(crate) fn send_on_stream(&self, to: SocketAddr, packet: &[u8]) -> bool {
        let is_queued = self.queue_on_stream(to, packet);
        if is_queued {
            self.core.counters.packets_sent.fetch_add(1, Relaxed);
            self.core.counters.stream_bytes_sent.fetch_add(packet.len() as u64, Relaxed);
        }
        is_queued
    }

    /// Returns the versions of the member at `to`, if they decide whether its packets get a checksum. That is the case
    /// only on HashiCorp's wire.
    #[inline]
    pub(crate) fn checksum_versions(&self, to: SocketAddr) -> Option<Versions> {
        if self.core.config.wire != Wire::HashiCorp {
            return None;
        }
        let view = self.core.view.borrow();
        let member = view.alive().find(|member| member.addr == to)?;
        Some(member.versions)
    }

    /// Encodes `body` as a packet for the instance `run`, applying the label, encryption and checksum. Returns
    /// whether that succeeded.
    pub(crate) fn wrap(
        &self,
        run: u64,
        versions: Option<Versions>,
        body: &[u8],
        packet: &mut Vec<u8>,
    ) -> bool {
        let receiver_run = (run != NodeId::ANY_RUN).then_some(run);
        let wrapped = self.codec().wrap_for(self.run(), receiver_run, versions, body, packet);
        if let Err(error) = wrapped {
            self.core.counters.count_drop(error);
        }
        wrapped.is_ok()
    }

    /// Writes an encoded packet to the socket.
    fn write_packet(&self, to: SocketAddr, packet: &[u8]) -> io::Result<()> {
        self.write_packets(to, packet, packet.len())?;
        Ok(())
    }

    /// Writes consecutive encoded packets to the socket, and returns how many were sent. Each packet is
    /// `packet_len` bytes long, but the last may be shorter. If the socket would block, marks it as blocked, so that
    /// Transport waits for it.
    pub(crate) fn write_packets(&self, to: SocketAddr, bytes: &[u8], packet_len: usize) -> io::Result<usize> {
        let mut sent = self.endpoint.try_send_many(bytes, packet_len, to);
        if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset) {
            // On Windows, this error refers to an earlier packet to a different host, so retry.
            sent = self.endpoint.try_send_many(bytes, packet_len, to);
        }

        match &sent {
            Ok(packet_count) => {
                self.core.counters.packets_sent.fetch_add(*packet_count as u64, Relaxed);
                let byte_count = bytes.len().min(packet_count * packet_len);
                self.core.counters.bytes_sent.fetch_add(byte_count as u64, Relaxed);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.held_packets.borrow_mut().block();
            }
            Err(_) => {}
        }
        sent
    }

    /// Counts and logs a packet that was not sent. If the packet contains a ping, also notifies FailureDetector.
    fn report_unsent(&self, to: SocketAddr, packet: &[u8], ping_seq: Option<u32>, error: &io::Error) {
        if error.kind() == io::ErrorKind::WouldBlock {
            self.core.counters.count_drop(DropReason::WouldBlock);
            log!(self.core, LogLine::WouldBlock, debug, %to, "packet dropped: send buffer is full");
        } else {
            self.core.counters.count_drop(DropReason::SendFailed);
            let len = packet.len();
            log!(self.core, LogLine::NotSent, warn[DatagramNotSent], %to, %error, len, "failed to send packet");
        }

        if let Some(seq) = ping_seq {
            self.shared.command(ToDetector::SendFailed { seq });
        }
    }

    /// Sends the packets in the retry queue until the queue is empty or the socket would block.
    pub(crate) fn send_held(&self) {
        loop {
            let next = self.held_packets.borrow_mut().next();
            let Some(held) = next else { return };
            match self.write_packet(held.to, &held.bytes) {
                Ok(()) => {}
                // `write_packet` has marked the socket as blocked, so `next` returns `None` and ends the loop.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.held_packets.borrow_mut().put_back(held);
                }
                Err(error) => self.report_unsent(held.to, &held.bytes, held.ping_seq, &error),
            }
        }
    }
}
