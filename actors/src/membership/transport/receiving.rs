//! Receives, decrypts and decodes packets, and dispatches their messages to the responsible actors.
//!
//! A packet arrives as a datagram, or over a packet stream. Only pings are answered here.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::detector::allowance::Allowance;
use memberlist_protocol::detector::probe;
use memberlist_protocol::detector::probe::{Action, ProbeDropReason};
use memberlist_protocol::gossip::Piggyback;
use memberlist_protocol::membership::table::UpdateDropReason;
use memberlist_protocol::membership::{Evidence, NodeId, View, canonical};
use memberlist_protocol::wire::message::{Ack, Alive, Dead, Direct, IndirectPing, Message, Ping, Suspect};
use memberlist_protocol::wire::packet::Unwrapped;
use memberlist_protocol::wire::packet::packing::PacketMessages;
use memberlist_protocol::wire::{WireError, native};
use smallvec::SmallVec;

use super::Transport;
use crate::context::actor_messages::{ToDelegates, ToDetector, ToQueue, ToState};
use crate::context::packets::Via;
use crate::membership::transport::former_instances::Addressee;
use crate::metrics::actor_names::TRANSPORT;
use crate::metrics::{DropReason, increment};
use crate::network::is_peer_specific_error;
use crate::runtime::{LogLine, Subject, log, now};
use crate::security::mismatch::{OTHER_NETWORK, PacketClaims, describe_difference, describe_drop};

/// Maximum number of datagrams that are read before the actor yields. Any remaining datagrams stay in the
/// socket buffer.
const RECEIVED_PER_TURN: usize = 64;

/// Maximum size of a UDP datagram, in bytes.
const MAX_DATAGRAM: usize = 65_536;

/// The pings found in one packet, each with a flag that says whether gossip may be piggybacked on its ack.
type Pings = SmallVec<(Ping, Piggyback), 1>;

thread_local! {
    /// The receive buffer. All nodes on a thread can share it, because it is used only within one call.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_DATAGRAM]);
}

impl Transport {
    /// Reads and handles one batch of datagrams.
    pub(super) fn receive_datagrams(&self) {
        self.is_datagram.set(true);

        let mut peer_errors = 0;
        for _ in 0..RECEIVED_PER_TURN {
            match BUFFER.with_borrow_mut(|buffer| self.receive_datagram(buffer)) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // This error concerns a single peer, so continue without a backoff unless the whole batch
                // fails this way.
                Err(error) if is_peer_specific_error(&error) && peer_errors + 1 < RECEIVED_PER_TURN => {
                    peer_errors += 1;
                }
                Err(error) => {
                    self.node.core.counters.count_drop(DropReason::ReadFailed);
                    log!(self.node.core, LogLine::NotRead, warn, %error, "failed to receive datagrams");
                    self.state.borrow_mut().read_backoff.on_error();
                    return;
                }
            }
        }
    }

    fn receive_datagram(&self, buffer: &mut [u8]) -> io::Result<()> {
        let (len, from) = self.node.local.endpoint.try_recv(buffer)?;
        self.state.borrow_mut().read_backoff.reset();

        self.node.core.hooks.fail_point(TRANSPORT, "datagram");
        self.on_packet(&mut buffer[..len], from);
        Ok(())
    }

    /// Handles one batch of the packets that have arrived on packet streams.
    pub(super) fn receive_from_streams(&self) {
        self.is_datagram.set(false);
        for _ in 0..RECEIVED_PER_TURN {
            let Some((mut packet, from)) = self.state.borrow_mut().stream_packets.next() else { return };
            self.on_packet(&mut packet, from);
        }
    }

    /// Dispatches the messages of a packet, and then responds to its pings.
    fn on_packet(&self, packet: &mut [u8], from: SocketAddr) {
        let counters = &self.node.core.counters;
        let byte_counter =
            if self.is_datagram.get() { &counters.bytes_received } else { &counters.stream_bytes_received };
        increment(&counters.packets_received);
        byte_counter.fetch_add(packet.len() as u64, Relaxed);

        let from = canonical(from);
        if !self.node.core.config.allows(from.ip()) {
            counters.count_drop(DropReason::NotAllowedPacket);
            self.node.core.refused.note(&Subject::At(from), || OTHER_NETWORK.to_owned());
            return;
        }

        // The pings wait until the packet has been read, because reading borrows the codec that their acks need.
        let mut pings = Pings::new();
        let result = self.read_packet(packet, from, &mut pings);
        for (ping, piggyback) in pings {
            self.respond_to_ping(&ping, from, piggyback);
        }

        if let Err(error) = result {
            self.report_dropped_packet(packet, from, error);
        }
    }

    /// Decrypts a packet, decodes its messages and dispatches them. Collects the pings to respond to in `pings`.
    fn read_packet(&self, packet: &mut [u8], from: SocketAddr, pings: &mut Pings) -> Result<(), WireError> {
        let node = &self.node;
        let wire = node.core.config.wire;
        let mut codec = node.local.codec();
        let is_encryption_optional = codec.is_open();
        // The allowance limits the responses by the size of this packet, which prevents amplification attacks.
        let mut allowance = Allowance::new(packet.len(), codec.least_overhead()).speaking(wire);

        let view = node.core.view.borrow();
        let Unwrapped { body, sealed: encryption } =
            codec.unwrap(view.local().id.run(), packet, |visit| visit_member_runs(&view, visit))?;
        drop(view);

        if is_encryption_optional && encryption.is_none() {
            increment(&node.core.counters.packets_unsealed);
        }
        let sender_run = encryption.map_or(NodeId::ANY_RUN, |encryption| encryption.by);
        // A packet that is not encrypted for a specific instance could be replayed to other nodes, or after a restart.
        let is_replayable = encryption.is_some_and(|encryption| !encryption.addressed);

        for part in PacketMessages::of(body)? {
            let part = part?;

            // The messages of the broadcast relay protocol have a decoder of their own.
            if wire.has_relays()
                && let Some(message) = native::decode_relay(part)
            {
                if is_replayable {
                    return Err(WireError::Unaddressed);
                }
                if let Err(reason) = self.dispatch_relay(message?, from, sender_run) {
                    node.core.counters.count_drop(reason);
                }
                continue;
            }

            let message = match wire.decode(part) {
                Ok(message) => message,
                // This wire protocol has messages that this node does not support. The rest of the packet is
                // still valid.
                Err(error) if wire.skips_bad_messages() => {
                    self.report_skipped_message(from, error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            if is_replayable && !is_safe_to_replay(&message, is_encryption_optional) {
                return Err(WireError::Unaddressed);
            }

            node.core.counters.received(&message);
            if let Err(reason) = self.dispatch(message, from, sender_run, &mut allowance, pings) {
                node.core.counters.count_drop(reason);
            }
        }
        Ok(())
    }

    /// Passes a received message to the actor that is responsible for it. `sender_run` identifies the instance that
    /// encrypted the packet, if known.
    ///
    /// `allowance` limits how much this node may send in response to the packet. To prevent amplification
    /// attacks, a request is handled only if its response fits within that limit. Messages that no actor
    /// would use are dropped here, to avoid waking an actor needlessly.
    fn dispatch(
        &self,
        message: Message,
        from: SocketAddr,
        sender_run: u64,
        allowance: &mut Allowance,
        pings: &mut Pings,
    ) -> Result<(), ProbeDropReason> {
        let node = &self.node;
        match message {
            // A withdrawn node ignores probes, so that its peers declare it dead.
            Message::Ping(_) if node.joining.attempts.is_withdrawn.load(Relaxed) => {}
            Message::Ping(ping) => {
                let piggyback = self.check_ping(&ping, from, allowance)?;
                pings.push((ping, piggyback));
            }
            Message::IndirectPing(request) => {
                self.check_indirect_ping(&request, from, allowance)?;
                node.shared.push_update(ToDetector::IndirectPing(Box::new((request, from))));
            }
            Message::Ack(ack) => self.dispatch_ack(ack, from, sender_run)?,
            Message::Nack(nack) if node.membership.detector.borrow().expects(nack.seq) => {
                node.shared.command(ToDetector::Nack(nack));
            }
            Message::Nack(_) => return Err(ProbeDropReason::UnknownSequence),
            Message::Alive(alive) => self.dispatch_alive(alive),
            Message::Suspect(suspect) => self.dispatch_suspect(suspect, from)?,
            Message::Dead(dead) => self.dispatch_dead(dead),
            Message::User(message) => {
                node.shared.push_update(ToDelegates::User { message, relay_header: None });
            }
            Message::Direct(message) => self.queue_user_message(message, from, sender_run),
            Message::Wait(request) => self.on_pause_request(&request, from)?,
        }
        Ok(())
    }

    /// Passes on the ack of a ping or of a relayed broadcast. Only expected acks are queued, so that a flood of
    /// unexpected acks cannot fill an inbox.
    fn dispatch_ack(&self, ack: Ack, from: SocketAddr, sender_run: u64) -> Result<(), ProbeDropReason> {
        let membership = &self.node.membership;
        if membership.detector.borrow().expects(ack.seq) {
            self.dispatch_ping_ack(ack, from, sender_run);
            return Ok(());
        }
        if !membership.relays.borrow().expects(ack.seq) {
            return Err(ProbeDropReason::UnknownSequence);
        }

        let completed_broadcast = membership.relays.borrow_mut().acknowledged(ack.seq);
        if let Some(broadcast) = completed_broadcast {
            self.node.shared.command(ToQueue::Relayed(Box::new(broadcast)));
        }
        Ok(())
    }

    /// Records what the ack of a ping proves about the network, and passes the ack to FailureDetector.
    fn dispatch_ping_ack(&self, ack: Ack, from: SocketAddr, sender_run: u64) {
        let node = &self.node;
        let Ack { seq, payload, digest } = ack;

        // The ack shows from which source address the pinged node sends.
        let pinged_addr = node.membership.detector.borrow().pinged(seq);
        if let Some(pinged_addr) = pinged_addr {
            node.local_messaging.senders.answered(pinged_addr, from.ip());
        }
        if self.is_datagram.get() {
            let is_udp_working = true;
            node.local.note_udp(is_udp_working);
        }

        node.shared.command(ToDetector::Ack { seq, payload: payload.into(), digest, by: sender_run });
    }

    fn dispatch_alive(&self, alive: Alive) {
        let node = &self.node;
        // While many nodes join, nearly all updates are duplicates, which would displace new updates in the inbox.
        let is_duplicate = node.core.view.borrow().is_echo(&alive);
        if is_duplicate {
            node.core.hooks.count_update("alive", || "alive");
            node.core.counters.count_drop(UpdateDropReason::Stale);
        } else {
            node.shared.push_update(ToState::Alive { alive: Box::new(alive), answered: false });
        }
    }

    fn dispatch_suspect(&self, suspect: Suspect, from: SocketAddr) -> Result<(), ProbeDropReason> {
        let node = &self.node;
        // A peer that has pinged a member for this node uses a suspect message without helpers to report that the
        // member's host is unreachable. That message applies only to this node's probe, and is no membership update.
        let is_indirect_ping_result = suspect.evidence == Evidence::Silent { helpers: 0 };

        if is_indirect_ping_result {
            if !node.membership.detector.borrow().expects_report(&suspect, from) {
                return Err(ProbeDropReason::UnknownSequence);
            }
            node.shared.command(ToDetector::SilentHost(Box::new((suspect, from))));
        } else if self.is_about_self(&suspect.id) {
            self.queue_accusation(suspect.incarnation, ToState::Suspect(Box::new(suspect)));
        } else {
            node.shared.push_update(ToState::Suspect(Box::new(suspect)));
        }
        Ok(())
    }

    fn dispatch_dead(&self, dead: Dead) {
        if dead.evidence == Evidence::Probation {
            // This is a notice that a peer delays this node's return because of flapping.
            self.node.shared.note_probation(&dead);
        } else if self.is_about_self(&dead.id) {
            self.queue_accusation(dead.incarnation, ToState::Dead(Box::new(dead)));
        } else {
            self.node.shared.push_update(ToState::Dead(Box::new(dead)));
        }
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
        let node = &self.node;
        let own_incarnation = node.core.view.borrow().local().incarnation;
        if incarnation < own_incarnation {
            // The message is outdated, because its sender has missed a refutation.
            node.shared.push_update(accusation);
        } else if incarnation - own_incarnation > node.core.config.accusation_step() {
            node.core.counters.count_drop(UpdateDropReason::IncarnationStep);
        } else {
            node.shared.mailboxes.state.accusation(incarnation, accusation);
        }
    }

    /// Checks that a ping is addressed to this node and may be answered. Returns whether gossip may be
    /// piggybacked on the ack. Also records that a probe has arrived, for this instance or for a former instance.
    fn check_ping(
        &self,
        ping: &Ping,
        from: SocketAddr,
        allowance: &mut Allowance,
    ) -> Result<Piggyback, ProbeDropReason> {
        let view = self.node.core.view.borrow();
        if !view.local().id.answers_to(&ping.target) {
            let is_for_former_instance = ping.target.name() == view.local().name();
            if is_for_former_instance {
                self.node.joining.former_peer.send_replace(Some(from));
            }
            return Err(ProbeDropReason::NotForMe);
        }
        self.node.local.note_probe(&ping.target);

        let is_from_member = probe::member_at(&view, &ping.from, from).is_some();
        let piggyback = allowance.ping(ping.seq, is_from_member)?;
        if !is_from_member {
            self.rate_limit_non_member()?;
        }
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

        let is_from_member = probe::member_at(&view, &request.from, from).is_some();
        allowance.indirect_ping(request, &view.local().id, is_from_member)?;
        if !is_from_member {
            self.rate_limit_non_member()?;
            // The request counts as dropped, because FailureDetector only responds to it with a nack.
            self.node.core.counters.count_drop(ProbeDropReason::UnknownAsker);
        }
        Ok(())
    }

    /// Counts a response to a non-member against the rate limit for such responses.
    fn rate_limit_non_member(&self) -> Result<(), ProbeDropReason> {
        let is_allowed = self.state.borrow_mut().non_member_limit.take(now());
        if is_allowed { Ok(()) } else { Err(ProbeDropReason::TooManyStrangers) }
    }

    /// Sends the ack for a ping. Pings are answered here rather than by FailureDetector, so that the measured
    /// round-trip time does not include an extra task switch.
    fn respond_to_ping(&self, ping: &Ping, from: SocketAddr, piggyback: Piggyback) {
        let node = &self.node;
        let payload = node.shared.ping_payload().clone();
        let view = node.core.view.borrow();
        let now = now();
        let mut detector = node.membership.detector.borrow_mut();

        // A ping from this node's probe partner proves that the partner is alive, and postpones the next probe.
        let previous_due = detector.due();
        detector.pinged_by(ping, from, &view, now);
        let has_postponed_probe = detector.due() != previous_due;

        let response = detector.ping(ping, from, piggyback, &payload, &view, now);
        let via = self.ack_path(ping, from, &view);
        drop(detector);
        drop(view);

        match response {
            Ok(Action::Send { to, run, messages, piggyback, report }) => {
                node.local.send_messages_via(via, (to, run), &messages, piggyback, report);
            }
            Ok(_) => {}
            Err(reason) => node.core.counters.count_drop(reason),
        }
        if has_postponed_probe {
            // Make FailureDetector reset its timer, which would otherwise wake the thread needlessly.
            node.shared.mailboxes.detector.nudge();
        }
    }

    /// Chooses how the ack for `ping` travels. A datagram is answered over UDP, because a peer that has fallen back
    /// to streams sends datagram pings to test whether UDP works. However, a TCP-only node always responds to members
    /// over their usual route.
    fn ack_path(&self, ping: &Ping, from: SocketAddr, view: &View) -> Via {
        if !self.is_datagram.get() {
            return Via::Route;
        }
        let avoids_udp = self.node.shared.is_tcp_only && probe::member_at(view, &ping.from, from).is_some();
        if avoids_udp { Via::Route } else { Via::Udp }
    }

    fn report_skipped_message(&self, from: SocketAddr, error: WireError) {
        self.node.core.counters.count_drop(error);
        log!(
            self.node.core, LogLine::Packet(error).of(Subject::At(from)), warn, %from,
            "message dropped: {error}"
        );
    }

    /// Counts and logs a packet that could not be read, with a hint at the settings that may differ.
    fn report_dropped_packet(&self, packet: &mut [u8], from: SocketAddr, error: WireError) {
        let node = &self.node;
        node.core.counters.count_drop(error);
        if error == WireError::Seal {
            let is_logged = self.log_if_for_former_instance(packet, from);
            if is_logged {
                return;
            }
        }

        let sender = Subject::At(from);
        let credentials = &node.shared.credentials;
        node.core.refused.note(&sender, || describe_drop(credentials, error, PacketClaims::of(packet)));

        let len = packet.len();
        log!(
            node.core, LogLine::Packet(error).of(sender.clone()), warn[RefusedPeer], %from,
            member = node.core.logs.member(&sender),
            len, hint = %describe_difference(credentials, error, PacketClaims::of(packet)),
            "packet dropped: {error}"
        );
        tracing::trace!(%from, %error, len, "dropped");
    }

    /// Returns whether an undecryptable packet may have been addressed to a previous instance of this node.
    /// If so, the packet is logged. If not, the packet may be forged.
    fn log_if_for_former_instance(&self, packet: &mut [u8], from: SocketAddr) -> bool {
        let node = &self.node;
        let addressee = node.former_instances.borrow_mut().addressee(&node.local.codec(), packet, now());

        let sender = Subject::At(from);
        match addressee {
            Addressee::Former => log!(
                node.core, LogLine::PreviousInstance.of(sender.clone()), debug, %from,
                member = node.core.logs.member(&sender),
                "packet dropped: addressed to a previous instance of this node; the sender has not \
                    learned of the restart yet"
            ),
            Addressee::PossiblyFormer => log!(
                node.core, LogLine::NotDecrypted.of(sender.clone()), info, %from,
                member = node.core.logs.member(&sender),
                "packet dropped: decryption failed shortly after startup; this is expected after a \
                    restart, and otherwise indicates a forged or corrupt packet"
            ),
            Addressee::Nobody => return false,
        }
        true
    }
}

/// Calls `visit` with the instance number of each member.
fn visit_member_runs(view: &View, visit: &mut dyn FnMut(u64)) {
    for member in view.all() {
        visit(member.id.run());
    }
}

/// Returns whether `message` is accepted in a packet that an attacker could have replayed.
fn is_safe_to_replay(message: &Message, is_encryption_optional: bool) -> bool {
    match message {
        Message::Ping(_) => true,
        Message::Direct(Direct { to: None, .. }) => is_encryption_optional,
        _ => false,
    }
}
