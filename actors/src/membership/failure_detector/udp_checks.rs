//! Finds out whether UDP is blocked, and whether it works again.

use memberlist_protocol::membership::{MemberState, NodeId};
use rand::seq::IteratorRandom;

use super::FailureDetector;
use crate::context::actor_messages::AfterPing;
use crate::metrics::up;
use crate::runtime::{LogLine, Subject, log, logs};

impl FailureDetector {
    /// Handles a probe that the member `id` answered only on a new connection. Either UDP has failed, or the
    /// packet stream that replaces UDP has stalled.
    pub(super) fn answered_only_over_stream(&self, id: &NodeId) {
        match self.node.core.present(id).filter(|member| self.node.local.uses_stream(member.addr)) {
            Some(member) => self.node.local.abandon_stream(id, member.addr),
            None => {
                self.check_datagrams(id);
                self.report_udp_loss(id);
            }
        }
    }

    /// Pings a member over UDP if it has just answered a probe over a packet stream, so that a fallback to
    /// streams ends when UDP works again.
    pub(super) fn recheck_udp(&self, id: &NodeId) {
        let node = &self.node;
        if !node.shared.is_tcp_only
            && let Some(member) = node.core.present(id).filter(|member| node.local.uses_stream(member.addr))
        {
            self.ping(id.clone(), member.addr, AfterPing::ReportBlockedUdp(id.clone()));
        }
    }

    /// Pings a suspect or dead member over UDP, if this node has fallen back to streams. Otherwise, a node
    /// whose TCP has failed too would never notice that UDP works again.
    pub(super) fn test_udp_after_failure(&self, name: &str) {
        if self.node.local.packet_streams.borrow().has_fallen_back() {
            let addr = self.node.core.view.borrow().get(name).map(|member| member.addr);
            if let Some(addr) = addr {
                self.ping(NodeId::new(name, NodeId::ANY_RUN), addr, AfterPing::TestUdp);
            }
        }
    }

    /// Counts an unanswered UDP ping to the member `id` towards a fallback to streams.
    pub(super) fn udp_check_failed(&self, id: &NodeId) {
        let node = &self.node;
        node.local.note_udp(false);
        if !node.local.packet_streams.borrow().is_about_to_fall_back() {
            return;
        }

        // The recent probes may all have gone to members whose own UDP is blocked. An ack from any other
        // member prevents the fallback.
        let view = node.core.view();
        let others = view.all().filter(|member| member.id != *id && member.id != view.local().id);
        let with_udp = others
            .filter(|member| member.state == MemberState::Alive && !node.local.uses_stream(member.addr));
        let chosen = with_udp.choose(&mut *node.local.rng.borrow_mut());
        if let Some(member) = chosen {
            self.ping(member.id.clone(), member.addr, AfterPing::TestUdp);
        }
    }

    /// Reports a member that answers pings over a stream but not by datagram.
    pub(super) fn report_udp_loss(&self, id: &NodeId) {
        let node = &self.node;
        up(&node.core.counters.udp_lost);
        let addr = node.core.view.borrow().get(id.name()).map(|member| member.addr);
        let Some(addr) = addr else { return };
        let (who, member) = (Subject::node(id, addr), logs::node(id));
        log!(
            node.core, LogLine::UdpLost.of(who), warn[UdpBlocked], %member, %addr,
            "member answers pings only over TCP; check that UDP is not blocked"
        );
    }

    /// Sends another UDP ping to a member to check whether UDP is blocked. Called after a ping between this
    /// node and the member succeeded only over a stream. That result alone does not prove that UDP is
    /// blocked, because a single lost datagram has the same effect.
    pub(super) fn check_datagrams(&self, member: &NodeId) {
        if let Some(present) = self.node.core.present(member).filter(|m| !self.node.local.uses_stream(m.addr))
        {
            self.ping(member.clone(), present.addr, AfterPing::FallBackToStreams(member.clone()));
        }
    }
}
