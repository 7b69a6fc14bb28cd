//! The methods with which a keyed actor stops itself, and decides what becomes of its state.

use std::sync::Arc;

use actix::{Actor, ActorContext, Context};

use super::Activation;
use super::nested::current_activation;

/// How an actor has asked to be stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum SelfStop {
    /// By `ctx.stop()`, or not at all.
    Plain,
    /// By `save_and_stop`.
    Save,
    /// By `delete_and_stop`.
    Delete,
}

/// Methods for the context of a keyed actor with [`keep_state`](crate::KeyedBuilder::keep_state). For any other actor,
/// both work like `ctx.stop()`.
///
/// `stopping` can delay such a stop for [a limited time](crate::KeyedBuilder::stop_within), but cannot cancel it.
///
/// ```
/// # use {actix::prelude::*, actix_memberlist_services::prelude::*, std::time::Duration};
/// struct Auction {
///     is_closed: bool,
/// }
///
/// impl Actor for Auction {
///     type Context = Context<Self>;
///
///     fn started(&mut self, ctx: &mut Context<Self>) {
///         ctx.run_later(Duration::from_secs(3600), |auction, ctx| {
///             auction.is_closed = true;
///             ctx.save_and_stop();
///         });
///     }
/// }
/// ```
pub trait KeyedContext {
    /// Lets the actor finish the requests that it has begun, saves its state, and stops it. The key's next request
    /// restores the state.
    ///
    /// With [`keep_for`](crate::KeyedBuilder::keep_for), `ctx.stop()` also saves first if it is called in a request's
    /// handler or in its `ResponseActFuture`. Anywhere else, such as in a timer, a stream, an `ActorResponse` or an
    /// `AtomicResponse`, actix gives no further access to the actor. The last saved state then stays, and the
    /// requests in progress fail with an unknown outcome. Use this method there, and in `StreamHandler::finished`.
    ///
    /// A `ResponseFuture` that is still waiting at a `ctx.stop()` runs to its end, but its outcome is unknown too,
    /// because it may change data that it has shared with the actor.
    ///
    /// actix calls `ctx.stop()` when a stream ends. The host counts a stop that it cannot save as an
    /// `unsaved_stop`.
    fn save_and_stop(&mut self);

    /// Stops the actor and deletes its state. The current request is answered once the backup is deleted too.
    fn delete_and_stop(&mut self);
}

impl<A: Actor<Context = Self>> KeyedContext for Context<A> {
    fn save_and_stop(&mut self) {
        let Some(activation) = calling_activation() else {
            return self.stop();
        };
        // An earlier `delete_and_stop` takes precedence.
        let _ = activation.self_stop.compare_exchange(SelfStop::Plain, SelfStop::Save);
        activation.set_stop_deadline();
    }

    fn delete_and_stop(&mut self) {
        if let Some(activation) = calling_activation() {
            activation.self_stop.store(SelfStop::Delete);
            activation.set_stop_deadline();
        }
        self.stop();
    }
}

/// Returns the activation of the calling actor, or `None` if that actor has no kept state.
fn calling_activation() -> Option<Arc<Activation>> {
    let activation = current_activation()?;
    // While the tasks of a keyed actor's handlers run, the caller is another actor that those tasks have started.
    let is_other_actor = activation.is_polling_tasks.load();
    if is_other_actor || !activation.host.keeps_state() {
        return None;
    }
    Some(activation)
}
