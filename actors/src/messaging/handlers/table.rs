//! The table of message handlers. The node's thread changes the table, and any thread that reads from a link
//! delivers messages through it.

use std::sync::{Arc, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::task::Waker;
use std::thread::ThreadId;

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::{SortedMap, ignore_poison};
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::tagged_kind::untag;

use super::IncomingMessage;
use super::context::MessageContext;
use super::excess::ExcessBytes;
use super::owner::HandlerOwner;
use super::queue::{HandlerItem, HandlerQueue, MessageQueue};
use super::route::{Route, check_same_type, pause_if, refused, unserved};
use crate::context::actor_messages::Backlog;
use crate::messaging::send_queues::types::LoggedMismatches;
use crate::metrics::DropReason;
use crate::public_types::UserBytes;
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::intake::Accepted;
use crate::runtime::main_user::MainUser;
use crate::runtime::{Core, thread};
use crate::supervisor::catch;

/// The handlers of a node's typed and untyped messages.
#[derive(Default)]
pub(crate) struct HandlerTable {
    routes: RwLock<Routes>,
    /// The type mismatches that have already been logged. A mismatch occurs when a peer's message type is
    /// incompatible with the local handler's type.
    pub(super) mismatches: LoggedMismatches,
    /// Tracks the total number of bytes that the handler queues hold beyond their normal size limits.
    excess: OnceLock<Arc<ExcessBytes>>,
}

#[derive(Default)]
pub(super) struct Routes {
    /// The handlers for typed messages, keyed by message KIND and handler number. Only the local application
    /// can add entries, so a peer cannot make this map grow.
    pub(super) typed: SortedMap<HandlerName<'static>, Arc<Route>>,
    /// The name of each typed handler, keyed by the ID of its subscription.
    names: SortedMap<u64, HandlerName<'static>>,
    bytes: Vec<(u64, Arc<HandlerQueue<UserBytes>>)>,
    /// The total number of typed handlers that have been added since the node started.
    registrations: u64,
}

impl Routes {
    /// Adds a handler, and returns the previous handler with the same name.
    pub(super) fn insert(&mut self, route: Route) -> Option<Arc<Route>> {
        self.registrations += 1;
        self.names.insert(route.number, route.name);
        let before = self.typed.insert(route.name, Arc::new(route))?;
        self.names.remove(&before.number);
        Some(before)
    }

    fn remove(&mut self, name: HandlerName<'static>) -> Option<Arc<Route>> {
        let route = self.typed.remove(&name)?;
        self.names.remove(&route.number);
        Some(route)
    }

    fn find<'a>(&'a self, name: HandlerName<'a>) -> Option<&'a Arc<Route>> {
        let typed: &SortedMap<HandlerName<'a>, _> = &self.typed;
        typed.get(&name)
    }

    /// Returns the queues of all handlers that are registered under `name`.
    fn queues<'a>(&'a self, name: HandlerName<'a>) -> impl Iterator<Item = &'a dyn MessageQueue> {
        let bytes = if name.kind.is_empty() { &self.bytes[..] } else { &[] };
        let typed = self.find(name).and_then(|route| route.queue.as_deref());
        bytes.iter().map(|(_, queue)| &**queue as &dyn MessageQueue).chain(typed)
    }

    /// Queues an untyped message for every running handler of untyped messages.
    fn deliver_bytes(&self, core: &Core, arrived: &mut IncomingMessage<'_>) -> Receipt {
        // Requests must be typed.
        if arrived.answer.is_some() {
            return unserved(core, arrived);
        }
        let (mut receipt, bytes) = (Receipt::Busy, arrived.bytes.to_bytes());
        for (_, queue) in self.bytes.iter().filter(|(_, queue)| queue.is_open()) {
            let len = bytes.len();
            if !queue.has_room(len, arrived.paused.is_some()) {
                queue.report_full();
                continue;
            }
            let Some(Accepted { arrival, nested }) = queue.accept(arrived.from, false) else { continue };

            let msg =
                UserBytes { from: arrived.from.clone(), bytes: bytes.clone(), reliable: arrived.reliable };
            let context = MessageContext::new(core, arrived, HandlerSpan::NONE, nested);
            match queue.push(HandlerItem { msg, arrival, context }) {
                Ok(is_full) => {
                    pause_if(is_full, arrived.paused, HandlerName::of(""));
                    receipt = Receipt::Taken;
                }
                Err(_) => core.counters.drop(DropReason::HandlerGone),
            }
        }
        receipt
    }
}

/// The result of a lookup in the table, which serves a series of messages for the same name.
pub(crate) struct FoundHandler<'a> {
    routes: &'a Routes,
    mismatches: &'a LoggedMismatches,
    route: Option<&'a Route>,
    thread: Option<&'a (ThreadId, ArbiterHandle)>,
}

impl FoundHandler<'_> {
    /// Queues a message for the handler. Returns `None` if no running handler is registered.
    pub(crate) fn deliver(&self, core: &Core, arrived: &mut IncomingMessage<'_>) -> Option<Receipt> {
        let routes = self.routes;
        let Some(route) = self.route.filter(|route| route.is_open()) else {
            let is_untyped = arrived.name.kind.is_empty();
            let is_served = is_untyped && routes.bytes.iter().any(|(_, queue)| queue.is_open());
            return is_served.then(|| routes.deliver_bytes(core, arrived));
        };

        let message = (arrived.from, arrived.name);
        let is_request = arrived.answer.is_some();
        let fits = arrived.types.is_none_or(|types| {
            types.fit(core, self.mismatches, routes.registrations, message, &route.of, is_request)
        });
        if !fits {
            core.counters.drop(DropReason::Undecodable);
            return Some(refused(arrived.answer.take(), Receipt::Undecodable));
        }
        Some((route.deliver)(route, core, arrived))
    }

    /// Queues a message that directly follows an accepted message of the same type. Both must be requests, or neither.
    #[inline]
    pub(crate) fn deliver_next(&self, core: &Core, arrived: &mut IncomingMessage<'_>) -> Option<Receipt> {
        match self.route {
            Some(route) => Some((route.deliver)(route, core, arrived)),
            None => self.deliver(core, arrived),
        }
    }

    /// Returns the number of queued messages if the handler runs on the calling thread, and that is not the node's.
    pub(crate) fn backlog_on_this_thread(&self) -> usize {
        let is_here = self.thread.is_some_and(|(id, _)| *id == thread::id());
        let queue = self.route.and_then(|route| route.queue.as_ref()).filter(|_| is_here);
        queue.map_or(0, |queue| queue.len())
    }

    /// Records in `user` that the handler's thread gets a message of `len` bytes.
    #[inline(always)]
    pub(crate) fn note_use(&self, user: &mut MainUser, len: usize) {
        if self.route.is_some_and(Route::is_behind) {
            user.note_backlog();
        } else {
            user.note(self.thread.map(|(id, _)| *id), len, || Some(self.thread?.1.clone()));
        }
    }
}

impl HandlerTable {
    pub(super) fn read(&self) -> RwLockReadGuard<'_, Routes> {
        ignore_poison(self.routes.read())
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Routes> {
        ignore_poison(self.routes.write())
    }

    pub(super) fn excess(&self, core: &Core) -> Arc<ExcessBytes> {
        self.excess.get_or_init(|| Arc::new(ExcessBytes::new(core.config.total_queue_bytes))).clone()
    }

    /// Adds a handler's route to the table. Returns false on a conflict, which occurs if a running handler
    /// has the same name but a different message type.
    pub(super) fn add(&self, core: &Core, route: Route) -> bool {
        let first = self.open_route(route.name);
        if !check_same_type(core, first.as_ref().map(|first| &first.of), &route.of) {
            return false;
        }
        let kind = route.name.kind;

        // Close the previous queue under the lock, so that its pump knows of it before the new queue gets a message.
        let mut routes = self.write();
        let before = routes.insert(route);
        let closed = before.as_ref().and_then(|before| before.queue.as_ref()).inspect(|queue| queue.close());
        drop(routes);

        if closed.is_some() {
            // A panic in the application's log subscriber must not lose the new handler.
            let _ = catch(|| {
                tracing::info!(
                    node = %core.logs.node(),
                    kind,
                    "replacing the handler for this KIND; the previous handler still receives its queued \
                        messages"
                );
            });
        }
        true
    }

    /// Adds a handler of untyped messages, and removes those that have stopped.
    pub(super) fn add_bytes(&self, number: u64, queue: Arc<HandlerQueue<UserBytes>>) {
        let mut routes = self.write();
        routes.bytes.retain(|(_, queue)| queue.is_open());
        routes.bytes.push((number, queue));
    }

    /// Looks up the named handler, and calls `deliver` with it.
    ///
    /// The table stays locked during that call, so that a handler that is being replaced still receives the messages.
    #[inline]
    pub(crate) fn with_handler<R>(
        &self,
        name: HandlerName<'_>,
        deliver: impl FnOnce(&FoundHandler<'_>) -> R,
    ) -> R {
        let routes = self.read();
        let route = routes.find(name).map(Arc::as_ref);
        let thread = route.and_then(Route::thread);
        deliver(&FoundHandler { routes: &routes, mismatches: &self.mismatches, route, thread })
    }

    /// Removes the named handler if it has stopped.
    pub(crate) fn remove_if_stopped(&self, name: HandlerName<'_>) {
        let mut routes = self.write();
        let stopped = routes.find(name).filter(|route| !route.is_open()).map(|route| route.name);
        let stopped = stopped.and_then(|name| routes.remove(name));
        drop(routes);
        if let Some(queue) = stopped.as_ref().and_then(|route| route.queue.as_ref()) {
            queue.close();
        }
    }

    /// Returns the route to the named handler, if its actor is running.
    pub(crate) fn open_route(&self, name: HandlerName<'_>) -> Option<Arc<Route>> {
        self.read().find(name).filter(|route| route.is_open()).cloned()
    }

    /// Returns whether every handler registered under `name` has a queue that is at most half full. If this
    /// returns false, `waker` is woken when a queue may have drained to half its capacity.
    pub(crate) fn is_half_free(&self, name: HandlerName<'static>, waker: &Waker) -> bool {
        let routes = self.read();
        let gate = routes.find(name).and_then(|route| route.gate());
        gate.is_none_or(|gate| gate.poll_open(waker))
            && routes.queues(name).all(|queue| queue.is_half_free(waker))
    }

    /// Returns a number that changes while the handlers for `name` that pause their senders make progress.
    pub(super) fn progress(&self, name: HandlerName<'static>, waker: &Waker) -> u64 {
        self.read().queues(name).filter(|queue| !queue.is_half_free(waker)).map(MessageQueue::progress).sum()
    }

    /// Returns whether `more` additional messages of this `kind` can be delivered without waiting. Every
    /// handler for `kind` must have enough queue capacity. Handlers that are marked as too slow are ignored.
    ///
    /// If this returns false, `waker` is woken when capacity may be available.
    pub(crate) fn takes(&self, kind: &str, more: usize, waker: &Waker) -> bool {
        self.read().queues(HandlerName::of(untag(kind))).all(|queue| queue.takes(more, waker))
    }

    /// Marks each handler for `kind` as too slow if its queue has no capacity for `more` additional messages.
    /// Tasks that deliver messages do not wait for a marked handler. The mark is cleared once the handler has
    /// processed half a queue's worth of messages.
    pub(crate) fn stop_waiting(&self, kind: &str, more: usize) {
        let routes = self.read();
        let full =
            routes.queues(HandlerName::of(untag(kind))).filter(|queue| !queue.takes(more, Waker::noop()));
        full.for_each(MessageQueue::stop_waiting);
    }

    /// Removes the handler whose subscription ID is `number`. The library's handlers never get their backlog.
    pub(super) fn remove(&self, number: u64, backlog: Backlog) {
        let mut routes = self.write();
        let name = routes.names.get(&number).copied();
        let typed = name.and_then(|name| routes.remove(name));
        let bytes = routes.bytes.iter().position(|(n, _)| *n == number).map(|at| routes.bytes.remove(at));
        drop(routes);

        let typed = typed.as_ref().and_then(|route| route.queue.as_deref());
        let Some(queue) = typed.or(bytes.as_ref().map(|(_, queue)| &**queue as &dyn MessageQueue)) else {
            return;
        };
        if backlog == Backlog::Deliver && queue.owner() == HandlerOwner::Application {
            queue.close();
        } else {
            queue.cancel();
        }
    }

    /// Removes all handlers. Messages that are already queued are still delivered.
    pub(super) fn close(&self) {
        let routes = std::mem::take(&mut *self.write());
        routes.typed.values().filter_map(|route| route.queue.as_ref()).for_each(|queue| queue.close());
        routes.bytes.iter().for_each(|(_, queue)| queue.close());
    }
}
