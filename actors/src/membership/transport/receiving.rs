//! Receives, decrypts and decodes datagrams, and dispatches their messages to the responsible actors.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::detector::allowance::Allowance;
use memberlist_protocol::detector::probe;
use memberlist_protocol::detector::probe::{Action, ProbeDropReason};
use memberlist_protocol::gossip::Piggyback;
use memberlist_protocol::membership::table::UpdateDropReason;
use memberlist_protocol::membership::{Evidence, NodeId, canonical};
use memberlist_protocol::wire::message::{Ack, Direct, IndirectPing, Message, Ping};
use memberlist_protocol::wire::packet::Unwrapped;
use memberlist_protocol::wire::packet::packing::PacketMessages;
use memberlist_protocol::wire::{WireError, native};
use smallvec::SmallVec;

use super::Transport;
use crate::context::actor_messages::{ToDelegates, ToDetector, ToQueue, ToState};
use crate::context::packets::Via;
use crate::membership::transport::former_instances::Addressee;
use crate::metrics::actor_names::TRANSPORT;
use crate::metrics::{DropReason, up};
use crate::network::is_peer_specific_error;
use crate::runtime::{LogLine, Subject, log, now};
use crate::security::mismatch::{OTHER_NETWORK, PacketClaims, compared, explained};

/// Maximum number of datagrams that are read before the actor yields. Any remaining datagrams stay in the
/// socket buffer.
const RECEIVED_PER_TURN: usize = 64;

/// Maximum size of a UDP datagram, in bytes.
const MAX_DATAGRAM: usize = 65_536;

/// The pings found in one datagram, each with a flag that says whether gossip may be piggybacked on its ack.
type Pings = SmallVec<[(Ping, Piggyback); 1]>;

thread_local! {
    /// The receive buffer. All nodes on a thread can share it, because it is used only within one call.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_DATAGRAM]);
}

impl Transport {
    /// Reads and handles one batch of datagrams.
    pub(super) fn receive_some(&self) {
        let mut peer_errors = 0;
        self.is_datagram.set(true);
        for _ in 0..RECEIVED_PER_TURN {
            let received: io::Result<()> = BUFFER.with_borrow_mut(|buffer| {
                let (len, from) = self.node.local.endpoint.try_recv(buffer)?;
                self.state.borrow_mut().reading.end();
                self.node.core.hooks.fail_point(TRANSPORT, "datagram");
                self.receive(&mut buffer[..len], from);
                Ok(())
            });
            match received {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // This error concerns a single peer, so continue without a backoff unless the whole batch
                // fails this way.
                Err(error) if is_peer_specific_error(&error) && peer_errors + 1 < RECEIVED_PER_TURN => {
                    peer_errors += 1
                }
                Err(error) => {
                    self.node.core.counters.drop(DropReason::ReadFailed);
                    log!(self.node.core, LogLine::NotRead, warn, %error, "failed to receive datagrams");
                    self.state.borrow_mut().reading.on_error();
                    return;
                }
            }
        }
    }

    /// Handles one batch of the packets that have arrived on packet streams.
    pub(super) fn receive_from_streams(&self) {
        self.is_datagram.set(false);
        for _ in 0..RECEIVED_PER_TURN {
            let Some((mut packet, from)) = self.state.borrow_mut().stream_packets.next() else { return };
            self.receive(&mut packet, from);
        }
    }

    fn receive(&self, datagram: &mut [u8], from: SocketAddr) {
        let counters = &self.node.core.counters;
        up(&counters.packets_received);
        let bytes =
            if self.is_datagram.get() { &counters.bytes_received } else { &counters.stream_bytes_received };
        bytes.fetch_add(datagram.len() as u64, Relaxed);
        let from = canonical(from);
        if !self.node.core.config.allows(from.ip()) {
            counters.drop(DropReason::NotAllowedPacket);
            self.node.core.refused.note(&Subject::At(from), || OTHER_NETWORK.to_owned());
            return;
        }
        if let Err(error) = self.handle_datagram(datagram, from) {
            counters.drop(error);
            if error == WireError::Seal && self.is_for_former_instance(datagram, from) {
                return;
            }
            let (node, len, who) = (&self.node, datagram.len(), Subject::At(from));
            node.core
                .refused
                .note(&who, || explained(&node.shared.credentials, error, PacketClaims::of(datagram)));
            log!(
                node.core, LogLine::Packet(error).of(who.clone()), warn[RefusedPeer], %from,
                member = node.core.logs.member(&who),
                len, hint = %compared(&node.shared.credentials, error, PacketClaims::of(datagram)),
                "packet dropped: {error}"
            );
            tracing::trace!(%from, %error, len, "dropped");
        }
    }

    /// Returns whether an undecryptable packet may have been addressed to a previous instance of this node.
    /// If so, the packet is logged. If not, the packet may be forged.
    fn is_for_former_instance(&self, datagram: &mut [u8], from: SocketAddr) -> bool {
        let (node, who) = (&self.node, Subject::At(from));
        let member = || node.core.logs.member(&who);
        match node.former_instances.borrow_mut().addressee(&node.local.codec(), datagram, now()) {
            Addressee::Former => log!(
                node.core, LogLine::FormerRun.of(who.clone()), debug, %from, member = member(),
                "packet dropped: addressed to a previous instance of this node; the sender has not \
                    learned of the restart yet"
            ),
            Addressee::PossiblyFormer => log!(
                node.core, LogLine::NotDecrypted.of(who.clone()), info, %from, member = member(),
                "packet dropped: decryption failed shortly after startup; this is expected after a \
                    restart, and otherwise indicates a forged or corrupt packet"
            ),
            Addressee::Nobody => return false,
        }
        true
    }

    /// Handles a datagram, and then answers its pings.
    ///
    /// Pings are answered here rather than by FailureDetector, so that the measured round-trip time does not
    /// include an extra task switch.
    fn handle_datagram(&self, datagram: &mut [u8], from: SocketAddr) -> Result<(), WireError> {
        let mut pings = Pings::new();
        let result = self.read(datagram, from, &mut pings);
        for (ping, piggyback) in pings {
            self.answer(&ping, from, piggyback);
        }
        result
    }

    fn answer(&self, ping: &Ping, from: SocketAddr, piggyback: Piggyback) {
        let (node, payload) = (&self.node, self.node.shared.ping_payload().clone());
        let (view, now) = (node.core.view.borrow(), now());
        let mut detector = node.membership.detector.borrow_mut();
        let due = detector.due();
        detector.pinged_by(ping, from, &view, now);
        let postponed = detector.due() != due;
        let answer = detector.ping(ping, from, piggyback, &payload, &view, now);
        let is_member = || probe::member_at(&view, &ping.from, from).is_some();
        // A peer that has fallen back to streams sends datagram pings to test whether UDP works.
        let via = if self.is_datagram.get() && !(node.shared.is_tcp_only && is_member()) {
            Via::Udp
        } else {
            Via::Route
        };
        drop((detector, view));
        match answer {
            Ok(Action::Send { to, run, messages, piggyback, report }) => {
                node.local.send_messages_via(via, (to, run), &messages, piggyback, report);
            }
            Ok(_) => {}
            Err(reason) => node.core.counters.drop(reason),
        }
        if postponed {
            // Make FailureDetector reset its timer, which would otherwise wake the thread needlessly.
            node.shared.mailboxes.detector.nudge();
        }
    }

    /// Decrypts a datagram, decodes its messages and dispatches them.
    fn read(&self, datagram: &mut [u8], from: SocketAddr, pings: &mut Pings) -> Result<(), WireError> {
        let node = &self.node;
        let mut codec = node.local.codec();
        let view = node.core.view.borrow();
        let runs = |each: &mut dyn FnMut(u64)| view.all().for_each(|member| each(member.id.run()));
        let open = codec.is_open();
        let wire = node.core.config.wire;
        let mut allowance = Allowance::new(datagram.len(), codec.least_overhead()).speaking(wire);
        let Unwrapped { body, sealed } = codec.unwrap(view.local().id.run(), datagram, runs)?;
        let takes_relays = wire.has_version_2(view.local().versions);
        drop(view);
        if open && sealed.is_none() {
            up(&node.core.counters.packets_unsealed);
        }
        let to_anybody = sealed.is_some_and(|sealed| !sealed.addressed);
        let by = sealed.map_or(NodeId::ANY_RUN, |sealed| sealed.by);
        for part in PacketMessages::of(body)? {
            let part = part?;
            if let Some(message) = native::decode_relay(part).filter(|_| takes_relays) {
                if to_anybody {
                    return Err(WireError::Unaddressed);
                }
                if let Err(reason) = self.dispatch_relay(message?, from, by) {
                    node.core.counters.drop(reason);
                }
                continue;
            }
            let message = match wire.decode(part) {
                Ok(message) => message,
                // This wire protocol has messages that this node does not support. The rest of the packet is
                // still valid.
                Err(error) if wire.skips_bad_messages() => {
                    node.core.counters.drop(error);
                    log!(
                        node.core, LogLine::Packet(error).of(Subject::At(from)), warn, %from,
                        "message dropped: {error}"
                    );
                    continue;
                }
                Err(error) => return Err(error),
            };
            // A packet that is not encrypted for a specific instance could be replayed to other nodes, or
            // after a restart.
            let is_harmless = match &message {
                Message::Ping(_) => true,
                Message::Direct(Direct { to: None, .. }) => open,
                _ => false,
            };
            if to_anybody && !is_harmless {
                return Err(WireError::Unaddressed);
            }
            node.core.counters.received(&message);
            if let Err(reason) = self.dispatch(message, from, by, &mut allowance, pings) {
                node.core.counters.drop(reason);
            }
        }
        Ok(())
    }

    /// Passes a received message to the actor that is responsible for it.
    ///
    /// `allowance` limits how much this node may send in response to the datagram. To prevent amplification
    /// attacks, a request is handled only if its response fits within that limit. Messages that no actor
    /// would use are dropped here, to avoid waking an actor needlessly.
    fn dispatch(
        &self,
        message: Message,
        from: SocketAddr,
        by: u64,
        allowance: &mut Allowance,
        pings: &mut Pings,
    ) -> Result<(), ProbeDropReason> {
        let node = &self.node;
        match message {
            Message::Ping(_) if node.joining.attempts.is_withdrawn.load(Relaxed) => {}
            Message::Ping(ping) => {
                let piggyback = self.check_ping(&ping, from, allowance)?;
                pings.push((ping, piggyback));
            }
            Message::IndirectPing(request) => {
                self.check_indirect_ping(&request, from, allowance)?;
                node.shared.push_update(ToDetector::IndirectPing(Box::new((request, from))));
            }
            // Queue only expected acks, so that a flood of unexpected acks cannot fill the inbox.
            Message::Ack(ack) if node.membership.detector.borrow().expects(ack.seq) => {
                let Ack { seq, payload, digest } = ack;
                let pinged = node.membership.detector.borrow().pinged(seq);
                if let Some(pinged) = pinged {
                    node.local_messaging.senders.answered(pinged, from.ip());
                }
                if self.is_datagram.get() {
                    node.local.note_udp(true);
                }
                node.shared.command(ToDetector::Ack { seq, payload: payload.into(), digest, by });
            }
            Message::Ack(ack) if node.membership.relays.borrow().expects(ack.seq) => {
                if let Some(waiting) = node.membership.relays.borrow_mut().acknowledged(ack.seq) {
                    node.shared.command(ToQueue::Relayed(Box::new(waiting)));
                }
            }
            Message::Ack(_) => return Err(ProbeDropReason::UnknownSequence),
            Message::Nack(nack) if node.membership.detector.borrow().expects(nack.seq) => {
                node.shared.command(ToDetector::Nack(nack));
            }
            Message::Nack(_) => return Err(ProbeDropReason::UnknownSequence),
            // While many nodes join, nearly all updates are duplicates, which would displace new updates in
            // the inbox.
            Message::Alive(m) if node.core.view.borrow().is_echo(&m) => {
                node.core.hooks.count_update("alive", || "alive");
                node.core.counters.drop(UpdateDropReason::Stale);
            }
            Message::Alive(m) => {
                node.shared.push_update(ToState::Alive { alive: Box::new(m), answered: false })
            }
            // This is the result of an indirect ping, and applies only to this node's own probe.
            Message::Suspect(m) if m.evidence == Evidence::Silent { helpers: 0 } => {
                if !node.membership.detector.borrow().expects_report(&m, from) {
                    return Err(ProbeDropReason::UnknownSequence);
                }
                node.shared.command(ToDetector::SilentHost(Box::new((m, from))));
            }
            Message::Suspect(m) if self.is_about_self(&m.id) => {
                self.queue_accusation(m.incarnation, ToState::Suspect(Box::new(m)));
            }
            Message::Suspect(m) => node.shared.push_update(ToState::Suspect(Box::new(m))),
            Message::Dead(m) if m.evidence == Evidence::Probation => node.shared.note_probation(&m),
            Message::Dead(m) if self.is_about_self(&m.id) => {
                self.queue_accusation(m.incarnation, ToState::Dead(Box::new(m)))
            }
            Message::Dead(m) => node.shared.push_update(ToState::Dead(Box::new(m))),
            Message::User(message) => {
                node.shared.push_update(ToDelegates::User { message, relay_header: None })
            }
            Message::Direct(message) => self.queue_user_message(message, from, by),
            Message::Wait(message) => return self.hold(&message, from),
        }
        Ok(())
    }

    /// Checks that a ping is addressed to this node and may be answered. Returns whether gossip may be
    /// piggybacked on the ack.
    fn check_ping(
        &self,
        ping: &Ping,
        from: SocketAddr,
        allowance: &mut Allowance,
    ) -> Result<Piggyback, ProbeDropReason> {
        let view = self.node.core.view.borrow();
        if !view.local().id.answers_to(&ping.target) {
            if ping.target.name() == view.local().name() {
                self.node.joining.former_peer.send_replace(Some(from));
            }
            return Err(ProbeDropReason::NotForMe);
        }
        self.node.local.note_probe(&ping.target);
        let member = probe::member_at(&view, &ping.from, from).is_some();
        let piggyback = allowance.ping(ping.seq, member)?;
        self.rate_limit_non_members(member)?;
        Ok(piggyback)
    }

    /// Checks that this node may ping the target of an indirect ping request.
    fn check_indirect_ping(
        &self,
        request: &IndirectPing,
        from: SocketAddr,
        allowance: &mut Allowance,
    ) -> Result<(), ProbeDropReason> {
        let view = self.node.core.view.borrow();
        if probe::pingable(&view, request).is_none() {
            return Err(ProbeDropReason::UnknownTarget);
        }
        let member = probe::member_at(&view, &request.from, from).is_some();
        allowance.indirect_ping(request, &view.local().id, member)?;
        self.rate_limit_non_members(member)?;
        if !member {
            self.node.core.counters.drop(ProbeDropReason::UnknownAsker);
        }
        Ok(())
    }

    /// Applies the rate limit for answers to non-members.
    fn rate_limit_non_members(&self, member: bool) -> Result<(), ProbeDropReason> {
        let answered = member || self.state.borrow_mut().non_member_limit.take(now());
        if answered { Ok(()) } else { Err(ProbeDropReason::TooManyStrangers) }
    }

    fn is_about_self(&self, id: &NodeId) -> bool {
        self.node.core.view.borrow().local().id == *id
    }

    /// Queues a message that reports this node as suspect or dead.
    ///
    /// The inbox keeps only the report with the highest incarnation. A report that this node would ignore
    /// could therefore displace a report that this node must refute. To prevent that, this method first
    /// filters out the reports that would be ignored.
    fn queue_accusation(&self, incarnation: u32, accusation: ToState) {
        let own = self.node.core.view.borrow().local().incarnation;
        match incarnation.checked_sub(own) {
            // The message is outdated, because its sender has missed a refutation.
            None => self.node.shared.push_update(accusation),
            Some(step) if step > self.node.core.config.accusation_step() => {
                self.node.core.counters.drop(UpdateDropReason::IncarnationStep);
            }
            Some(_) => self.node.shared.mailboxes.state.accusation(incarnation, accusation),
        }
    }
}
