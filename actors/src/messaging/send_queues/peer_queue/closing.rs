//! The end of a link.

use std::task::Waker;
use std::time::Instant;

use memberlist_protocol::link::{Carrier, DeliveryOutcome};

use super::{Link, fail_requests};
use crate::messaging::send_queues::ToLink;
use crate::public_types::{Cause, NotSent};
use crate::runtime::{Core, now};

impl Link {
    /// Records that the peer is gone, and notifies the PeerLink actor. `cause` is the reason why the peer is
    /// gone. It is stored in the link so that it survives a restart of the actor.
    pub(crate) fn leave(&self, cause: Cause) {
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
        if self.gone() != Some(Cause::PeerLeft)
            || !core.config.wire.has_links()
            || core.present(&self.peer).is_some()
        {
            return None;
        }

        let mut state = self.lock();
        let until = *state.closing_until.get_or_insert_with(|| now() + core.config.probe_timeout);
        let is_awaited =
            |carrier: Carrier| state.connections[carrier as usize].up && !state.out.is_settled(carrier);
        (now() < until && Carrier::ALL.into_iter().any(is_awaited)).then_some(until)
    }

    /// Ends the link and fails all its messages, because the peer is gone or the node is stopping.
    pub(crate) fn end(&self, core: &Core, cause: Cause) {
        let (requests, wakers) = self.update(core, |state, ended| {
            state.ended.get_or_insert(cause);
            state.out.end(|lane, outbound, settled| {
                let outcome = match settled {
                    DeliveryOutcome::Unsent => NotSent::Never(cause),
                    _ => NotSent::Unknown(cause),
                };
                ended.push(outbound.ended(lane, Err(outcome)));
            });
            let wakers = state.connections.each_mut().map(|connection| connection.waker.take());
            (std::mem::take(&mut state.requests), wakers)
        });
        fail_requests(requests, cause);
        wakers.into_iter().flatten().for_each(Waker::wake);
    }
}
