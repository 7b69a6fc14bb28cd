//! The handshake of a link's connection: the hello that opens it, and the welcome of the peer,
//! which says what has arrived and how long messages may be.

use std::net::SocketAddr;
use std::time::Instant;

use memberlist_protocol::link::{Carrier, Hello, InvalidAck, Lane, Limits, SendBufferFull, Welcome};

use super::{Link, LinkState, end_message};
use crate::public_types::{Cause, LinkEvent, NotSent};
use crate::runtime::Core;
use crate::send_queues::link::ToLink;
use crate::send_queues::link::message::{EndedMessages, OutboundMessage};

impl Link {
    /// The first message of the next connection, which says what was sent and what has arrived.
    pub(crate) fn hello(&self, carrier: Carrier, core: &Core) -> Hello {
        let from = core.view.borrow().local().id.clone();
        let mut state = self.lock();
        state.connection += 1;
        Hello {
            from,
            to: self.peer.clone(),
            link: self.number,
            carrier,
            connection: state.connection,
            welcomed: state.connections[carrier as usize].welcomed,
            lanes: state.out.sent(carrier),
            answers: state.answers,
            longest_answer: Limits::of(&core.config).message,
        }
    }

    /// Applies the peer's welcome: the connection is up, and messages that have not arrived are
    /// sent again.
    pub(crate) fn welcomed(
        &self,
        core: &Core,
        hello: &Hello,
        welcome: &Welcome,
        remote: SocketAddr,
        at: Instant,
    ) -> Result<(), InvalidAck> {
        let carrier = hello.carrier;
        let bulk = self.update(core, |state, ended| {
            let LinkState { out, requests, .. } = state;
            out.welcomed(carrier, &welcome.lanes, |outbound, at, settled| {
                end_message(ended, requests, outbound, at, settled);
            })?;
            if carrier == Carrier::Main {
                state.resume_all();
                state.status.active_since = Some(at);
                state.status.remote = Some(remote);
            }
            let bulk = state.apply_limits(welcome.limits, ended);
            let connection = &mut state.connections[carrier as usize];
            connection.welcomed = hello.connection;
            connection.up = true;
            // With nothing left to retry, the connection counts as one that makes progress.
            connection.progress |=
                !ended.is_empty() || state.out.sent(carrier).iter().all(|sent| sent.first == sent.next);
            Ok::<_, InvalidAck>(bulk)
        })?;
        let _ = self.inbox.insist(ToLink::Up(carrier));
        if bulk {
            let _ = self.inbox.insist(ToLink::Wanted(Carrier::Bulk));
        }
        if carrier == Carrier::Main {
            core.link_event(&LinkEvent::Up { peer: self.peer.clone(), remote });
        }
        Ok(())
    }
}

impl LinkState {
    /// Applies the peer's limits to messages that were never sent: each takes another connection if
    /// it is too long for its own, or fails. Returns whether the bulk connection has more to do.
    fn apply_limits(&mut self, limits: Limits, ended: &mut EndedMessages) -> bool {
        if self.limits.replace(limits) == Some(limits) {
            return false;
        }
        let mut others = Vec::new();
        let goes = |lane, outbound: &OutboundMessage| fitting(lane, outbound.bytes.len(), limits) == Ok(lane);
        self.out.take_back(
            |lane, outbound| !goes(lane, outbound),
            |lane, outbound| others.push((lane, outbound)),
        );
        let mut bulk = false;
        for (lane, outbound) in others {
            let len = outbound.bytes.len();
            let refused = match fitting(lane, len, limits) {
                Ok(lane) => {
                    self.out.push(lane, outbound, len).err().map(|(SendBufferFull, outbound)| outbound)
                }
                Err(_) => Some(outbound),
            };
            bulk |= refused.is_none();
            let failed = refused.map(|outbound| outbound.ended(lane, Err(NotSent::Never(Cause::TooLarge))));
            ended.extend(failed);
        }
        bulk
    }
}

/// The priority class of a message of so many bytes: its own, or bulk. If it fits neither, the
/// length that would.
pub(super) fn fitting(lane: Lane, len: usize, limits: Limits) -> Result<Lane, usize> {
    let max = limits.over(Carrier::Bulk).max(limits.over(lane.carrier()));
    match lane {
        _ if len <= limits.over(lane.carrier()) => Ok(lane),
        _ if len <= max => Ok(Lane::Bulk),
        _ => Err(max),
    }
}
