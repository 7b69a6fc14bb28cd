//! A web service with a cache on each node, for the tests in `processes/examples.rs`. A write invalidates the
//! copies on peers, and a miss queries the peers.
//!
//! ```text
//! cargo run -p memberlist-helper -- cache --name a --bind 127.0.0.1:7001 --http 127.0.0.1:8001
//! cargo run -p memberlist-helper -- cache --name b --bind 127.0.0.1:7002 --http 127.0.0.1:8002 --join 127.0.0.1:7001
//! curl -X PUT -d blue localhost:8001/item/sky
//! curl -i localhost:8002/item/sky        # x-cache: peer a; and the next time: x-cache: hit
//! curl localhost:8001/peers
//! ```
//!
//! **What it does not promise.** Invalidations spread by gossip. Each peer receives an invalidation at most
//! once, usually within a second, but a partitioned node never receives it. Until then, a node serves the old
//! value to clients and peers. Concurrent writes of one key may leave either value, different values on
//! different nodes, or no value.
//!
//! To bound staleness, each copy carries the age of its value, and is served for at most `--keep SECONDS`
//! after the write. A value is also lost when the node that holds it stops. In front of a database, a miss
//! would read the database, and invalidations would carry the row version so that the newer value wins.
//!
//! A miss queries all peers, which suits small clusters. In a large cluster, query only the owners of the
//! key, using `View::rank` to number the members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{Cluster, Config, PeerMessage, Select};
use actix_web::{App, HttpResponse, HttpServer, Responder, get, put, web};
use bytes::Bytes;
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::option;

type Error = Box<dyn std::error::Error>;

/// Maximum number of values per node, and maximum sizes of a value and a key in bytes.
const MAX_ITEMS: usize = 1000;
const MAX_VALUE_LEN: usize = 64 << 10;
const MAX_KEY_LEN: usize = 200;

/// Timeout for peers to respond after a miss.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

/// Timeout for leaving the cluster.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Broadcast after a write to invalidate copies of the value.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "cache.invalidate/1")]
struct Invalidate {
    key: String,
}

/// A request for a copy of a value, sent to all peers after a miss.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Item>")]
#[peer_message(kind = "cache.lookup/1")]
struct Lookup {
    key: String,
}

/// A value and its remaining lifetime. The lifetime is a duration, because clocks differ.
#[derive(Clone, Serialize, Deserialize)]
struct Item {
    value: Bytes,
    left: Duration,
}

/// The actor that stores this node's values. It serves HTTP handlers and peers.
struct Cache {
    /// How long a value is served after it was written.
    keep: Duration,
    items: BTreeMap<String, (Bytes, Instant)>,
    /// How many values were written or invalidated. A copy that was requested before the last of
    /// these changes may be old.
    changes: u64,
}

impl Actor for Cache {
    type Context = Context<Self>;
}

impl Cache {
    fn find(&self, key: &str) -> Option<Item> {
        let (value, until) = self.items.get(key)?;
        let left = until.saturating_duration_since(Instant::now());
        (!left.is_zero()).then(|| Item { value: value.clone(), left })
    }

    fn put(&mut self, key: String, item: Item) {
        let now = Instant::now();
        self.items.retain(|_, (_, until)| *until > now);
        if self.items.len() >= MAX_ITEMS && !self.items.contains_key(&key) {
            let oldest = self.items.iter().min_by_key(|(_, (_, until))| *until).map(|(key, _)| key.clone());
            oldest.map(|key| self.items.remove(&key));
        }
        // The other node may have another limit.
        self.items.insert(key, (item.value, now + item.left.min(self.keep)));
    }
}

impl Handler<Invalidate> for Cache {
    type Result = ();
    fn handle(&mut self, m: Invalidate, _: &mut Context<Self>) {
        self.changes += 1;
        self.items.remove(&m.key);
    }
}

impl Handler<Lookup> for Cache {
    type Result = MessageResult<Lookup>;
    fn handle(&mut self, m: Lookup, _: &mut Context<Self>) -> Self::Result {
        MessageResult(self.find(&m.key))
    }
}

/// A local request for a value and the current change count.
#[derive(Message)]
#[rtype(result = "(Option<Item>, u64)")]
struct Read(String);

impl Handler<Read> for Cache {
    type Result = MessageResult<Read>;
    fn handle(&mut self, m: Read, _: &mut Context<Self>) -> Self::Result {
        MessageResult((self.find(&m.0), self.changes))
    }
}

/// A local request to store a new value.
#[derive(Message)]
#[rtype(result = "()")]
struct Write(String, Bytes);

impl Handler<Write> for Cache {
    type Result = ();
    fn handle(&mut self, Write(key, value): Write, _: &mut Context<Self>) {
        self.changes += 1;
        let left = self.keep;
        self.put(key, Item { value, left });
    }
}

/// A local request to store a peer's copy, with the change count from before the copy was requested.
#[derive(Message)]
#[rtype(result = "()")]
struct Fill(String, Item, u64);

impl Handler<Fill> for Cache {
    type Result = ();
    fn handle(&mut self, Fill(key, item, changes): Fill, _: &mut Context<Self>) {
        // If the value was invalidated meanwhile, the copy is old, and no further invalidation
        // would remove it.
        if changes == self.changes {
            self.put(key, item);
        }
    }
}

/// Reads a value locally, or from the first peer that has it.
#[get("/item/{key}")]
async fn read(
    key: web::Path<String>,
    cache: web::Data<Addr<Cache>>,
    node: web::Data<Cluster>,
) -> impl Responder {
    let key = key.into_inner();
    let Ok((found, changes)) = cache.send(Read(key.clone())).await else { return unavailable("no cache") };
    if let Some(item) = found {
        return HttpResponse::Ok().insert_header(("x-cache", "hit")).body(item.value);
    }

    let mut answers = node.ask_all(Select::Others, &Lookup { key: key.clone() }, PEER_TIMEOUT);
    while let Some((from, answer)) = answers.next().await {
        // Nodes that are cut off, stop or have no such cache are skipped.
        let Ok(Some(item)) = answer else { continue };
        // If the cache is overloaded, the copy is not kept.
        let _ = cache.try_send(Fill(key, item.clone(), changes));
        let who = format!("peer {}", from.name().escape_default());
        return HttpResponse::Ok().insert_header(("x-cache", who)).body(item.value);
    }
    HttpResponse::NotFound().insert_header(("x-cache", "miss")).finish()
}

/// Writes a value locally, and invalidates the copies on peers.
#[put("/item/{key}")]
async fn write(
    key: web::Path<String>,
    value: Bytes,
    cache: web::Data<Addr<Cache>>,
    node: web::Data<Cluster>,
) -> impl Responder {
    let key = key.into_inner();
    if key.len() > MAX_KEY_LEN {
        return HttpResponse::UriTooLong().body(format!("key too long (max {MAX_KEY_LEN} bytes)"));
    }
    if cache.send(Write(key.clone(), value)).await.is_err() {
        return unavailable("no cache");
    }
    match node.broadcast(&Invalidate { key }) {
        Ok(_) => HttpResponse::NoContent().finish(),
        Err(error) => unavailable(&format!("written locally, but peers were not notified: {error}")),
    }
}

/// Lists the peers and the state of their links.
#[get("/peers")]
async fn peers(node: web::Data<Cluster>) -> impl Responder {
    let mut peers = node.peers();
    peers.sort_by(|a, b| a.id().name().cmp(b.id().name()));
    let row = |peer: &actix_memberlist::Peer| {
        let member = peer.member()?;
        let link = peer.status();
        Some(json!({
            "name": member.name(), "addr": member.addr.to_string(), "state": member.state.to_string(),
            "rtt_us": link.rtt.map(|rtt| rtt.as_micros() as u64), "sent": link.sent, "queued": link.queued,
        }))
    };
    HttpResponse::Ok().json(peers.iter().filter_map(row).collect::<Vec<_>>())
}

fn unavailable(why: &str) -> HttpResponse {
    HttpResponse::ServiceUnavailable().body(why.to_owned())
}

#[actix_web::main]
pub async fn main() -> Result<(), Error> {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let name = option("--name").ok_or("--name is missing")?;
    let http: SocketAddr = option("--http").ok_or("--http is missing")?.parse()?;
    let keep = option("--keep").map_or(Ok(60), |seconds| seconds.parse())?;

    let node = Cluster::builder(&name)
        .config(Config::local())
        .bind_addr(option("--bind").ok_or("--bind is missing")?)
        .seeds(option("--join").unwrap_or_default())
        .start()
        .await?;
    println!("{name} listens on {}", node.view().local().addr);
    let cache = Cache { keep: Duration::from_secs(keep), items: BTreeMap::new(), changes: 0 }.start();
    let _subscriptions = (
        node.serve::<Invalidate>(cache.clone().recipient())?,
        node.serve::<Lookup>(cache.clone().recipient())?,
    );

    // All worker threads share one node.
    let cluster = web::Data::new(node.clone());
    let items = web::Data::new(cache);
    let app = move || {
        let app = App::new().app_data(cluster.clone()).app_data(items.clone());
        app.app_data(web::PayloadConfig::new(MAX_VALUE_LEN)).service(read).service(write).service(peers)
    };
    let server = HttpServer::new(app)
        .bind(http)
        .map_err(|error| format!("cannot serve HTTP on {http}: {error}"))?
        .workers(2);
    for addr in server.addrs() {
        println!("{name} serves http://{addr}");
    }
    // On SIGTERM, the server finishes its open requests before the node leaves.
    server.run().await?;
    println!("{name} leaves");
    node.leave(LEAVE_TIMEOUT).await?;
    Ok(())
}
