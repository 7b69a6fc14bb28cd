//! Requests that the `Cluster` handle sends to the node's internal actors. A request can be made from any
//! thread, and always ends with a response or an error.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::membership::Tags;
use memberlist_protocol::membership::member::MAX_META;
use memberlist_protocol::wire::message::Ack;
use tokio::sync::oneshot;

use crate::cluster::handle::HandleNode;
use crate::cluster::registration::Registration;
use crate::cluster::rotation::dead;
use crate::context::actor_messages::{OwnUpdate, ToDelegates, ToState};
use crate::joining::attempts::JoinRequester;
use crate::joining::{join, seed};
use crate::messaging::subscription::Subscription;
use crate::public_types::{Condition, JoinError, Joined, Stopped, UpdateError};
use crate::runtime::{InboxRefusal, Pump, Reply};

impl HandleNode {
    pub(crate) fn stop(&self) {
        self.stop.notify_one();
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
        self.shared.mailboxes.delegates.push_unbounded(ToDelegates::Work(work)).map_err(|_| Stopped)?;
        let done = answer.await.ok();
        if done.is_none() && self.core.is_stopped() { Err(Stopped) } else { Ok(done) }
    }

    pub(crate) async fn join(self: &Arc<Self>, seeds: Vec<String>) -> Result<Joined, JoinError> {
        if !self.life.outlast_leaves().await {
            return Err(JoinError::Left);
        }
        let join = join::join(self.joining.clone(), seed::each(seeds), JoinRequester::Program);
        self.work(join).await.map_err(|_| JoinError::Stopped)?.unwrap_or(Err(JoinError::Lost))
    }

    pub(crate) async fn ready(self: &Arc<Self>, until: Condition, within: Duration) -> Result<bool, Stopped> {
        Ok(self.work(join::ready(self.joining.clone(), until, within)).await?.unwrap_or(false))
    }

    pub(crate) async fn update(&self, tags: Option<Tags>, meta: Option<Bytes>) -> Result<(), UpdateError> {
        let (local, wire) = (self.core.view().local().clone(), self.core.config.wire);
        let (sent_tags, sent_meta) = wire.own_words(tags.clone(), meta.clone());
        let len = wire
            .words_len(sent_tags.as_ref().unwrap_or(&local.tags), sent_meta.as_ref().unwrap_or(&local.meta));
        if len > MAX_META {
            return Err(UpdateError::TooLarge { len, max: MAX_META });
        }
        let own_update = Box::new(OwnUpdate { tags, meta, ..OwnUpdate::default() });
        self.request_update(|reply| ToState::Update { update: own_update, reply }).await
    }

    pub(crate) async fn change_tags(
        &self,
        tag_changes: Vec<(String, Option<String>)>,
        drain: Option<bool>,
    ) -> Result<(), UpdateError> {
        let update = Box::new(OwnUpdate { tag_changes, drain, ..OwnUpdate::default() });
        self.request_update(|reply| ToState::Update { update, reply }).await
    }

    pub(crate) async fn force_leave(self: &Arc<Self>, name: String) -> Result<(), UpdateError> {
        if self.core.view().get(&name).is_none() {
            // This node has not seen the member since startup, but peers may list it as dead.
            let _ = self.work(dead::ask_once(self.joining.clone())).await;
        }
        self.request_update(|reply| ToState::ForceLeave { name: name.into(), reply }).await
    }

    pub(crate) async fn request_update(
        &self,
        what: impl FnOnce(Reply<Result<(), UpdateError>>) -> ToState,
    ) -> Result<(), UpdateError> {
        let (reply, answer) = oneshot::channel();
        self.shared.mailboxes.state.command(what(reply)).map_err(|refused| match refused {
            InboxRefusal::Busy => UpdateError::Busy,
            InboxRefusal::Closed => UpdateError::Stopped,
        })?;
        answer.await.unwrap_or_else(|_| {
            Err(if self.core.is_stopped() { UpdateError::Stopped } else { UpdateError::Lost })
        })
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
    pub(crate) fn register(&self, registration: Registration) -> Result<Subscription, Stopped> {
        let number = self.core.number();
        let message = registration.into_message(&self.shared, number);
        self.shared.mailboxes.delegates.push_unbounded(message).map_err(|_| Stopped)?;
        Ok(Subscription::new(number, &self.shared.mailboxes.delegates))
    }
}
