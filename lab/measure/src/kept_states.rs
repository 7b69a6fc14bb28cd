//! The cost of `keep_state`: requests with and without a backup, the memory of idle keys, and a leave with many
//! keys. Each host is a child process, and this process is the client.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{Cluster, NodeId, PeerMessage, Until, handler_fn};
use actix_memberlist_services::{Keyed, Services};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::process::Child;
use tokio::time::sleep;

use crate::versus_redis::{concurrently, median, median_latency, rate, start_child};
use crate::{Error, Options, TIMEOUT, millis, print, round, rss_kb};

pub(crate) const WORKLOADS: [&str; 2] = ["keyed", "keyed_leave"];

/// The workload name for the child processes.
pub(crate) const HOST_WORKLOAD: &str = "keyed_host";

/// The names of the actors with a backup, and of those without.
const KEPT: &str = "kept";
const PLAIN: &str = "plain";

/// The name of the actors that stop after a second, so that only their kept states remain.
const RESTING: &str = "resting";

const KEYS: u64 = 1_000;

/// New keys are created at this rate, so that the memory of stopped actors is reused as it is in a service.
const NEW_KEYS_PER_SECOND: u64 = 5_000;

/// Adds to the counter, and returns the sum.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Add(u64);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Status")]
struct GetStatus;

#[derive(Serialize, Deserialize)]
struct Status {
    rss_kb: u64,
    keys: usize,
    backups: usize,
    is_settled: bool,
}

#[derive(Serialize, Deserialize)]
struct Counter(u64);

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Handler<Add> for Counter {
    type Result = u64;

    fn handle(&mut self, Add(amount): Add, _: &mut Context<Self>) -> u64 {
        self.0 += amount;
        self.0
    }
}

pub(crate) async fn run(options: &Options) -> Result<bool, Error> {
    match &*options.workload {
        HOST_WORKLOAD => host(options).await,
        "keyed" => compare_requests(options).await,
        _ => measure_leave(options.entries as u64).await,
    }
}

/// Hosts the counters until standard input is closed, and then leaves. `--case` is the seed's address.
async fn host(options: &Options) -> Result<bool, Error> {
    let builder = Cluster::builder(format!("host-{}", std::process::id())).bind_addr("127.0.0.1:0");
    let node = builder.seeds(options.case.clone()).start().await?;
    let services = Services::start(&node).await?;
    let counters = |name| services.keyed(name, async |_| Ok(Counter(0))).handles::<Add>();
    let kept = counters(KEPT).keep_state().start()?;
    let plain = counters(PLAIN).start()?;
    let resting = counters(RESTING)
        .keep_state()
        .idle(Duration::from_secs(1))
        .keep_for(Duration::from_hours(1))
        .start()?;
    let _serving = node.serve(handler_fn(async move |GetStatus| {
        let all @ [.., resting] = [&kept, &plain, &resting].map(|keyed| keyed.stats().unwrap_or_default());
        let is_settled = all.iter().all(|stats| stats.is_ready && stats.unprotected_states == 0);
        Status { rss_kb: rss_kb(), keys: resting.keys, backups: resting.backups, is_settled }
    }))?;
    println!("{}", node.view().local().name());
    let _ = tokio::io::stdin().read(&mut [0]).await;
    Ok(node.leave(Duration::from_secs(60)).await?.lost_states == 0)
}

struct Client {
    node: Cluster,
    services: Services,
    hosts: Vec<(Child, String)>,
}

impl Client {
    async fn start(hosts: usize) -> Result<Self, Error> {
        let node = Cluster::builder("client").bind_addr("127.0.0.1:0").start().await?;
        let mut client = Self { services: Services::start(&node).await?, node, hosts: Vec::new() };
        for _ in 0..hosts {
            client.add_host().await?;
        }
        Ok(client)
    }

    async fn add_host(&mut self) -> Result<(), Error> {
        let seed = self.node.view().local().addr.to_string();
        self.hosts.push(start_child(HOST_WORKLOAD, |command| _ = command.args(["--case", &seed])).await?);
        assert!(self.node.ready(Until::Members(self.hosts.len() + 1), TIMEOUT).await?.is_met());
        self.settle().await
    }

    async fn status(&self, host: usize) -> Result<Status, Error> {
        let peer = self.node.peers().into_iter().find(|peer| peer.name() == self.hosts[host].1);
        Ok(peer.ok_or("a host is no longer a member")?.ask(&GetStatus, TIMEOUT).await?)
    }

    /// Waits until all hosts have their slots and their backups.
    async fn settle(&self) -> Result<(), Error> {
        let deadline = Instant::now() + TIMEOUT;
        sleep(Duration::from_secs(2)).await;
        for host in 0..self.hosts.len() {
            while !self.status(host).await?.is_settled {
                if deadline < Instant::now() {
                    return Err("the hosts have not settled".into());
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }
}

async fn add(counters: &Keyed, key: &str, amount: u64) -> Result<u64, Error> {
    Ok(counters.at(key).ask(&Add(amount), TIMEOUT).await?)
}

fn key(number: u64) -> String {
    format!("user-{number:010}")
}

/// Two hosts have the same counters with and without a backup. The rounds alternate between the two.
async fn compare_requests(options: &Options) -> Result<bool, Error> {
    let (client, keys) = (Client::start(2).await?, Vec::from_iter((0..KEYS).map(key)));
    for (figure, amount) in [("changes", 1), ("reads", 0)] {
        let (mut rates, mut latencies) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
        for _ in 0..options.rounds {
            for (index, counters) in [KEPT, PLAIN].map(|name| client.services.keys(name)).iter().enumerate() {
                let call =
                    async |call: u64| add(counters, &keys[(call % KEYS) as usize], amount).await.map(drop);
                latencies[index].push(median_latency(5 * KEYS, call).await?);
                rates[index].push(rate(options.count, concurrently(options.count, call)).await?);
            }
        }
        let mut ratios: Vec<_> = rates[0].iter().zip(&rates[1]).map(|(kept, plain)| kept / plain).collect();
        let [rates, latencies] = [rates, latencies].map(|both| both.map(|mut all| round(median(&mut all))));
        let results = json!({
            "per_s": rates[0], "per_s_without_backup": rates[1], "ratio": round(median(&mut ratios)),
            "min_ratio": round(ratios[0]), "p50_us": latencies[0], "p50_us_without_backup": latencies[1],
        });
        print(json!({ "workload": "keyed", "figure": figure }), (true, results));
    }
    Ok(true)
}

/// Gives one of two hosts `entries` keys, adds a third host, and lets the first host leave.
async fn measure_leave(entries: u64) -> Result<bool, Error> {
    let mut client = Client::start(2).await?;
    let counters = client.services.keys(RESTING);
    let before = [client.status(0).await?, client.status(1).await?];
    // Two thirds of these keys stay on the first host when the third host joins.
    let first = client.hosts[0].1.clone();
    let is_on_first = |key: &String| counters.at(key).node().as_ref().map(NodeId::name) == Some(&first);
    let keys: Vec<_> = (0..).map(key).filter(is_on_first).take(entries as usize * 3 / 2).collect();
    for chunk in keys.chunks(NEW_KEYS_PER_SECOND as usize / 10) {
        let pause = sleep(Duration::from_millis(100));
        concurrently(chunk.len() as u64, async |call| {
            add(&counters, &chunk[call as usize], 1).await.map(drop)
        })
        .await?;
        pause.await;
    }
    client.settle().await?;
    let after = [client.status(0).await?, client.status(1).await?];
    let bytes_per_key = |host: usize| {
        after[host].rss_kb.saturating_sub(before[host].rss_kb) * 1024 / keys.len().max(1) as u64
    };

    client.add_host().await?;
    let (leaving, began) = (client.status(0).await?, Instant::now());
    let (mut child, _) = client.hosts.remove(0);
    let has_left_cleanly = child.wait().await?.success();
    let leave = began.elapsed();

    let intact = AtomicU64::new(0);
    concurrently(keys.len() as u64, async |call| {
        intact.fetch_add(add(&counters, &keys[call as usize], 0).await?, Relaxed);
        Ok(())
    })
    .await?;
    let lost = keys.len() as u64 - intact.into_inner();
    let results = json!({
        "keys": keys.len(), "running_bytes_per_key": running_bytes_per_key().await?, "owner_bytes_per_key": bytes_per_key(0), "backup_bytes_per_key": bytes_per_key(1),
        "leaving_keys": leaving.keys, "leaving_backups": leaving.backups, "leave_ms": millis(leave), "lost": lost,
    });
    Ok(print(json!({ "workload": "keyed_leave" }), (has_left_cleanly && lost == 0, results)))
}

/// Returns the memory of a key whose actor is running.
async fn running_bytes_per_key() -> Result<u64, Error> {
    const RUNNING: u64 = 100_000;
    let client = Client::start(1).await?;
    let counters = client.services.keys(KEPT);
    let before = client.status(0).await?;
    concurrently(RUNNING, async |call| add(&counters, &key(call), 1).await.map(drop)).await?;
    Ok(client.status(0).await?.rss_kb.saturating_sub(before.rss_kb) * 1024 / RUNNING)
}
