//! The handshake of a link's connection. This node sends a hello, and the peer responds with a welcome. The
//! welcome reports which messages the peer has received and which size limits the peer has.

use std::net::SocketAddr;
use std::time::Instant;

use memberlist_protocol::link::{Carrier, Hello, InvalidAck, Lane, Limits, Welcome};

use super::{Link, LinkState, end_message};
use crate::messaging::send_queues::ToLink;
use crate::messaging::send_queues::message::{EndedMessages, OutboundMessage};
use crate::public_types::{Cause, LinkEvent};
use crate::runtime::Core;

impl Link {
    /// Builds the hello, the handshake message that opens the next connection. It states which messages this
    /// node has sent and which responses it has received. Each call assigns a new connection number.
    pub(crate) fn next_hello(&self, carrier: Carrier, core: &Core) -> Hello {
        let from = core.view.borrow().local().id.clone();
        let mut state = self.lock();
        state.last_connection += 1;

        Hello {
            from,
            to: self.peer.clone(),
            link: self.number,
            carrier,
            connection: state.last_connection,
            welcomed: state.connections[carrier as usize].last_accepted,
            lanes: state.queue.sent(carrier),
            answers: state.next_response,
            longest_answer: Limits::of(&core.config).message,
        }
    }

    /// Processes the peer's handshake response, `welcome`. Marks the connection as established, and requeues the
    /// messages that the peer has not received.
    pub(crate) fn apply_welcome(
        &self,
        core: &Core,
        hello: &Hello,
        welcome: &Welcome,
        remote: SocketAddr,
        now: Instant,
    ) -> Result<(), InvalidAck> {
        let carrier = hello.carrier;
        self.update(core, |state, ended| {
            // The welcome acts as an acknowledgement, so it can end messages from earlier connections.
            let LinkState { queue, requests, .. } = state;
            queue.welcomed(carrier, &welcome.lanes, |outbound, id, outcome| {
                end_message(ended, requests, outbound, id, outcome);
            })?;

            if carrier == Carrier::Main {
                // A pause applies only to the main connection on which it has arrived.
                state.resume_all();
                state.status.active_since = Some(now);
                state.status.remote = Some(remote);
            }
            state.apply_limits(welcome.limits, ended);

            // A connection that has no messages left to retransmit is treated as making progress.
            let has_progressed = !ended.is_empty() || !state.must_retransmit(carrier);
            let connection = &mut state.connections[carrier as usize];
            connection.last_accepted = hello.connection;
            connection.is_up = true;
            connection.has_progressed |= has_progressed;
            Ok::<_, InvalidAck>(())
        })?;

        let _ = self.inbox.push_unbounded(ToLink::Up(carrier));
        if carrier == Carrier::Main {
            core.link_event(&LinkEvent::Up { peer: self.peer.clone(), remote });
        }
        Ok(())
    }
}

impl LinkState {
    /// Returns whether any message that was sent over the connection is unacknowledged.
    fn must_retransmit(&self, carrier: Carrier) -> bool {
        self.queue.sent(carrier).iter().any(|unacknowledged| unacknowledged.first != unacknowledged.next)
    }

    /// Applies the peer's size limits to unsent messages. A message that is too large for the main connection
    /// moves to the bulk connection. A message that is too large for the bulk connection fails.
    fn apply_limits(&mut self, limits: Limits, ended: &mut EndedMessages) {
        let previous_limits = self.limits.replace(limits);
        if previous_limits == Some(limits) {
            return;
        }

        let is_too_large =
            |lane, outbound: &OutboundMessage| select_lane(lane, outbound.bytes.len(), limits).is_err();
        let too_large = self.take_unsent(|_| true, is_too_large);
        ended.extend(too_large.map(|(lane, outbound)| outbound.never_sent(lane, Cause::TooLarge)));

        // A move changes which later messages must wait.
        if self.queue.unsent().any(|outbound| outbound.bytes.len() > limits.over(Carrier::Main)) {
            self.hold_unsent();
        }
        self.lines.move_to_bulk(limits.over(Carrier::Main));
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
    let max_size = limits.over(Carrier::Bulk).max(max_in_lane);
    if len <= max_size { Ok(Lane::Bulk) } else { Err(max_size) }
}
