//! The builder that configures the keyed actors hosted by a node.

use std::error::Error;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler};
use actix_memberlist::internal::{encode_value, is_paused};
use actix_memberlist::{Json, MessageType, PeerMessage, to_bytes};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::activation::Limits;
use super::actor::{ActorHooks, Restore, Start};
use super::address::Keyed;
use super::clock::MAX_DURATION;
use super::host::{self, HostSettings, OnLeave, RequestType};
use super::hosts::Hosting;
use super::keeping::{Encode, Keeping};
use super::key::ActorKey;
use super::messages::HandedState;
use super::pump::{Begin, Handlers, Save, Saving, begin};
use super::row::Fencing;
use super::runner::{NewBody, Runner};
use super::state_types::{KeptState, KeyOnly, StateTypes};
use super::workers::Workers;
use crate::registry::error::ServicesError;
use crate::registry::inner::Inner;
use crate::services::Services;

const DEFAULT_LIMITS: Limits = Limits { idle: Duration::from_secs(600), stop_within: None };

const DEFAULT_MAX_KEYS: usize = 1_000_000;
const DEFAULT_MAX_STATE_BYTES: usize = 256 << 20;

/// The maximum number of threads for the keyed actors of one name.
const MAX_THREADS: usize = 256;

impl Services {
    /// Returns a builder for keyed actors (virtual actors) with best-effort placement.
    ///
    /// The cluster runs one actor per key, and each node derives the placement from its own membership view.
    /// `start` creates the actor for a key when the first message arrives, and must complete within 30 s.
    ///
    /// In a planned move, a key's new actor starts after the old actor has stopped. However, a key can have
    /// two actors during a partition, or when its node is wrongly declared dead. If that is unacceptable,
    /// make your storage reject writes from the older actor, or use fenced placement with
    /// [`fenced`](Services::fenced).
    ///
    /// ```
    /// # use {actix::prelude::*, actix_memberlist::PeerMessage, actix_memberlist_services::Services};
    /// # use {serde::{Deserialize, Serialize}, std::time::Duration};
    /// #[derive(Message, PeerMessage, Serialize, Deserialize)]
    /// #[rtype(result = "u64")]
    /// struct Visit;
    ///
    /// struct Page(u64);
    ///
    /// impl Actor for Page {
    ///     type Context = Context<Self>;
    /// }
    ///
    /// impl Handler<Visit> for Page {
    ///     type Result = u64;
    ///
    ///     fn handle(&mut self, _: Visit, _: &mut Context<Self>) -> u64 {
    ///         self.0 += 1;
    ///         self.0
    ///     }
    /// }
    ///
    /// # async fn example(services: Services) -> Result<(), Box<dyn std::error::Error>> {
    /// let pages = services.keyed("page", async |_| Ok(Page(0))).handles::<Visit>().start()?;
    /// let visits = pages.at("/index.html").ask(&Visit, Duration::from_secs(5)).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "virtual actor", alias = "best-effort placement")]
    pub fn keyed<A: Actor<Context = Context<A>>>(
        &self,
        name: &str,
        start: impl AsyncFn(ActorKey) -> Result<A, Box<dyn Error>> + 'static,
    ) -> KeyedBuilder<A> {
        let start = Rc::new(start);
        let start: Start<A> = Box::new(move |key, _| {
            let start = start.clone();
            Box::pin(async move { start(key).await })
        });
        KeyedBuilder::new(&self.inner, name, None, start)
    }

    /// Starts hosting keyed actors on `threads` new threads, so that they can use several cores.
    ///
    /// `build` returns the builder from [`keyed`](Self::keyed) or [`Fenced::keyed`](crate::Fenced::keyed).
    /// It is called once on the current thread and once on each new thread, like the factory of actix-web's
    /// `HttpServer`, and must configure the same actors each time. The actors therefore need not be `Send`.
    ///
    /// New actors are assigned to the threads in turn, and each actor stays on its thread. Every request
    /// still passes through the current thread, which must not block. This adds two thread switches, so use
    /// [`KeyedBuilder::start`] unless the handlers compute for tens of microseconds or more.
    ///
    /// `threads` is limited to the range from 1 to 256. If the clock is paused, as in a `TestCluster`, the
    /// actors run on the current thread, because other threads would not share that clock.
    ///
    /// ```
    /// # use {actix::prelude::*, actix_memberlist::PeerMessage, actix_memberlist_services::Services};
    /// # use serde::{Deserialize, Serialize};
    /// # #[derive(Message, PeerMessage, Serialize, Deserialize)]
    /// # #[rtype(result = "()")]
    /// # struct Render;
    /// # struct Document;
    /// # impl Actor for Document { type Context = Context<Self>; }
    /// # impl Handler<Render> for Document {
    /// #     type Result = ();
    /// #     fn handle(&mut self, _: Render, _: &mut Context<Self>) {}
    /// # }
    /// # fn example(services: Services) -> Result<(), Box<dyn std::error::Error>> {
    /// let documents = services.keyed_on_threads(4, |services| {
    ///     services.keyed("document", async |_| Ok(Document)).handles::<Render>()
    /// })?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`KeyedBuilder::start`].
    ///
    /// # Panics
    /// Panics if called outside an actix system, or if a thread cannot be started.
    #[doc(alias = "workers", alias = "multi-threaded")]
    pub fn keyed_on_threads<A: Actor<Context = Context<A>>>(
        &self,
        threads: usize,
        build: impl Fn(&Self) -> KeyedBuilder<A> + Send + Sync + 'static,
    ) -> Result<Keyed, ServicesError> {
        let builder = build(self);
        if is_paused() {
            return builder.start();
        }
        // Requests refer to these handlers by index, so all threads must use the same list.
        let (services, handlers) = (self.clone(), builder.handlers.clone());
        let setup = move || {
            KeyedBuilder { handlers: handlers.clone(), ..build(&services) }.into_hooks().into_new_body()
        };
        let threads = threads.clamp(1, MAX_THREADS);
        builder.start_with(|name, _| Runner::Threads(Workers::new(name.clone(), threads, Arc::new(setup))))
    }
}

/// A builder for hosting keyed actors, returned by [`Services::keyed`] and
/// [`Fenced::keyed`](crate::Fenced::keyed).
#[must_use = "no actors are hosted until you call `start`"]
pub struct KeyedBuilder<A: Actor<Context = Context<A>>> {
    inner: Arc<Inner>,
    name: Arc<str>,
    fencing: Option<Fencing>,
    limits: Limits,
    served: Vec<RequestType>,
    start: Start<A>,
    handlers: Vec<Begin<A>>,
    state: Option<(StateHook<A>, Restore<A>)>,
    state_types: StateTypes,
    state_kind: &'static str,
    backup_interval: Option<Duration>,
    resumes_after_move: bool,
    max_keys: usize,
    max_state_bytes: usize,
}

/// The callback that reads an actor's state.
enum StateHook<A> {
    HandOver(Save<A>),
    Keep(Encode<A>),
}

fn restoring<A, S: 'static>(restore: impl Fn(&mut A, S) + 'static) -> Restore<A> {
    Box::new(move |actor, state| {
        if let Ok(state) = state.downcast() {
            restore(actor, *state);
        }
    })
}

impl<A: Actor<Context = Context<A>>> fmt::Debug for KeyedBuilder<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyedBuilder").field(&self.name).finish()
    }
}

impl<A: Actor<Context = Context<A>>> KeyedBuilder<A> {
    pub(super) fn new(inner: &Arc<Inner>, name: &str, fencing: Option<Fencing>, start: Start<A>) -> Self {
        Self {
            inner: inner.clone(),
            name: name.into(),
            fencing,
            limits: DEFAULT_LIMITS,
            served: Vec::new(),
            start,
            handlers: Vec::new(),
            state: None,
            state_kind: KeptState::KIND,
            backup_interval: None,
            max_keys: DEFAULT_MAX_KEYS,
            max_state_bytes: DEFAULT_MAX_STATE_BYTES,
            state_types: StateTypes::default(),
            resumes_after_move: false,
        }
    }

    /// Adds a message type that the actors accept. The type's `KIND` must be at most 46 bytes long, which is
    /// checked at compile time.
    pub fn handles<M: PeerMessage>(mut self) -> Self
    where
        A: Handler<M>,
    {
        self.served.push(RequestType::of::<M>());
        self.handlers.push(begin::<A, M>);
        self
    }

    /// Sets the idle timeout, after which an actor without requests is stopped. The next request starts a new
    /// actor.
    ///
    /// The default is ten minutes.
    #[doc(alias = "idle timeout", alias = "passivation")]
    pub fn idle(mut self, idle: Duration) -> Self {
        self.limits.idle = idle.clamp(Duration::from_millis(1), MAX_DURATION);
        self
    }

    /// Sets how long an actor may take to stop. In this time, the actor must finish the requests that it has
    /// begun and run `stopping`.
    ///
    /// After this timeout the actor is dropped together with the futures of its handlers. With
    /// [`hand_over`](Self::hand_over), its state is then lost.
    ///
    /// By default an actor has three seconds. While a caller is still waiting for a result, that default is
    /// extended to at most 30 s. The deadline of a leave shortens the timeout, and so does the remaining
    /// lease in fenced placement. Other keys do not wait for the actor.
    #[doc(alias = "stop timeout")]
    pub fn stop_within(mut self, limit: Duration) -> Self {
        self.limits.stop_within = Some(limit.min(MAX_DURATION));
        self
    }

    /// Limits the number of keys on this host. With [`keep_state`](Self::keep_state), the backups that the host
    /// holds for its peers count too.
    ///
    /// At the limit, a request for a new key fails immediately with [`NotHandled::Start`](crate::NotHandled::Start).
    /// Existing keys keep working, and the host still takes over the keys of its peers. The default is 1,000,000.
    pub fn max_keys(mut self, max: usize) -> Self {
        self.max_keys = max;
        self
    }

    /// Limits the total size of the states that [`keep_state`](Self::keep_state) has saved on this host, including
    /// backups. New keys are refused at this size, as with [`max_keys`](Self::max_keys). At twice this size, a
    /// request also fails if it makes an existing state larger.
    ///
    /// A state counts as its JSON text, its key and 64 more bytes. The default is 256 MiB.
    pub fn max_state_bytes(mut self, max: usize) -> Self {
        self.max_state_bytes = max;
        self
    }

    /// Keeps the actor's state through deploys, and through the loss of any one replica.
    ///
    /// The actor is saved as JSON whenever it has run, and a second host holds a backup. A response waits until
    /// the backup has every change before it. The key's next actor is the saved actor, which replaces the result
    /// of the start function before [`Actor::started`] runs. After a panic, the actor continues from its last
    /// saved state. If the actor has fields that cannot be saved, use [`keep_state_with`](Self::keep_state_with).
    ///
    /// A later release can add fields with `#[serde(default)]`. A host that cannot read a state keeps it, and
    /// refuses the key's requests.
    ///
    /// The state is dropped when the actor stops itself, or after the [idle timeout](Self::idle). This is not
    /// durable storage: two crashes in quick succession, or a stop of all replicas, lose states.
    ///
    /// ```
    /// # use {actix::prelude::*, actix_memberlist_services::prelude::*, serde::{Deserialize, Serialize}};
    /// #[derive(Default, Serialize, Deserialize)]
    /// struct Cart {
    ///     items: Vec<String>,
    /// }
    /// # impl Actor for Cart { type Context = Context<Self>; }
    ///
    /// # fn example(services: Services) -> Result<(), ServicesError> {
    /// let carts = services.keyed("cart", async |_key| Ok(Cart::default())).keep_state().start()?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "backup", alias = "replication")]
    pub fn keep_state(self) -> Self
    where
        A: Serialize + DeserializeOwned,
    {
        self.keep(Box::new(|actor, then| encode_value(&Json(actor), then)), |actor, saved: A| *actor = saved)
    }

    /// Works like [`keep_state`](Self::keep_state), for an actor that is more than its state.
    ///
    /// `save` is called whenever the actor has run. `restore` is called on a new actor after the start function,
    /// and before [`Actor::started`].
    pub fn keep_state_with<S: Serialize + DeserializeOwned + 'static>(
        self,
        save: impl Fn(&A) -> S + 'static,
        restore: impl Fn(&mut A, S) + 'static,
    ) -> Self {
        self.keep(Box::new(move |actor, then| encode_value(&Json(save(actor)), then)), restore)
    }

    fn keep<S: DeserializeOwned + 'static>(
        mut self,
        encode: Encode<A>,
        restore: impl Fn(&mut A, S) + 'static,
    ) -> Self {
        self.state_types.set_kept::<S>();
        self.state = Some((StateHook::Keep(encode), restoring(restore)));
        self
    }

    /// Sets the `KIND` under which [`keep_state`](Self::keep_state) saves states. The default is
    /// `services.state/1`.
    ///
    /// If an earlier release has used `hand_over` with a [`Json`] state, pass that state's `KIND`. The states then
    /// survive the deploy and its rollback. Later releases must keep the `KIND`.
    pub fn state_kind(mut self, kind: &'static str) -> Self {
        self.state_kind = kind;
        self
    }

    /// Makes [`keep_state`](Self::keep_state) save an actor at most once per `interval`, which suits large states
    /// and counters.
    ///
    /// Responses then do not wait for the backup. A crash or a panic loses the changes of the last `interval`,
    /// although callers have seen them. A deploy loses nothing.
    pub fn back_up_every(mut self, interval: Duration) -> Self {
        self.backup_interval = Some(interval.min(MAX_DURATION));
        self
    }

    /// Transfers an actor's state to its successor in a planned move, without a backup. Prefer
    /// [`keep_state`](Self::keep_state), unless the state is cheap to lose and changes with every request.
    ///
    /// `save` is called on the old actor after its last request. `restore` is called on the new actor after
    /// the start function, and before [`Actor::started`].
    ///
    /// The new host compares the fields of `S` with the fields of the saved state, and drops a state that it
    /// would misread. Wrap the state in [`Json`](actix_memberlist::Json) so that a later release can add
    /// fields, and use [`migrate_from`](Self::migrate_from) for other changes.
    ///
    /// No state survives a crash, a panic, a lost lease or the idle timeout, and the states of one slot (a
    /// shard of keys) are limited to 4 MiB in total. Keep data that must not be lost in durable storage.
    #[doc(alias = "handoff")]
    pub fn hand_over<S: PeerMessage>(
        mut self,
        save: impl Fn(&mut A) -> S + 'static,
        restore: impl Fn(&mut A, S) + 'static,
    ) -> Self {
        let kind: Arc<str> = S::KIND.into();
        let description = Bytes::copy_from_slice(MessageType::of::<S>().description());
        self.state_types.set_current::<S>();
        let save: Save<A> = Box::new(move |actor| {
            let bytes = to_bytes(&save(actor)).map_err(|error| error.to_string())?;
            Ok(HandedState {
                kind: kind.clone(),
                bytes,
                description: description.clone(),
                last_request: None,
            })
        });
        self.state = Some((StateHook::HandOver(save), restoring(restore)));
        self
    }

    /// Registers a migration for actor state of the type `Old`, which another release of the application has
    /// saved. `convert` is applied to such a state before it is restored. `Old` must have the same `KIND` and
    /// fields as in that release.
    ///
    /// `New` is usually the state type of `keep_state` or `hand_over`. It can also be the `Old` type of
    /// another migration, so conversions can form a chain. If you roll back, the states survive only if the
    /// earlier release can also read the new type.
    pub fn migrate_from<Old: PeerMessage, New: 'static>(
        mut self,
        convert: impl Fn(Old) -> New + 'static,
    ) -> Self {
        self.state_types.add_migration(convert);
        self
    }

    /// Restarts an actor on its new node as soon as its key has moved, without waiting for the next request.
    ///
    /// This keeps the actor's timers and subscriptions running. Set them up in [`Actor::started`], which runs
    /// after the state is restored.
    ///
    /// A host starts at most 64 moved actors concurrently, and retries a failed start every five seconds.
    /// Without `keep_state` or `hand_over`, the actors are restarted without their state. Only
    /// [`keep_state`](Self::keep_state) also restarts them after a crash.
    pub fn resume_after_move(mut self) -> Self {
        self.resumes_after_move = true;
        self
    }

    /// Starts hosting this node's share of the keys. The actors run on the current arbiter; see
    /// [`Services::keyed_on_threads`] for an alternative.
    ///
    /// With best-effort placement, the node gets no keys before it has joined, or for 15 s if its seeds are
    /// unreachable. While the replica is starting, drained or shutting down, it has keys only if no replica
    /// in a better state can take them.
    ///
    /// Hosting continues until the node leaves or you call [`Keyed::stop_hosting`]. Dropping the returned
    /// handle does not stop it.
    ///
    /// # Errors
    /// - [`ServicesError::Taken`] if this node already hosts the name.
    /// - [`ServicesError::OtherPromise`] if a peer hosts the name with the other placement mode.
    /// - [`ServicesError::Migration`] if a migration does not lead to the state type.
    /// - Another [`ServicesError`] if the host cannot be registered.
    ///
    /// # Panics
    /// Panics if called outside an actix system, as [`Actor::start`] does.
    pub fn start(self) -> Result<Keyed, ServicesError> {
        self.start_with(|_, new_body| Runner::Local(new_body))
    }

    /// Starts the host. `runner` receives the name and the function that runs an actor on this thread.
    fn start_with(self, runner: impl FnOnce(&Arc<str>, NewBody) -> Runner) -> Result<Keyed, ServicesError> {
        self.state_types.validate()?;
        let (inner, name, fencing) = (self.inner.clone(), self.name.clone(), self.fencing.clone());
        let (limits, served, resumes_after_move) =
            (self.limits, self.served.clone(), self.resumes_after_move);
        let keeps_state = matches!(self.state, Some((StateHook::Keep(_), _)));
        let (max_keys, max_state_bytes) = (self.max_keys, keeps_state.then_some(self.max_state_bytes));
        let hooks = self.into_hooks();
        let settings = HostSettings {
            name: name.clone(),
            hosting: if fencing.is_some() { Hosting::Fenced } else { Hosting::ByView },
            fencing,
            limits,
            served,
            state_types: hooks.handlers.state_types.clone(),
            resumes_after_move,
            max_keys,
            max_state_bytes,
            on_leave: OnLeave::HandOver,
            runner: runner(&name, hooks.into_new_body()),
        };
        let host = host::start(&inner, settings)?;
        Ok(Keyed::new(&inner, name, Some(host)))
    }

    fn into_hooks(mut self) -> ActorHooks<A> {
        if self.resumes_after_move && self.state.is_none() {
            self = self.hand_over(|_| KeyOnly, |_, KeyOnly| {});
        }
        let Self { start, handlers, state, mut state_types, state_kind, backup_interval, .. } = self;
        let (hook, restore) = state.unzip();
        let saving = match hook {
            None => Saving::Never,
            Some(StateHook::HandOver(save)) => Saving::AtMove(save),
            Some(StateHook::Keep(encode)) => {
                Saving::Always(Keeping::new(encode, state_types.kept_format(state_kind), backup_interval))
            }
        };
        ActorHooks {
            start,
            restore,
            handlers: Rc::new(Handlers::new(handlers, saving, Rc::new(state_types))),
        }
    }
}
