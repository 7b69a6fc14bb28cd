//! The builder's options for the state of the actors.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context};
use actix_memberlist::internal::encode_value;
use actix_memberlist::{Json, MessageType, PeerMessage, to_bytes};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{KeyedBuilder, StateHook};
use crate::keyed::activation::actor::{ActorHooks, Restore};
use crate::keyed::activation::pump::Handlers;
use crate::keyed::activation::saving::{Encode, Keeping, Save, Saving};
use crate::keyed::clock::MAX_DURATION;
use crate::keyed::saved_state::HandedState;
use crate::keyed::state_types::KeyOnly;

fn restoring<A, S: 'static>(restore: impl Fn(&mut A, S) + 'static) -> Restore<A> {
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
    /// of the start function before [`Actor::started`] runs. After a panic, the actor continues from its last
    /// saved state. If the actor has fields that cannot be saved, use [`keep_state_with`](Self::keep_state_with).
    ///
    /// A later release can add fields with `#[serde(default)]`. A host that cannot read a state keeps it, and
    /// refuses the key's requests.
    ///
    /// Set the state's lifetime with [`keep_for`](Self::keep_for). Without that, the state is deleted when the actor
    /// stops itself, or after the [idle timeout](Self::idle). This is not durable storage: two crashes in quick
    /// succession, or a stop of all replicas, lose states.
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
    /// let carts = services
    ///     .keyed("cart", async |_key| Ok(Cart::default()))
    ///     .keep_state()
    ///     .keep_for(std::time::Duration::from_secs(7 * 86_400))
    ///     .start()?;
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
    /// `save` is called whenever the actor has run, and any difference in its JSON text counts as a change. If `save`
    /// builds a map or a set, use one with a fixed order, such as `BTreeMap`. `restore` is called on a new actor after
    /// the start function, and before [`Actor::started`].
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

    /// Keeps each state of [`keep_state`](Self::keep_state) for `lifetime` after its last request, whatever happens to
    /// its actor. The state expires up to a sixteenth of that time later.
    ///
    /// - Stopping the actor does not delete the state. [`delete_and_stop`](crate::KeyedContext::delete_and_stop) and
    ///   [`KeyedActor::delete_state`](crate::KeyedActor::delete_state) do.
    /// - An actor that has started a timer, a stream or a future of its own, or whose address is in use, runs until
    ///   its state expires. Any other actor stops after the [idle timeout](Self::idle).
    /// - If the live hosts have different lifetimes, the longest applies.
    #[doc(alias = "ttl", alias = "expiry", alias = "lifetime")]
    pub fn keep_for(mut self, lifetime: Duration) -> Self {
        self.keep_for = Some(lifetime.clamp(Duration::from_millis(1), MAX_DURATION));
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
    /// Responses then do not wait for the backup. A crash, a panic or a failed save loses the changes of the last
    /// `interval`, although callers have seen them. Unless it has crashed, the host counts such a state as lost, with the
    /// reason `unsaved`. An actor is saved as soon as its key begins to move.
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

    pub(super) fn into_hooks(mut self) -> ActorHooks<A> {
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
