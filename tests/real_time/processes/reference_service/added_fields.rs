//! The rollout and rollback of a release that adds a field to a JSON message, to its result and to a kept state.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use memberlist_tests::http::Connection;
use serde::Deserialize;

use super::replicas::{Deployment, Program, Replica};
use super::{CONNECTION_WHILE_STOPPING, StopTraffic, terminate_all};

const REQUEST_INTERVAL: Duration = Duration::from_millis(15);

/// Enough users that both releases host some of them.
const USERS: usize = 32;

/// One program contains both releases, so their types are in different modules.
const MOVED_TYPE: &str = "two JSON types share a KIND";

#[derive(Debug, Deserialize)]
struct Receipt {
    caller_release: u8,
    host_release: u8,
    items: Vec<u32>,
    /// Only the second release has this field.
    points: Option<u32>,
}

/// The stored state of a cart, as docs/services/keyed-actors.md#keeping-state predicts it.
#[derive(Default)]
struct Cart {
    items: Vec<u32>,
    points: u32,
}

impl Cart {
    fn add(&mut self, item: u32, receipt: &Receipt) {
        self.items.push(item);
        // An old caller sends no points. An old host ignores them, but keeps the points in the state.
        if (receipt.caller_release, receipt.host_release) == (2, 2) {
            self.points += 1;
        }
    }

    fn check(&self, receipt: &Receipt) {
        let points = match (receipt.caller_release, receipt.host_release) {
            (1, _) => None,
            (_, 1) => Some(0),
            _ => Some(self.points),
        };
        assert_eq!((&receipt.items, receipt.points), (&self.items, points), "{receipt:?}");
    }
}

/// A client that checks every response, and never retries.
#[derive(Default)]
struct Shopper {
    name: &'static str,
    carts: [Cart; USERS],
    /// Stays open until the server announces that it will close the connection.
    connection: Option<Connection>,
    /// The releases of the caller and of the host, for all requests so far.
    release_pairs: BTreeSet<(u8, u8)>,
}

impl Shopper {
    fn new(name: &'static str) -> Self {
        Self { name, ..Self::default() }
    }

    fn visit(&mut self, addr: &str, user: usize, item: Option<u32>) {
        let path = format!("/carts/{}-{user}", self.name);
        let body = item.map(|item| item.to_string()).unwrap_or_default();
        let connection = self.connection.get_or_insert_with(|| Connection::open(addr).unwrap());
        let response = connection.request("POST", &path, "", &body).unwrap();
        assert_eq!(response.status, 200, "{path}: {response:?}");
        if response.header("connection") == Some("close") {
            self.connection = None;
        }

        let receipt: Receipt = serde_json::from_str(&response.body).unwrap();
        if let Some(item) = item {
            self.carts[user].add(item, &receipt);
        }
        self.carts[user].check(&receipt);
        self.release_pairs.insert((receipt.caller_release, receipt.host_release));
    }

    fn visit_all(&mut self, addr: &str, item: Option<u32>) {
        for user in 0..USERS {
            self.visit(addr, user, item);
        }
        self.connection = None;
    }

    fn shop_until(mut self, addr: &str, is_done: &AtomicBool) {
        for item in (0..).take_while(|_| !is_done.load(Relaxed)) {
            self.visit(addr, item as usize % USERS, Some(item));
            thread::sleep(REQUEST_INTERVAL);
        }

        self.visit_all(addr, None);
        let requests: usize = self.carts.iter().map(|cart| cart.items.len()).sum();
        assert!(self.release_pairs.len() > 1, "the traffic did not span a deploy");
        eprintln!("{} added {requests} items through {:?}", self.name, self.release_pairs);
    }
}

/// Replaces the replicas one at a time. The balancer might never choose some of them, so a client visits each directly.
fn roll(deployment: &Deployment, replicas: &mut [Replica], mut shopper: Shopper) {
    for index in 0..replicas.len() {
        let new = deployment.start(&[replicas[index].identity() + replicas.len()]).remove(0);
        std::mem::replace(&mut replicas[index], new).terminate();
        for replica in replicas.iter() {
            shopper.visit_all(&replica.http_addr, Some(7));
        }
    }
    assert_eq!(shopper.release_pairs, [(1, 1), (1, 2), (2, 1), (2, 2)].into());
}

fn roll_out_and_back(mut deployment: Deployment, framework: &'static str) {
    let release = |release| Program::Releases { framework, release };
    deployment.program = release("1");
    let mut replicas = deployment.start(&[0, 1, 2]);
    let addr = deployment.balancer.addr().to_owned();
    let is_done = AtomicBool::new(false);
    let mut reader = Shopper::new("reader");
    let mut writer = Shopper::new("writer");

    let _last = thread::scope(|scope| {
        let _stop = StopTraffic(&is_done);
        for shopper in ["ann", "bob", "cy"].map(Shopper::new) {
            scope.spawn(|| shopper.shop_until(&addr, &is_done));
        }
        reader.visit_all(&replicas[0].http_addr, Some(1));

        deployment.program = release("2");
        roll(&deployment, &mut replicas, Shopper::new("rollout"));
        reader.visit_all(&replicas[0].http_addr, Some(2));
        writer.visit_all(&replicas[0].http_addr, Some(2));

        deployment.program = release("1");
        roll(&deployment, &mut replicas, Shopper::new("rollback"));
        reader.visit_all(&replicas[0].http_addr, None);
        writer.visit_all(&replicas[0].http_addr, Some(3));

        // Only the second release can show what the rollback has left of its field.
        deployment.program = release("2");
        let last = deployment.start(&[9]);
        terminate_all(replicas);
        last
    });

    for mut shopper in [reader, writer] {
        shopper.visit_all(&addr, None);
        assert_eq!(shopper.carts.map(|cart| cart.points), [1; USERS]);
    }
    let warnings = deployment.log_lines_with(MOVED_TYPE);
    let names_both_types = |line: &String| line.contains("first::Visit") && line.contains("second::Visit");
    assert!(warnings.iter().any(names_both_types), "{warnings:?}");
    for words in ["ERROR", "were lost", "has not stopped in time", "Visit/1"] {
        let mut lines = deployment.log_lines_with(words);
        lines.retain(|line| !line.ends_with(CONNECTION_WHILE_STOPPING) && !line.contains(MOVED_TYPE));
        assert_eq!(lines, [""; 0]);
    }
}

#[test]
fn axum_service_adds_fields_and_rolls_back_without_a_failed_request() {
    roll_out_and_back(Deployment::new(28), "axum");
}

#[test]
fn actix_web_service_adds_fields_and_rolls_back_without_a_failed_request() {
    roll_out_and_back(Deployment::new(29), "actix-web");
}
