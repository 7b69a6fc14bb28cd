//! Keyed actors and scheduled jobs on the Kubernetes lease store.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{Cluster, PeerMessage};
use actix_memberlist_services::{ActorKey, FencingToken, Keyed, LeaseStore, Services};
use futures_util::future::join_all;
use memberlist_tests::loopback::patient;
use memberlist_tests::process::Process;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::sleep;

use super::server::{Namespace, TIMEOUT, run_command_in, shell, wait_until};
use crate::accounts::{accounts, assert_summary};
use crate::scheduled_jobs::{assert_exactly_once_during_deploys, current_program};

#[test]
#[ignore = "needs tests/support/scripts/kubernetes, and takes a minute"]
fn accounts_lose_nothing_through_a_token_rotation_and_an_api_server_restart() {
    let namespace = Namespace::exclusive("chaos");
    namespace.allow(&["create", "get", "patch"]);
    let (sender, receiver) = mpsc::channel();
    // With this seed, the first fault kills a node whose writes arrive late.
    let mut run = Process::reading(
        accounts("--register kubernetes --chaos --seed 32 --seconds 600 --json").args(namespace.options()),
        move |line| {
            println!("{line}");
            sender.send(serde_json::from_str::<Value>(&line).unwrap()).is_ok()
        },
    );
    let wait_for = |event: &str| {
        let deadline = Instant::now() + TIMEOUT;
        let next = || receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        while next().unwrap_or_else(|error| panic!("no event {event}: {error}"))["event"] != event {}
    };
    // The late writes are stale only if another node takes over, which requires the API server.
    wait_for("restart");

    let old_token = std::fs::read_to_string(namespace.credentials.join("token")).unwrap();
    namespace.issue_token("second");
    namespace.kubectl("delete secret first");
    // The restart also empties the server's cache of valid tokens.
    namespace.restart_server();
    let refusal = shell(&format!("kubectl get --raw /version --token {old_token}"), "").unwrap_err();
    assert!(refusal.contains("You must be logged in"), "{refusal}");

    let number = || -> u64 {
        let path = "{.items[0].metadata.annotations.actix-memberlist/number}";
        namespace.kubectl(&format!("get leases -o 'jsonpath={path}'")).parse().unwrap()
    };
    let after_restart = number();
    wait_until("a host writes with the new token", || number() > after_restart);
    // The cluster has settled when all accounts have accepted deposits for three seconds.
    while receiver.try_recv().is_ok() {}
    wait_for("settled");

    run.signal(Signal::SIGINT);
    let lines: Vec<_> = std::iter::from_fn(|| receiver.recv_timeout(TIMEOUT).ok()).collect();
    assert_summary(&lines);
    assert!(run.wait().unwrap().success());
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/kubernetes, and takes 20 s"]
async fn scheduled_job_completes_each_occurrence_once_during_rolling_deploys() {
    let namespace = namespace_for_the_job("jobs").await;
    assert_exactly_once_during_deploys(12, vec![current_program()], namespace.options());
}

/// Creates a namespace with the empty Leases that the program `scheduled_job` needs.
pub(crate) async fn namespace_for_the_job(name: &'static str) -> Namespace {
    let namespace = Namespace::new(name);
    for name in ["job/tick", "schedule/tick"] {
        run_command_in(&namespace.lease_store().read(name).await.unwrap_err());
    }
    namespace
}

static RUNNING_ACTORS: AtomicUsize = AtomicUsize::new(0);

struct Account(FencingToken);

impl Actor for Account {
    type Context = Context<Self>;
}

impl Account {
    fn new(term: FencingToken) -> Self {
        RUNNING_ACTORS.fetch_add(1, SeqCst);
        Self(term)
    }
}

// An actor that loses its lease is dropped without a call to `stopped`.
impl Drop for Account {
    fn drop(&mut self) {
        RUNNING_ACTORS.fetch_sub(1, SeqCst);
    }
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
#[peer_message(kind = "test.token/1")]
struct GetToken;

impl Handler<GetToken> for Account {
    type Result = u64;

    fn handle(&mut self, _: GetToken, _: &mut Context<Self>) -> u64 {
        self.0.into()
    }
}

struct Host {
    node: Cluster,
    _services: Services,
    keyed: Keyed,
}

struct Hosts(Vec<Host>);

impl Hosts {
    async fn start(namespace: &Namespace) -> Self {
        let mut hosts: Vec<Host> = Vec::new();
        for name in ["a", "b", "c"] {
            let builder = Cluster::builder(name).config(patient()).bind_addr("127.0.0.1:0");
            let node = builder.start().await.unwrap();
            if let Some(seed) = hosts.first() {
                node.join(&[&seed.node.view().local().addr.to_string()]).await.unwrap();
            }

            let services = Services::start(&node).await.unwrap();
            let keyed = services
                .fenced(namespace.lease_store())
                .keyed("account", async |_: ActorKey, term: FencingToken| Ok(Account::new(term)))
                .handles::<GetToken>()
                .start()
                .unwrap();
            hosts.push(Host { node, _services: services, keyed });
        }
        Self(hosts)
    }

    async fn token(&self, key: usize) -> Result<u64, String> {
        let keyed = &self.0[0].keyed;
        let token = keyed.at(&key.to_string()).ask(&GetToken, Duration::from_secs(2)).await;
        token.map_err(|error| error.to_string())
    }

    /// Waits until twelve keys have actors, and returns their fencing tokens.
    async fn tokens(&self) -> Vec<u64> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match join_all((0..12).map(|key| self.token(key))).await.into_iter().collect() {
                Ok(tokens) => return tokens,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn stop(self) {
        join_all(self.0.iter().map(|host| host.node.shutdown())).await;
    }
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/kubernetes, and takes 20 s"]
async fn no_fencing_token_repeats_after_the_lease_is_deleted_and_all_hosts_restart() {
    let namespace = Namespace::new("deleted");
    // Hosts must not create the Lease, even with the permission.
    namespace.allow(&["create", "get", "patch"]);
    assert!(namespace.lease_store().create("keyed/account").await.unwrap());
    let hosts = Hosts::start(&namespace).await;
    let before = hosts.tokens().await;

    namespace.kubectl("delete lease shop.keyed.account");
    let deadline = Instant::now() + TIMEOUT;
    while RUNNING_ACTORS.load(SeqCst) > 0 {
        assert!(Instant::now() < deadline, "actors still run without a Lease");
        sleep(Duration::from_millis(100)).await;
    }
    hosts.stop().await;

    let hosts = Hosts::start(&namespace).await;
    let deadline = Instant::now() + TIMEOUT;
    let error = loop {
        let error = hosts.token(0).await.unwrap_err();
        if error.contains("the Lease deleted/shop.keyed.account does not exist") {
            break error;
        }
        assert!(Instant::now() < deadline, "{error}");
        sleep(Duration::from_millis(100)).await;
    };
    assert_eq!((RUNNING_ACTORS.load(SeqCst), &*namespace.kubectl("get leases -o name")), (0, ""));

    run_command_in(&error);
    let after = hosts.tokens().await;
    assert!(after.iter().min() > before.iter().max(), "{before:?}, then {after:?}");
    hosts.stop().await;
}
