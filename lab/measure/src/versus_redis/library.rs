//! This library's side of the comparison with Redis: keyed actors, a topic and a shared map, with the default
//! settings.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Cluster, ClusterBuilder, Key, MapOptions, PeerMessage, SharedMap, Until, handler_fn};
use actix_memberlist_services::{Keyed, Services, Topic, TopicEvent};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::process::Child;

use super::{System, start_child};
use crate::{Error, Options, TIMEOUT};

/// The workload name for the child process.
pub(super) const SERVER_WORKLOAD: &str = "application_server";

/// The key only has to cost CPU time, so it need not be secret.
const KEY: &str = "AAECAwQFBgcICQoLDA0ODw==";

static RECEIVED_EVENTS: AtomicU64 = AtomicU64::new(0);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Increment;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Event(String);

/// A request for the number of events that the subscriber has received.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct CountEvents;

struct Counter(u64);

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Handler<Increment> for Counter {
    type Result = u64;

    fn handle(&mut self, _: Increment, _: &mut Context<Self>) -> u64 {
        self.0 += 1;
        self.0
    }
}

fn builder(name: &str, key: Option<Key>) -> ClusterBuilder {
    let builder = Cluster::builder(name).bind_addr("127.0.0.1:0");
    match key {
        Some(key) => builder.key(key),
        None => builder,
    }
}

/// Hosts the counters, the subscriber and a replica of the map, until standard input is closed.
pub(super) async fn serve(options: &Options) -> Result<(), Error> {
    let node = builder("server", options.access.key.clone()).start().await?;
    let services = Services::start(&node).await?;
    let _map = node.shared_map_with::<String, String>("values", MapOptions::new()).await?;
    let _counters = services.keyed("counters", async |_| Ok(Counter(0))).handles::<Increment>().start()?;

    let subscriber = handler_fn(async |event: TopicEvent<Event>| {
        RECEIVED_EVENTS.fetch_add(u64::from(matches!(event, TopicEvent::Message(_))), Relaxed);
    });
    let _subscription = services.topic::<Event>("events").subscribe(subscriber)?;
    let _serving = node.serve(handler_fn(async |CountEvents| RECEIVED_EVENTS.load(Relaxed)))?;

    println!("{}", node.view().local().addr);
    let _ = tokio::io::stdin().read(&mut [0]).await;
    node.shutdown().await;
    Ok(())
}

pub(super) struct Library {
    server: Child,
    node: Cluster,
    counters: Keyed,
    events: Topic<Event>,
    values: SharedMap<String, String>,
}

impl Library {
    pub(super) async fn start(is_encrypted: bool) -> Result<Self, Error> {
        let key = is_encrypted.then_some(KEY);
        let (server, addr) = start_child(SERVER_WORKLOAD, |command| {
            command.args(key.iter().flat_map(|key| ["--key", key]));
        })
        .await?;
        let node = builder("client", key.map(str::parse).transpose()?).seeds(addr).start().await?;
        assert!(node.ready(Until::Members(2), TIMEOUT).await?.is_met());
        let services = Services::start(&node).await?;
        services.ready().await?;
        let (counters, events) = (services.keys("counters"), services.topic("events"));
        let values = node.shared_map_with("values", MapOptions::new()).await?;
        Ok(Self { server, node, counters, events, values })
    }

    /// Checks that the server has all writes, and stops both nodes.
    pub(super) async fn stop(mut self) -> Result<(), Error> {
        let report = self.values.flush(TIMEOUT).await;
        self.node.shutdown().await;
        self.server.wait().await?;
        if report.confirmed.is_empty() {
            Err("the server has not confirmed the writes".into())
        } else {
            Ok(())
        }
    }
}

impl System for Library {
    async fn increment(&self, key: &str) -> Result<(), Error> {
        self.counters.at(key).ask(&Increment, TIMEOUT).await?;
        Ok(())
    }

    async fn publish(&self, event: &str) -> Result<(), Error> {
        let reach = self.events.publish(&Event(event.to_owned()))?.await;
        if reach.reached.is_empty() {
            Err(format!("an event reached no node: {reach:?}").into())
        } else {
            Ok(())
        }
    }

    async fn received(&self, count: u64) -> Result<(), Error> {
        let server = self.node.peers().pop().ok_or("the server is no longer a member")?;
        while server.ask(&CountEvents, TIMEOUT).await? < count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    async fn write(&self, key: &str, value: &str) -> Result<(), Error> {
        Ok(self.values.insert(key.to_owned(), value.to_owned())?)
    }
}
