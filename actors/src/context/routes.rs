//! Chooses between UDP and a [packet stream](crate::context::packet_streams) for each destination.
//!
//! Packets use a stream if either node lacks UDP: because of the TCP-only setting, or because it has found
//! UDP to be blocked. Members that do not support packet streams are always sent datagrams.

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
            return streams.to(to).any(|stream| stream.remote_lacks_udp.get());
        }
        if streams.to(to).next().is_some() {
            return true;
        }
        let view = self.core.view.borrow();
        let member = view.all().filter(|member| member.addr == to).max_by_key(|m| m.state.is_present());
        let supports_streams = |versions| self.core.config.wire.has_version_4(versions);
        supports_streams(view.local().versions)
            && member.map_or(self.shared.is_tcp_only, |member| supports_streams(member.versions))
    }

    /// Returns what is known about the route to `to`.
    pub(crate) fn route(&self, to: SocketAddr) -> Route {
        let mut route = Route::default();
        (route.is_proxied, route.has_udp) =
            (self.packet_streams.borrow().is_proxied(to), !self.uses_stream(to));
        route
    }

    /// Queues a packet on the stream to `to`. Returns `false` if the packet was dropped, which is counted and
    /// logged.
    pub(super) fn queue_on_stream(&self, to: SocketAddr, packet: &[u8]) -> bool {
        let stream = self.packet_streams.borrow_mut().get_or_dial(to);
        self.dial_new_streams();
        let (reason, why) = match stream {
            Some(stream) if stream.push_packet(packet, self.core.config.udp_buffer_size) => return true,
            Some(_) => (DropReason::PacketStreamFull, "the peer is not reading its stream"),
            None => (DropReason::TooManyPacketStreams, "too many packet streams are open"),
        };
        self.core.counters.drop(reason);
        log!(self.core, LogLine::NotSent.of(Subject::At(to)), warn, %to, "packet dropped: {why}");
        false
    }

    /// Keeps an idle stream open to the member that the failure detector watches.
    pub(crate) fn watch(&self, member: Option<&Member>) {
        self.packet_streams.borrow_mut().watch(member, self.core.config.probe_interval, now());
        self.dial_new_streams();
    }

    fn dial_new_streams(&self) {
        if self.packet_streams.borrow().has_undialled() {
            self.shared.mailboxes.transport.nudge();
        }
    }

    /// Closes the packet stream to the instance `id` at `addr`, because it has probably stalled. After an
    /// outage, a new connection works sooner than TCP's next retransmission on the old one.
    pub(crate) fn abandon_stream(&self, id: &NodeId, addr: SocketAddr) {
        let mut streams = self.packet_streams.borrow_mut();
        if let Some(stream) = streams.get(addr).filter(|stream| stream.is_with(id)).cloned() {
            streams.close(&stream);
        }
    }

    /// Closes all streams to a member that has been declared dead.
    pub(crate) fn close_streams(&self, member: &Member) {
        let mut streams = self.packet_streams.borrow_mut();
        let open: Vec<_> =
            streams.to(member.addr).filter(|stream| stream.is_with(&member.id)).cloned().collect();
        open.iter().for_each(|stream| streams.close(stream));
    }

    /// Records whether a ping over UDP was answered, and logs a resulting switch between UDP and streams.
    pub(crate) fn note_udp(&self, works: bool) {
        if !self.packet_streams.borrow_mut().note_udp(works, self.core.config.probe_interval, now()) {
            return;
        }
        self.core.counters.udp_fallback.store(u64::from(!works), Relaxed);
        if works {
            log!(
                self.core,
                LogLine::UdpRestored,
                info,
                "UDP works again; no longer sending packets over TCP"
            );
        } else {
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
