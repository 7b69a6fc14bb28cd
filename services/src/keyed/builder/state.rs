//! The builder's options for the state of the actors.

use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Context};
use actix_memberlist::internal::encode_value;
use actix_memberlist::{Json, PeerMessage};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::KeyedBuilder;
use crate::keyed::activation::actor::{ActorHooks, Restore};
use crate::keyed::activation::pump::Handlers;
use crate::keyed::activation::saving::{Encode, Saver};
use crate::keyed::clock::MAX_DURATION;

/// Wraps the application's `restore` function, so that the host can call it without knowing the state type.
fn erase_state_type<A, S: 'static>(restore: impl Fn(&mut A, S) + 'static) -> Restore<A> {
    Box::new(move |actor, state| {
        if let Ok(state) = state.downcast() {
            restore(actor, *state);
        }
    })
}

impl<A: Actor<Context = Context<A>>> KeyedBuilder<A> {
    /// Keeps the actor's state through deploys, and through the loss of any one replica.
    ///
    /// The actor is saved as JSON whenever it has run, and a second host holds a backup. A response waits until
    /// the backup has every change before it. The key's next actor is the saved actor, which replaces the result
    /// of the start function before [`Actor::started`] runs. If the actor has fields that cannot be saved, use
    /// [`keep_state_with`](Self::keep_state_with).
    ///
    /// - **Lifetime.** The state stays until it is deleted, which `ctx.stop()` does too. Set another lifetime with
    ///   [`keep_for`](Self::keep_for).
    /// - **Timers.** An actor that has started a timer, a stream or a future, or has used its address, is started
    ///   again after a move or a crash. Set its timers in `started`.
    /// - **Failures.** After a panic, or a change that cannot be encoded and decoded again, the actor continues from
    ///   its last saved state. Keep `Deserialize` and `Drop` free of side effects.
    /// - **Other releases.** A later release can add fields with `#[serde(default)]`, and an earlier release writes
    ///   them back. A host that cannot read a state keeps it, and refuses the key's requests with an error that names
    ///   the field.
    ///
    /// This is not durable storage: two crashes in quick succession, or a stop of all replicas, lose states.
    /// [`KeyedBuilder`] describes transfers between keys, faulty replicas and partitions.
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
        let encode: Encode<A> =
            Box::new(|actor, on_encoded| encode_value::<Json<A>>(&Json(actor), on_encoded));
        self.keep(encode, |actor, saved: A| *actor = saved)
    }

    /// Works like [`keep_state`](Self::keep_state), for an actor that is more than its state.
    ///
    /// `save` is called whenever the actor has run, and any difference in its JSON text counts as a change. If `save`
    /// builds a map or a set, use one with a fixed order, such as `BTreeMap`. `restore` is called on a new actor after
    /// the start function, and before [`Actor::started`].
    ///
    /// A `HashMap` in the actor is fine, but a new one has another order each time. The host warns when it
    /// notices that.
    ///
    /// The state is written only if its text differs from the text after the restore, or after the last
    /// write. A default for a missing field is therefore not saved by a read, but a migration is.
    pub fn keep_state_with<S: Serialize + DeserializeOwned + 'static>(
        self,
        save: impl Fn(&A) -> S + 'static,
        restore: impl Fn(&mut A, S) + 'static,
    ) -> Self {
        let encode: Encode<A> = Box::new(move |actor, on_encoded| {
            let state = Json(save(actor));
            encode_value::<Json<S>>(&state, on_encoded)
        });
        self.keep(encode, restore)
    }

    fn keep<S: Serialize + DeserializeOwned + 'static>(
        mut self,
        encode: Encode<A>,
        restore: impl Fn(&mut A, S) + 'static,
    ) -> Self {
        self.state_types.set_kept_type::<S>();
        if self.state_hooks.replace((encode, erase_state_type(restore))).is_some() {
            self.ignored.push("`keep_state`, which a later call has replaced");
        }
        self
    }

    /// Keeps each state of [`keep_state`](Self::keep_state) for `lifetime` after its last request, whatever happens to
    /// its actor. The state expires up to a sixteenth of that time later.
    ///
    /// - Stopping the actor does not delete the state. [`delete_and_stop`](crate::KeyedContext::delete_and_stop) and
    ///   [`KeyedActor::delete_state`](crate::KeyedActor::delete_state) do.
    /// - An actor that has started a timer, a stream or a future of its own, or whose address is in use, runs until
    ///   its state expires. Any other actor stops after the [idle timeout](Self::idle).
    /// - If the live hosts have different lifetimes, the longest applies.
    ///
    /// A shorter lifetime therefore takes effect when its rollout is complete. A host that vanishes without
    /// leaving still counts for a day, because it may only be cut off.
    ///
    /// Even `ctx.notify` counts as a future of the actor.
    ///
    /// Without this option, a state never expires, and an actor with timers runs for at most 30 days after its last
    /// request. `ctx.stop()` then deletes the state, unless the actor is still starting. actix also calls `ctx.stop()`
    /// when a stream ends, unless you implement `StreamHandler::finished`.
    #[doc(alias = "ttl", alias = "expiry", alias = "lifetime")]
    pub fn keep_for(mut self, lifetime: Duration) -> Self {
        self.keep_for = Some(lifetime.clamp(Duration::from_millis(1), MAX_DURATION));
        self
    }

    /// Sets the `KIND` under which [`keep_state`](Self::keep_state) saves states. The default is
    /// `services.state/1`.
    ///
    /// A new `KIND` needs [`migrate_from`](Self::migrate_from) for the states with the previous one.
    pub fn state_kind(mut self, kind: &'static str) -> Self {
        self.state_kind = kind;
        self
    }

    /// Makes [`keep_state`](Self::keep_state) save an actor at most once per `interval`, which suits large states
    /// and counters.
    ///
    /// Responses then do not wait for the backup. A crash, a panic or a failed save loses the changes of the last
    /// `interval`, although callers have seen them. Unless it has crashed, the host counts such a state as lost, with the
    /// reason `unsaved`. An actor is saved as soon as its key begins to move.
    ///
    /// A long pause can lose such changes too. Use plain `keep_state`, unless saving after every request is
    /// too slow and the application can afford these losses.
    pub fn back_up_every(mut self, interval: Duration) -> Self {
        self.backup_interval = Some(interval.min(MAX_DURATION));
        self
    }

    /// Registers a migration for actor state of the type `Old`, which another release of the application has
    /// saved. `convert` is applied to such a state before it is restored. `Old` must have the same `KIND` and
    /// fields as in that release.
    ///
    /// `New` is usually the state type of `keep_state`. It can also be the `Old` type of
    /// another migration, so conversions can form a chain. If you roll back, the states survive only if the
    /// earlier release can also read the new type.
    ///
    /// A new field needs only `#[serde(default)]`. If an actor responds with its state, the field also changes the
    /// request's result.
    ///
    /// Declare `Old` with `json`, and give the new state another [`state_kind`](Self::state_kind). A migration drops
    /// the fields that `Old` does not know.
    ///
    /// ```
    /// # use {actix::prelude::*, actix_memberlist::prelude::*, actix_memberlist_services::prelude::*};
    /// # use serde::{Deserialize, Serialize};
    /// /// The state of the previous release, which used the default `state_kind`.
    /// #[derive(Message, PeerMessage, Serialize, Deserialize)]
    /// #[rtype(result = "()")]
    /// #[peer_message(kind = "services.state/1", json)]
    /// struct CartV1 {
    ///     items: Vec<String>,
    /// }
    ///
    /// #[derive(Default, Serialize, Deserialize)]
    /// struct Cart {
    ///     amounts: Vec<(String, u32)>,
    /// }
    /// # impl Actor for Cart { type Context = Context<Self>; }
    ///
    /// # fn example(services: Services) -> Result<(), ServicesError> {
    /// let carts = services
    ///     .keyed("cart", async |_key| Ok(Cart::default()))
    ///     .keep_state()
    ///     .state_kind("shop.Cart/2")
    ///     .migrate_from(|old: CartV1| Cart { amounts: old.items.into_iter().map(|item| (item, 1)).collect() })
    ///     .start()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn migrate_from<Old: PeerMessage, New: 'static>(
        mut self,
        convert: impl Fn(Old) -> New + 'static,
    ) -> Self {
        self.state_types.add_migration(convert);
        self
    }

    /// Restarts every actor on its new node as soon as its key has moved, without waiting for the next request.
    ///
    /// With [`keep_state`](Self::keep_state), that is already the case for actors with timers, streams, futures or an
    /// address. Use this option for actors without a kept state, or with work outside their context, such as a spawned
    /// task. Set that work up in [`Actor::started`]. Only actors with a kept state are also restarted after a crash.
    ///
    /// A host starts at most 64 moved actors concurrently, and retries a failed start every five seconds. While a host
    /// has lost contact with its peers, its timers wait.
    pub fn resume_after_move(mut self) -> Self {
        self.resumes_after_move = true;
        self
    }

    /// Returns the application's callbacks, with which one thread runs its actors.
    pub(super) fn into_hooks(self) -> ActorHooks<A> {
        let Self { start, handlers, state_hooks, mut state_types, state_kind, backup_interval, .. } = self;
        let (encode, restore) = state_hooks.unzip();
        let saver =
            encode.map(|encode| Saver::new(encode, state_types.set_kept_kind(state_kind), backup_interval));

        let handlers = Handlers::new(handlers, saver, Rc::new(state_types));
        ActorHooks { start, restore, handlers: Rc::new(handlers) }
    }
}
