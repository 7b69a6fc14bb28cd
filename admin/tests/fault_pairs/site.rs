//! Seven hosts on a simulated network. Each runs a node and its admin routes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use actix::Arbiter;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TaskSet;
use actix_memberlist::testing::memory::MemoryNetwork;
use actix_memberlist::{Cluster, ClusterBuilder, Key};
use actix_memberlist_admin::{Access, Admin, LogLines};
use actix_web::App;
use actix_web::http::header::AUTHORIZATION;
use actix_web::test::{TestRequest, call_service, init_service, read_body};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use memberlist_tests::campaign::spawn;
use memberlist_tests::secs;
use memberlist_tests::wall_clock::WallClock;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tracing::instrument::WithSubscriber;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::prelude::*;

use super::application::{Installed, Part};
use super::logs::Logs;

/// The hosts of the cluster. Host 3 is at 10.0.0.3, and its node is called `n3`.
pub(super) const HOSTS: RangeInclusive<usize> = 1..=7;

/// A further host, which is normally switched off.
pub(super) const SPARE: usize = 8;

const TOKEN: &str = "0123456789abcdef0123";

pub(super) fn addr(host: usize) -> SocketAddr {
    memberlist_tests::addr(host - 1)
}

/// Returns key number `n` in hexadecimal. The cluster starts with key 1.
pub(super) fn key(n: u8) -> String {
    format!("{n:02x}").repeat(32)
}

/// A finding of `GET /v1/doctor`.
#[derive(Debug, Deserialize)]
pub(super) struct Finding {
    pub about: String,
    pub culprits: Vec<String>,
    pub summary: String,
    pub advice: String,
    text: String,
}

impl Finding {
    /// Returns the kind and the culprits, such as `reach n1 n3`.
    pub(super) fn identity(&self) -> String {
        let mut words = self.culprits.clone();
        words.sort();
        // Probation is one phase of flapping.
        words.insert(0, self.about.replace("probation", "flapping"));
        words.join(" ")
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} ({})", self.identity(), self.summary, self.text)
    }
}

/// The state that a host keeps across restarts.
struct Host {
    name: String,
    key: Key,
    keyring: MemoryStore,
    rejoin_file: MemoryStore,
    clock: WallClock,
    parts: Vec<Installed>,
    process: Option<Rc<Process>>,
    is_paused: bool,
    starts: u64,
}

struct Process {
    node: Cluster,
    tasks: TaskSet,
    serve: Serve,
}

/// Sends a request to a node's admin routes, and returns the body of the response.
type Serve = Box<dyn Fn(TestRequest) -> LocalBoxFuture<'static, String>>;

/// Starts the admin routes. The lines that they log while they serve a request go to `log`.
async fn start_routes(admin: &Admin, log: tracing::Dispatch) -> Serve {
    let access = Access::Token(TOKEN.parse().unwrap());
    let app = App::new().service(admin.scope("", access));
    let routes = Rc::new(init_service(app).await);

    Box::new(move |request: TestRequest| {
        let routes = routes.clone();
        let request = request.insert_header((AUTHORIZATION, format!("Bearer {TOKEN}"))).to_request();
        let body = async move {
            let response = call_service(&*routes, request).await;
            read_body(response).await
        };
        body.with_subscriber(log.clone()).map(|body| String::from_utf8(body.to_vec()).unwrap()).boxed_local()
    })
}

/// The hosts and their network. Clones control the same hosts.
#[derive(Clone)]
pub(super) struct Site {
    pub network: MemoryNetwork,
    hosts: Rc<RefCell<BTreeMap<usize, Host>>>,
    logs: Logs,
    _capture: Rc<DefaultGuard>,
    seed: u64,
    started: Instant,
}

impl Site {
    pub(super) async fn start(seed: u64) -> Self {
        Self::start_with(seed, &[]).await
    }

    /// Starts the hosts, of which some also run parts of an application.
    pub(super) async fn start_with(seed: u64, parts: &[(usize, Part)]) -> Self {
        let network = MemoryNetwork::new(seed);
        let host = |number| Host {
            name: format!("n{number}"),
            key: key(1).parse().unwrap(),
            keyring: MemoryStore::new(),
            rejoin_file: MemoryStore::new(),
            clock: WallClock::new(&network),
            parts: parts
                .iter()
                .filter(|(host, _)| *host == number)
                .map(|(_, part)| Installed::new(*part))
                .collect(),
            process: None,
            is_paused: false,
            starts: 0,
        };
        let hosts = HOSTS.chain([SPARE]).map(|number| (number, host(number))).collect();
        let hosts = Rc::new(RefCell::new(hosts));

        let logs = Logs::default();
        let _capture = Rc::new(logs.capture());
        let site = Self { network, hosts, logs, _capture, seed, started: Instant::now() };

        for host in HOSTS {
            site.boot(host).await;
        }
        site
    }

    pub(super) async fn stop(&self) {
        for host in HOSTS.chain([SPARE]) {
            self.kill(host).await;
        }
    }

    pub(super) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    fn with<T>(&self, host: usize, change: impl FnOnce(&mut Host) -> T) -> T {
        change(self.hosts.borrow_mut().get_mut(&host).unwrap())
    }

    /// Starts the host's process, unless it is running.
    pub(super) async fn boot(&self, number: usize) {
        let builder = self.with(number, |host| self.next_builder(number, host));
        if self.with(number, |host| host.process.is_some()) {
            return;
        }

        let node = builder.start().await.unwrap();
        let tasks = TaskSet::start();
        let lines = LogLines::default();
        let admin_node = node.clone();
        let admin = tasks.run(async move { Admin::new(&admin_node) }).await.unwrap();
        let admin = admin.unwrap().with_logs(&lines);

        for part in self.with(number, |host| host.parts.clone()) {
            let node = node.clone();
            let start_part = async move {
                spawn(part.run(node));
            };
            tasks.run(start_part).await.unwrap();
        }

        let log = tracing::Dispatch::new(tracing_subscriber::registry().with(lines.layer()));
        // The log lines of two nodes with the same name cannot be told apart.
        let node_logs = if number == SPARE { Vec::new() } else { vec![log.clone()] };
        self.logs.add(node.view().local().name(), node_logs);

        let serve = start_routes(&admin, log).await;
        let process = Rc::new(Process { node, tasks, serve });
        self.with(number, |host| host.process = Some(process));
    }

    /// Returns the builder for the host's next process.
    fn next_builder(&self, number: usize, host: &mut Host) -> ClusterBuilder {
        // A process with the random seed of its predecessor would repeat that process's nonces.
        host.starts += 1;
        let rng_seed = self.seed * 10_000 + host.starts * 100 + number as u64;

        let builder = Cluster::builder(&host.name)
            .bind_addr(addr(number))
            .network(host.clock.clone())
            .key(host.key.clone())
            .memory_keyring(&host.keyring)
            .memory_store(&host.rejoin_file)
            .seeds(HOSTS.map(|seed| addr(seed).to_string()).collect::<Vec<_>>())
            .arbiter(Arbiter::current())
            .rng_seed(rng_seed);
        host.parts.iter().fold(builder, |builder, part| part.configure(builder))
    }

    /// Ends the host's process without notifying its peers.
    pub(super) async fn kill(&self, host: usize) {
        self.set_paused(host, false);
        if let Some(process) = self.with(host, |host| host.process.take()) {
            process.tasks.kill();
            process.node.shutdown().await;
        }
    }

    /// Restarts the host's process gracefully, if it is running.
    pub(super) async fn restart(&self, host: usize) {
        if let Some(process) = self.running(host) {
            let _ = process.node.leave(secs(5)).await;
            self.kill(host).await;
            sleep(secs(2)).await;
            self.boot(host).await;
        }
    }

    pub(super) fn set_paused(&self, number: usize, is_paused: bool) {
        self.with(number, |host| {
            host.is_paused = is_paused;
            if let Some(process) = &host.process {
                process.tasks.set_paused(is_paused);
            }
        });
        if is_paused { self.network.stop(addr(number)) } else { self.network.continue_process(addr(number)) }
    }

    pub(super) fn set_faulty(&self, host: usize, part: Part, is_faulty: bool) {
        self.with(host, |host| {
            let installed = host.parts.iter().find(|installed| installed.part == part).unwrap();
            installed.is_faulty.set(is_faulty);
        });
    }

    /// Sets the name that the host's next process uses.
    pub(super) fn set_name(&self, host: usize, name: String) {
        self.with(host, |host| host.name = name);
    }

    /// Replaces all keys of the host's next process.
    pub(super) fn set_key(&self, host: usize, key: Key) {
        self.with(host, |host| {
            host.key = key;
            host.keyring = MemoryStore::new();
        });
    }

    /// Returns the key with which most nodes encrypt.
    pub(super) fn common_key(&self) -> Key {
        let primary = |host| Some(self.running(host)?.node.keyring()?.list().remove(0));
        let keys: Vec<_> = HOSTS.filter_map(primary).collect();
        let count_users = |key: &Key| keys.iter().filter(|other| *other == key).count();
        keys.iter().max_by_key(|key| count_users(key)).unwrap().clone()
    }

    pub(super) fn clock(&self, host: usize) -> WallClock {
        self.with(host, |host| host.clock.clone())
    }

    pub(super) fn is_running(&self, host: usize) -> bool {
        self.running(host).is_some()
    }

    fn running(&self, host: usize) -> Option<Rc<Process>> {
        self.with(host, |host| if host.is_paused { None } else { host.process.clone() })
    }

    /// Returns the body of the response, or `None` if the process is stopped or paused.
    pub(super) async fn get(&self, host: usize, path: &str) -> Option<String> {
        let process = self.running(host)?;
        let request = TestRequest::get().uri(path);
        Some((process.serve)(request).await)
    }

    /// Returns the body of the response, or null if the process is stopped or paused.
    pub(super) async fn post(&self, host: usize, path: &str, body: Value) -> Value {
        let Some(process) = self.running(host) else { return Value::Null };
        let request = TestRequest::post().uri(path).set_json(body);
        let response = (process.serve)(request).await;
        serde_json::from_str(&response).unwrap()
    }

    pub(super) async fn findings(&self, host: usize) -> Vec<Finding> {
        let response = self.get(host, "/v1/doctor").await.unwrap();
        let mut diagnosis: Value = serde_json::from_str(&response).unwrap();
        serde_json::from_value(diagnosis["findings"].take()).unwrap()
    }
}
