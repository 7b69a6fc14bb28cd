//! Pings requested by the application. These pings never cause a suspicion.

use std::net::SocketAddr;
use std::time::Instant;

use rand::Rng;
use smallvec::SmallVec;

use super::{Action, Actions, Detector, Expected, MAX_PENDING_PINGS, PingFailure, TooManyPings};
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

        let pending = ApplicationPing { to, sent: now };
        let seq = self.register_ping(Expected::ApplicationPing(pending), rng);
        self.application_pings.set(seq, now + self.config.probe_timeout);

        let ping = Ping { seq, target, from: view.local().id.clone() };
        let send = Action::Send {
            to,
            run: NodeId::ANY_RUN,
            messages: SmallVec::from([Message::Ping(ping)]),
            // The receiver may not be a member, so do not piggyback membership updates.
            piggyback: Piggyback::No,
            report: Some(seq),
        };
        Ok((seq, send))
    }

    pub(super) fn end_application_ping(&mut self, seq: u32) {
        self.expected.remove(&seq);
        self.application_pings.cancel(&seq);
    }

    /// Reports the application's pings that have timed out.
    pub(super) fn application_pings_on_time(&mut self, now: Instant, actions: &mut Actions) {
        while let Some(seq) = self.application_pings.pop_due(now) {
            self.expected.remove(&seq);
            actions.push(Action::Unanswered { seq, why: PingFailure::InTime });
        }
    }
}
