//! Benchmarks of registering and finding actors, and of topic throughput.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{Cluster, PeerMessage, Until};
use actix_memberlist_services::{Reach, Services, TopicEvent};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Error, Options, TIMEOUT, millis, round, rss_kb};

pub(crate) const WORKLOADS: [&str; 2] = ["registry", "topic"];

/// Maximum number of published or sent messages in flight.
const MAX_IN_FLIGHT: usize = 1000;

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Tick(bytes::Bytes);

impl PeerMessage for Tick {
    const KIND: &'static str = "tick/1";
}

/// An actor that counts its messages.
#[derive(Default)]
struct Desk(u64);

impl Actor for Desk {
    type Context = Context<Self>;
}

impl Handler<Tick> for Desk {
    type Result = ();
    fn handle(&mut self, _: Tick, _: &mut Context<Self>) {
        self.0 += 1;
    }
}

impl Handler<TopicEvent<Tick>> for Desk {
    type Result = ();
    fn handle(&mut self, event: TopicEvent<Tick>, _: &mut Context<Self>) {
        self.0 += u64::from(matches!(event, TopicEvent::Message(_)));
    }
}

#[derive(Message)]
#[rtype(result = "u64")]
struct Count;

impl Handler<Count> for Desk {
    type Result = u64;
    fn handle(&mut self, _: Count, _: &mut Context<Self>) -> u64 {
        self.0
    }
}

pub(crate) async fn run(options: &Options) -> Result<(bool, Value), Error> {
    if options.workload == "topic" { topic(options).await } else { registry(options).await }
}

/// Starts `count` nodes and their registries. Each node has its own thread, as in an application.
async fn start(options: &Options, count: usize) -> Result<Vec<(Cluster, Services)>, Error> {
    let mut all: Vec<(Cluster, Services)> = Vec::new();
    for i in 0..count {
        let seed = all.first().map(|(node, _)| node.view().local().addr);
        all.push(join(options, i, seed).await?);
    }
    Ok(all)
}

async fn join(
    options: &Options,
    i: usize,
    seed: Option<std::net::SocketAddr>,
) -> Result<(Cluster, Services), Error> {
    let builder =
        Cluster::builder(format!("node-{i}")).config(options.config.clone()).bind_addr("127.0.0.1:0");
    let node = options.access.apply_credentials(builder).start().await?;
    if let Some(seed) = seed {
        node.join(&[&seed.to_string()]).await?;
        assert!(node.ready(Until::Members(i + 1), TIMEOUT).await?.is_met());
    }
    let services = Services::start(&node).await?;
    Ok((node, services))
}

/// Waits until every registry has exactly `entries` entries. Returns false on timeout.
async fn until(nodes: &[(Cluster, Services)], entries: usize) -> bool {
    let deadline = Instant::now() + TIMEOUT;
    while nodes.iter().any(|(_, services)| services.size().0 != entries) {
        if Instant::now() > deadline {
            return false;
        }
        actix::clock::sleep(Duration::from_millis(1)).await;
    }
    true
}

async fn registry(options: &Options) -> Result<(bool, Value), Error> {
    let (count, entries) = (options.nodes, options.entries);
    let nodes = start(options, count).await?;
    let (rss, began, desk) = (rss_kb(), Instant::now(), Desk::default().start());
    let mut kept = Vec::with_capacity(entries);
    for i in 0..entries {
        kept.push(nodes[i % count].1.register::<Tick>(&format!("desk/{i}"), desk.clone())?);
        if i % 1000 == 0 {
            actix::clock::sleep(Duration::ZERO).await;
        }
    }
    let registered = began.elapsed();
    let mut ok = until(&nodes, entries).await;
    let everywhere = began.elapsed();
    let memory = (rss_kb() - rss) * 1024 / (entries * count) as u64;

    let names: Vec<_> = (0..entries).map(|i| format!("desk/{}", i * 7919 % entries)).collect();
    let began = Instant::now();
    ok &= names.iter().all(|name| nodes[0].1.find::<Tick>(name).is_ok());
    let look_up = began.elapsed().as_nanos() as f64 / entries as f64;

    let began = Instant::now();
    let newcomer = join(options, count, Some(nodes[0].0.view().local().addr)).await?;
    ok &= until(std::slice::from_ref(&newcomer), entries).await;
    let all = began.elapsed();
    let bytes: u64 =
        nodes.iter().flat_map(|(node, _)| node.metrics().lanes).map(|lane| lane.1.received_bytes).sum();
    Ok((
        ok,
        json!({
            "entries": entries, "registered_ms": millis(registered), "everywhere_ms": millis(everywhere),
            "look_up_ns": round(look_up), "newcomer_ms": millis(all), "memory_per_entry": memory,
            "bytes_per_entry": round(bytes as f64 / (entries * count) as f64),
        }),
    ))
}

async fn topic(options: &Options) -> Result<(bool, Value), Error> {
    let nodes = start(options, options.nodes).await?;
    let sent = || nodes.iter().map(|(node, _)| node.metrics().user_messages_sent).sum::<u64>();
    let mut kept = Vec::new();
    for i in 0..1000 {
        let topic = nodes[i % nodes.len()].1.topic::<Tick>("many");
        kept.push(topic.subscribe(Desk::default().start())?);
    }
    let mut ok = until(&nodes, 1000 + nodes.len()).await;
    let (topic, before) = (nodes[0].1.topic::<Tick>("many"), sent());
    for _ in 0..10 {
        ok &= topic.publish(&Tick(vec![0; options.size].into()))?.await.missed.is_empty();
    }
    // One message per publish goes to the subscribers on the publisher's own node.
    let between_nodes = (sent() - before) / 10 - 1;

    // One actor on a separate thread acts as both the subscriber and the plain message handler.
    let arbiter = Arbiter::new();
    let desk = Desk::start_in_arbiter(&arbiter.handle(), |_| Desk::default());
    let topic = nodes[1].1.topic::<Tick>("one");
    kept.push(topic.subscribe(desk.clone())?);
    nodes[1].0.serve::<Tick>(desk.clone().recipient())?.detach();
    ok &= until(&nodes, 1000 + nodes.len() + 2).await;
    let (topic, tick) = (nodes[0].1.topic::<Tick>("one"), Tick(vec![0; options.size].into()));
    let peer = nodes[0].0.peer(&nodes[1].0.view().local().id).ok_or("the receiver is not a member")?;
    let (mut published, mut plain, mut lost) = (Vec::new(), Vec::new(), 0);
    for _ in 0..3 {
        let fails = |sent: Result<(), _>| lost += u64::from(sent.is_err());
        plain.push(rate(options.count, async || Ok(peer.send_wait(&tick).await?), fails).await?);
        let misses = |reach: Reach| lost += reach.missed.len() as u64;
        published.push(rate(options.count, async || Ok(topic.publish(&tick)?), misses).await?);
    }
    let heard = desk.send(Count).await?;
    Ok((
        ok && lost == 0,
        json!({
            "messages_between_nodes": between_nodes, "published_per_s": median(published), "sent_per_s": median(plain),
            "lost": lost, "heard": heard, "of": 6 * options.count,
        }),
    ))
}

/// Sends `count` messages. Returns the messages per second, measured until the last outcome is known.
async fn rate<F: IntoFuture>(
    count: u64,
    send: impl AsyncFn() -> Result<F, Error>,
    mut over: impl FnMut(F::Output),
) -> Result<f64, Error> {
    let (began, mut waiting) = (Instant::now(), VecDeque::new());
    for _ in 0..count {
        if waiting.len() == MAX_IN_FLIGHT
            && let Some(sent) = waiting.pop_front()
        {
            over(sent.await);
        }
        waiting.push_back(send().await?);
    }
    for sent in waiting {
        over(sent.await);
    }
    Ok((count as f64 / began.elapsed().as_secs_f64()).round())
}

fn median(mut results: Vec<f64>) -> f64 {
    results.sort_by(f64::total_cmp);
    results[results.len() / 2]
}
