//! Benchmarks of a cluster's resource usage and speed, measured through the public API only.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload all --nodes 300 --profile lan
//! ```
//!
//! In the membership workloads, all nodes run in this process on loopback and join node 0 concurrently. The
//! program prints one JSON object per line. `bare_udp` is a baseline: the cost of sending the datagrams of
//! `steady` between plain sockets, without a cluster.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload best_effort --size 64 --count 2000000 --placement apart
//! ```
//!
//! The message workloads use two nodes. `errors` counts failed calls, except calls that hit backpressure,
//! which are retried. p50 and p99 are the latencies of the call itself. `ok` means that there were no errors
//! and at least 99 % of the messages arrived. With `--placement processes`, the receiver runs in a child
//! process. `--json` sends a JSON struct with five fields instead of `--size` bytes, and `--function` handles the
//! messages with a `handler_fn` instead of an actor.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload registry --nodes 10 --entries 100000
//! cargo run --release -p memberlist-measure -- --workload topic --nodes 10
//! ```
//!
//! `registry` measures registering and finding actors by name. `topic` measures a topic with 1,000
//! subscribers, and compares the throughput to one subscriber with that of plain messages.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload map --nodes 5 --entries 100000
//! cargo run --release -p memberlist-measure -- --workload map_memory --nodes 3 --case typical
//! cargo run --release -p memberlist-measure -- --workload map_ttl --nodes 2 --count 10000000
//! cargo run --release -p memberlist-measure -- --workload map_flush --count 10000
//! ```
//!
//! The shared map workloads measure scaling, memory at a full budget, memory with short-lived keys, and
//! `flush` across three processes.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload large --members 50000 --churn 50 --seconds 360
//! ```
//!
//! `large` measures one real node among simulated peers, and requires Linux. See `large.rs`.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload redis --count 200000 --rounds 9
//! ```
//!
//! `redis` compares keyed actors, topics and shared maps with Redis, and requires `redis-server`. It always
//! uses the default settings, and runs both with and without encryption.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload web --nodes 3 --seconds 2
//! ```
//!
//! `web` compares the requests per second of one actix-web service on this library and on Redis. It requires
//! `redis-server` and `wrk`. The row `mixed` has 94 % reads, 5 % changes and 1 % logins. The row `ceiling` has the same
//! load on a store that does nothing.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload keyed --count 200000
//! cargo run --release -p memberlist-measure -- --workload keyed_leave --entries 200000
//! ```
//!
//! `keyed` compares requests to keyed actors with and without a backup. `keyed_leave` measures the memory of
//! idle keys, and the leave of a host that owns `--entries` keys.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload sessions --entries 200000
//! ```
//!
//! `sessions` measures logins and restarts of one replica with persistent sessions, and requires Linux.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload stalls --rounds 3
//! cargo run --release -p memberlist-measure -- --workload bulk
//! ```
//!
//! `stalls` measures the longest stall of a node's thread under heavy loads, of which `--case` selects one. `bulk`
//! counts the requests that fail during a bulk transfer.
//!
//! ```text
//! cargo run --release -p memberlist-measure -- --workload overload
//! ```
//!
//! `overload` compares remote handlers with plain actix, under growing load and after a stall.
//!
//! CPU time and memory are measured for the whole process. If the receiver is a child process, the CPU time
//! per message includes both processes.

#![allow(clippy::disallowed_methods, reason = "a benchmark's tasks need no supervisor")]

use std::process::ExitCode;
use std::time::Duration;

use actix_memberlist::Config;
use lexopt::prelude::*;
use serde_json::{Map, Value, json};

mod bare;
mod kept_states;
#[cfg(target_os = "linux")]
mod large;
mod membership;
mod messages;
mod overload;
mod receiver;
mod registry;
mod sessions;
mod shared_map;
mod stalls;
mod versus_redis;
mod web;

use common::access::Access;
use messages::{Mode, Placement};

type Error = Box<dyn std::error::Error>;

/// Timeout for each step.
const TIMEOUT: Duration = Duration::from_secs(120);

const USAGE: &str = "measure [--workload converge|steady|broadcast|leave|crash|all|best_effort|reliable|ask|registry|topic|map|map_memory|map_ttl|map_flush|large|redis|web|keyed|keyed_leave|sessions|stalls|bulk|overload (default all)] \
                     [--nodes N (default 100)] [--profile lan|wan|local (default lan)] \
                     [--seconds S (default 10)] [--arbiters K (default: cores; 0 = one for each node)] \
                     [--key KEY] [--label NAME] [--size BYTES (default 64)] [--count N (default 1000000)] \
                     [--entries N (default 100000)] [--case tiny|typical|large|tombstones|ttl|churn|burst|crash|rooms|map_join|map_expiry (default typical)] \
                     [--members N (default 50000)] [--churn N a minute (default: 1 in 1000)] [--restarts N] [--gone N] \
                     [--loss PERCENT] [--real] [--json] [--function] [--rounds N (default 5)] \
                     [--placement apart|caller-on-node|one-arbiter|processes|processes-one-thread (default apart)]";

struct Options {
    workload: String,
    nodes: usize,
    profile: String,
    config: Config,
    seconds: u64,
    arbiters: usize,
    access: Access,
    size: usize,
    count: u64,
    entries: usize,
    case: String,
    placement: Placement,
    members: usize,
    churn: u32,
    restarts: usize,
    gone: usize,
    loss: u8,
    is_real: bool,
    is_json: bool,
    is_function: bool,
    rounds: usize,
}

#[expect(clippy::too_many_lines, reason = "one line for each default and for each option")]
fn options() -> Result<Options, lexopt::Error> {
    let cores = std::thread::available_parallelism().map_or(1, Into::into);
    let mut options = Options {
        workload: "all".into(),
        nodes: 100,
        profile: "lan".into(),
        config: Config::lan(),
        seconds: 10,
        arbiters: cores,
        access: Access::default(),
        size: 64,
        count: 1_000_000,
        entries: 100_000,
        case: "typical".into(),
        placement: Placement::Apart,
        members: 50_000,
        churn: 0,
        restarts: 0,
        gone: 0,
        loss: 0,
        is_real: false,
        is_json: false,
        is_function: false,
        rounds: 5,
    };
    let (mut churn, mut restarts) = (None, None);
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            Long("workload") => options.workload = args.value()?.parse()?,
            Long("nodes") => options.nodes = args.value()?.parse()?,
            Long("profile") => {
                options.profile = args.value()?.parse()?;
                options.config = common::profile(&options.profile)?;
            }
            Long("seconds") => options.seconds = args.value()?.parse()?,
            Long("arbiters") => options.arbiters = args.value()?.parse()?,
            Long("size") => options.size = args.value()?.parse()?,
            Long("count") => options.count = args.value()?.parse()?,
            Long("entries") => options.entries = args.value()?.parse()?,
            Long("case") => options.case = args.value()?.parse()?,
            Long("members") => options.members = args.value()?.parse()?,
            Long("churn") => churn = Some(args.value()?.parse()?),
            Long("loss") => options.loss = args.value()?.parse()?,
            Long("restarts") => restarts = Some(args.value()?.parse()?),
            Long("gone") => options.gone = args.value()?.parse()?,
            Long("rounds") => options.rounds = args.value()?.parse()?,
            Long("real") => options.is_real = true,
            Long("json") => options.is_json = true,
            Long("function") => options.is_function = true,
            Long("placement") => {
                let name: String = args.value()?.parse()?;
                let names = Placement::ALL.map(|(name, _)| name);
                let unknown = || format!("unknown placement {name:?}; expected one of {names:?}");
                options.placement = Placement::of(&name).ok_or_else(unknown)?;
            }
            Long("key") => options.access.set_key(args.value()?)?,
            Long("label") => options.access.label = args.value()?.parse()?,
            Long("help") => {
                println!("{USAGE}");
                std::process::exit(0);
            }
            other => return Err(other.unexpected()),
        }
    }
    let known =
        ["converge", "steady", "broadcast", "leave", "crash", "all", versus_redis::WORKLOAD, web::WORKLOAD];
    let known = [
        &known[..],
        &messages::WORKLOADS,
        &registry::WORKLOADS,
        &shared_map::WORKLOADS,
        &kept_states::WORKLOADS,
        &[sessions::WORKLOAD, overload::WORKLOAD],
        &stalls::WORKLOADS,
    ]
    .concat();
    #[cfg(target_os = "linux")]
    let (known, children) = (
        [&known[..], &[large::WORKLOAD]].concat(),
        [receiver::WORKLOAD, shared_map::flush::HOLDER_WORKLOAD, large::subject::WORKLOAD],
    );
    #[cfg(not(target_os = "linux"))]
    let children = [receiver::WORKLOAD, shared_map::flush::HOLDER_WORKLOAD];
    let children =
        [&children[..], &versus_redis::CHILD_WORKLOADS, &[kept_states::HOST_WORKLOAD, web::REPLICA_WORKLOAD]]
            .concat();
    if !known.contains(&&*options.workload) && !children.contains(&&*options.workload) {
        return Err(format!("unknown workload {:?}; expected one of {known:?}", options.workload).into());
    }
    let is_one_way = ["reliable", "best_effort", receiver::WORKLOAD].contains(&&*options.workload);
    if (options.is_json || options.is_function) && !is_one_way {
        return Err("--json and --function require the workload reliable or best_effort".into());
    }
    if options.nodes < 2 {
        return Err("--nodes must be at least 2".into());
    }
    let has_rounds = [versus_redis::WORKLOAD, web::WORKLOAD].contains(&&*options.workload)
        || kept_states::WORKLOADS.contains(&&*options.workload)
        || stalls::WORKLOADS.contains(&&*options.workload);
    if has_rounds && (options.rounds == 0 || options.count == 0) {
        return Err("--rounds and --count must be at least 1".into());
    }
    if options.workload == versus_redis::WORKLOAD && options.size > versus_redis::MAX_SIZE {
        return Err(format!("--size must be at most {} for this workload", versus_redis::MAX_SIZE).into());
    }
    options.churn = churn.unwrap_or((options.members / 1000) as u32);
    if options.members < 10 || options.churn > 60_000 || options.loss > 50 {
        return Err("--members must be at least 10, --churn at most 60000, and --loss at most 50".into());
    }
    if options.workload == "large" && !options.access.label.is_empty() {
        return Err("the large workload does not support --label".into());
    }
    options.restarts = restarts.unwrap_or(options.members / 10);
    if options.restarts > options.members - 2 {
        return Err("--restarts must be at most --members minus 2".into());
    }
    if options.workload == "large"
        && options.members.saturating_add(options.gone) > options.config.max_members
    {
        return Err(format!("--members plus --gone must be at most {}", options.config.max_members).into());
    }
    if options.is_real && (options.loss > 0 || options.gone > 0 || options.members > 2000) {
        return Err("--real does not support --loss or --gone, and allows at most 2000 --members".into());
    }
    Ok(options)
}

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");
    let options = match options() {
        Ok(options) => options,
        Err(error) => {
            eprintln!("{error}\n{USAGE}");
            return ExitCode::FAILURE;
        }
    };
    match run(&options).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(options: &Options) -> Result<bool, Error> {
    if options.workload == receiver::WORKLOAD {
        return receiver::run(options).await.map(|()| true);
    }
    if options.workload == shared_map::flush::HOLDER_WORKLOAD {
        return shared_map::flush::hold(options).await.map(|()| true);
    }
    if [web::WORKLOAD, web::REPLICA_WORKLOAD].contains(&&*options.workload) {
        return web::run(options).await.map(|()| true);
    }
    if stalls::WORKLOADS.contains(&&*options.workload) {
        return stalls::run(options).await;
    }
    if options.workload == overload::WORKLOAD {
        return overload::run(options).await;
    }
    if options.workload == sessions::WORKLOAD {
        return sessions::run(options).await;
    }
    if kept_states::WORKLOADS.contains(&&*options.workload) || options.workload == kept_states::HOST_WORKLOAD
    {
        return kept_states::run(options).await;
    }
    if options.workload == versus_redis::WORKLOAD
        || versus_redis::CHILD_WORKLOADS.contains(&&*options.workload)
    {
        return versus_redis::run(options).await.map(|()| true);
    }
    #[cfg(target_os = "linux")]
    match &*options.workload {
        large::subject::WORKLOAD => return large::subject::run(options).await.map(|()| true),
        large::WORKLOAD => {
            let Options { members, gone, churn, restarts, loss, is_real, .. } = options;
            let head = json!({ "workload": "large", "members": members, "gone": gone, "churn": churn, "restarts": restarts, "loss": loss, "real": is_real });
            return Ok(print(head, large::run(options).await?));
        }
        _ => {}
    }
    raise_open_files(options.nodes);
    if registry::WORKLOADS.contains(&&*options.workload) {
        let head = json!({ "workload": options.workload, "nodes": options.nodes });
        return Ok(print(head, registry::run(options).await?));
    }
    if shared_map::WORKLOADS.contains(&&*options.workload) {
        let head = json!({ "workload": options.workload, "nodes": options.nodes });
        return Ok(print(head, shared_map::run(options).await?));
    }
    if messages::WORKLOADS.contains(&&*options.workload) {
        let mut all_ok = true;
        for mode in Mode::of(&options.workload) {
            all_ok &= print(messages::head(options, *mode), messages::run(options, *mode).await?);
        }
        if options.workload != "best_effort" && options.placement.is_one_process() {
            println!("{}", bare::tcp(options).await?);
        }
        return Ok(all_ok);
    }
    membership::run(options).await
}

/// Prints a line with a workload's parameters, success flag and results. Returns the success flag.
fn print(head: Value, (ok, results): (bool, Value)) -> bool {
    let mut line = Map::new();
    for part in [head, json!({ "ok": ok }), results] {
        line.extend(part.as_object().cloned().unwrap_or_default());
    }
    println!("{}", Value::Object(line));
    ok
}

fn millis(time: Duration) -> f64 {
    round(time.as_secs_f64() * 1000.0)
}

fn round(figure: f64) -> f64 {
    (figure * 1000.0).round() / 1000.0
}

/// Returns this process's resident memory in KiB, or 0 if `/proc` is unavailable.
fn rss_kb() -> u64 {
    memory_kb("VmRSS:")
}

/// Returns a field of `/proc/self/status`, in KiB.
fn memory_kb(name: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse().unwrap_or(0)
}

/// Raises the limit on open files. Each node has two sockets, and both ends of each stream are in this
/// process.
fn raise_open_files(nodes: usize) {
    let wanted = 8 * nodes as u64 + 200;
    match rlimit::increase_nofile_limit(wanted) {
        Ok(limit) if limit < wanted => {
            eprintln!(
                "the limit on open files is {limit}, but {wanted} are needed: raise the hard limit \
                    (ulimit -Hn)"
            );
        }
        Ok(_) => {}
        Err(error) => eprintln!("cannot raise the limit on open files to {wanted}: {error}"),
    }
}
