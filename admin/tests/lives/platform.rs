//! The network, the DNS and the lease store on which pods run.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use actix::Arbiter;
use actix_memberlist::discover::{Resolver, Resolving};
use actix_memberlist::internal::builder_from_variables;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::memory::MemoryNetwork;
use actix_memberlist::{ClusterBuilder, Tls};
use actix_memberlist_admin::LogLines;
use actix_memberlist_services::MemoryLeaseStore;
use futures_util::future::{join_all, ready};
use memberlist_tests::log::Log;
use memberlist_tests::mtu::BlackHoles;
use memberlist_tests::records::Records;
use memberlist_tests::wall_clock::WallClock;
use memberlist_tests::{addr, ms, paused, secs};
use tokio::time::sleep;
use tracing_subscriber::prelude::*;

use super::application::Application;
use super::pod::Pod;
use crate::fault_pairs::logs::Logs;

/// Environment variables, without their prefix.
pub(super) type Variables<'a> = &'a [(&'a str, &'a str)];

/// The parts of a host that can be faulty. They outlive its pods.
#[derive(Clone)]
pub(super) struct Machine {
    pub clock: WallClock,
    /// The disk for logins, if the application saves them.
    pub disk: Option<MemoryStore>,
    pub tls: Option<Tls>,
    pub is_dns_down: Arc<AtomicBool>,
}

struct Dns {
    records: Arc<Mutex<Records>>,
    is_down: Arc<AtomicBool>,
}

impl Resolver for Dns {
    fn resolve(&self, name: &str, _: u16) -> Resolving {
        if self.is_down.load(Relaxed) {
            return Box::pin(ready(Err(ErrorKind::TimedOut.into())));
        }
        let addrs: Vec<_> = self.records.lock().unwrap().look_up().into_iter().map(addr).collect();
        let exists = name == "peers" && !addrs.is_empty();
        Box::pin(ready(if exists { Ok(addrs) } else { Err(ErrorKind::NotFound.into()) }))
    }
}

pub(super) struct Platform {
    pub network: MemoryNetwork,
    pub black_holes: BlackHoles,
    machines: RefCell<BTreeMap<usize, Machine>>,
    dns: Arc<Mutex<Records>>,
    leases: MemoryLeaseStore,
    progress_files: RefCell<BTreeMap<usize, MemoryStore>>,
    /// The rejoin files of the hosts that have one.
    pub rejoin_files: RefCell<BTreeMap<usize, MemoryStore>>,
    logs: Logs,
    pods: RefCell<Vec<Pod>>,
}

impl Platform {
    /// Runs a test on a platform whose DNS caches each response for `ttl` seconds.
    pub(super) fn run(ttl: u64, test: impl AsyncFnOnce(&Self)) {
        paused(async {
            let platform = Self {
                network: MemoryNetwork::new(ttl),
                black_holes: BlackHoles::default(),
                machines: RefCell::default(),
                dns: Arc::new(Mutex::new(Records::new(secs(1), secs(ttl)))),
                leases: MemoryLeaseStore::default(),
                progress_files: RefCell::default(),
                rejoin_files: RefCell::default(),
                logs: Logs::default(),
                pods: RefCell::default(),
            };
            let _capture = platform.logs.capture();
            test(&platform).await;
        });
    }

    /// Returns all pods that were ever started.
    pub(super) fn pods(&self) -> Vec<Pod> {
        self.pods.borrow().clone()
    }

    pub(super) fn machine(&self, host: usize) -> RefMut<'_, Machine> {
        let healthy = || Machine {
            clock: WallClock::new(&self.network),
            disk: None,
            tls: None,
            is_dns_down: Arc::default(),
        };
        RefMut::map(self.machines.borrow_mut(), |machines| machines.entry(host).or_insert_with(healthy))
    }

    pub(super) fn builder(&self, host: usize, variables: Variables<'_>) -> ClusterBuilder {
        let name = format!("web-{host}");
        let key = "11".repeat(32);
        let defaults = [("NAME", &*name), ("JOIN", "peers"), ("KEY", &key)];
        let merged: BTreeMap<_, _> = defaults.iter().chain(variables).copied().collect();
        let environment =
            merged.into_iter().map(|(name, value)| (format!("MEMBERLIST_{name}").into(), value.into()));

        let Machine { clock, tls, is_dns_down, .. } = self.machine(host).clone();
        let builder = builder_from_variables(environment)
            .unwrap()
            .bind_addr(addr(host))
            .network(self.black_holes.on(clock))
            .resolver(Dns { records: self.dns.clone(), is_down: is_dns_down })
            .arbiter(Arbiter::current())
            .without_watchdog()
            .rng_seed(self.pods().len() as u64);
        tls.into_iter().fold(builder, ClusterBuilder::tls)
    }

    /// Starts a pod whose readiness nobody probes.
    pub(super) async fn start_unprobed(&self, host: usize, variables: Variables<'_>) -> Pod {
        self.network.plug_in(addr(host));
        self.list(host);

        let name = format!("web-{host}");
        let log = Log::default();
        let lines = LogLines::default();
        let admin_log = tracing_subscriber::registry().with(lines.layer());
        self.logs.add(&name, vec![admin_log.into(), log.clone().into()]);

        let mut builder = self.builder(host, variables);
        if let Some(file) = self.rejoin_files.borrow().get(&host) {
            builder = builder.memory_store(file);
        }

        let node = builder.start().await.unwrap();
        let pod = Pod::start(host, node.clone(), log, &lines).await;
        let leases = self.leases.clone();
        let progress = self.progress_files.borrow_mut().entry(host).or_default().clone();
        let disk = self.machine(host).disk.clone();
        pod.run(async move { Application::start(&node, leases, progress, disk).await });
        self.pods.borrow_mut().push(pod.clone());
        pod
    }

    pub(super) async fn start(&self, host: usize, variables: Variables<'_>) -> Pod {
        let pod = self.start_unprobed(host, variables).await;
        pod.start_probe();
        pod
    }

    /// Starts pods together, and waits until they are ready.
    pub(super) async fn start_all(
        &self,
        hosts: impl IntoIterator<Item = usize>,
        variables: Variables<'_>,
    ) -> Vec<Pod> {
        let mut pods = Vec::new();
        for host in hosts {
            pods.push(self.start(host, variables).await);
            sleep(ms(100)).await;
        }
        join_all(pods.iter().map(|pod| pod.ready_within(60))).await;
        pods
    }

    /// Stops pods together and gracefully. Their addresses are silent afterwards.
    pub(super) async fn delete(&self, pods: &[Pod]) {
        let delete = async |pod: &Pod| {
            pod.terminate().await;
            self.network.unplug(addr(pod.host));
            self.unlist(pod.host);
        };
        join_all(pods.iter().map(delete)).await;
    }

    /// Ends a pod with its machine. DNS keeps listing it.
    pub(super) async fn lose(&self, pod: &Pod) {
        self.network.unplug(addr(pod.host));
        pod.kill().await;
    }

    /// Adds the host to the DNS name of the seeds.
    pub(super) fn list(&self, host: usize) {
        self.dns.lock().unwrap().publish(host);
    }

    pub(super) fn unlist(&self, host: usize) {
        self.dns.lock().unwrap().withdraw(host);
    }
}
