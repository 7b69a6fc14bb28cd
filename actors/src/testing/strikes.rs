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
        let mut pairs = Vec::new();
        let mut add_actor = |actor: &'static str, messages: &[&'static str], other_input: &[&'static str]| {
            for &kind in messages.iter().chain(other_input) {
                pairs.push((actor, kind));
            }
        };

        add_actor(STATE, ToState::KINDS, &["tick"]);
        add_actor(QUEUE, ToQueue::KINDS, &["tick"]);
        add_actor(DETECTOR, ToDetector::KINDS, &["tick"]);
        add_actor(TRANSPORT, ToTransport::KINDS, &["datagram", "stream", "outbox"]);
        add_actor(DELEGATES, ToDelegates::KINDS, &[]);
        add_actor(REPLICATOR, ToReplicator::KINDS, &["tick"]);
        add_actor(LINK, ToLink::KINDS, &[]);
        pairs
    }
}
