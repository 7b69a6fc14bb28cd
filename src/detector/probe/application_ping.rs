//! Pings requested by the application. These pings never cause a suspicion.

use std::net::SocketAddr;
use std::time::Instant;

use rand::Rng;
use smallvec::smallvec;

use super::{Action, Actions, Detector, ExpectedAnswer, MAX_PENDING_PINGS, PingFailure, TooManyPings};
use crate::gossip::Piggyback;
use crate::membership::{NodeId, View};
use crate::wire::message::{Message, Ping};

#[derive(Clone, Copy, Debug)]
pub(super) struct ApplicationPing {
    pub(super) to: SocketAddr,
    pub(super) sent: Instant,
}

impl Detector {
    /// Starts a ping that the application requested. The address `to` need not belong to a member. `target`
    /// either names the node that should respond or allows any node to respond.
    ///
    /// Returns the sequence number and the action that sends the ping. The result is reported later as
    /// [`Action::Answered`] or [`Action::Unanswered`] with that sequence number. A failure neither causes a
    /// suspicion nor affects local health.
    ///
    /// # Errors
    /// Returns [`TooManyPings`] if [`MAX_PENDING_PINGS`] pings are already in flight.
    pub fn ask(
        &mut self,
        target: NodeId,
        to: SocketAddr,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Result<(u32, Action), TooManyPings> {
        if self.application_pings.len() >= MAX_PENDING_PINGS {
            return Err(TooManyPings);
        }
        let ping = ApplicationPing { to, sent: now };
        let seq = self.sequence(ExpectedAnswer::ApplicationPing(ping), rng);
        self.application_pings.set(seq, now + self.config.probe_timeout);
        let local = view.local();
        let messages = smallvec![Message::Ping(Ping { seq, target, from: local.id.clone() })];
        // The receiver may not be a member, so do not piggyback membership updates.
        let (run, piggyback) = (NodeId::ANY_RUN, Piggyback::No);
        Ok((seq, Action::Send { to, run, messages, piggyback, report: Some(seq) }))
    }

    pub(super) fn end_application_ping(&mut self, seq: u32) {
        self.expected.remove(&seq);
        self.application_pings.cancel(&seq);
    }

    pub(super) fn application_pings_on_time(&mut self, now: Instant, actions: &mut Actions) {
        while let Some(seq) = self.application_pings.pop_due(now) {
            self.expected.remove(&seq);
            actions.push(Action::Unanswered { seq, why: PingFailure::InTime });
        }
    }
}
