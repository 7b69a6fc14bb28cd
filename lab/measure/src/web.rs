//! The same actix-web service on this library and on Redis, under load from `wrk`.
//!
//! Each replica is a process with one worker, and gets an equal part of the connections. The two systems alternate, so
//! that a change in the machine's speed affects both.

use std::process::Stdio;
use std::time::Duration;

use futures_util::future::try_join_all;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use crate::versus_redis::{compare, start_child, start_redis_server};
use crate::{Error, Options, print, round};

mod replica;

pub(crate) const WORKLOAD: &str = "web";
pub(crate) const REPLICA_WORKLOAD: &str = "web_replica";

const ROUTES: [&str; 4] = ["read", "write", "login", "limit"];

/// The number of connections to all replicas together.
const CONNECTIONS: usize = 60;

/// The number of sessions that the clients of each replica use.
const SESSIONS: usize = 100;

/// The time in which the replicas find each other and share the keys of the rate limiter.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// The requests of `wrk`. A definition of `cookies` precedes it.
const SCRIPT: &str = r#"
local n = 0
request = function()
  n = n + 1
  local path = wrk.path == "/limit" and "/limit/user-" .. n % 1000 or wrk.path
  local has_session = wrk.path == "/read" or wrk.path == "/write"
  return wrk.format("GET", path, has_session and { Cookie = cookies[n % #cookies + 1] } or {})
end
"#;

pub(crate) async fn run(options: &Options) -> Result<(), Error> {
    if options.workload == REPLICA_WORKLOAD {
        return replica::run().await;
    }
    let (mut ours, mut theirs, mut fallback_percent) = (Vec::new(), Vec::new(), 0.0_f64);
    for _ in 0..options.rounds {
        let replicas = start(options, None).await?;
        ours.push(measure(options, &replicas).await?);
        for replica in &replicas {
            fallback_percent = fallback_percent.max(replica.fallback_percent().await?);
        }
        stop(replicas).await?;

        let directory = TempDir::new()?;
        let (mut server, port) = start_redis_server(directory.path()).await?;
        let replicas = start(options, Some(port)).await?;
        theirs.push(measure(options, &replicas).await?);
        stop(replicas).await?;
        server.kill().await?;
    }
    for (index, route) in ROUTES.iter().enumerate() {
        let mut head = json!({ "workload": WORKLOAD, "replicas": options.nodes, "route": route });
        if *route == "limit" {
            // A check that is decided without its owner is cheaper, so many of them would flatter the result.
            head["max_fallback_percent"] = round(fallback_percent).into();
        }
        print(head, (true, compare(&ours, &theirs, index)));
    }
    Ok(())
}

struct Replica {
    process: Child,
    http_addr: String,
    /// The directory of the script for `wrk`.
    directory: TempDir,
}

async fn start(options: &Options, redis_port: Option<u16>) -> Result<Vec<Replica>, Error> {
    let (mut replicas, mut seed) = (Vec::new(), String::new());
    for number in 0..options.nodes {
        let configure = |command: &mut Command| {
            command.env(replica::NAME, format!("web-{number}")).env(replica::SEED, &seed);
            command.envs(redis_port.map(|port| (replica::REDIS_PORT, port.to_string())));
        };
        let (process, line) = start_child(REPLICA_WORKLOAD, configure).await?;
        let (http_addr, node_addr) = line.split_once(' ').ok_or("the replica has printed no addresses")?;
        node_addr.clone_into(&mut seed);
        replicas.push(Replica { process, http_addr: http_addr.to_owned(), directory: TempDir::new()? });
    }
    sleep(SETTLING_TIME).await;
    try_join_all(replicas.iter().map(Replica::write_script)).await?;
    Ok(replicas)
}

async fn stop(replicas: Vec<Replica>) -> Result<(), Error> {
    for mut replica in replicas {
        replica.process.kill().await?;
    }
    Ok(())
}

/// Returns the requests per second for each route.
async fn measure(options: &Options, replicas: &[Replica]) -> Result<[f64; ROUTES.len()], Error> {
    let connections = (CONNECTIONS / options.nodes).max(1);
    let rate = async |route, seconds| {
        let counts =
            try_join_all(replicas.iter().map(|replica| replica.load(route, connections, seconds))).await?;
        Ok::<_, Error>(counts.iter().sum::<f64>() / seconds as f64)
    };
    // This opens the links between the replicas.
    rate("limit", 1).await?;
    let mut rates = [0.0; ROUTES.len()];
    for (route, result) in ROUTES.iter().zip(&mut rates) {
        *result = rate(route, options.seconds).await?;
    }
    Ok(rates)
}

impl Replica {
    async fn write_script(&self) -> Result<(), Error> {
        let mut cookies = Vec::new();
        for _ in 0..SESSIONS {
            cookies.push(format!("{:?}", self.log_in().await?));
        }
        let script = format!("local cookies = {{ {} }}{SCRIPT}", cookies.join(", "));
        Ok(std::fs::write(self.directory.path().join("requests.lua"), script)?)
    }

    /// Returns the whole response, with its headers.
    async fn get(&self, route: &str) -> Result<String, Error> {
        let (mut stream, mut response) = (TcpStream::connect(&self.http_addr).await?, String::new());
        let request = format!("GET /{route} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_string(&mut response).await?;
        Ok(response)
    }

    /// Returns the percentage of the rate limiter's checks that were decided without the key's owner.
    async fn fallback_percent(&self) -> Result<f64, Error> {
        let response = self.get("fallback-percent").await?;
        let percent = response.lines().last().and_then(|body| body.parse().ok());
        Ok(percent.ok_or_else(|| format!("the replica has not reported its fallbacks: {response}"))?)
    }

    /// Returns the cookie of a new session.
    async fn log_in(&self) -> Result<String, Error> {
        let response = self.get("login").await?;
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
