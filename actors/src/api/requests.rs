//! Requests that the `Cluster` handle sends to the node's internal actors. A request can be made from any
//! thread, and always ends with a response or an error.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::detector::round_trip::ProbeStats;
use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::member::{MAX_META, check_addr};
use memberlist_protocol::membership::{NodeId, Tags, canonical, check_name};
use memberlist_protocol::wire::message::Ack;
use tokio::sync::oneshot;

use crate::actor_messages::{AfterPing, OwnUpdate, ToDelegates, ToDetector, ToQueue, ToState};
use crate::api::handle::HandleNode;
use crate::api::registration::Registration;
use crate::api::rotation::dead;
use crate::api::subscription::Subscription;
use crate::joining::attempts::JoinRequester;
use crate::joining::push_pull_now::push_pull_before_leave;
use crate::joining::{join, seed};
use crate::public_types::{
    AskError, BeforeLeave, Cause, Condition, JoinError, Joined, NotSent, SendError, Stopped, UpdateError,
};
use crate::runtime::{InboxRefusal, Pump, Reply, after, now};

/// The result of [`Cluster::leave`](crate::Cluster::leave) or of a graceful shutdown.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaveReport {
    /// Whether the leave message was sent to at least one peer. Also true if there were no peers.
    pub announced: bool,
    /// The number of queued messages that were delivered while the node was leaving.
    pub drained: u64,
    /// The number of queued messages that were abandoned.
    pub discarded: u64,
    /// The number of keyed actors whose state was lost while the node was shutting down or leaving. The node
    /// logs the reason for the loss. A state is lost in these cases:
    ///
    /// - No node can take over the actor.
    /// - The timeout expires.
    /// - The new owner cannot decode the state.
    pub lost_states: u64,
    /// The names of the shared maps, sets, cells and counters whose entries will be lost when this node
    /// stops. A shared value is listed if both of these conditions are true:
    ///
    /// - The value is not persisted to a file.
    /// - No remaining member has confirmed that it holds a replica.
    ///
    /// A member accepts a handoff only for the shared values that it has opened, so open shared values at
    /// startup.
    pub lost_maps: Vec<String>,
    /// True if a graceful shutdown gave up waiting for the server to finish its open requests. Always false
    /// in the result of `Cluster::leave`.
    pub requests_abandoned: bool,
}

impl LeaveReport {
    pub(crate) fn new(announced: bool) -> Self {
        Self {
            announced,
            drained: 0,
            discarded: 0,
            lost_states: 0,
            lost_maps: Vec::new(),
            requests_abandoned: false,
        }
    }
}

impl HandleNode {
    pub(crate) fn stop(&self) {
        self.stop.notify_one();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        *self.closing.borrow()
    }

    /// Runs a future on the node's thread until it completes or the caller stops waiting. Returns `None` if
    /// the future panics.
    pub(crate) async fn work<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<Option<T>, Stopped> {
        let (mut reply, answer) = oneshot::channel();
        let work: Pump = Box::pin(async move {
            tokio::select! {
                biased;
                () = reply.closed() => {}
                done = work => drop(reply.send(done)),
            }
        });
        self.mailboxes.delegates.push_unbounded(ToDelegates::Work(work)).map_err(|_| Stopped)?;
        let done = answer.await.ok();
        if done.is_none() && self.is_stopped() { Err(Stopped) } else { Ok(done) }
    }

    pub(crate) async fn join(self: &Arc<Self>, seeds: Vec<String>) -> Result<Joined, JoinError> {
        self.links.open();
        let join = join::join(self.joining.clone(), seed::each(seeds), JoinRequester::Program);
        self.work(join).await.map_err(|_| JoinError::Stopped)?.unwrap_or(Err(JoinError::Lost))
    }

    pub(crate) async fn ready(self: &Arc<Self>, until: Condition, within: Duration) -> Result<bool, Stopped> {
        Ok(self.work(join::ready(self.joining.clone(), until, within)).await?.unwrap_or(false))
    }

    pub(crate) async fn update(&self, tags: Option<Tags>, meta: Option<Bytes>) -> Result<(), UpdateError> {
        let (local, wire) = (self.view().local().clone(), self.config.wire);
        let (tags, meta) = wire.own_words(tags, meta);
        let len = wire.words_len(tags.as_ref().unwrap_or(&local.tags), meta.as_ref().unwrap_or(&local.meta));
        if len > MAX_META {
            return Err(UpdateError::TooLarge { len, max: MAX_META });
        }
        let own_update = Box::new(OwnUpdate { tags, meta, ip: None });
        self.request_update(|reply| ToState::Update { update: own_update, reply }).await
    }

    pub(crate) async fn force_leave(self: &Arc<Self>, name: String) -> Result<(), UpdateError> {
        if self.view().get(&name).is_none() {
            // This node has not seen the member since startup, but peers may list it as dead.
            let _ = self.work(dead::ask_once(self.joining.node.clone())).await;
        }
        self.request_update(|reply| ToState::ForceLeave { name: name.into(), reply }).await
    }

    pub(crate) async fn request_update(
        &self,
        what: impl FnOnce(Reply<Result<(), UpdateError>>) -> ToState,
    ) -> Result<(), UpdateError> {
        let (reply, answer) = oneshot::channel();
        self.mailboxes.state.command(what(reply)).map_err(|refused| match refused {
            InboxRefusal::Busy => UpdateError::Busy,
            InboxRefusal::Closed => UpdateError::Stopped,
        })?;
        answer
            .await
            .unwrap_or_else(|_| Err(if self.is_stopped() { UpdateError::Stopped } else { UpdateError::Lost }))
    }

    pub(crate) fn set_ping_payload(&self, payload: Bytes) -> Result<(), UpdateError> {
        if payload.len() > Ack::MAX_PAYLOAD {
            return Err(UpdateError::TooLarge { len: payload.len(), max: Ack::MAX_PAYLOAD });
        }
        if self.is_stopped() {
            return Err(UpdateError::Stopped);
        }
        *self.ping_payload() = payload;
        Ok(())
    }

    pub(crate) async fn ping(&self, name: &str, addr: SocketAddr) -> Result<Duration, AskError> {
        let addr = canonical(addr);
        check_name(name).and_then(|()| check_addr(addr, addr)).map_err(AskError::Target)?;
        if !self.config.allows(addr.ip()) {
            return Err(AskError::Send(SendError::NotAllowed(addr)));
        }
        let (reply, answer) = oneshot::channel();
        let target = Box::new((NodeId::new(name, NodeId::ANY_RUN), addr));
        self.mailboxes
            .detector
            .command(ToDetector::Ping { target, then: Box::new(AfterPing::Report(reply)) })
            .map_err(|refused| AskError::Send(refused.into()))?;
        answer.await.unwrap_or_else(|_| Err(self.lost_answer()))
    }

    pub(crate) async fn probe_stats(&self) -> Result<BTreeMap<NodeId, ProbeStats>, AskError> {
        let (reply, answer) = oneshot::channel();
        let asked = self.mailboxes.detector.command(ToDetector::Stats { reply });
        asked.map_err(|refused| AskError::Send(refused.into()))?;
        answer.await.map_err(|_| self.lost_answer())
    }

    /// Returns the error to report when an internal actor stopped or panicked before responding.
    fn lost_answer(&self) -> AskError {
        let cause = if self.is_stopped() { Cause::Stopped } else { Cause::Lost };
        AskError::NotSent(NotSent::Unknown(cause))
    }

    pub(crate) async fn leave(self: &Arc<Self>, within: Duration) -> Result<LeaveReport, Stopped> {
        let _not_ready = self.readiness.begin_leave();
        let (node, logger) = (self.clone(), self.clone());
        let leave = async move {
            let end = after(within);
            // In a shutdown, the handoff has begun before the leave.
            let lost_before = node.readiness.lost_before_shutdown();
            let lost_before = lost_before.unwrap_or_else(|| node.counters.keyed.lost_and_held_states().0);
            node.notify_before_leave(within / 4 * 3).await;
            let (_refused, lost_maps) =
                node.replicas.hand_over(end.saturating_duration_since(now()) / 2).await;
            let view = node.view.borrow().clone();
            let others = view.alive().any(|m| m.id != view.local().id);
            // Allow half of the remaining time for delivering queued messages and unsent shared state
            // changes.
            let deadline = after(end.saturating_duration_since(now()) / 2);
            let handed_over = async {
                let flushed = async {
                    let (reply, flushed) = oneshot::channel();
                    let waits = Arc::strong_count(&node.broadcasts) > 1;
                    if waits && node.mailboxes.queue.command(ToQueue::Flush(reply)).is_ok() {
                        let _ = flushed.await;
                    }
                };
                let exchanged = async {
                    if node.shares.load(Relaxed) > 0 {
                        push_pull_before_leave(&node).await;
                    }
                };
                tokio::join!(flushed, exchanged)
            };
            let ((drained, discarded), _) = tokio::join!(
                node.links.drain(&node, deadline),
                tokio::time::timeout_at(deadline.into(), handed_over)
            );
            let sent = async {
                let (reply, leave_message) = oneshot::channel();
                node.mailboxes.state.command(ToState::Leave { reply }).ok()?;
                let bytes = leave_message.await.ok()?;
                let (reply, sent) = oneshot::channel();
                node.mailboxes.queue.command(ToQueue::SendLeave(Box::new((bytes, reply)))).ok()?;
                sent.await.ok()
            };
            let sent = tokio::time::timeout_at(end.into(), sent).await.ok().flatten();
            // The leave message is a datagram. If UDP may be blocked, also send it over streams to a few
            // members, which gossip it.
            if node.counters.udp_lost.load(Relaxed) > 0 {
                let _ = tokio::time::timeout_at(end.into(), push_pull_before_leave(&node)).await;
            }
            let (lost, held) = node.counters.keyed.lost_and_held_states();
            if held > 0 {
                let (node, states) = (&view.local().id, held);
                tracing::warn!(%node, states, "leaving without handing off keyed actor states because their thread is blocked");
            }
            let lost_states = lost - lost_before + held;
            if node.waits.stops_alone.load(Relaxed) && (lost_states > 0 || !lost_maps.is_empty()) {
                let (node, keyed_states, shared_values) = (node.logs.node(), lost_states, &lost_maps);
                tracing::warn!(%node, keyed_states, ?shared_values, "state without a file ends with the only replica");
            }
            LeaveReport {
                drained,
                discarded,
                lost_states,
                lost_maps,
                ..LeaveReport::new(sent.is_some_and(|m| m > 0 || !others))
            }
        };
        let leave = async move {
            tokio::select! {
                biased;
                report = leave => report,
                never = logger.log_waits() => match never {},
            }
        };
        Ok(self.work(leave).await?.unwrap_or(LeaveReport::new(false)))
    }

    /// Sends `BeforeLeave` to the registered actors, and waits for their responses.
    async fn notify_before_leave(&self, within: Duration) {
        let deadline = after(within);
        let actors = lock(&self.before_leave).clone();
        let answers: Vec<_> =
            actors.iter().map(|actor| actor.send(BeforeLeave { within, deadline })).collect();
        for answer in answers {
            let _ = tokio::time::timeout_at(deadline.into(), answer).await;
        }
    }

    /// Registers an actor until the returned subscription is dropped.
    pub(crate) fn register(self: &Arc<Self>, registration: Registration) -> Result<Subscription, Stopped> {
        let number = self.number();
        let message = registration.into_message(self, number);
        self.mailboxes.delegates.push_unbounded(message).map_err(|_| Stopped)?;
        Ok(Subscription::new(number, &self.mailboxes.delegates))
    }
}
