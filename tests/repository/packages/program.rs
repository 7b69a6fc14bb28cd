//! A sample application that `tests/repository/packages/run` builds outside the checkout. It uses messages with a
//! derived KIND, an async handler, a shared map and keyed actors on two nodes.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{MapOptions, Cluster, Config, PeerMessage, Until, handler_fn};
use actix_memberlist_services::{Keyed, Services};
use serde::{Deserialize, Serialize};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// Timeout for each operation. An idle machine needs only milliseconds.
const LIMIT: Duration = Duration::from_secs(15);

/// Adds an item to a cart. The reply contains the name of the cart's node and all items in the cart.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "(String, Vec<String>)")]
struct Add(String);

struct Cart {
    node: &'static str,
    items: Vec<String>,
}

impl Actor for Cart {
    type Context = Context<Self>;
}

impl Handler<Add> for Cart {
    type Result = MessageResult<Add>;

    fn handle(&mut self, Add(item): Add, _: &mut Context<Self>) -> Self::Result {
        self.items.push(item);
        MessageResult((self.node.to_owned(), self.items.clone()))
    }
}

fn carts(services: &Services, node: &'static str) -> Outcome<Keyed> {
    let start = async move |_key| Ok(Cart { node, items: Vec::new() });
    Ok(services.keyed("cart", start).handles::<Add>().start()?)
}

/// Checks that both nodes host carts, and that a key resolves to the same cart from either node.
async fn keyed_actors(a: &Services, b: &Services) -> Outcome {
    let (at_a, at_b) = (carts(a, "a")?, carts(b, "b")?);
    let keys: Vec<_> = (0..32).map(|user| format!("user-{user}")).collect();
    // Until each node knows that its peer hosts carts, carts can move and lose their items.
    let begun = Instant::now();
    let owners = |carts: &Keyed| keys.iter().map(|key| carts.at(key).node()).collect::<Option<Vec<_>>>();
    // The nodes also agree while both know of the same single host.
    let is_settled = |owners_at_a: Vec<_>| {
        owners_at_a.iter().any(|owner| *owner != owners_at_a[0]) && owners(&at_b) == Some(owners_at_a)
    };
    while !owners(&at_a).is_some_and(is_settled) {
        assert!(begun.elapsed() < LIMIT, "the nodes do not agree where the carts are");
        actix::clock::sleep(Duration::from_millis(10)).await;
    }

    let mut hosts = BTreeSet::new();
    for key in &keys {
        let (host, items) = at_a.at(key).ask(&Add("tea".into()), LIMIT).await?;
        assert_eq!(items, ["tea"], "{key}");
        let (again, items) = at_b.at(key).ask(&Add("milk".into()), LIMIT).await?;
        assert_eq!(items, ["tea", "milk"], "{key}");
        assert_eq!(again, host, "{key}");
        hosts.insert(host);
    }
    assert_eq!(Vec::from_iter(hosts), ["a", "b"]);
    println!("{} carts on two nodes", keys.len());
    Ok(())
}

/// Asks a node for the price of an item.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<u32>")]
struct Price(String);

/// Writes a price on node `a`, and reads it back through an async handler on node `b`.
async fn shared_map_and_function(a: &Cluster, b: &Cluster) -> Outcome {
    a.shared_map_with::<String, u32>("prices", MapOptions::new()).await?.insert("tea".into(), 3)?;
    let prices = b.shared_map_with::<String, u32>("prices", MapOptions::new()).await?;
    let _serving = b.serve(handler_fn(async move |Price(item)| prices.get(&item)))?;
    let peer = a.peers().pop().ok_or("no peer")?;
    assert_eq!(peer.ask(&Price("tea".into()), LIMIT).await?, Some(3));
    assert_eq!(peer.ask(&Price("gold".into()), LIMIT).await?, None);
    println!("tea costs 3 on both nodes");
    Ok(())
}

#[actix::main]
async fn main() -> Outcome {
    assert_eq!(Add::KIND, "second.Add/1");

    let node = |name| Cluster::builder(name).config(Config::local()).bind_addr("127.0.0.1:0");
    let a = node("a").start().await?;
    let b = node("b").seeds(a.view().local().addr).start().await?;
    assert!(a.ready(Until::Members(2), LIMIT).await?.is_met());
    assert!(b.ready(Until::Members(2), LIMIT).await?.is_met());
    let (services_a, services_b) = (Services::start(&a).await?, Services::start(&b).await?);

    shared_map_and_function(&a, &b).await?;
    keyed_actors(&services_a, &services_b).await?;

    b.shutdown().await;
    a.shutdown().await;
    Ok(())
}
