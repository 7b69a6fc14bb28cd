//! The table of message handlers. The node's thread changes the table, and any thread that reads from a link
//! delivers messages through it.
//!
//! A typed message goes to the one handler that has its name, which consists of a KIND and a handler number. An untyped
//! message has an empty KIND, and goes to every handler of untyped messages.

use std::sync::{Arc, Mutex, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::task::Waker;
use std::thread::ThreadId;

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::{SortedMap, SortedSet, ignore_poison, lock};
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::ServedBy;
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::tagged_kind::untag;

use super::backpressure::PausedHandlers;
use super::incoming::IncomingMessage;
use super::load::LoadLimits;
use super::owner::HandlerOwner;
use super::queue::{HandlerQueue, MessageQueue, QueuedMessage};
use super::route::{Route, check_same_type, pause_sender, refuse, refuse_unserved};
use crate::context::actor_messages::Backlog;
use crate::messaging::affinity::ThreadAffinity;
use crate::messaging::send_queues::types::{Arrival, LoggedMismatches};
use crate::metrics::DropReason;
use crate::public_types::UserBytes;
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::closing_handler::ClosedQueue;
use crate::runtime::intake::Accepted;
use crate::runtime::{Core, LogLine, thread};
use crate::supervisor::catch;

/// The handlers of a node's typed and untyped messages.
#[derive(Default)]
pub(crate) struct HandlerTable {
    routes: RwLock<Routes>,
    /// The type mismatches that have already been logged. A mismatch occurs when a peer's message type is
    /// incompatible with the local handler's type.
    pub(super) mismatches: LoggedMismatches,
    /// The `KIND`s for which an address that ended unused has already been logged.
    unused_kinds: Mutex<SortedSet<&'static str>>,
    load_limits: OnceLock<Arc<LoadLimits>>,
}

#[derive(Default)]
pub(super) struct Routes {
    /// The handlers for typed messages, keyed by message KIND and handler number. Only the local application
    /// can add entries, so a peer cannot make this map grow.
    pub(super) typed: SortedMap<HandlerName<'static>, Arc<Route>>,
    /// The name of each typed handler, keyed by the ID of its subscription.
    names: SortedMap<u64, HandlerName<'static>>,
    untyped: Vec<UntypedHandler>,
    /// The total number of typed handlers that have been added since the node started. A change of this number
    /// invalidates the cached results of type checks.
    registrations: u64,
}

struct UntypedHandler {
    subscription_id: u64,
    queue: Arc<HandlerQueue<UserBytes>>,
}

impl UntypedHandler {
    fn as_message_queue(&self) -> &dyn MessageQueue {
        self.queue.as_ref()
    }
}

impl Routes {
    /// Adds a handler, and returns the previous handler with the same name.
    pub(super) fn insert(&mut self, route: Route) -> Option<Arc<Route>> {
        self.registrations += 1;
        self.names.insert(route.subscription_id, route.name);

        let replaced = self.typed.insert(route.name, Arc::new(route))?;
        self.names.remove(&replaced.subscription_id);
        Some(replaced)
    }

    fn remove(&mut self, name: HandlerName<'static>) -> Option<Arc<Route>> {
        let route = self.typed.remove(&name)?;
        self.names.remove(&route.subscription_id);
        Some(route)
    }

    fn remove_if_stopped(&mut self, name: HandlerName<'_>) -> Option<Arc<Route>> {
        let route = self.find(name)?;
        if route.is_open() {
            return None;
        }
        self.remove(route.name)
    }

    fn remove_typed(&mut self, subscription_id: u64) -> Option<Arc<Route>> {
        let name = *self.names.get(&subscription_id)?;
        self.remove(name)
    }

    fn remove_untyped(&mut self, subscription_id: u64) -> Option<UntypedHandler> {
        let index = self.untyped.iter().position(|handler| handler.subscription_id == subscription_id)?;
        Some(self.untyped.remove(index))
    }

    fn find<'a>(&'a self, name: HandlerName<'a>) -> Option<&'a Arc<Route>> {
        // Shorten the lifetime of the keys, so that they can be compared with a borrowed name.
        let typed: &SortedMap<HandlerName<'a>, _> = &self.typed;
        typed.get(&name)
    }

    /// Returns the queues of all handlers that are registered under `name`.
    fn queues<'a>(&'a self, name: HandlerName<'a>) -> impl Iterator<Item = &'a dyn MessageQueue> {
        let untyped = if name.kind.is_empty() { self.untyped.as_slice() } else { &[] };
        let typed_queue = self.find(name).and_then(|route| route.queue.as_deref());
        untyped.iter().map(UntypedHandler::as_message_queue).chain(typed_queue)
    }

    fn has_running_untyped_handler(&self) -> bool {
        self.untyped.iter().any(|handler| handler.queue.is_open())
    }

    /// Queues an untyped message for every running handler of untyped messages. The message counts as accepted if any
    /// handler accepts it.
    fn deliver_untyped(&self, core: &Core, incoming: &mut IncomingMessage<'_>) -> Receipt {
        // Requests must be typed.
        let is_request = incoming.responder.is_some();
        if is_request {
            return refuse_unserved(core, incoming);
        }

        let bytes = incoming.bytes.to_bytes();
        // The message counts as refused until a handler has queued it.
        let mut receipt = Receipt::Busy;
        for UntypedHandler { queue, .. } in &self.untyped {
            if !queue.is_open() {
                continue;
            }
            if !queue.has_room(bytes.len(), incoming.reliable) {
                queue.report_full();
                continue;
            }
            let Some(Accepted { arrival, nested }) = queue.accept(incoming.from, is_request) else {
                // This node is leaving.
                continue;
            };

            let msg =
                UserBytes { from: incoming.from.clone(), bytes: bytes.clone(), reliable: incoming.reliable };
            let context = incoming.take_context(core, HandlerSpan::NONE, nested);
            match queue.push(QueuedMessage { msg, arrival, context }) {
                Ok(is_full) => {
                    if is_full {
                        pause_sender(incoming.paused_kinds, HandlerName::of(""));
                    }
                    receipt = Receipt::Taken;
                }
                Err(_) => core.counters.count_drop(DropReason::HandlerGone),
            }
        }
        receipt
    }
}

/// The result of a lookup in the table, which serves a series of messages for the same name.
pub(crate) struct FoundHandler<'a> {
    routes: &'a Routes,
    mismatches: &'a LoggedMismatches,
    /// `None` if no typed handler has the name.
    route: Option<&'a Route>,
    /// The application thread that processes the messages, if it is known.
    thread: Option<&'a (ThreadId, ArbiterHandle)>,
}

impl FoundHandler<'_> {
    /// Passes a message to its typed handler, unless their types are incompatible. An untyped message has no route, and
    /// goes to all handlers of untyped messages. Returns `None` if no running handler is registered.
    pub(crate) fn deliver(&self, core: &Core, incoming: &mut IncomingMessage<'_>) -> Option<Receipt> {
        let routes = self.routes;
        let Some(route) = self.route.filter(|route| route.is_open()) else {
            let is_untyped = incoming.name.kind.is_empty();
            if is_untyped && routes.has_running_untyped_handler() {
                return Some(routes.deliver_untyped(core, incoming));
            }
            return None;
        };

        let is_request = incoming.responder.is_some();
        let message =
            Arrival { sender: incoming.from, name: incoming.name, bytes: &incoming.bytes, is_request };
        let is_compatible = incoming.types.is_none_or(|types| {
            types.accepts(core, self.mismatches, routes.registrations, message, &route.message_type)
        });
        if !is_compatible {
            core.counters.count_drop(DropReason::Undecodable);
            return Some(refuse(incoming.responder.take(), Receipt::Undecodable));
        }

        Some((route.deliver)(route, core, incoming))
    }

    /// Like [`deliver`](Self::deliver), but skips the checks. The message must directly follow an accepted message of
    /// the same type. Both must be requests, or neither.
    #[inline]
    pub(crate) fn deliver_next(&self, core: &Core, incoming: &mut IncomingMessage<'_>) -> Option<Receipt> {
        match self.route {
            Some(route) => Some((route.deliver)(route, core, incoming)),
            // Untyped messages have no route, and no checks that could be skipped.
            None => self.deliver(core, incoming),
        }
    }

    /// Returns the number of queued messages if the handler runs on the calling thread, and that is not the node's.
    /// Otherwise returns 0.
    pub(crate) fn backlog_on_this_thread(&self) -> usize {
        let is_on_this_thread = self.thread.is_some_and(|(id, _)| *id == thread::id());
        if !is_on_this_thread {
            return 0;
        }

        let queue = self.route.and_then(|route| route.queue.as_ref());
        queue.map_or(0, |queue| queue.len())
    }

    /// Reports a message of `len` bytes to `affinity`, which finds the thread that handles most messages of a
    /// connection. If the actors behind a forwarding function have a backlog, reports that backlog instead.
    #[inline(always)]
    pub(crate) fn note_use(&self, affinity: &mut ThreadAffinity, len: usize) {
        if self.route.is_some_and(Route::is_behind) {
            affinity.note_backlog();
        } else {
            let thread_id = self.thread.map(|(id, _)| *id);
            affinity.note(thread_id, len, || self.thread.map(|(_, arbiter)| arbiter.clone()));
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

    /// Returns the limits that all handlers share, and creates them on first use.
    pub(super) fn load_limits(&self, core: &Core) -> Arc<LoadLimits> {
        let max_bytes = core.config.total_queue_bytes;
        self.load_limits.get_or_init(|| Arc::new(LoadLimits::new(max_bytes))).clone()
    }

    /// Adds a handler's route to the table. Returns false on a conflict, which occurs if a running handler
    /// has the same name but a different message type.
    pub(super) fn add(&self, core: &Core, route: Route) -> bool {
        let running_route = self.open_route(route.name);
        let served_type = running_route.as_ref().map(|running| &running.message_type);
        if !check_same_type(core, served_type, &route.message_type) {
            return false;
        }
        let HandlerName { kind, number } = route.name;

        // Close the previous queue under the lock, so that its pump knows of it before the new queue gets a message.
        let mut routes = self.write();
        let replaced_route = routes.insert(route);
        let replaced_queue = replaced_route.as_ref().and_then(|replaced| replaced.queue.as_ref());
        if let Some(queue) = replaced_queue {
            queue.close();
        }
        drop(routes);

        // Peers learn of a numbered handler only after it exists, and it keeps its actor.
        if number == 0 {
            core.intake.handlers_changed.notify_waiters();
        }
        if replaced_queue.is_some() {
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
    pub(super) fn add_untyped(&self, subscription_id: u64, queue: Arc<HandlerQueue<UserBytes>>) {
        let mut routes = self.write();
        routes.untyped.retain(|handler| handler.queue.is_open());
        // A peer that asks again must wait for this lock.
        queue.core.intake.handlers_changed.notify_waiters();
        routes.untyped.push(UntypedHandler { subscription_id, queue });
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

    /// Returns the actor behind the named handler, or `None` if no such handler is running.
    pub(crate) fn served_by(&self, name: HandlerName<'_>) -> Option<ServedBy> {
        let routes = self.read();
        match routes.queues(name).find(|queue| queue.is_open()) {
            Some(queue) => Some(ServedBy::Actor(queue.pump_number())),
            None => routes.find(name).filter(|route| route.is_open()).map(|_| ServedBy::Alone),
        }
    }

    /// Removes the named handler if it has stopped.
    pub(crate) fn remove_if_stopped(&self, name: HandlerName<'_>) {
        let stopped_route = self.write().remove_if_stopped(name);
        if let Some(route) = &stopped_route
            && let Some(queue) = &route.queue
        {
            queue.close();
        }
    }

    /// Returns the route to the named handler, if its actor is running.
    pub(crate) fn open_route(&self, name: HandlerName<'_>) -> Option<Arc<Route>> {
        self.read().find(name).filter(|route| route.is_open()).cloned()
    }

    /// Returns whether `count` additional messages of this `kind` can be delivered without waiting. Every
    /// handler for `kind` must have enough queue capacity. Handlers that are marked as too slow are ignored.
    ///
    /// If this returns false, `waker` is woken when capacity may be available.
    pub(crate) fn poll_capacity(&self, kind: &str, count: usize, waker: &Waker) -> bool {
        let name = HandlerName::of(untag(kind));
        self.read().queues(name).all(|queue| queue.poll_capacity(count, waker))
    }

    /// Marks each handler for `kind` as too slow if its queue has no capacity for `count` additional messages.
    /// Tasks that deliver messages do not wait for a marked handler. The mark is cleared once the handler has
    /// processed half a queue's worth of messages.
    pub(crate) fn stop_waiting(&self, kind: &str, count: usize) {
        let name = HandlerName::of(untag(kind));
        let routes = self.read();
        for queue in routes.queues(name) {
            if !queue.poll_capacity(count, Waker::noop()) {
                queue.mark_too_slow();
            }
        }
    }

    /// Removes the handler that a subscription has registered. `backlog` decides whether the handler still receives its
    /// waiting messages. The library's handlers get only those in their mailboxes.
    pub(super) fn remove(&self, subscription_id: u64, backlog: &Backlog) {
        let mut routes = self.write();
        let typed = routes.remove_typed(subscription_id);
        let untyped = routes.remove_untyped(subscription_id);
        drop(routes);

        if let Backlog::DeliverAndReport(closing) = backlog {
            let queue = typed.as_ref().and_then(|route| route.queue.clone());
            closing.set_queue(queue.map(|queue| queue as Arc<dyn ClosedQueue>));
        }

        let typed_queue = typed.as_ref().and_then(|route| route.queue.as_deref());
        let untyped_queue = untyped.as_ref().map(UntypedHandler::as_message_queue);
        let Some(queue) = typed_queue.or(untyped_queue) else { return };

        match (queue.owner(), backlog) {
            (HandlerOwner::Application, Backlog::Discard) => queue.revoke(),
            (HandlerOwner::Application, _) => queue.close(),
            (HandlerOwner::Library, _) => queue.cancel(),
        }

        if matches!(backlog, Backlog::DeliverOrWarn)
            && !queue.has_received()
            && let Some(route) = &typed
            && lock(&self.unused_kinds).insert(route.name.kind)
        {
            let warning = "an address has ended right after `expose`, because its guard was dropped; keep the `Exposed` \
                for as long as the address is in use";
            queue.warn(LogLine::AddressDropped, warning);
        }
    }

    /// Removes all handlers. Messages that are already queued are still delivered.
    pub(super) fn close(&self) {
        let routes = std::mem::take(&mut *self.write());
        for queue in routes.typed.values().filter_map(|route| route.queue.as_ref()) {
            queue.close();
        }
        for handler in &routes.untyped {
            handler.queue.close();
        }
    }
}

impl PausedHandlers for HandlerTable {
    fn poll_may_resume(&self, name: HandlerName<'static>, waker: &Waker) -> bool {
        let routes = self.read();
        let gate = routes.find(name).and_then(|route| route.gate());
        let is_gate_open = gate.is_none_or(|gate| gate.poll_open(waker));
        is_gate_open && routes.queues(name).all(|queue| queue.poll_half_free(waker))
    }

    fn progress(&self, name: HandlerName<'static>, waker: &Waker) -> u64 {
        let routes = self.read();
        let full_queues = routes.queues(name).filter(|queue| !queue.poll_half_free(waker));
        full_queues.map(MessageQueue::progress).sum()
    }

    fn warn_of_stuck(&self, name: HandlerName<'static>, waker: &Waker) {
        let routes = self.read();
        for queue in routes.queues(name).filter(|queue| !queue.poll_half_free(waker)) {
            let warning = "handler has finished none of its messages for 5s, and is so far behind that its senders wait";
            queue.warn(LogLine::HandlerStuck, warning);
        }
    }
}
