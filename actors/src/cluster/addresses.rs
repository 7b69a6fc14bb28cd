//! Gives local actors addresses, and resolves the addresses of other actors. An address refers to a node, and to a
//! random number under which the actor is registered there as a handler.

use actix::Recipient;
use memberlist_protocol::wire::handler_name::ADDRESS_NUMBERS;
use rand::RngExt;
use rand::rand_core::UnwrapErr;
use rand::rngs::SysRng;

use super::Cluster;
use crate::cluster::handle::HandleContext;
use crate::cluster::registration::{DEFAULT_HANDLER, Registration};
use crate::messaging::address::watch::FindEnded;
use crate::messaging::address::{Exposed, Remote};
use crate::messaging::subscription::Subscription;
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
    /// Each address is a separate handler, with the limits of any handler. The addresses on one node share a send
    /// queue, which `send` can fill. To send to thousands of addresses, keep a `Recipient` for each, because its
    /// messages wait for capacity. An address with a watcher and a `Recipient` takes roughly 15 kB on the two nodes
    /// together.
    ///
    /// A leaving node refuses messages for its addresses, so finish reading a stream before the leave. A leaving node
    /// can still send, so a worker can finish its streams.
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
        let exposed = &node.messaging.exposed;
        exposed.responder.get_or_init(|| serve_polls(node));

        let actor = to.clone();
        let is_running = Box::new(move || actor.connected());
        let number = exposed.insert(is_running, || random_address_number(node));

        match node.register(Registration::messages(number, None, to)) {
            Ok(subscription) => Ok(Exposed::new(node.messaging.clone(), number, subscription)),
            Err(stopped) => {
                exposed.remove(number);
                Err(stopped)
            }
        }
    }

    /// Returns a handle to the actor at `address`, which may be on this node. This causes no network traffic.
    ///
    /// If the address has ended or is malformed, the handle's calls fail.
    pub fn resolve<M: PeerMessage>(&self, address: &Address<M>) -> Remote<M> {
        let node = self.node();
        Remote::new(node.messaging.clone(), address, |id| node.inbounds.is_connected(id))
    }
}

/// Registers the handler that tells polling peers which of this node's addresses have ended.
fn serve_polls(node: &HandleContext) -> Result<Subscription, Stopped> {
    let exposed = node.messaging.exposed.clone();
    let respond = move |poll: FindEnded| poll.respond(&exposed);
    node.register(Registration::responder(DEFAULT_HANDLER, respond))
}

fn random_address_number(node: &HandleContext) -> u64 {
    match &node.simulation_rng {
        Some(seeded) => seeded.next_generator().random_range(ADDRESS_NUMBERS),
        None => UnwrapErr(SysRng).random_range(ADDRESS_NUMBERS),
    }
}
