//! The detached subscriptions to a node's events, by subscriber.
//!
//! An actor that subscribes in `started` does so again after each restart, with the same mailbox. Nothing could cancel
//! its earlier detached subscription, so it would get every event twice. The later subscription therefore replaces it.

use std::any::TypeId;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Mutex;

use actix::{Message, Recipient};
use memberlist_protocol::internal::{SortedMap, lock};

/// An actor as the receiver of one type of event.
pub(crate) struct Subscriber {
    id: u64,
    is_running: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Subscriber {
    pub(crate) fn of<M: Message<Result: Send> + Send + 'static>(actor: &Recipient<M>) -> Self {
        // actix hashes a `Recipient` by the address of its mailbox, which the weak reference keeps from being reused.
        let id = BuildHasherDefault::<DefaultHasher>::new().hash_one((actor, TypeId::of::<M>()));
        let actor = actor.downgrade();
        Self { id, is_running: Box::new(move || actor.upgrade().is_some_and(|actor| actor.connected())) }
    }
}

#[derive(Default)]
pub(crate) struct DetachedSubscriptions(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// Each subscriber with the number of its subscription.
    by_id: SortedMap<u64, (Subscriber, u64)>,
    /// The size at which stopped subscribers are removed. It doubles, so that the cost of an insertion stays constant.
    sweep_at: usize,
}

impl DetachedSubscriptions {
    /// Records a subscription, and returns the number of the one that it replaces.
    pub(crate) fn insert(&self, subscriber: Subscriber, number: u64) -> Option<u64> {
        let mut table = lock(&self.0);
        if table.by_id.len() >= table.sweep_at {
            table.by_id.retain(|_, (subscriber, _)| (subscriber.is_running)());
            table.sweep_at = 2 * table.by_id.len();
        }

        let (_, replaced) = table.by_id.insert(subscriber.id, (subscriber, number))?;
        Some(replaced)
    }
}

#[cfg(test)]
mod tests {
    use actix::{Actor, AsyncContext, Context, Handler};

    use super::*;
    use crate::public_types::NodeEvent;

    struct Listener;

    impl Actor for Listener {
        type Context = Context<Self>;
    }

    impl Handler<NodeEvent> for Listener {
        type Result = ();

        fn handle(&mut self, _: NodeEvent, _: &mut Context<Self>) {}
    }

    #[test]
    fn stopped_subscribers_are_forgotten_and_running_ones_are_kept() {
        let detached = DetachedSubscriptions::default();
        let running = Context::<Listener>::new();
        let recipient = running.address().recipient::<NodeEvent>();
        assert_eq!(detached.insert(Subscriber::of(&recipient), 0), None);

        for number in 1..1000 {
            let stopped = Context::<Listener>::new().address().recipient::<NodeEvent>();
            assert_eq!(detached.insert(Subscriber::of(&stopped), number), None);
        }
        assert!(lock(&detached.0).by_id.len() <= 2);
        assert_eq!(detached.insert(Subscriber::of(&recipient), 1000), Some(0));
    }
}
