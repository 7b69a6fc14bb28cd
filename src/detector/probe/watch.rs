//! Detects a crash without waiting for the next probe.
//!
//! Each node keeps an idle connection to its successor on the [ring](crate::gossip::ring). When a process
//! exits, its kernel closes that connection with a FIN. A close alone proves nothing, because proxies and
//! idle timeouts close connections too, so it only starts a probe round.
//!
//! If that round finds the port closed, the FIN rules out a firewall, which sends resets or nothing. The
//! member is then declared dead as soon as the available nodes have confirmed the exit, even if this node is
//! the only one.
//!
//! Behind a proxy, only one result counts as a crash: the FIN, then a connection that is accepted and closed, and
//! UDP pings that neither this node nor its helpers get answered. Without UDP, a refusal counts only after a FIN,
//! and the nacks of the helpers serve as confirmations.

use std::sync::Arc;
use std::time::Instant;

use super::{Detector, Route};
use crate::membership::{Exit, Member, MemberState, Name, NodeId, View};

/// Maximum number of closes that are remembered. Regular probes find any further crashes.
const MAX_CLOSES: usize = 64;

/// How long a close counts as evidence, in probe intervals.
const CLOSE_LIFETIME: u32 = 3;

/// A connection that a member has closed unexpectedly, without responding to a probe since.
#[derive(Debug)]
pub(super) struct Close {
    id: NodeId,
    at: Instant,
    /// Whether the connection ended with a FIN rather than an error.
    pub(super) is_fin: bool,
    pub(super) route: Route,
    /// Whether the close has been considered for a probe round.
    is_probed: bool,
    /// The peers whose indirect pings got no response either. Set only if peers cannot see that the port is
    /// closed, for example behind a proxy, so that their nacks must serve as confirmations.
    witnesses: Vec<Name>,
}

/// The recent closes, oldest first, with at most one per member.
#[derive(Debug, Default)]
pub(super) struct Closes(Vec<Close>);

impl Close {
    /// Includes an earlier close by the same member.
    fn merge(&mut self, earlier: &Self) {
        // A member that crashes closes all of its connections, but not all with a FIN.
        self.is_fin |= earlier.is_fin;
        // Assume the less reliable route: proxied, or without UDP, if either route was.
        self.route.is_proxied |= earlier.route.is_proxied;
        self.route.has_udp &= earlier.route.has_udp;
    }
}

impl Closes {
    /// Adds a close, which absorbs any earlier close by the same member. Drops it if the list is full.
    fn add(&mut self, mut close: Close) {
        let Self(closes) = self;
        if let Some(index) = closes.iter().position(|earlier| earlier.id == close.id) {
            let earlier = closes.remove(index);
            close.merge(&earlier);
        }
        if closes.len() < MAX_CLOSES {
            closes.push(close);
        }
    }

    /// Returns the time of the oldest close that still needs a probe.
    pub(super) fn due(&self) -> Option<Instant> {
        let Self(closes) = self;
        let close = closes.iter().find(|close| !close.is_probed)?;
        Some(close.at)
    }

    /// Returns the next member to probe because of a close, and marks that close as probed.
    pub(super) fn next_target(&mut self, view: &View) -> Option<Arc<Member>> {
        let Self(closes) = self;
        for close in closes.iter_mut().filter(|close| !close.is_probed) {
            // Mark the close even if no probe follows, because it would otherwise stay due.
            close.is_probed = true;

            if view.local().state != MemberState::Left
                && let Some(member) = view.get(close.id.name())
                && member.id == close.id
                && member.state.is_present()
            {
                return Some(member.clone());
            }
        }
        None
    }

    /// Forgets a close if the member has responded to a ping that was `sent` after it.
    pub(super) fn on_ack(&mut self, id: &NodeId, sent: Instant) {
        let Self(closes) = self;
        closes.retain(|close| close.id != *id || close.at > sent);
    }

    pub(super) fn set_witnesses(&mut self, id: &NodeId, witnesses: Vec<Name>) {
        let Self(closes) = self;
        if let Some(close) = closes.iter_mut().find(|close| close.id == *id) {
            close.witnesses = witnesses;
        }
    }
}

impl Detector {
    /// Returns the member to which this node should keep an idle connection, if any.
    pub fn watched(&mut self, view: &View) -> Option<Arc<Member>> {
        if !self.config.count_refusals || view.local().state == MemberState::Left {
            return None;
        }

        let successor = self.neighbour.successor(view)?;
        let can_watch = self.config.wire.has_packet_streams() && self.is_pinged_over_streams(&successor);
        can_watch.then_some(successor)
    }

    /// Schedules an immediate probe of `member`, whose connection has ended unexpectedly. `is_fin` says
    /// whether it ended with a FIN rather than an error.
    pub fn connection_closed(&mut self, member: &Member, is_fin: bool, route: Route, now: Instant) {
        if self.config.probe_interval.is_zero() || !self.is_pinged_over_streams(member) {
            return;
        }

        let lifetime = CLOSE_LIFETIME * self.config.probe_interval;
        let Closes(closes) = &mut self.closes;
        closes.retain(|close| now <= close.at + lifetime);

        let id = member.id.clone();
        self.closes.add(Close { id, at: now, is_fin, route, is_probed: false, witnesses: Vec::new() });
    }

    /// Returns the evidence that the process of the member `id` has exited. Call this after a refused
    /// connection. Returns `None` unless the member has recently closed a connection with a FIN.
    pub fn exit_of(&self, id: &NodeId, view: &View, now: Instant) -> Option<Exit> {
        let close = self.recent_close(id, now).filter(|close| close.is_fin)?;

        let Closes(closes) = &self.closes;
        let other_closes = closes.iter().filter(|other| other.id != *id);
        let absent = other_closes.filter(|other| self.is_absent(&other.id, view, now)).count();
        Some(Exit { witnesses: close.witnesses.clone(), absent })
    }

    /// Returns `true` if the member `id` is still listed as alive, but has recently closed a connection with a
    /// FIN. Such a member cannot confirm the exit of another member.
    fn is_absent(&self, id: &NodeId, view: &View, now: Instant) -> bool {
        let has_sent_fin = self.recent_close(id, now).is_some_and(|close| close.is_fin);
        has_sent_fin
            && view
                .get(id.name())
                .is_some_and(|member| member.id == *id && member.state == MemberState::Alive)
    }

    /// Returns the close of the member `id`, if it still counts as evidence.
    pub(super) fn recent_close(&self, id: &NodeId, now: Instant) -> Option<&Close> {
        let lifetime = CLOSE_LIFETIME * self.config.probe_interval;
        let Closes(closes) = &self.closes;
        closes.iter().find(|close| close.id == *id && now <= close.at + lifetime)
    }
}
