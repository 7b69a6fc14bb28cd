//! The report that tells the sender of a gossiped broadcast whether it has spread.

use std::sync::Arc;
use std::time::Instant;

use memberlist_protocol::gossip::Ticket;
use memberlist_protocol::gossip::queue::BroadcastOutcome;

use crate::metrics::Counters;
use crate::public_types::{Cause, NotSent};
use crate::runtime::{ResponseSender, now};

/// A user broadcast that is queued for gossip, with its queue time and the response channel for its outcome.
pub(crate) struct QueuedBroadcast {
    /// The time at which the broadcast was queued.
    pub(crate) at: Instant,
    /// Tells the caller whether the broadcast has spread.
    pub(crate) responder: ResponseSender<Result<(), NotSent>>,
    /// A reference that is held while the broadcast is queued. A leaving node uses the reference count to
    /// wait until all of its own broadcasts have been sent.
    pub(crate) _unsent_token: Arc<()>,
}

impl QueuedBroadcast {
    /// Reports a broadcast's outcome to the local caller that created it. `queued` is `None` if the broadcast
    /// originated on another node, and therefore has no such caller.
    pub(crate) fn ended(queued: Option<Self>, outcome: BroadcastOutcome) {
        let Some(queued) = queued else { return };
        let result = match outcome {
            BroadcastOutcome::Sent => Ok(()),
            BroadcastOutcome::Replaced => Err(NotSent::Never(Cause::Invalidated)),
            BroadcastOutcome::Pruned => Err(NotSent::Unknown(Cause::Busy)),
        };
        let _ = queued.responder.send(result);
    }

    /// Handles a message that has left the gossip queue, whatever the `outcome`. If the message has reached its
    /// retransmit limit, records how long that took. A user broadcast also reports its outcome to its caller.
    pub(crate) fn sent(counters: &Counters, ticket: Ticket<Self>, outcome: BroadcastOutcome) {
        if outcome == BroadcastOutcome::Sent {
            let time_since = |queued_at| now().saturating_duration_since(queued_at);
            match &ticket {
                // *News* are membership updates.
                Ticket::News(queued_at) => counters.spread_news.observe(time_since(*queued_at)),
                Ticket::User(Some(queued)) => counters.spread_user.observe(time_since(queued.at)),
                // This node only forwarded the broadcast.
                Ticket::User(None) => {}
            }
        }

        if let Ticket::User(queued) = ticket {
            Self::ended(queued, outcome);
        }
    }
}
