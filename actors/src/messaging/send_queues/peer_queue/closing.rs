//! The end of a link, which takes up to three steps:
//!
//! 1. [`Link::mark_gone`] records that the peer is gone, and notifies the link's PeerLink actor.
//! 2. If the peer has left the cluster, [`Link::close_after_leave`] makes the actor wait for the last acknowledgements.
//! 3. [`Link::end`] fails the remaining messages.

use std::time::Instant;

use memberlist_protocol::link::{Carrier, DeliveryOutcome};

use super::{Link, fail_requests};
use crate::messaging::send_queues::ToLink;
use crate::public_types::{Cause, NotSent};
use crate::runtime::{Core, now};

impl Link {
    /// Records that the peer is gone, and notifies the PeerLink actor. `cause` is the reason why the peer is
    /// gone. It is stored in the link so that it survives a restart of the actor.
    pub(crate) fn mark_gone(&self, cause: Cause) {
        self.lock().gone.get_or_insert(cause);
        let _ = self.inbox.push_unbounded(ToLink::Gone);
    }

    /// Returns the reason why the peer is gone, or `None` if it is not gone. The PeerLink actor ends the link
    /// to a peer that is gone.
    pub(crate) fn gone(&self) -> Option<Cause> {
        self.lock().gone
    }

    /// Stops sending to a peer that has left. Returns the time until which the link must wait for acknowledgements,
    /// or `None` if the link can end now.
    ///
    /// The peer still acknowledges or refuses the messages that crossed its leave message. Their outcomes would be
    /// unknown without this wait.
    pub(crate) fn close_after_leave(&self, core: &Core) -> Option<Instant> {
        let may_still_acknowledge = self.gone() == Some(Cause::PeerLeft) && core.config.wire.has_links();
        let is_member_again = || core.live_member(&self.peer).is_some();
        if !may_still_acknowledge || is_member_again() {
            return None;
        }

        let mut state = self.lock();
        // The first call starts the wait. While `closing_until` is set, the link neither accepts nor writes messages.
        let deadline = *state.closing_until.get_or_insert_with(|| now() + core.config.probe_timeout);
        if now() >= deadline {
            return None;
        }

        let expects_acknowledgement = Carrier::ALL
            .into_iter()
            .any(|carrier| state.connections[carrier as usize].is_up && !state.queue.is_settled(carrier));
        expects_acknowledgement.then_some(deadline)
    }

    /// Ends the link and fails all its messages, because the peer is gone or the node is stopping.
    pub(crate) fn end(&self, core: &Core, cause: Cause) {
        let (requests, wakers) = self.update(core, |state, ended| {
            state.ended.get_or_insert(cause);
            state.queue.end(|lane, outbound, outcome| {
                let reason = match outcome {
                    DeliveryOutcome::Unsent => NotSent::Never(cause),
                    _ => NotSent::Unknown(cause),
                };
                ended.push(outbound.end(lane, Err(reason)));
            });

            let held = state.take_held(|_| true, |_, _| true);
            ended.extend(held.map(|(lane, outbound)| outbound.never_sent(lane, cause)));

            let wakers = state.connections.each_mut().map(|connection| connection.waker.take());
            let requests = std::mem::take(&mut state.requests);
            (requests, wakers)
        });

        fail_requests(requests, cause);
        for waker in wakers.into_iter().flatten() {
            waker.wake();
        }
    }
}
