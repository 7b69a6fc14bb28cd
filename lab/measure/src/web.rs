//! The same actix-web service on this library and on Redis, under load from `wrk`.
//!
//! Each replica is a process with one worker, and gets an equal part of the connections. The two systems alternate, so
//! that a change in the machine's speed affects both. Each round ends with the ceiling: the mixed load without a store.

use std::process::Stdio;
use std::time::Duration;

use futures_util::future::try_join_all;
use serde::de::DeserializeOwned;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use crate::versus_redis::{compare, start_child, start_redis_server};
use crate::{Error, Options, print, round};

mod no_store;
mod replica;

pub(crate) const WORKLOAD: &str = "web";
pub(crate) const REPLICA_WORKLOAD: &str = "web_replica";

/// The names of the results. `ceiling` compares the mixed load without a store to the same load on Redis.
const ROWS: [&str; 6] = ["read", "write", "login", "limit", "mixed", "ceiling"];

/// The percentages of reads, changes and logins in the mixed load.
const MIX: [u64; 3] = [94, 5, 1];

/// The number of connections to all replicas together.
const CONNECTIONS: usize = 60;

/// The number of sessions that the clients of each replica use.
const SESSIONS: usize = 100;

/// The time in which the replicas find each other and share the keys of the rate limiter.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// The requests of `wrk`. A definition of `cookies` precedes it. Each route has its own counter, because the changes
/// of the mixed load would otherwise reach only a few of the sessions.
const SCRIPT: &str = r#"
local counts = {}
local function count(route)
  counts[route] = (counts[route] or 0) + 1
  return counts[route]
end
request = function()
  local route = wrk.path
  if route == "/mixed" then
    local n = count(route)
    route = n % 20 == 0 and "/write" or n % 100 == 50 and "/login" or "/read"
  end
  local n = count(route)
  local path = route == "/limit" and "/limit/user-" .. n % 1000 or route
  local has_session = route == "/read" or route == "/write"
  return wrk.format("GET", path, has_session and { Cookie = cookies[n % #cookies + 1] } or {})
end
"#;

pub(crate) async fn run(options: &Options) -> Result<(), Error> {
    if options.workload == REPLICA_WORKLOAD {
        return replica::run().await;
    }

    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    let mut fallback_percent = 0.0_f64;
    for _ in 0..options.rounds {
        let replicas = start(options, Store::Cluster).await?;
        let on_cluster = measure(options, &replicas).await?;
        for replica in &replicas {
            fallback_percent = fallback_percent.max(replica.get_json("fallback-percent", None).await?);
        }
        stop(replicas).await?;

        let directory = TempDir::new()?;
        let (mut server, port) = start_redis_server(directory.path()).await?;
        let replicas = start(options, Store::Redis(port)).await?;
        let on_redis = measure(options, &replicas).await?;
        stop(replicas).await?;
        server.kill().await?;

        let replicas = start(options, Store::None).await?;
        let ceiling = measure_ceiling(options, &replicas).await?;
        stop(replicas).await?;

        ours.push(on_cluster.rows(ceiling));
        theirs.push(on_redis.rows(on_redis.mixed));
    }

    for (index, route) in ROWS.iter().enumerate() {
        let mut head = json!({ "workload": WORKLOAD, "replicas": options.nodes, "route": route });
        if *route == "limit" {
            // A check that is decided without its owner is cheaper, so many of them would flatter the result.
            head["max_fallback_percent"] = round(fallback_percent).into();
        }
        print(head, (true, compare(&ours, &theirs, index)));
    }
    Ok(())
}

#[derive(Clone, Copy)]
enum Store {
    Cluster,
    /// The server on this port.
    Redis(u16),
    None,
}

/// The requests per second of one store in one round.
struct Rates {
    read: f64,
    write: f64,
    login: f64,
    limit: f64,
    mixed: f64,
}

impl Rates {
    fn rows(&self, ceiling: f64) -> [f64; ROWS.len()] {
        [self.read, self.write, self.login, self.limit, self.mixed, ceiling]
    }
}

struct Replica {
    process: Child,
    http_addr: String,
    cookies: Vec<String>,
    /// The directory of the script for `wrk`.
    directory: TempDir,
}

async fn start(options: &Options, store: Store) -> Result<Vec<Replica>, Error> {
    let (mut replicas, mut seed) = (Vec::new(), String::new());
    for number in 0..options.nodes {
        let configure = |command: &mut Command| {
            command.env(replica::NAME, format!("web-{number}")).env(replica::SEED, &seed);
            match store {
                Store::Cluster => command,
                Store::Redis(port) => command.env(replica::REDIS_PORT, port.to_string()),
                Store::None => command.env(replica::NO_STORE, "1"),
            };
        };
        let (process, line) = start_child(REPLICA_WORKLOAD, configure).await?;
        let (http_addr, node_addr) = line.split_once(' ').ok_or("the replica has printed no addresses")?;
        node_addr.clone_into(&mut seed);
        replicas.push(Replica {
            process,
            http_addr: http_addr.to_owned(),
            cookies: Vec::new(),
            directory: TempDir::new()?,
        });
    }
    sleep(SETTLING_TIME).await;
    try_join_all(replicas.iter_mut().map(Replica::write_script)).await?;
    Ok(replicas)
}

async fn stop(replicas: Vec<Replica>) -> Result<(), Error> {
    for mut replica in replicas {
        replica.process.kill().await?;
    }
    Ok(())
}

async fn measure(options: &Options, replicas: &[Replica]) -> Result<Rates, Error> {
    // This opens the links between the replicas.
    rate(replicas, "limit", 1).await?;
    let read = rate(replicas, "read", options.seconds).await?;

    // No other load has changed a session yet, so all visits come from this load.
    let (mixed, changes) = measure_mixed(replicas, options.seconds).await?;
    check_visits(replicas, changes).await?;

    let write = rate(replicas, "write", options.seconds).await?;
    let login = rate(replicas, "login", options.seconds).await?;
    let limit = rate(replicas, "limit", options.seconds).await?;
    Ok(Rates { read, write, login, limit, mixed })
}

async fn measure_ceiling(options: &Options, replicas: &[Replica]) -> Result<f64, Error> {
    // The replicas with a store are warm too.
    rate(replicas, "read", 1).await?;
    let (ceiling, _) = measure_mixed(replicas, options.seconds).await?;
    Ok(ceiling)
}

/// Returns the requests per second of all replicas together.
async fn rate(replicas: &[Replica], route: &str, seconds: u64) -> Result<f64, Error> {
    let connections = (CONNECTIONS / replicas.len()).max(1);
    let counts =
        try_join_all(replicas.iter().map(|replica| replica.load(route, connections, seconds))).await?;
    Ok(counts.iter().sum::<f64>() / seconds as f64)
}

/// Returns the requests per second and the number of changes. Fails unless the handlers ran in the shares of [`MIX`].
async fn measure_mixed(replicas: &[Replica], seconds: u64) -> Result<(f64, u64), Error> {
    take_served(replicas).await?;
    let rate = rate(replicas, "mixed", seconds).await?;
    let served = take_served(replicas).await?;

    let total = (rate * seconds as f64) as u64;
    let expected = MIX.map(|percent| total * percent / 100);
    if served.iter().zip(expected).any(|(served, expected)| served.abs_diff(expected) > tolerance(replicas)) {
        return Err(format!("the reads, changes and logins were {served:?} instead of {expected:?}").into());
    }

    let [_, changes, _] = served;
    Ok((rate, changes))
}

/// Returns the reads, changes and logins of all replicas since the last call.
async fn take_served(replicas: &[Replica]) -> Result<[u64; 3], Error> {
    let mut sums = [0; 3];
    for replica in replicas {
        let counts: [u64; 3] = replica.get_json("served", None).await?;
        for (sum, count) in sums.iter_mut().zip(counts) {
            *sum += count;
        }
    }
    Ok(sums)
}

/// Fails unless the next replica sees the changes that each replica has made.
async fn check_visits(replicas: &[Replica], changes: u64) -> Result<(), Error> {
    let mut visits = 0;
    for (writer, reader) in replicas.iter().zip(replicas.iter().cycle().skip(1)) {
        for cookie in &writer.cookies {
            visits += reader.get_json::<u64>("visits", Some(cookie)).await?;
        }
    }

    if visits.abs_diff(changes) > tolerance(replicas) {
        return Err(format!("the sessions have {visits} visits after {changes} changes").into());
    }
    Ok(())
}

/// Returns by how much a count may be off. `wrk` abandons one request on each connection, and stops within a cycle.
fn tolerance(replicas: &[Replica]) -> u64 {
    (CONNECTIONS + 3 * replicas.len()) as u64
}

impl Replica {
    async fn write_script(&mut self) -> Result<(), Error> {
        for _ in 0..SESSIONS {
            self.cookies.push(self.log_in().await?);
        }

        let cookies: Vec<_> = self.cookies.iter().map(|cookie| format!("{cookie:?}")).collect();
        let script = format!("local cookies = {{ {} }}{SCRIPT}", cookies.join(", "));
        Ok(std::fs::write(self.directory.path().join("requests.lua"), script)?)
    }

    /// Returns the whole response, with its headers.
    async fn get(&self, route: &str, cookie: Option<&str>) -> Result<String, Error> {
        let (mut stream, mut response) = (TcpStream::connect(&self.http_addr).await?, String::new());
        let cookie = cookie.map_or_default(|cookie| format!("cookie: {cookie}\r\n"));
        let request =
            format!("GET /{route} HTTP/1.1\r\nhost: localhost\r\n{cookie}connection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_string(&mut response).await?;
        Ok(response)
    }

    async fn get_json<T: DeserializeOwned>(&self, route: &str, cookie: Option<&str>) -> Result<T, Error> {
        let response = self.get(route, cookie).await?;
        let value = response.lines().last().and_then(|body| serde_json::from_str(body).ok());
        Ok(value.ok_or_else(|| format!("a request for /{route} has failed: {response}"))?)
    }

    /// Returns the cookie of a new session.
    async fn log_in(&self) -> Result<String, Error> {
        let response = self.get("login", None).await?;
        let cookie = response.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
        Ok(cookie.ok_or_else(|| format!("a login has failed: {response}"))?.to_owned())
    }

    /// Returns the number of requests that the replica has answered. Fails if any of them was not successful.
    async fn load(&self, route: &str, connections: usize, seconds: u64) -> Result<f64, Error> {
        let mut wrk = Command::new("wrk");
        wrk.args(["-t1", &format!("-c{connections}"), &format!("-d{seconds}s"), "-s"]);
        wrk.arg(self.directory.path().join("requests.lua")).arg(format!("http://{}/{route}", self.http_addr));
        let output = wrk.stderr(Stdio::inherit()).kill_on_drop(true).output().await;
        let report = String::from_utf8(output.map_err(|error| format!("cannot run wrk: {error}"))?.stdout)?;
        let count = report.lines().find_map(|line| line.trim().split_once(" requests in ")?.0.parse().ok());
        let has_errors = report.contains("Non-2xx") || report.contains("Socket errors");
        Ok(count
            .filter(|_| !has_errors)
            .ok_or_else(|| format!("requests for /{route} have failed:\n{report}"))?)
    }
}
