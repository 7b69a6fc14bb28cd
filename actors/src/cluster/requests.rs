//! Requests that the `Cluster` handle sends to the node's internal actors. A request can be made from any
//! thread, and always ends with a response or an error.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::membership::Tags;
use memberlist_protocol::membership::member::MAX_META;
use memberlist_protocol::wire::message::Ack;
use tokio::sync::oneshot;

use crate::cluster::handle::HandleContext;
use crate::cluster::life::Stage;
use crate::cluster::registration::Registration;
use crate::cluster::rotation::dead;
use crate::context::actor_messages::{OwnUpdate, ToDelegates, ToState};
use crate::joining::attempts::JoinRequester;
use crate::joining::{join, seed};
use crate::messaging::subscription::Subscription;
use crate::public_types::{Condition, JoinError, Joined, Stopped, UpdateError};
use crate::runtime::{InboxRefusal, ResponseSender};

impl HandleContext {
    pub(crate) fn stop(&self) {
        self.stop.notify_one();
    }

    /// Spawns a task on the node's thread. The task is cancelled when the node stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Result<(), Stopped> {
        let message = ToDelegates::Work(Box::pin(task));
        self.shared.mailboxes.delegates.push_unbounded(message).map_err(|_| Stopped)
    }

    /// Runs a future on the node's thread until it completes or the caller stops waiting. Returns `None` if
    /// the future panics.
    pub(crate) async fn run_on_node_thread<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<Option<T>, Stopped> {
        let (mut responder, response) = oneshot::channel();
        self.spawn(async move {
            tokio::select! {
                biased;
                () = responder.closed() => {}
                output = future => {
                    let _ = responder.send(output);
                }
            }
        })?;

        match response.await {
            Ok(output) => Ok(Some(output)),
            Err(_) if self.core.is_stopped() => Err(Stopped),
            Err(_) => Ok(None),
        }
    }

    pub(crate) async fn join(self: &Arc<Self>, seeds: Vec<String>) -> Result<Joined, JoinError> {
        // If a join and a leave overlap, the later call wins. So wait for the earlier leaves, and fail if a further
        // leave or a shutdown begins during that wait.
        let is_latest_call = self.life.wait_for_leaves().await;
        if !is_latest_call {
            return Err(JoinError::Left);
        }

        if self.life.borrow().startup >= Stage::Started || self.core.intake.has_started() {
            self.joining.attempts.note_join_while_serving();
        }
        let join = join::join(self.joining.clone(), seed::split_all(seeds), JoinRequester::Application);
        match self.run_on_node_thread(join).await {
            Ok(Some(result)) => result,
            Ok(None) => Err(JoinError::Lost),
            Err(Stopped) => Err(JoinError::Stopped),
        }
    }

    /// Waits until the view satisfies the condition `until`. Returns false after the timeout `within`.
    pub(crate) async fn ready(self: &Arc<Self>, until: Condition, within: Duration) -> Result<bool, Stopped> {
        let wait = join::wait_until(self.joining.clone(), until, within);
        let is_satisfied = self.run_on_node_thread(wait).await?;
        // A condition that panics counts as not satisfied.
        Ok(is_satisfied.unwrap_or(false))
    }

    /// Replaces this node's tags, its metadata, or both. `None` keeps the current value.
    pub(crate) async fn update(&self, tags: Option<Tags>, meta: Option<Bytes>) -> Result<(), UpdateError> {
        let len = self.encoded_len_after_update(tags.clone(), meta.clone());
        if len > MAX_META {
            return Err(UpdateError::TooLarge { len, max: MAX_META });
        }

        let update = Box::new(OwnUpdate { tags, meta, ..OwnUpdate::default() });
        self.request_update(|responder| ToState::Update { update, responder }).await
    }

    /// Returns the number of bytes that this node's tags and metadata would have on the wire after an update.
    fn encoded_len_after_update(&self, tags: Option<Tags>, meta: Option<Bytes>) -> usize {
        let local = self.core.view().local().clone();
        let wire = self.core.config.wire;

        // `own_words` converts the new values to their form on the wire. It returns `None` for a value that stays.
        let (new_tags, new_meta) = wire.own_words(tags, meta);
        let tags = new_tags.as_ref().unwrap_or(&local.tags);
        let meta = new_meta.as_ref().unwrap_or(&local.meta);
        wire.words_len(tags, meta)
    }

    /// Sets the tags that have a value, and removes those without. If `drain` is `Some`, also switches an operator's
    /// drain on or off.
    pub(crate) async fn change_tags(
        &self,
        tag_changes: Vec<(String, Option<String>)>,
        drain: Option<bool>,
    ) -> Result<(), UpdateError> {
        let update = Box::new(OwnUpdate { tag_changes, drain, ..OwnUpdate::default() });
        self.request_update(|responder| ToState::Update { update, responder }).await
    }

    pub(crate) async fn force_leave(self: &Arc<Self>, name: String) -> Result<(), UpdateError> {
        if self.core.view().get(&name).is_none() {
            // This node has not seen the member since startup, but peers may list it as dead. The query stores their
            // responses in the node, where the command below finds them.
            let query = dead::query_peers_once(self.joining.clone());
            let _ = self.run_on_node_thread(query).await;
        }
        self.request_update(|responder| ToState::ForceLeave { name: name.into(), responder }).await
    }

    /// Sends a command to the `NodeState` actor, and waits for its result.
    async fn request_update(
        &self,
        build_command: impl FnOnce(ResponseSender<Result<(), UpdateError>>) -> ToState,
    ) -> Result<(), UpdateError> {
        let (responder, response) = oneshot::channel();
        let command = build_command(responder);
        self.shared.mailboxes.state.command(command).map_err(|refusal| match refusal {
            InboxRefusal::Busy => UpdateError::Busy,
            InboxRefusal::Closed => UpdateError::Stopped,
        })?;

        match response.await {
            Ok(result) => result,
            Err(_) if self.core.is_stopped() => Err(UpdateError::Stopped),
            Err(_) => Err(UpdateError::Lost),
        }
    }

    pub(crate) fn set_ping_payload(&self, payload: Bytes) -> Result<(), UpdateError> {
        if payload.len() > Ack::MAX_PAYLOAD {
            return Err(UpdateError::TooLarge { len: payload.len(), max: Ack::MAX_PAYLOAD });
        }
        if self.core.is_stopped() {
            return Err(UpdateError::Stopped);
        }
        *self.shared.ping_payload() = payload;
        Ok(())
    }

    /// Registers an actor until the returned subscription is dropped.
    pub(crate) fn register(&self, mut registration: Registration) -> Result<Subscription, Stopped> {
        registration.hold_readiness(self);
        let number = self.core.next_id();
        let subscriber = registration.subscriber.take();
        let message = registration.into_message(&self.shared, number);
        self.shared.mailboxes.delegates.push_unbounded(message).map_err(|_| Stopped)?;

        let mut subscription = Subscription::new(number, &self.shared.mailboxes.delegates);
        if let Some(subscriber) = subscriber {
            subscription.set_subscriber(subscriber, self.detached.clone());
        }
        Ok(subscription)
    }
}
