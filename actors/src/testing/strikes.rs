//! Lists the places at which a test can inject a panic.

use crate::context::actor_messages::{ToDelegates, ToDetector, ToQueue, ToReplicator, ToState, ToTransport};
use crate::messaging::send_queues::ToLink;
use crate::metrics::actor_names::{DELEGATES, DETECTOR, LINK, QUEUE, REPLICATOR, STATE, TRANSPORT};
use crate::runtime::inbox::Named;
use crate::test_hooks::fail_points::testing::{Pair, Strikes};

impl Strikes {
    /// Returns an `(actor, kind)` pair for each kind of message that each internal actor handles.
    ///
    /// The message kinds cover inbox messages and timer ticks. They also cover the input that the `Transport`
    /// actor receives from sockets and from the application.
    pub fn pairs() -> Vec<Pair> {
        let actors: [(&str, &[&str], &[&str]); 7] = [
            (STATE, ToState::KINDS, &["tick"]),
            (QUEUE, ToQueue::KINDS, &["tick"]),
            (DETECTOR, ToDetector::KINDS, &["tick"]),
            (TRANSPORT, ToTransport::KINDS, &["datagram", "stream", "outbox"]),
            (DELEGATES, ToDelegates::KINDS, &[]),
            (REPLICATOR, ToReplicator::KINDS, &["tick"]),
            (LINK, ToLink::KINDS, &[]),
        ];

        let mut pairs = Vec::new();
        for (actor, messages, other_input) in actors {
            pairs.extend(messages.iter().chain(other_input).map(|kind| (actor, *kind)));
        }
        pairs
    }
}
