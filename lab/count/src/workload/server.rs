//! The process of the handler or of the backup.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Cluster, MapOptions, concurrent_handler_fn, handler_fn};
use actix_memberlist_services::session::ClusterSessionStore;
use actix_memberlist_services::{Keyed, Services, TopicEvent};
use bytes::Bytes;
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use tower_sessions_core::SessionStore;
use tower_sessions_core::session::Id;

use super::{
    BeginCounting, CART_LEN, CartLen, Change, Echo, EchoAddress, EndCounting, Invoice, LANES, Load, NAME,
    OpenSlots, Order, PAYLOAD, Ping, Purchase, Received, Remaining, Stall, VISITS, Visits, node,
    rate_limiter,
};
use crate::operation::Operation;
use crate::{Error, preload};

thread_local! {
    /// All handlers run on the main thread. An atomic counter would add to the figures.
    static LOADS: Cell<u64> = const { Cell::new(0) };
}

/// Serves `operation` until the process is ended.
pub(crate) async fn run(operation: Operation, role: &str, seeds: Vec<SocketAddr>) -> Result<(), Error> {
    let node = node(operation, role)?.seeds(seeds).serve(handler_fn(async |Ping| ())).start().await?;
    let receiver = Receiver {
        node: node.clone(),
        order: Order::sample(),
        invoice: Invoice::sample(),
        purchase: Purchase::sample(),
        bytes_before: 0,
    }
    .start();
    let _begin = node.serve::<BeginCounting>(receiver.clone().recipient())?;
    let _end = node.serve::<EndCounting>(receiver.clone().recipient())?;

    match operation {
        Operation::Send => serve(&node, node.serve::<Load>(receiver.recipient())?).await,
        Operation::SendJson => serve(&node, node.serve::<Order>(receiver.recipient())?).await,
        Operation::SendEnums => serve(&node, node.serve::<Invoice>(receiver.recipient())?).await,
        Operation::SendToFunction => {
            serve(&node, node.serve(handler_fn(async |load: Load| count_load(&load)))?).await
        }
        Operation::SendConcurrent => {
            let handler = concurrent_handler_fn(LANES, async |load: Load| count_load(&load));
            serve(&node, node.serve(handler)?).await
        }
        Operation::SendStruct | Operation::SendEncrypted | Operation::SendRecipient | Operation::SendTo => {
            serve(&node, node.serve::<Purchase>(receiver.recipient())?).await
        }
        Operation::Ask | Operation::AskThread | Operation::AskEncrypted => {
            serve(&node, node.serve::<Echo>(receiver.recipient())?).await
        }
        Operation::AskLoopback | Operation::MapRead | Operation::CellRead => serve(&node, ()).await,
        Operation::AskAddress => {
            let exposed = node.expose::<Echo>(receiver.recipient())?;
            let address = exposed.address();
            serve(&node, node.serve(handler_fn(async move |EchoAddress| address.clone()))?).await
        }
        Operation::AskRefused => {
            serve(&node, node.serve(handler_fn(async |Stall| std::future::pending().await))?).await
        }
        Operation::Keyed => {
            let services = Services::start(&node).await?;
            let actors = services.keyed(NAME, async |_| Ok(Entity::default())).handles::<Echo>();
            host(&node, actors.start()?).await
        }
        Operation::KeptState => {
            let services = Services::start(&node).await?;
            let actors = services.keyed(NAME, async |_| Ok(Entity::default())).handles::<Change>();
            host(&node, actors.keep_state().keep_for(Duration::from_secs(3600)).start()?).await
        }
        Operation::KeyedRead | Operation::KeptRead => {
            let services = Services::start(&node).await?;
            let cart = async |_| Ok(Cart(vec![Purchase::sample(); CART_LEN]));
            let mut actors = services.keyed(NAME, cart).handles::<CartLen>();
            if operation == Operation::KeptRead {
                actors = actors.keep_state().keep_for(Duration::from_hours(1));
            }
            host(&node, actors.start()?).await
        }
        Operation::MapWrite => {
            serve(&node, node.shared_map_with::<String, Bytes>(NAME, MapOptions::new()).await?).await
        }
        Operation::Topic => {
            let services = Services::start(&node).await?;
            serve(&node, services.topic::<Load>(NAME).subscribe(receiver.recipient())?).await
        }
        Operation::SessionRead | Operation::SessionChange | Operation::SessionCreate => {
            let store = ClusterSessionStore::open(&node).await?;
            let visits = handler_fn(async move |Visits(id)| {
                store.load(&Id(id)).await.ok()??.data.get(VISITS)?.as_u64()
            });
            serve(&node, node.serve(visits)?).await
        }
        Operation::RateLimit => {
            let services = Services::start(&node).await?;
            let limiter = rate_limiter(&services)?;
            // Only the owner of a key decides without waiting.
            let remaining = handler_fn(async move |Remaining(key)| {
                limiter.check_cost(&key, 0).now_or_never().map(|decision| decision.remaining)
            });
            serve(&node, node.serve(remaining)?).await
        }
    }
}

async fn host(node: &Cluster, actors: Keyed) -> Result<(), Error> {
    let open_slots = handler_fn(async move |OpenSlots| {
        actors.stats().filter(|stats| stats.is_ready).map(|stats| stats.open_slots)
    });
    serve(node, node.serve(open_slots)?).await
}

/// Prints the node's address, which lets the next process start, and keeps `_handler` registered.
async fn serve<T>(node: &Cluster, _handler: T) -> Result<(), Error> {
    println!("{}", node.view().local().addr);
    std::future::pending().await
}

fn count_load(Load(bytes): &Load) {
    count_if(bytes.len() == PAYLOAD.len());
}

fn count_if(is_complete: bool) {
    LOADS.set(LOADS.get() + u64::from(is_complete));
}

/// Handles plain messages, topic messages and the caller's commands.
struct Receiver {
    node: Cluster,
    /// The order and the purchase that the caller sends.
    order: Order,
    invoice: Invoice,
    purchase: Purchase,
    bytes_before: u64,
}

impl Actor for Receiver {
    type Context = Context<Self>;
}

impl Handler<Load> for Receiver {
    type Result = ();

    fn handle(&mut self, load: Load, _: &mut Context<Self>) {
        count_load(&load);
    }
}

impl Handler<Order> for Receiver {
    type Result = ();

    fn handle(&mut self, order: Order, _: &mut Context<Self>) {
        count_if(order == self.order);
    }
}

impl Handler<Invoice> for Receiver {
    type Result = ();

    fn handle(&mut self, invoice: Invoice, _: &mut Context<Self>) {
        count_if(invoice == self.invoice);
    }
}

impl Handler<Purchase> for Receiver {
    type Result = ();

    fn handle(&mut self, purchase: Purchase, _: &mut Context<Self>) {
        count_if(purchase == self.purchase);
    }
}

impl Handler<TopicEvent<Load>> for Receiver {
    type Result = ();

    fn handle(&mut self, event: TopicEvent<Load>, _: &mut Context<Self>) {
        if let TopicEvent::Message(message) = event {
            count_load(&message);
        }
    }
}

impl Handler<Echo> for Receiver {
    type Result = MessageResult<Echo>;

    fn handle(&mut self, Echo(bytes): Echo, _: &mut Context<Self>) -> Self::Result {
        MessageResult(bytes)
    }
}

impl Handler<BeginCounting> for Receiver {
    type Result = Result<(), String>;

    fn handle(&mut self, _: BeginCounting, _: &mut Context<Self>) -> Self::Result {
        LOADS.set(0);
        self.bytes_before = self.node.metrics().stream_bytes_received;
        preload::dump_profile().map_err(|error| error.to_string())
    }
}

impl Handler<EndCounting> for Receiver {
    type Result = Result<Received, String>;

    fn handle(&mut self, _: EndCounting, _: &mut Context<Self>) -> Self::Result {
        preload::dump_profile().map_err(|error| error.to_string())?;
        let bytes = self.node.metrics().stream_bytes_received - self.bytes_before;
        Ok(Received { loads: LOADS.get(), bytes })
    }
}

/// A keyed actor.
#[derive(Default, Serialize, Deserialize)]
struct Entity {
    changes: u64,
    bytes: Bytes,
}

impl Actor for Entity {
    type Context = Context<Self>;
}

impl Handler<Echo> for Entity {
    type Result = MessageResult<Echo>;

    fn handle(&mut self, Echo(bytes): Echo, _: &mut Context<Self>) -> Self::Result {
        MessageResult(bytes)
    }
}

impl Handler<Change> for Entity {
    type Result = u64;

    fn handle(&mut self, Change(bytes): Change, _: &mut Context<Self>) -> u64 {
        self.bytes = bytes;
        self.changes += 1;
        self.changes
    }
}

/// A keyed actor with a large state.
#[derive(Serialize, Deserialize)]
struct Cart(Vec<Purchase>);

impl Actor for Cart {
    type Context = Context<Self>;
}

impl Handler<CartLen> for Cart {
    type Result = usize;

    fn handle(&mut self, _: CartLen, _: &mut Context<Self>) -> usize {
        self.0.len()
    }
}
