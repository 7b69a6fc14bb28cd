//! What a program says about the keyed actors that a node is to host.

use std::error::Error;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler};
use actix_memberlist::{PeerMessage, from_bytes, to_bytes};

use super::activation::Limits;
use super::actor::{Behaviour, HandOver, Start, begin};
use super::address::Keyed;
use super::clock::LONGEST;
use super::host::{Host, RequestType, Settings};
use super::hosts::Hosting;
use super::key::Key;
use super::messages::HandedState;
use super::row::Numbering;
use crate::error::RegisterError;
use crate::inner::Inner;
use crate::services::Services;

/// The limits of actors by default.
const LIMITS: Limits = Limits { idle: Duration::from_secs(600), stop_within: Duration::from_secs(3) };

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
    behaviour: Behaviour<A>,
}

impl<A: Actor<Context = Context<A>>> fmt::Debug for KeyedBuilder<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyedBuilder").field(&self.name).finish()
    }
}

impl<A: Actor<Context = Context<A>>> KeyedBuilder<A> {
    pub(super) fn new(inner: &Arc<Inner>, name: &str, numbering: Option<Numbering>, start: Start<A>) -> Self {
        let behaviour = Behaviour { start, handlers: Vec::new(), hand_over: None };
        Self {
            inner: inner.clone(),
            name: name.into(),
            numbering,
            limits: LIMITS,
            served: Vec::new(),
            behaviour,
        }
    }

    /// Lets the actors be asked messages of a type. Its KIND has at most 46 bytes.
    pub fn handles<M: PeerMessage>(mut self) -> Self
    where
        A: Handler<M>,
    {
        self.served.push(RequestType::of::<M>());
        self.behaviour.handlers.push(begin::<A, M>);
        self
    }

    /// Sets after how long without a request an actor is stopped: ten minutes by default. The next
    /// request starts another one.
    pub fn idle(mut self, idle: Duration) -> Self {
        self.limits.idle = idle.clamp(Duration::from_millis(1), LONGEST);
        self
    }

    /// Sets how long an actor that is to stop may take to answer what it has begun, and for its
    /// `stopping`: three seconds by default, and for a numbered one at most the rest of its lease.
    /// Then it is dropped, with the futures of its handlers. All keys of its slot wait for that, so
    /// two actors that ask each other while both move take this long.
    pub fn stop_within(mut self, limit: Duration) -> Self {
        self.limits.stop_within = limit.min(LONGEST);
        self
    }

    /// Carries what an actor has in memory to its successor in a planned move. `save` is called after
    /// the last request of the old actor. `restore` is called on the new one, once that is made as
    /// any other, and before its first request.
    ///
    /// No state is handed over after a crash, a lost lease or the idle time, nor more than 4 MiB for
    /// the keys of one slot: what must not be lost belongs into storage.
    pub fn hand_over<S: PeerMessage>(
        mut self,
        save: impl Fn(&mut A) -> S + 'static,
        restore: impl Fn(&mut A, S) + 'static,
    ) -> Self {
        self.behaviour.hand_over = Some(HandOver {
            save: Box::new(move |actor| {
                Some(HandedState { kind: S::KIND.into(), bytes: to_bytes(&save(actor)).ok()? })
            }),
            restore: Box::new(move |actor, state| {
                let state = from_bytes(&state.bytes).ok().filter(|_| *state.kind == *S::KIND);
                state.map(|state| restore(actor, state)).is_some()
            }),
        });
        self
    }

    /// Has this node host its share of the keys, until it leaves or
    /// [stops hosting](Keyed::stop_hosting). Dropping the handle does not end that. The actors run on
    /// the current arbiter.
    ///
    /// # Errors
    /// [`RegisterError::Taken`] if this node hosts the name already, [`RegisterError::OtherPromise`],
    /// and others.
    ///
    /// # Panics
    /// Outside of an actix system, as [`Actor::start`] does.
    pub fn start(self) -> Result<Keyed, RegisterError> {
        let Self { inner, name, numbering, limits, served, behaviour } = self;
        let behaviour = Rc::new(behaviour);
        let settings = Settings {
            name: name.clone(),
            hosting: if numbering.is_some() { Hosting::Numbered } else { Hosting::ByView },
            numbering,
            limits,
            served,
            body: Box::new(move |activation| Box::pin(behaviour.clone().body(activation))),
        };
        let host = Host::start(&inner, settings)?;
        Ok(Keyed::new(&inner, name, Some(host)))
    }
}
