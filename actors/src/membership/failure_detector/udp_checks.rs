//! Finds out whether UDP is blocked, and whether it works again.
//!
//! A *UDP check* is an extra ping by datagram. After repeated failures, the node falls back to packet streams. An
//! answered check ends that fallback.

use memberlist_protocol::membership::{MemberState, NodeId};
use rand::seq::IteratorRandom;

use super::FailureDetector;
use crate::context::actor_messages::AfterPing;
use crate::metrics::increment;
use crate::runtime::{LogLine, Subject, log, logs};

/// The number of further pings that must fail before a failed check causes a warning. With 1 % packet loss, one check
/// in 50 fails, but only one in six million fails together with these pings.
pub(super) const CONFIRMATIONS: u8 = 3;

impl FailureDetector {
    /// Handles a probe to which the member `id` responded only on a new connection. Either UDP has failed, or the
    /// packet stream that replaces UDP has stalled.
    pub(super) fn on_answer_only_over_stream(&self, id: &NodeId) {
        if let Some(member) = self.member_on_stream(id) {
            self.node.local.abandon_stream(id, member.addr);
        } else {
            increment(&self.node.core.counters.udp_lost);
            self.check_udp(id);
        }
    }

    /// Sends another UDP ping to a member to check whether UDP is blocked. Called after a ping between this
    /// node and the member succeeded only over a stream. That result alone does not prove that UDP is
    /// blocked, because a single lost datagram has the same effect.
    pub(super) fn check_udp(&self, id: &NodeId) {
        let Some(member) = self.node.core.live_member(id) else { return };
        if !self.node.local.uses_stream(member.addr) {
            self.ping(id.clone(), member.addr, AfterPing::FallBackToStreams(id.clone()));
        }
    }

    /// Pings a member over UDP if it has just responded to a probe over a packet stream, so that a fallback to
    /// streams ends when UDP works again.
    pub(super) fn recheck_udp(&self, id: &NodeId) {
        if self.node.shared.is_tcp_only {
            return;
        }
        if let Some(member) = self.member_on_stream(id) {
            self.ping(id.clone(), member.addr, AfterPing::ReportBlockedUdp(id.clone()));
        }
    }

    /// Pings a suspect or dead member over UDP, if this node has fallen back to streams. Otherwise, a node
    /// whose TCP has failed too would never notice that UDP works again.
    pub(super) fn check_udp_after_failure(&self, name: &str) {
        if !self.node.local.packet_streams.borrow().has_fallen_back() {
            return;
        }

        let addr = self.node.core.view.borrow().get(name).map(|member| member.addr);
        if let Some(addr) = addr {
            let any_instance = NodeId::new(name, NodeId::ANY_RUN);
            self.ping(any_instance, addr, AfterPing::TestUdp);
        }
    }

    /// Counts an unanswered UDP ping to the member `id` towards a fallback to streams. If one more failure would
    /// cause the fallback, also tests UDP with another member.
    pub(super) fn on_failed_udp_check(&self, id: &NodeId) {
        let node = &self.node;
        let is_udp_working = false;
        node.local.note_udp(is_udp_working);
        if !node.local.packet_streams.borrow().is_about_to_fall_back() {
            return;
        }

        // The recent probes may all have gone to members whose own UDP is blocked. An ack from any other
        // member prevents the fallback.
        let view = node.core.view();
        let candidates = view
            .all()
            .filter(|member| member.id != *id && member.id != view.local().id)
            .filter(|member| member.state == MemberState::Alive && !node.local.uses_stream(member.addr));
        let target = candidates.choose(&mut *node.local.rng.borrow_mut());
        if let Some(member) = target {
            self.ping(member.id.clone(), member.addr, AfterPing::TestUdp);
        }
    }

    /// Pings the member `id` over UDP up to `count` times, and warns if no ping is answered.
    pub(super) fn confirm_blocked_udp(&self, id: &NodeId, count: u8) {
        let Some(member) = self.node.core.live_member(id) else { return };
        match count.checked_sub(1) {
            Some(remaining) => {
                let follow_up = AfterPing::ConfirmBlockedUdp { member: id.clone(), remaining };
                self.ping(id.clone(), member.addr, follow_up);
            }
            None => self.warn_of_blocked_udp(id),
        }
    }

    /// Reports a member that still responds to pings over its packet stream but not by datagram.
    pub(super) fn report_udp_loss(&self, id: &NodeId) {
        increment(&self.node.core.counters.udp_lost);
        self.warn_of_blocked_udp(id);
    }

    fn warn_of_blocked_udp(&self, id: &NodeId) {
        let core = &self.node.core;
        let addr = core.view.borrow().get(id.name()).map(|member| member.addr);
        let Some(addr) = addr else { return };
        let subject = Subject::node(id, addr);
        let member = logs::node(id);
        log!(
            core, LogLine::UdpLost.of(subject), warn[UdpBlocked], %member, %addr,
            "member answers pings only over TCP; check that UDP is not blocked"
        );
    }
}
