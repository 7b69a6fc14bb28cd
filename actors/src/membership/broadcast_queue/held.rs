//! Holds the application's broadcasts until the node has its first peer, for at most `link_window`.
//!
//! Callers do not wait for that peer, because the only replica of a service may never get one. They are told of
//! success in the next gossip round at the latest.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

use memberlist_protocol::config::Config;
use memberlist_protocol::membership::View;
use tokio::sync::oneshot;

use super::BroadcastQueue;
use crate::context::actor_messages::{BroadcastRequest, WhenAlone};
use crate::messaging::broadcasts::is_gossiped;
use crate::public_types::{Cause, NotSent};
use crate::runtime::now;

#[derive(Default)]
pub(super) struct HeldBroadcasts {
    /// Each request with the time of its arrival, oldest first.
    requests: VecDeque<(BroadcastRequest, Instant)>,
    /// The total size of the requests.
    bytes: usize,
    /// The number of evicted broadcasts. They are reported only when there is a peer that has missed them.
    pruned: usize,
    /// Whether any caller may still be waiting for the outcome of its request.
    has_waiting_callers: bool,
}

impl HeldBroadcasts {
    pub(super) fn has_waiting_callers(&self) -> bool {
        self.has_waiting_callers
    }

    /// Reports success to the callers that are still waiting.
    pub(super) fn confirm(&mut self) {
        if !self.has_waiting_callers {
            return;
        }
        self.has_waiting_callers = false;
        for (request, _) in &mut self.requests {
            report(request, Ok(()));
        }
    }

    /// Removes the broadcast `name`, because a newer broadcast replaces it.
    fn invalidate(&mut self, name: &str) {
        let position = self.requests.iter().position(|(held, _)| held.name.as_deref() == Some(name));
        if let Some(position) = position {
            self.remove(position, NotSent::Never(Cause::Invalidated));
        }
    }

    /// Adds a broadcast, and evicts the oldest broadcasts if the limits are exceeded. A broadcast that exceeds the
    /// size limit by itself is dropped, and counts as evicted.
    fn push(&mut self, request: BroadcastRequest, config: &Config) {
        // A broadcast that can never fit must not evict the other broadcasts.
        if size(&request) > config.max_user_broadcast_bytes {
            self.pruned += 1;
            return;
        }

        self.bytes += size(&request);
        self.requests.push_back((request, now()));
        self.has_waiting_callers = true;

        while self.requests.len() > config.max_user_broadcasts || self.bytes > config.max_user_broadcast_bytes
        {
            self.remove(0, NotSent::Unknown(Cause::Busy));
            self.pruned += 1;
        }
    }

    /// Evicts the broadcasts that are too old for a new peer, which would take them for news.
    fn expire(&mut self, config: &Config) {
        while self.requests.front().is_some_and(|(_, held_at)| now() - *held_at > config.link_window) {
            self.remove(0, NotSent::Never(Cause::Expired));
            self.pruned += 1;
        }
    }

    /// Removes a broadcast, and reports `reason` to its caller.
    fn remove(&mut self, position: usize, reason: NotSent) {
        if let Some((mut request, _)) = self.requests.remove(position) {
            self.bytes -= size(&request);
            report(&mut request, Err(reason));
        }
    }
}

impl BroadcastQueue {
    /// Returns whether `request` must wait for a peer. A node holds broadcasts until it first meets a peer, and
    /// afterwards only while older broadcasts are still held.
    pub(super) fn must_hold(&self, request: &BroadcastRequest) -> bool {
        let view = self.node.core.view.borrow();
        let is_holding = !self.state.borrow().held.requests.is_empty();
        let awaits_first_peer = is_holding || !view.has_met_peers();
        request.when_alone == WhenAlone::Hold && awaits_first_peer && !has_peer(&view)
    }

    /// Keeps a broadcast until the node has a peer, in place of the held broadcasts that it replaces.
    pub(super) fn hold(&self, mut request: BroadcastRequest) {
        let held = &mut self.state.borrow_mut().held;
        for name in mem::take(&mut request.replaces) {
            held.invalidate(&name);
        }
        if let Some(name) = &request.name {
            held.invalidate(name);
        }

        // A leave waits while any request has the node's `unsent_token`, but must not wait for a held broadcast.
        request.unsent_token = Arc::default();

        // A large broadcast travels over links, so its caller does not wait for a gossip round.
        let is_large = !request.gossiped;
        if is_large {
            report(&mut request, Ok(()));
        }
        held.push(request, &self.node.core.config);
    }

    /// Sends the held broadcasts, and reports those that were evicted, if the node has a peer.
    pub(super) fn release_held(&self) {
        let mut state = self.state.borrow_mut();
        let has_held_any = !state.held.requests.is_empty() || state.held.pruned > 0;
        if !has_held_any || !has_peer(&self.node.core.view.borrow()) {
            return;
        }
        let mut held = mem::take(&mut state.held);
        drop(state);

        held.expire(&self.node.core.config);
        self.count_pruned(held.pruned);
        for (mut request, _) in held.requests {
            // The node may be a new instance by now, and receivers discard old numbers as duplicates.
            request.message.origin = self.node.core.view.borrow().local().id.clone();
            request.message.id = self.node.core.next_id();
            request.gossiped = is_gossiped(&self.node.shared, &request.message);
            request.unsent_token = self.node.messaging.broadcasts.clone();
            self.broadcast(request);
        }
    }
}

fn has_peer(view: &View) -> bool {
    view.alive().any(|member| member.id != view.local().id)
}

fn size(request: &BroadcastRequest) -> usize {
    request.message.bytes.len() + request.name.as_deref().map_or(0, str::len)
}

/// Reports an outcome to the caller, unless the caller already has one.
fn report(request: &mut BroadcastRequest, outcome: Result<(), NotSent>) {
    if request.responder.is_closed() {
        return;
    }

    // Sending consumes the response channel, so the request keeps a closed channel in its place.
    let (closed_channel, _) = oneshot::channel();
    let responder = mem::replace(&mut request.responder, closed_channel);
    let _ = responder.send(outcome);
}
