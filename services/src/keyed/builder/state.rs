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

use super::{KeyedBuilder, SaveHook};
use crate::keyed::activation::actor::{ActorHooks, Restore};
use crate::keyed::activation::pump::Handlers;
use crate::keyed::activation::saving::{Encode, Save, Saver, Saving};
use crate::keyed::clock::MAX_DURATION;
use crate::keyed::saved_state::HandedState;
use crate::keyed::state_types::KeyOnly;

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
    /// of the start function before [`Actor::started`] runs. After a panic, the actor continues from its last
    /// saved state. If the actor has fields that cannot be saved, use [`keep_state_with`](Self::keep_state_with).
    ///
    /// Each changed state is decoded again before it is saved. If that fails, so does the request, and the last saved
    /// state stays. Keep `Deserialize` and `Drop` free of side effects.
    ///
    /// A later release can add fields with `#[serde(default)]`. A host that cannot read a state keeps it, and
    /// refuses the key's requests with an error that names the field. Only a state that has never changed can be
    /// evicted instead.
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

    fn keep<S: DeserializeOwned + 'static>(
        mut self,
        encode: Encode<A>,
        restore: impl Fn(&mut A, S) + 'static,
    ) -> Self {
        self.state_types.set_kept_type::<S>();
        self.with_state_hooks(SaveHook::Keep(encode), erase_state_type(restore))
    }

    fn with_state_hooks(mut self, save: SaveHook<A>, restore: Restore<A>) -> Self {
        match self.state_hooks.replace((save, restore)) {
            Some((SaveHook::Keep(_), _)) => {
                self.ignored.push("`keep_state`, which a later call has replaced");
            }
            Some((SaveHook::HandOver(_), _)) => {
                self.ignored.push("`hand_over`, which a later call has replaced");
            }
            None => {}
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
    /// Without this option, the lifetime is the idle timeout, even if a timer is pending. `ctx.stop()` then
    /// deletes the state, unless the actor is still starting.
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
    ///
    /// After such a switch, the states are safe from a crash once all replicas run the new release.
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

    /// Transfers an actor's state to its successor in a planned move, without a backup. Prefer
    /// [`keep_state`](Self::keep_state), unless the state is cheap to lose and changes with every request.
    ///
    /// Use only one of the two methods. The later call replaces the earlier one, with a warning.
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
    ///
    /// # Lost states
    ///
    /// A release that becomes ready and then crashes loses the states that it has taken over, after each
    /// restart. With fenced placement, keys also move between hosts that cannot reach each other, but without
    /// their states.
    ///
    /// `memberlist_keyed_lost_states` has these reasons, besides `no_successor`, `conflict` and
    /// `host_stopped`:
    ///
    /// | Reason | Cause |
    /// |---|---|
    /// | `slow_actor` | The actor did not stop in time. |
    /// | `incompatible` | The receiving release cannot read the state. |
    /// | `unencodable` | The state cannot be encoded. |
    /// | `too_large` | The states of the slot exceed 4 MiB, or do not fit into `max_message_size`. |
    /// | `panic` | The actor panicked. |
    /// | `failed_start` | The actor could not be restarted on its new host within the idle timeout. |
    /// | `lost_lease` | The lease store was unavailable, or the process was paused. |
    ///
    /// `LeaveReport::lost_states` includes the states that the new host could not read.
    #[doc(alias = "handoff")]
    pub fn hand_over<S: PeerMessage>(
        mut self,
        save: impl Fn(&mut A) -> S + 'static,
        restore: impl Fn(&mut A, S) + 'static,
    ) -> Self {
        let kind: Arc<str> = S::KIND.into();
        let description = Bytes::copy_from_slice(MessageType::of::<S>().description());
        let save: Save<A> = Box::new(move |actor| {
            let bytes = to_bytes(&save(actor)).map_err(|error| error.to_string())?;
            Ok(HandedState {
                kind: kind.clone(),
                bytes,
                description: description.clone(),
                last_request: None,
            })
        });

        self.state_types.set_handed_type::<S>();
        self.with_state_hooks(SaveHook::HandOver(save), erase_state_type(restore))
    }

    /// Registers a migration for actor state of the type `Old`, which another release of the application has
    /// saved. `convert` is applied to such a state before it is restored. `Old` must have the same `KIND` and
    /// fields as in that release.
    ///
    /// `New` is usually the state type of `keep_state` or `hand_over`. It can also be the `Old` type of
    /// another migration, so conversions can form a chain. If you roll back, the states survive only if the
    /// earlier release can also read the new type.
    ///
    /// With `keep_state`, a new field needs only `#[serde(default)]`. A release that does not know the field
    /// erases it when it changes the state, and logs that. The host cannot detect erased fields inside
    /// flattened structs, or in untagged or internally tagged enums.
    ///
    /// A request that changes nothing keeps the unknown fields. The host logs the names of erased fields, and
    /// counts the event `erased_fields`. If an actor responds with its state, a new field in the state also changes
    /// the request's result.
    ///
    /// For an old state of `keep_state`, declare `Old` with `json`, and give the new state another
    /// [`state_kind`](Self::state_kind). For an old state of `hand_over`, keep its declaration as it was.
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
    ///     .keep_for(std::time::Duration::from_secs(86_400))
    ///     .state_kind("shop.Cart/2")
    ///     .migrate_from(|old: CartV1| Cart { amounts: old.items.into_iter().map(|item| (item, 1)).collect() })
    ///     .with_readiness_check()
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

    /// Restarts an actor on its new node as soon as its key has moved, without waiting for the next request.
    ///
    /// This keeps the actor's timers and subscriptions running. Set them up in [`Actor::started`], which runs
    /// after the state is restored. To reset a timer, keep its `SpawnHandle` outside the state, and pass the handle to
    /// `ctx.cancel_future`.
    ///
    /// A host starts at most 64 moved actors concurrently, and retries a failed start every five seconds.
    /// Without `keep_state` or `hand_over`, the actors are restarted without their state. Only
    /// [`keep_state`](Self::keep_state) also restarts them after a crash.
    ///
    /// While a host has lost contact with its peers, its timers wait.
    pub fn resume_after_move(mut self) -> Self {
        self.resumes_after_move = true;
        self
    }

    /// Returns the application's callbacks, with which one thread runs its actors.
    pub(super) fn into_hooks(mut self) -> ActorHooks<A> {
        // The new host learns which keys to restart from their states, so actors without a state get a placeholder.
        if self.resumes_after_move && self.state_hooks.is_none() {
            self = self.hand_over(|_| KeyOnly, |_, KeyOnly| {});
        }

        let Self { start, handlers, state_hooks, mut state_types, state_kind, backup_interval, .. } = self;
        let (save_hook, restore) = state_hooks.unzip();
        let saving = match save_hook {
            None => Saving::Never,
            Some(SaveHook::HandOver(save)) => Saving::AtMove(save),
            Some(SaveHook::Keep(encode)) => {
                let format = state_types.set_kept_kind(state_kind);
                Saving::Always(Saver::new(encode, format, backup_interval))
            }
        };

        let handlers = Handlers::new(handlers, saving, Rc::new(state_types));
        ActorHooks { start, restore, handlers: Rc::new(handlers) }
    }
}
