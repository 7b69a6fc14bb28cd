//! Benchmarks of membership: convergence, the cost of an idle node, broadcasts, leaves and crashes.

use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::{Broadcast, Cluster, MemberEvent, MemberState, Replay, Until};
use cpu_time::ProcessTime;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::{Error, Options, TIMEOUT, bare, millis, print, round, rss_kb};

pub(crate) async fn run(options: &Options) -> Result<bool, Error> {
    let wanted = |workload: &str| options.workload == workload || options.workload == "all";
    let arbiters: Vec<Arbiter> = (0..options.arbiters).map(|_| Arbiter::new()).collect();
    let mut nodes = Vec::new();
    for i in 0..options.nodes {
        let mut builder =
            Cluster::builder(format!("node-{i}")).config(options.config.clone()).bind_addr("127.0.0.1:0");
        builder = options.access.apply_credentials(builder);
        if !arbiters.is_empty() {
            builder = builder.arbiter(arbiters[i % arbiters.len()].handle());
        }
        nodes.push(builder.start().await?);
    }

    let head = |workload: &str| {
        let Options { nodes, profile, arbiters, .. } = options;
        json!({ "workload": workload, "nodes": nodes, "profile": profile, "arbiters": arbiters })
    };
    let converged = converge(&nodes).await;
    let mut all_ok = converged.0;
    if wanted("converge") {
        print(head("converge"), converged);
    }
    if wanted("steady") {
        all_ok &= print(head("steady"), steady(&nodes, options.seconds).await);
    }
    if wanted("broadcast") {
        all_ok &= print(head("broadcast"), broadcast(&nodes).await?);
    }
    if wanted("leave") && nodes.len() > 2 {
        all_ok &= print(head("leave"), leave(&mut nodes).await?);
    }
    if wanted("crash") {
        all_ok &= print(head("crash"), crash(&mut nodes).await?);
    }
    for node in &nodes {
        node.shutdown().await;
    }
    if wanted("steady") {
        println!("{}", bare::udp(options).await?);
    }
    Ok(all_ok)
}

/// Measures the time from the first join until every node sees all members.
async fn converge(nodes: &[Cluster]) -> (bool, Value) {
    let seed = nodes[0].view().local().addr.to_string();
    let (start, cpu) = (Instant::now(), ProcessTime::now());
    let all = nodes.len();
    let mut tasks = Vec::new();
    for node in &nodes[1..] {
        let (node, seed) = (node.clone(), seed.clone());
        tasks.push(actix::spawn(async move {
            node.join(&[&seed]).await.inspect_err(|error| eprintln!("{error}")).is_ok()
        }));
    }
    for node in nodes {
        let node = node.clone();
        tasks.push(actix::spawn(async move {
            node.ready(Until::Members(all), TIMEOUT).await.is_ok_and(|reached| reached.is_met())
        }));
    }
    let mut ok = true;
    for task in tasks {
        ok &= task.await.unwrap_or(false);
    }
    let results = json!({
        "converged_ms": millis(start.elapsed()),
        "cpu_s": round(cpu.elapsed().as_secs_f64()),
        "rss_mb": round(rss_kb() as f64 / 1024.0),
    });
    (ok, results)
}

/// Measures the resource usage of an idle cluster.
async fn steady(nodes: &[Cluster], seconds: u64) -> (bool, Value) {
    // Wait until the joins have been gossiped.
    let deadline = Instant::now() + TIMEOUT;
    while nodes.iter().any(|node| node.metrics().broadcasts_queued > 0) && Instant::now() < deadline {
        actix::clock::sleep(Duration::from_millis(100)).await;
    }
    actix::clock::sleep(Duration::from_secs(2)).await;
    let count = || {
        let metrics = nodes.iter().map(Cluster::metrics);
        metrics.fold((0, 0), |(packets, bytes), m| (packets + m.packets_sent, bytes + m.bytes_sent))
    };
    let (before, rss, start, cpu) = (count(), rss_kb(), Instant::now(), ProcessTime::now());
    actix::clock::sleep(Duration::from_secs(seconds)).await;
    let (cpu, time, after) = (cpu.elapsed(), start.elapsed().as_secs_f64(), count());
    let node_seconds = nodes.len() as f64 * time;
    let suspected: usize = nodes.iter().map(|node| node.view().count(MemberState::Suspect)).sum();
    let whole = nodes.iter().all(|node| node.view().alive_count() == nodes.len());
    let results = json!({
        "cpu_ms_per_node_s": round(cpu.as_secs_f64() * 1000.0 / node_seconds),
        "rss_kb_per_node": rss / nodes.len() as u64,
        "packets_per_node_s": round((after.0 - before.0) as f64 / node_seconds),
        "bytes_per_node_s": round((after.1 - before.1) as f64 / node_seconds),
    });
    (whole && suspected == 0, results)
}

/// An actor that reports the arrival time of each message that matches `counts`.
struct Listener<M> {
    counts: Box<dyn Fn(&M) -> bool>,
    times: mpsc::UnboundedSender<Instant>,
}

impl<M: 'static> Actor for Listener<M> {
    type Context = Context<Self>;
}

impl<M: Message<Result = ()> + 'static> Handler<M> for Listener<M> {
    type Result = ();
    fn handle(&mut self, message: M, _: &mut Context<Self>) {
        if (self.counts)(&message) {
            let _ = self.times.send(Instant::now());
        }
    }
}

/// Measures how quickly a broadcast reaches the application on each node. Sends several broadcasts in
/// sequence, each from a different node.
async fn broadcast(nodes: &[Cluster]) -> Result<(bool, Value), Error> {
    const ROUNDS: usize = 5;
    let (heard, mut times) = mpsc::unbounded_channel();
    let mut served = Vec::new();
    for node in nodes {
        let listener = Listener { counts: Box::new(|_: &UserBytes| true), times: heard.clone() }.start();
        served.push(node.serve_bytes(listener.recipient())?);
    }
    actix::clock::sleep(Duration::from_millis(200)).await;
    let sent = |nodes: &[Cluster]| nodes.iter().map(|node| node.metrics().packets_sent).sum::<u64>();
    let (mut latencies, mut least, before) = (Vec::new(), usize::MAX, sent(nodes));
    for round in 0..ROUNDS {
        let start = Instant::now();
        nodes[round * nodes.len() / ROUNDS].broadcast_bytes(Broadcast::new(vec![0; 100]))?;
        let mut reached = 0;
        while reached < nodes.len() - 1 {
            match actix::clock::timeout(Duration::from_secs(10), times.recv()).await {
                Ok(Some(at)) => latencies.push(at - start),
                _ => break,
            }
            reached += 1;
        }
        least = least.min(reached);
    }
    let packets = (sent(nodes) - before) / ROUNDS as u64;
    latencies.sort();
    let at = |share: f64| latencies.get(((latencies.len() as f64 * share) as usize).min(latencies.len() - 1));
    let at = |share: f64| at(share).copied().map(millis);
    let results = json!({
        "reached": least, "p50_ms": at(0.5), "p99_ms": at(0.99), "max_ms": at(1.0), "packets": packets,
    });
    Ok((least == nodes.len() - 1, results))
}

/// Stops the last node with `end`. Returns whether all peers noticed, and the times at which the first and
/// the last peer noticed.
async fn gone<F: Future<Output = ()>>(
    nodes: &mut Vec<Cluster>,
    state: MemberState,
    end: impl FnOnce(Cluster) -> F,
) -> Result<(bool, Option<Duration>, Option<Duration>), Error> {
    let node = nodes.pop().ok_or("no node is left")?;
    let whom = node.view().local().name().to_owned();
    let (seen, mut sightings) = mpsc::unbounded_channel();
    let mut watching = Vec::new();
    for other in &*nodes {
        let whom = whom.clone();
        let is_gone = move |event: &MemberEvent| {
            event.member().is_some_and(|member| member.name() == whom && member.state == state)
        };
        let listener = Listener { counts: Box::new(is_gone), times: seen.clone() }.start();
        watching.push(other.subscribe(listener.recipient(), Replay::None)?);
    }
    actix::clock::sleep(Duration::from_millis(200)).await;
    let start = Instant::now();
    end(node).await;
    let mut times = Vec::new();
    while times.len() < nodes.len() {
        let left = TIMEOUT.saturating_sub(start.elapsed());
        let Ok(Some(at)) = actix::clock::timeout(left, sightings.recv()).await else { break };
        times.push(at.saturating_duration_since(start));
    }
    Ok((times.len() == nodes.len(), times.iter().min().copied(), times.iter().max().copied()))
}

async fn leave(nodes: &mut Vec<Cluster>) -> Result<(bool, Value), Error> {
    let (ok, _, all) = gone(nodes, MemberState::Left, |node| async move {
        let _ = node.leave(Duration::from_secs(5)).await;
        node.shutdown().await;
    })
    .await?;
    Ok((ok, json!({ "all_ms": all.map(millis) })))
}

async fn crash(nodes: &mut Vec<Cluster>) -> Result<(bool, Value), Error> {
    let (ok, first, all) =
        gone(nodes, MemberState::Dead, |node| async move { node.shutdown().await }).await?;
    Ok((ok, json!({ "first_ms": first.map(millis), "all_ms": all.map(millis) })))
}
