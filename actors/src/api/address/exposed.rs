//! Gives a local actor an address.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use actix::Recipient;
use memberlist_protocol::wire::handler_name::ADDRESS_NUMBERS;
use rand::RngExt;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;

use super::watch;
use crate::api::cluster::Cluster;
use crate::api::handle::HandleNode;
use crate::api::registration::Registration;
use crate::api::subscription::Subscription;
use crate::public_types::Stopped;
use crate::public_types::address::Address;
use crate::public_types::peer_message::{PeerMessage, check_numbered};

impl Cluster {
    /// Gives an actor, a [handler function](crate::handler_fn) or a [channel](crate::channel()) an [`Address`] that
    /// can travel in messages. Any node can [`resolve`](Self::resolve) the address immediately.
    ///
    /// Each call creates a new address, and causes no network traffic. See [`serve`](Self::serve) for ordering and
    /// backpressure.
    ///
    /// ```
    /// # use actix_memberlist::{Address, Cluster, Peer, PeerMessage, handler_fn};
    /// # use serde::{Deserialize, Serialize};
    /// # use std::time::Duration;
    /// #[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
    /// #[rtype(result = "()")]
    /// struct Line(String);
    ///
    /// #[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
    /// #[rtype(result = "()")]
    /// struct Build {
    ///     log: Address<Line>,
    /// }
    ///
    /// # async fn example(node: &Cluster, worker: &Peer) -> Result<(), Box<dyn std::error::Error>> {
    /// let log = node.expose(handler_fn(async |Line(line)| println!("{line}")))?;
    /// worker.ask(&Build { log: log.address() }, Duration::from_secs(60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    ///
    /// # Panics
    /// Panics if the operating system provides no random numbers.
    pub fn expose<M: PeerMessage>(&self, to: Recipient<M>) -> Result<Exposed<M>, Stopped> {
        check_numbered::<M>();
        let node = self.node();
        node.exposed.responder.get_or_init(|| watch::answer_polls(node));

        let actor = to.clone();
        let number = node.exposed.insert(Box::new(move || actor.connected()), || draw_number(node));
        let serving = node.register(Registration::messages(number, None, to));
        let serving = serving.inspect_err(|_| node.exposed.remove(number))?;
        Ok(Exposed { node: node.clone(), number, _serving: serving, message: PhantomData })
    }
}

fn draw_number(node: &HandleNode) -> u64 {
    match &node.simulation_rng {
        Some(seeded) => seeded.next_generator().random_range(ADDRESS_NUMBERS),
        None => UnwrapErr(SysRng).random_range(ADDRESS_NUMBERS),
    }
}

/// Keeps an [`Address`] usable; see [`Cluster::expose`].
///
/// The address ends when this guard is dropped, when the actor stops, or when the node leaves or stops. The actor
/// still receives the messages that the node has accepted for it.
///
/// The guard holds a `Recipient`, so an actor that stores its own guard runs until it calls `ctx.stop()`.
#[must_use = "the address ends when this guard is dropped; keep the guard in a variable or a field"]
pub struct Exposed<M> {
    node: Arc<HandleNode>,
    number: u64,
    _serving: Subscription,
    message: PhantomData<fn(M)>,
}

impl<M> Exposed<M> {
    /// Returns the address. If the node leaves and joins again, the old address stays ended, and this method returns
    /// a new address.
    pub fn address(&self) -> Address<M> {
        Address::new(&self.node.view.borrow().local().id, self.number)
    }
}

impl<M> Drop for Exposed<M> {
    fn drop(&mut self) {
        self.node.exposed.remove(self.number);
    }
}

impl<M> fmt::Debug for Exposed<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Exposed").field(&self.address()).finish()
    }
}
