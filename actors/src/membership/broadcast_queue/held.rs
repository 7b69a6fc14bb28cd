//! Holds the application's broadcasts until the node has its first peer, as HashiCorp's memberlist does.
//!
//! Callers do not wait for that peer, because the only replica of a service may never get one.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use memberlist_protocol::config::Config;
use memberlist_protocol::membership::View;
use tokio::sync::oneshot;

use super::BroadcastQueue;
use crate::context::actor_messages::{BroadcastRequest, WhenAlone};
use crate::messaging::broadcasts::is_gossiped;
use crate::public_types::{Cause, NotSent};

#[derive(Default)]
pub(super) struct HeldBroadcasts {
    /// Oldest first.
    requests: VecDeque<BroadcastRequest>,
    bytes: usize,
    /// The number of evicted broadcasts. They are reported only when there is a peer that has missed them.
    pruned: usize,
    has_waiting_callers: bool,
}

impl HeldBroadcasts {
    pub(super) fn has_waiting_callers(&self) -> bool {
        self.has_waiting_callers
    }

    /// Reports success to the callers that are still waiting.
    pub(super) fn confirm(&mut self) {
        if mem::take(&mut self.has_waiting_callers) {
            for request in &mut self.requests {
                report(request, Ok(()));
            }
        }
    }

    fn invalidate(&mut self, name: &str) {
        let position = self.requests.iter().position(|held| held.name.as_deref() == Some(name));
        if let Some(position) = position {
            self.remove(position, NotSent::Never(Cause::Invalidated));
        }
    }

    fn push(&mut self, request: BroadcastRequest, config: &Config) {
        // A broadcast that can never fit must not evict the other broadcasts.
        if size(&request) > config.max_user_broadcast_bytes {
            self.pruned += 1;
            return;
        }

        self.bytes += size(&request);
        self.requests.push_back(request);
        self.has_waiting_callers = true;

        while self.requests.len() > config.max_user_broadcasts || self.bytes > config.max_user_broadcast_bytes
        {
            self.remove(0, NotSent::Unknown(Cause::Busy));
            self.pruned += 1;
        }
    }

    fn remove(&mut self, position: usize, why: NotSent) {
        if let Some(mut request) = self.requests.remove(position) {
            self.bytes -= size(&request);
            report(&mut request, Err(why));
        }
    }
}

impl BroadcastQueue {
    pub(super) fn must_hold(&self, request: &BroadcastRequest) -> bool {
        let view = self.node.core.view.borrow();
        let is_holding = !self.state.borrow().held.requests.is_empty();
        request.when_alone == WhenAlone::Hold && (is_holding || !view.has_met_peers()) && !has_peer(&view)
    }

    pub(super) fn hold(&self, mut request: BroadcastRequest) {
        let held = &mut self.state.borrow_mut().held;
        let replaces = mem::take(&mut request.replaces);
        for name in replaces.iter().map(String::as_str).chain(request.name.as_deref()) {
            held.invalidate(name);
        }

        // A leave must not wait for a held broadcast.
        request.own = Arc::default();
        if !request.gossiped {
            report(&mut request, Ok(()));
        }
        held.push(request, &self.node.core.config);
    }

    /// Sends the held broadcasts if the node has a peer.
    pub(super) fn release_held(&self) {
        let mut state = self.state.borrow_mut();
        let is_unused = state.held.requests.is_empty() && state.held.pruned == 0;
        if is_unused || !has_peer(&self.node.core.view.borrow()) {
            return;
        }
        let held = mem::take(&mut state.held);
        drop(state);

        self.count_pruned(held.pruned);
        for mut request in held.requests {
            // The node may be a new instance by now, and receivers discard old numbers as duplicates.
            request.message.origin = self.node.core.view.borrow().local().id.clone();
            request.message.id = self.node.core.number();
            request.gossiped = is_gossiped(&self.node.shared, &request.message);
            request.own = self.node.messaging.broadcasts.clone();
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
    if !request.spread.is_closed() {
        let (closed, _) = oneshot::channel();
        let _ = mem::replace(&mut request.spread, closed).send(outcome);
    }
}
