//! What a program says about the keyed actors that a node is to host.

use std::error::Error;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler};
use actix_memberlist::{MessageType, PeerMessage, to_bytes};
use bytes::Bytes;

use super::activation::Limits;
use super::actor::{ActorHooks, Begin, HandOver, Start, begin};
use super::address::Keyed;
use super::clock::MAX_DURATION;
use super::host::{self, OnLeave, RequestType, Settings};
use super::hosts::Hosting;
use super::key::Key;
use super::messages::HandedState;
use super::row::Numbering;
use super::state_types::{KeyOnly, StateTypes};
use crate::error::RegisterError;
use crate::inner::Inner;
use crate::services::Services;

/// The limits of actors by default.
const LIMITS: Limits = Limits { idle: Duration::from_secs(600), stop_within: None };

impl Services {
    /// Describes actors of which there is one for each key in the cluster, placed by the view of each
    /// node. `start` makes the actor of a key when its first message comes, within 30 s.
    ///
    /// In a planned move the next actor of a key starts after the last one has stopped. But each side
    /// of a partition has one, and so has a node that is wrongly held for dead. Where that does harm,
    /// have storage refuse the older one, or take [`numbered`](Services::numbered) actors.
    ///
    /// ```
    /// # use {actix::prelude::*, actix_memberlist::PeerMessage, actix_memberlist_services::Services};
    /// # use {serde::{Deserialize, Serialize}, std::time::Duration};
    /// #[derive(Message, PeerMessage, Serialize, Deserialize)]
    /// #[rtype(result = "u64")]
    /// struct Visit;
    ///
    /// struct Page(u64);
    /// impl Actor for Page { type Context = Context<Self>; }
    /// impl Handler<Visit> for Page {
    ///     type Result = u64;
    ///     fn handle(&mut self, _: Visit, _: &mut Context<Self>) -> u64 { self.0 += 1; self.0 }
    /// }
    ///
    /// # async fn example(services: Services) -> Result<(), Box<dyn std::error::Error>> {
    /// let pages = services.keyed("page", async |_| Ok(Page(0))).handles::<Visit>().start()?;
    /// let visits = pages.at("/index.html").ask(&Visit, Duration::from_secs(5)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn keyed<A: Actor<Context = Context<A>>>(
        &self,
        name: &str,
        start: impl AsyncFn(Key) -> Result<A, Box<dyn Error>> + 'static,
    ) -> KeyedBuilder<A> {
        let start = Rc::new(start);
        let start: Start<A> = Box::new(move |key, _| {
            let start = start.clone();
            Box::pin(async move { start(key).await })
        });
        KeyedBuilder::new(&self.inner, name, None, start)
    }
}

/// Keyed actors that a node does not host yet: [`Services::keyed`],
/// [`Numbered::keyed`](crate::Numbered::keyed).
#[must_use = "nothing is hosted before `start`"]
pub struct KeyedBuilder<A: Actor<Context = Context<A>>> {
    inner: Arc<Inner>,
    name: Arc<str>,
    numbering: Option<Numbering>,
    limits: Limits,
    served: Vec<RequestType>,
    start: Start<A>,
    handlers: Vec<Begin<A>>,
    hand_over: Option<HandOver<A>>,
    state_types: StateTypes,
    resumes_after_move: bool,
}

impl<A: Actor<Context = Context<A>>> fmt::Debug for KeyedBuilder<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyedBuilder").field(&self.name).finish()
    }
}

impl<A: Actor<Context = Context<A>>> KeyedBuilder<A> {
    pub(super) fn new(inner: &Arc<Inner>, name: &str, numbering: Option<Numbering>, start: Start<A>) -> Self {
        Self {
            inner: inner.clone(),
            name: name.into(),
            numbering,
            limits: LIMITS,
            served: Vec::new(),
            start,
            handlers: Vec::new(),
            hand_over: None,
            state_types: StateTypes::default(),
            resumes_after_move: false,
        }
    }

    /// Lets the actors be asked messages of a type. Its KIND has at most 46 bytes.
    pub fn handles<M: PeerMessage>(mut self) -> Self
    where
        A: Handler<M>,
    {
        self.served.push(RequestType::of::<M>());
        self.handlers.push(begin::<A, M>);
        self
    }

    /// Sets after how long without a request an actor is stopped: ten minutes by default. The next
    /// request starts another one.
    pub fn idle(mut self, idle: Duration) -> Self {
        self.limits.idle = idle.clamp(Duration::from_millis(1), MAX_DURATION);
        self
    }

    /// Sets how long an actor may take to stop: to answer the requests that it has begun, and for its `stopping`. It is
    /// then dropped with the futures of its handlers, and its state is lost unless it was saved already.
    ///
    /// By default an actor has three seconds, and up to 30 s while a caller still waits for one of its requests. The
    /// deadline of a leave, and the rest of a numbered actor's lease, shorten either limit. The other keys of its slot
    /// keep their states, but wait until it has stopped.
    pub fn stop_within(mut self, limit: Duration) -> Self {
        self.limits.stop_within = Some(limit.min(MAX_DURATION));
        self
    }

    /// Carries an actor's state to its successor in a planned move. `save` is called after the last request of the old
    /// actor. `restore` is called on the new actor after the start function, and before [`Actor::started`].
    ///
    /// The new host compares the fields of `S` with those that were saved, and drops a state that it would misread. Wrap
    /// the state in [`Json`](actix_memberlist::Json) so that a later release can add fields, and use
    /// [`migrate_from`](Self::migrate_from) for other changes.
    ///
    /// No state survives a crash, a panic, a lost lease or the idle time, and the states of one slot are limited to
    /// 4 MiB. Keep data that must not be lost in storage.
    pub fn hand_over<S: PeerMessage>(
        mut self,
        save: impl Fn(&mut A) -> S + 'static,
        restore: impl Fn(&mut A, S) + 'static,
    ) -> Self {
        let kind: Arc<str> = S::KIND.into();
        let description = Bytes::copy_from_slice(MessageType::of::<S>().description());
        self.state_types.set_current::<S>();
        self.hand_over = Some(HandOver {
            save: Box::new(move |actor| {
                let bytes = to_bytes(&save(actor)).map_err(|error| error.to_string())?;
                Ok(HandedState { kind: kind.clone(), bytes, description: description.clone() })
            }),
            restore: Box::new(move |actor, state| {
                if let Ok(state) = state.downcast() {
                    restore(actor, *state);
                }
            }),
        });
        self
    }

    /// Accepts the states that another release saves as `Old`, and converts them before they are restored. `Old` needs
    /// the KIND and the fields that it has in that release.
    ///
    /// `New` is the type of [`hand_over`](Self::hand_over), or the `Old` of another migration, so conversions can form
    /// a chain. A rollback keeps the states only if the earlier release can read the new type too.
    pub fn migrate_from<Old: PeerMessage, New: 'static>(
        mut self,
        convert: impl Fn(Old) -> New + 'static,
    ) -> Self {
        self.state_types.add_migration(convert);
        self
    }

    /// Starts the successor of a moved actor immediately, instead of on its next request, so that timers and
    /// subscriptions continue. Set them up in [`Actor::started`], which runs after the state is restored.
    ///
    /// A host runs at most 64 such starts concurrently, and retries a failed one every five seconds. Without
    /// [`hand_over`](Self::hand_over), only the keys move. Nothing resumes after a crash, because the keys are lost too.
    pub fn resume_after_move(mut self) -> Self {
        self.resumes_after_move = true;
        self
    }

    /// Has this node host its share of the keys, until it leaves or
    /// [stops hosting](Keyed::stop_hosting). Dropping the handle does not end that. The actors run on
    /// the current arbiter.
    ///
    /// # Errors
    /// [`RegisterError::Taken`] if this node hosts the name already, [`RegisterError::OtherPromise`],
    /// [`RegisterError::Migration`], and others.
    ///
    /// # Panics
    /// Outside of an actix system, as [`Actor::start`] does.
    pub fn start(mut self) -> Result<Keyed, RegisterError> {
        self.state_types.validate()?;
        if self.resumes_after_move && self.hand_over.is_none() {
            self = self.hand_over(|_| KeyOnly, |_, KeyOnly| {});
        }
        let Self {
            inner,
            name,
            numbering,
            limits,
            served,
            start,
            handlers,
            hand_over,
            state_types,
            resumes_after_move,
        } = self;
        let state_types = Rc::new(state_types);
        let hooks = Rc::new(ActorHooks { start, handlers, hand_over, state_types: state_types.clone() });
        let settings = Settings {
            name: name.clone(),
            hosting: if numbering.is_some() { Hosting::Numbered } else { Hosting::ByView },
            numbering,
            limits,
            served,
            state_types,
            resumes_after_move,
            on_leave: OnLeave::HandOver,
            body: Box::new(move |activation| Box::pin(hooks.clone().body(activation))),
        };
        let host = host::start(&inner, settings)?;
        Ok(Keyed::new(&inner, name, Some(host)))
    }
}
