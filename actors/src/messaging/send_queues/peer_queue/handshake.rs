//! The handshake of a link's connection. This node sends a hello, and the peer replies with a welcome. The
//! welcome reports which messages the peer has received and which size limits the peer has.

use std::net::SocketAddr;
use std::time::Instant;

use memberlist_protocol::link::{Carrier, Hello, InvalidAck, Lane, Limits, SendBufferFull, Welcome};

use super::{Link, LinkState, end_message};
use crate::messaging::send_queues::ToLink;
use crate::messaging::send_queues::message::{EndedMessages, OutboundMessage};
use crate::public_types::{Cause, LinkEvent, NotSent};
use crate::runtime::Core;

impl Link {
    /// Builds the hello, the handshake message that opens the next connection. It states which messages this
    /// node has sent and which responses it has received.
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

    /// Processes the peer's handshake reply, `welcome`. Marks the connection as established, and requeues the
    /// messages that the peer has not received.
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
            // A connection that has no messages left to retransmit is treated as making progress.
            connection.progress |=
                !ended.is_empty() || state.out.sent(carrier).iter().all(|sent| sent.first == sent.next);
            Ok::<_, InvalidAck>(bulk)
        })?;
        let _ = self.inbox.push_unbounded(ToLink::Up(carrier));
        if bulk {
            let _ = self.inbox.push_unbounded(ToLink::Wanted(Carrier::Bulk));
        }
        if carrier == Carrier::Main {
            core.link_event(&LinkEvent::Up { peer: self.peer.clone(), remote });
        }
        Ok(())
    }
}

impl LinkState {
    /// Applies the peer's size limits to unsent messages. A message that is too large for the main connection
    /// moves to the bulk connection. A message that is too large for the bulk connection fails. Returns
    /// whether any message was moved.
    fn apply_limits(&mut self, limits: Limits, ended: &mut EndedMessages) -> bool {
        if self.limits.replace(limits) == Some(limits) {
            return false;
        }
        let mut others = Vec::new();
        let goes =
            |lane, outbound: &OutboundMessage| select_lane(lane, outbound.bytes.len(), limits) == Ok(lane);
        self.out.take_back(
            |lane, outbound| !goes(lane, outbound),
            |lane, outbound| others.push((lane, outbound)),
        );
        let mut bulk = false;
        for (lane, outbound) in others {
            let len = outbound.bytes.len();
            let refused = match select_lane(lane, len, limits) {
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

/// Selects the priority class for a message of `len` bytes:
///
/// - If the message is within the size limit of `lane`, returns `lane`.
/// - Otherwise, if it is within the size limit of the bulk class, returns the bulk class.
/// - If it exceeds both limits, returns the maximum size as the error.
pub(super) fn select_lane(lane: Lane, len: usize, limits: Limits) -> Result<Lane, usize> {
    let max_in_lane = limits.over(lane.carrier());
    if len <= max_in_lane {
        return Ok(lane);
    }
    let max = limits.over(Carrier::Bulk).max(max_in_lane);
    if len <= max { Ok(Lane::Bulk) } else { Err(max) }
}
