//! The builder that configures the keyed actors hosted by a node.

use std::error::Error;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler};
use actix_memberlist::PeerMessage;
use actix_memberlist::internal::{CheckMode, add_check, is_clock_paused};

use super::activation::actor::{Restore, Start};
use super::activation::pump::{Begin, begin};
use super::activation::runner::{NewBody, Runner};
use super::activation::saving::Encode;
use super::activation::shared::Limits;
use super::activation::workers::Workers;
use super::address::Keyed;
use super::clock::MAX_DURATION;
use super::fencing::row::Fencing;
use super::host::requests::RequestType;
use super::host::supervisor::{HostHandle, on_arbiter, start_host};
use super::host::{HostSettings, OnLeave};
use super::key::ActorKey;
use super::routing::messages::DeleteState;
use super::state_types::{KeptState, StateTypes};
use crate::placement::offers::Hosting;
use crate::registry::error::ServicesError;
use crate::registry::shared::Registry;
use crate::services::Services;

pub(super) mod fenced;
pub(super) mod fenced_singleton;
mod state;

const DEFAULT_IDLE: Duration = Duration::from_secs(600);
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
    /// When one of ten hosts joins or leaves, about a tenth of the keys move. With more than about 100 hosts, the
    /// 1,024 slots (shards of keys) are distributed unevenly. If two hosts cannot reach each other directly, keys
    /// that are moving between them stay unavailable, and a warning names both hosts.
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
    ///
    /// # Partitions
    ///
    /// When the sides of a partition reconnect, the actors of each slot (a shard of keys) that both sides have used
    /// are restarted, so that they load their data from storage again. [Kept states](KeyedBuilder#partitions) are
    /// merged key by key.
    ///
    /// Best-effort placement provides no fencing token, but a database can generate one. Increment the key's
    /// token when the actor starts, with `SET token = accounts.token + 1 RETURNING token, balance`, and check
    /// the token on every write. The stored data then stays correct. During a partition, however, the actors
    /// on the two sides repeatedly take ownership of the key from each other.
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

        let mut builder = KeyedBuilder::new(&self.registry, name, None, start);
        if self.needs_majority {
            builder
                .ignored
                .push("`by_majority`, which applies only to claims; use `fenced` against split brain");
        }
        builder
    }

    /// Starts hosting keyed actors on `threads` new threads, so that they can use several cores. This
    /// works in any runtime, and is the way to host keyed actors on plain tokio.
    ///
    /// `build` returns the builder from [`keyed`](Self::keyed) or [`Fenced::keyed`](crate::Fenced::keyed).
    /// It is called once on the host's thread and once on each new thread, like the factory of actix-web's
    /// `HttpServer`, and must configure the same actors each time. The actors therefore need not be `Send`.
    ///
    /// New actors are assigned to the threads in turn, and each actor stays on its thread. Every request
    /// still passes through the host's thread. In an actix system, that is the current thread, which must not
    /// block. Otherwise it is one more new thread. This adds two thread switches, so in an actix system use
    /// [`KeyedBuilder::start`] unless the handlers compute for tens of microseconds or more.
    ///
    /// `threads` is limited to the range from 1 to 256. If the clock is paused, as in a `TestCluster`, the
    /// actors run on the current thread, because other threads would not share that clock. That thread
    /// then needs an actix system.
    ///
    /// If any of the threads hangs, the whole host is taken out of service, as [`KeyedBuilder::start`]
    /// describes.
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
    /// Panics if a thread cannot be started.
    #[doc(alias = "workers", alias = "multi-threaded")]
    pub fn keyed_on_threads<A: Actor<Context = Context<A>>>(
        &self,
        threads: usize,
        build: impl Fn(&Self) -> KeyedBuilder<A> + Send + Sync + 'static,
    ) -> Result<Keyed, ServicesError> {
        // Another thread would not share a paused clock.
        let has_paused_clock = self.registry.node.upgrade().is_some_and(|node| is_clock_paused(&node));
        if has_paused_clock {
            return build(self).start();
        }

        let services = self.clone();
        let threads = threads.clamp(1, MAX_THREADS);
        let (keyed, _host) = on_arbiter(move || {
            let builder = build(&services);

            // Requests refer to these handlers by index, so all threads must use the same list.
            let handlers = builder.handlers.clone();
            let set_up_thread = Arc::new(move || {
                let mut thread_builder = build(&services);
                thread_builder.handlers.clone_from(&handlers);
                thread_builder.into_hooks().into_new_body()
            });

            builder.start_host(|name, _| Runner::Threads(Workers::new(name.clone(), threads, set_up_thread)))
        })?;
        Ok(keyed)
    }
}

/// A builder for hosting keyed actors, returned by [`Services::keyed`] and
/// [`Fenced::keyed`](crate::Fenced::keyed).
///
/// The sections below describe the guarantees of [`keep_state`](Self::keep_state).
///
/// # Changes to two keys
///
/// Two keys are not saved together. If a handler debits its account and asks another key for the credit, a
/// crash can undo only the debit. Record the debit as a pending transfer in one request, and send the credit
/// after its response. Give each transfer an ID, so that you can retry the credit and the receiver can ignore
/// duplicates.
///
/// # One faulty replica
///
/// The following holds while at most one replica is killed, paused, cut off or blocked. For a replica
/// that is cut off or paused, it needs three replicas. A replica that is too slow for the failure
/// detector counts as cut off.
///
/// - No response shows a change that is later lost, except as described under "Partitions".
/// - A request that was in flight at the faulty replica can fail, also with an unknown outcome. Other
///   requests for its keys wait until the keys have moved, or until their timeout. Requests to the other
///   replicas succeed.
/// - A read overwrites no change, and a deleted state stays deleted, except as described under "Partitions".
/// - After a failed start, the next actor continues from the last saved state.
/// - Backups are restored without requests, as soon as a slot has an owner again. A leaving replica waits
///   until its states have two copies without it, or until its time is up. It gives each last copy to a
///   staying host, and counts the states for which that has failed.
///
/// # Partitions
///
/// An owner that is cut off from its peers must not acknowledge changes, because the peers take over its
/// keys. A host therefore continues without a backup only if its peers have left, do not use
/// `keep_state`, or were removed in one of these ways:
///
/// - **With fenced placement,** the lease store no longer lists the peers.
/// - **With best-effort placement,** the peers were declared dead one after the other. A host that is
///   left alone by the loss of several peers at the same time refuses requests for a minute, and then
///   continues too.
///
/// **Two replicas have no majority.** If one of them is paused or unreachable, requests to the other wait
/// until the first is declared dead. The survivor then continues alone. If the survivor crashes before
/// its peer has returned, the peer continues from its own, older copies.
///
/// **With best-effort placement, both sides of a partition can acknowledge changes.** This happens with
/// two replicas, if each side has at least two hosts, or after that minute. Replicas that are starting, drained
/// or stopping do not count as hosts here. Replicas that are paused together act like one side.
///
/// When the partition heals, the copies are merged key by key:
///
/// - A change that only one side has made is kept. An untouched state loses against any change. A side
///   without a copy of a slot starts its keys afresh, so a change there conflicts with the old state. The
///   same holds for a state that has expired on that side. A change of the minority is lost, and counted, if
///   the state has expired on the other side.
/// - A key that one side has deleted stays deleted, unless the other side has changed it later and was
///   not the minority. For a state that has not changed within its lifetime, a later read counts too. An
///   overruled deletion is not counted. If the state was still untouched when the partition began, any
///   change on the other side overrules the deletion.
/// - If both sides have changed a key, the side with the majority wins. A replica that has started alone
///   loses too. Otherwise the later change wins. The other state is counted as lost, with the reason
///   `conflict`.
/// - In both rules, a change after the key's last request, such as that of a timer, has the time of that
///   request.
///
/// Requests that are in flight during the merge can fail with an unknown outcome.
///
/// A replica that has lost contact with its peers runs no actor until it has confirmed its keys, or continues
/// alone. If the machines of three of four replicas fail together, the survivor's keys and singletons pause for
/// about 35 s.
///
/// After a process pause, a replica fires no timer that the key's next owner has cancelled, unless
/// `stopping` delays the stop, or an actor with `back_up_every` has run since its last save. A replica that is
/// declared dead because it is too slow can answer reads from outdated states until it learns that it was declared
/// dead.
#[must_use = "no actors are hosted until you call `start`"]
pub struct KeyedBuilder<A: Actor<Context = Context<A>>> {
    registry: Arc<Registry>,
    name: Arc<str>,
    fencing: Option<Fencing>,
    idle: Option<Duration>,
    keep_for: Option<Duration>,
    stop_within: Option<Duration>,
    request_types: Vec<RequestType>,
    start: Start<A>,
    /// The handler for each of the `request_types`, in the same order.
    handlers: Vec<Begin<A>>,
    /// The callbacks that save and restore an actor's state, if the actors have one.
    state_hooks: Option<(Encode<A>, Restore<A>)>,
    state_types: StateTypes,
    state_kind: &'static str,
    backup_interval: Option<Duration>,
    resumes_after_move: bool,
    max_keys: usize,
    max_state_bytes: usize,
    check_mode: CheckMode,
    /// Describes the options that have no effect, for the warnings at the start.
    ignored: Vec<&'static str>,
}

impl<A: Actor<Context = Context<A>>> fmt::Debug for KeyedBuilder<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyedBuilder").field(&self.name).finish()
    }
}

impl<A: Actor<Context = Context<A>>> KeyedBuilder<A> {
    pub(crate) fn new(
        registry: &Arc<Registry>,
        name: &str,
        fencing: Option<Fencing>,
        start: Start<A>,
    ) -> Self {
        Self {
            registry: registry.clone(),
            name: name.into(),
            fencing,
            idle: None,
            keep_for: None,
            stop_within: None,
            request_types: Vec::new(),
            start,
            handlers: Vec::new(),
            state_hooks: None,
            state_kind: KeptState::KIND,
            backup_interval: None,
            max_keys: DEFAULT_MAX_KEYS,
            max_state_bytes: DEFAULT_MAX_STATE_BYTES,
            state_types: StateTypes::default(),
            resumes_after_move: false,
            check_mode: CheckMode::Default,
            ignored: Vec::new(),
        }
    }

    /// Adds a message type that the actors accept. The type's `KIND` must be at most 46 bytes long, which is
    /// checked at compile time.
    ///
    /// As usual in actix, a handler returns a plain struct in a `MessageResult`.
    pub fn handles<M: PeerMessage>(mut self) -> Self
    where
        A: Handler<M>,
    {
        self.request_types.push(RequestType::of::<M>());
        self.handlers.push(begin::<A, M>);
        self
    }

    /// Sets the idle timeout, after which an actor without requests is stopped. The next request starts a new
    /// actor.
    ///
    /// The default is ten minutes, and a [kept state](Self::keep_state) outlives its actor. If you set a timeout
    /// without [`keep_for`](Self::keep_for), it also ends the state, and stops an actor that has pending timers.
    ///
    /// A move does not count as activity. A running actor takes about 3 kB besides its fields, so a host with very many
    /// keys needs a short timeout.
    #[doc(alias = "idle timeout", alias = "passivation")]
    pub fn idle(mut self, idle: Duration) -> Self {
        self.idle = Some(idle.clamp(Duration::from_millis(1), MAX_DURATION));
        self
    }

    /// Sets how long an actor may take to stop. In this time, the actor must finish the requests that it has
    /// begun and run `stopping`.
    ///
    /// After this timeout the actor is dropped together with the futures of its handlers.
    ///
    /// By default an actor has three seconds. While a caller is still waiting for a result, that default is
    /// extended to at most 30 s. The deadline of a leave shortens the timeout, and so does the remaining
    /// lease in fenced placement. Other keys do not wait for the actor.
    ///
    /// While a moving actor waits for its requests, it also begins new requests whose timeouts end before this one.
    /// The other requests go to the key's next actor, so they may first wait for the key's slowest request. Beside
    /// long polls of 15 s, a request of 4 s therefore needs a timeout of 20 s. If a request outlasts this limit, a
    /// quick request whose timeout ends just after the limit can fail as not handled.
    ///
    /// An actor that stops for another reason, such as a deletion, begins no new request. Without fencing, the same
    /// can apply to a move in the 30 s after a partition has healed.
    ///
    /// A leave allows the actors at least 60 % of its timeout. With fenced placement, the remaining lease is
    /// between 60 % and 95 % of the lease duration.
    #[doc(alias = "stop timeout")]
    pub fn stop_within(mut self, limit: Duration) -> Self {
        self.stop_within = Some(limit.min(MAX_DURATION));
        self
    }

    /// Limits the number of keys on this host. With [`keep_state`](Self::keep_state), the backups that the host
    /// holds for its peers count too.
    ///
    /// At the limit, a new key replaces a kept state that has never changed. If there is none, its request fails
    /// immediately with [`NotHandled::Start`](crate::NotHandled::Start).
    /// Existing keys keep working, and the host still takes over the keys of its peers. The default is 1,000,000.
    ///
    /// Replacing a state also ends the actor and its timers, and is not counted as a lost state. A host also
    /// evicts a state that has never changed if it cannot read that state.
    /// A new state counts as unchanged, or *untouched*, until it changes after `started`.
    pub fn max_keys(mut self, max: usize) -> Self {
        self.max_keys = max;
        self
    }

    /// Limits the total size of the states that [`keep_state`](Self::keep_state) has saved on this host, including
    /// backups. New keys are refused at this size, as with [`max_keys`](Self::max_keys). At twice this size, a
    /// request also fails if it makes an existing state larger.
    ///
    /// A state counts as its JSON text, its key and 64 more bytes. The default is 256 MiB.
    ///
    /// Regardless of this setting, the states of one slot (a shard of keys) are limited to 4 MiB, and to a
    /// quarter of `max_message_size`. New keys are refused at seven eighths of that. One state may take three
    /// quarters of what the other states leave of its slot, which is at most 3 MiB.
    pub fn max_state_bytes(mut self, max: usize) -> Self {
        self.max_state_bytes = max;
        self
    }

    /// Makes the host's [readiness check](actix_memberlist::ReadinessCheck) apply even if the replica knows no ready
    /// peer, or has already been ready.
    ///
    /// By default, a host that starts before the replica's first readiness keeps the replica unready beside a ready
    /// peer, until the host has taken over its share of the keys. That stops the rollout of a release that cannot read
    /// most of the [kept states](Self::keep_state), which the host samples from its peers.
    ///
    /// A new replica that is cut off from some of the old replicas gets no keys. It stays unready and names an old
    /// replica that it cannot reach, until the path works or that replica has gone. A dead replica counts as gone only
    /// while the new replica reaches another old replica. If a path breaks during its first handoffs, the new replica
    /// gives its keys back. Keys that have already crossed the broken path wait until the path is repaired or the
    /// release is rolled back.
    pub fn with_readiness_check(mut self) -> Self {
        self.check_mode = CheckMode::Strict;
        self
    }

    /// Lets the replica become ready whatever happens to this host. A release that cannot read the kept states then
    /// replaces the replicas that can.
    pub fn without_readiness_check(mut self) -> Self {
        self.check_mode = CheckMode::Off;
        self
    }

    /// Starts hosting this node's share of the keys. The actors run on the current arbiter; see
    /// [`Services::keyed_on_threads`] for an alternative.
    ///
    /// A node whose readiness is being checked gets no keys before it has
    /// [found its cluster](actix_memberlist::ClusterBuilder::seeds).
    /// While the replica is starting, drained or shutting down, it has keys only if no replica
    /// in a better state can take them.
    ///
    /// Hosting continues until the node leaves or you call [`Keyed::stop_hosting`]. Dropping the returned
    /// handle does not stop it.
    ///
    /// # Errors
    /// - [`ServicesError::Taken`] if this node already hosts the name.
    /// - [`ServicesError::OtherPromise`] if a peer hosts the name with the other placement mode.
    /// - [`ServicesError::Migration`] if a migration does not lead to the state type.
    /// - [`ServicesError::NoKeptState`] if `keep_for` is set without `keep_state`.
    /// - [`ServicesError::NoActixSystem`] on plain tokio, which needs [`Services::keyed_on_threads`].
    /// - Another [`ServicesError`] if the host cannot be registered.
    ///
    /// # Panics
    /// In an actix system, panics if called from a `tokio::spawn` task, as [`Actor::start`] does.
    ///
    /// # Blocked threads
    /// If the actors' thread makes no progress, a watchdog on the node's own thread takes the host out of
    /// service. The host's keys then move to other hosts, and only the states of `keep_state` survive. With
    /// fenced placement, the watchdog waits for one lease duration. With best-effort placement, the watchdog
    /// waits for 5 s with `keep_state` and for 30 s without it, and acts only if another host exists. If the
    /// hung thread recovers, its old actors are dropped without running again. The node then resumes hosting
    /// actors.
    ///
    /// A leaving replica skips a successor whose thread has been blocked for a second.
    pub fn start(self) -> Result<Keyed, ServicesError> {
        let (keyed, _host) = self.start_host(|_, new_body| Runner::Local(new_body))?;
        Ok(keyed)
    }

    /// Starts the host. `new_runner` receives the name and the function that runs an actor on this thread.
    fn start_host(
        self,
        new_runner: impl FnOnce(&Arc<str>, NewBody) -> Runner,
    ) -> Result<(Keyed, HostHandle), ServicesError> {
        let registry = self.registry.clone();
        let name = self.name.clone();
        let check_mode = self.check_mode;

        let settings = self.into_settings(new_runner)?;
        let host = start_host(&registry, settings)?;
        let keyed = Keyed::new(&registry, name, Some(host.clone()));

        // This is the host's thread, so the check exists before the host first runs.
        if let Some(node) = registry.node.upgrade() {
            add_check(&node, check_mode, &keyed);
        }
        Ok((keyed, host))
    }

    /// Validates the options, and turns them into the settings of a host.
    fn into_settings(
        self,
        new_runner: impl FnOnce(&Arc<str>, NewBody) -> Runner,
    ) -> Result<HostSettings, ServicesError> {
        self.state_types.validate()?;
        let keeps_state = self.state_hooks.is_some();
        let limits = self.limits(keeps_state)?;
        for ignored in &self.ignored {
            tracing::warn!(name = &*self.name, ignored, "an option of the keyed actors is ignored");
        }

        let mut request_types = self.request_types.clone();
        if keeps_state {
            request_types.push(RequestType::of::<DeleteState>());
        }

        let Self { resumes_after_move, max_keys, max_state_bytes, backup_interval, .. } = self;
        let name = self.name.clone();
        let fencing = self.fencing.clone();
        let hooks = self.into_hooks();
        let state_types = hooks.handlers.state_types.clone();
        let runner = new_runner(&name, hooks.into_new_body());

        Ok(HostSettings {
            name,
            hosting: if fencing.is_some() { Hosting::Fenced } else { Hosting::BestEffort },
            fencing,
            limits,
            request_types,
            state_types,
            resumes_after_move,
            max_keys,
            max_state_bytes: keeps_state.then_some(max_state_bytes),
            has_periodic_backups: backup_interval.is_some(),
            on_leave: OnLeave::HandOver,
            runner,
        })
    }

    fn limits(&self, keeps_state: bool) -> Result<Limits, ServicesError> {
        if self.keep_for.is_some() && !keeps_state {
            return Err(ServicesError::NoKeptState);
        }

        let default_lifetime = if keeps_state { MAX_DURATION } else { DEFAULT_IDLE };
        let lifetime = self.keep_for.or(self.idle).unwrap_or(default_lifetime);
        // An actor must not outlive its state.
        let idle = self.idle.unwrap_or(DEFAULT_IDLE).min(lifetime);
        Ok(Limits { idle, lifetime, has_keep_for: self.keep_for.is_some(), stop_within: self.stop_within })
    }
}
