//! Chooses between UDP and a [packet stream](crate::context::packet_streams) for each destination.
//!
//! Packets use a stream if either node lacks UDP: because of the TCP-only setting, or because it has found
//! UDP to be blocked.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::detector::probe::Route;
use memberlist_protocol::membership::{Member, NodeId};

use crate::context::NodeLocal;
use crate::metrics::DropReason;
use crate::runtime::{LogLine, Subject, log, now};

impl NodeLocal {
    /// Returns whether packets to `to` travel over a packet stream.
    pub(crate) fn uses_stream(&self, to: SocketAddr) -> bool {
        let streams = self.packet_streams.borrow();
        if !streams.lacks_udp() {
            // This node has UDP, so it uses a stream only if the peer has asked for one.
            return streams.to(to).any(|stream| stream.remote_lacks_udp.get());
        }

        // This node lacks UDP, so it uses a stream whenever it can.
        let has_stream = streams.to(to).next().is_some();
        has_stream || self.can_open_stream(to)
    }

    /// Returns whether a packet stream to `addr` may be opened. If no member is known at that address, that is only
    /// the case in TCP-only mode.
    fn can_open_stream(&self, addr: SocketAddr) -> bool {
        let is_member = || self.core.view.borrow().all().any(|member| member.addr == addr);
        self.core.config.wire.has_packet_streams() && (self.shared.is_tcp_only || is_member())
    }

    /// Returns what is known about the route to `to`.
    pub(crate) fn route(&self, to: SocketAddr) -> Route {
        let is_proxied = self.packet_streams.borrow().is_proxied(to);
        Route { is_proxied, has_udp: !self.uses_stream(to) }
    }

    /// Queues a packet on the stream to `to`. Returns `false` if the packet was dropped, which is counted and
    /// logged.
    pub(super) fn queue_on_stream(&self, to: SocketAddr, packet: &[u8]) -> bool {
        let stream = self.packet_streams.borrow_mut().get_or_dial(to);
        self.wake_transport_if_undialled();
        let Some(stream) = stream else {
            self.report_stream_drop(to, DropReason::TooManyPacketStreams, "too many packet streams are open");
            return false;
        };

        let is_queued = stream.push_packet(packet, self.core.config.udp_buffer_size);
        if !is_queued {
            self.report_stream_drop(to, DropReason::PacketStreamFull, "the peer is not reading its stream");
        }
        is_queued
    }

    fn report_stream_drop(&self, to: SocketAddr, reason: DropReason, why: &str) {
        self.core.counters.count_drop(reason);
        log!(self.core, LogLine::NotSent.of(Subject::At(to)), warn, %to, "packet dropped: {why}");
    }

    /// Keeps an idle stream open to the member that the failure detector watches.
    pub(crate) fn watch(&self, member: Option<&Member>) {
        self.packet_streams.borrow_mut().watch(member, self.core.config.probe_interval, now());
        self.wake_transport_if_undialled();
    }

    /// Wakes Transport if there are streams for it to dial.
    fn wake_transport_if_undialled(&self) {
        if self.packet_streams.borrow().has_undialled() {
            self.shared.mailboxes.transport.nudge();
        }
    }

    /// Closes the packet stream to the instance `id` at `addr`, because it has probably stalled. After an
    /// outage, a new connection works sooner than TCP's next retransmission on the old one.
    pub(crate) fn abandon_stream(&self, id: &NodeId, addr: SocketAddr) {
        let mut streams = self.packet_streams.borrow_mut();
        let stalled = streams.get(addr).filter(|stream| stream.is_with(id)).cloned();
        if let Some(stream) = stalled {
            streams.close(&stream);
        }
    }

    /// Closes all streams to a member that has been declared dead.
    pub(crate) fn close_streams(&self, member: &Member) {
        let mut streams = self.packet_streams.borrow_mut();
        let open: Vec<_> =
            streams.to(member.addr).filter(|stream| stream.is_with(&member.id)).cloned().collect();
        for stream in &open {
            streams.close(stream);
        }
    }

    /// Records whether a ping over UDP was answered, and logs a resulting switch between UDP and streams.
    pub(crate) fn note_udp(&self, is_answered: bool) {
        let interval = self.core.config.probe_interval;
        let has_switched = self.packet_streams.borrow_mut().note_udp(is_answered, interval, now());
        if !has_switched {
            return;
        }

        if is_answered {
            self.core.counters.udp_fallback.store(0, Relaxed);
            log!(
                self.core,
                LogLine::UdpRestored,
                info,
                "UDP works again; no longer sending packets over TCP"
            );
        } else {
            self.core.counters.udp_fallback.store(1, Relaxed);
            log!(
                self.core,
                LogLine::UdpFallback,
                warn[UdpBlocked],
                "UDP appears to be blocked; sending packets over TCP instead. If this network has no \
                    UDP, enable TCP-only mode (MEMBERLIST_TCP_ONLY=true)"
            );
        }
    }
}
