//! Host names as seeds, with a mock resolver.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};

use actix_memberlist::discover::{FromDns, JoinError, Resolver, Resolving};
use actix_memberlist::{Config, Until};
use memberlist_tests::loopback::started;
use memberlist_tests::{World, addr, ms, paused, secs, silent};
use tokio::time::{Instant, sleep, timeout};

/// A mock resolver with configurable names. Counts total and in-flight calls.
#[derive(Clone, Default)]
pub struct Names {
    hosts: Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>,
    /// Whether the name server fails.
    pub fails: Arc<AtomicBool>,
    running: Arc<AtomicUsize>,
    calls: Arc<AtomicUsize>,
}

struct Running(Arc<AtomicUsize>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Names {
    pub fn set(&self, name: &str, addrs: impl IntoIterator<Item = SocketAddr>) {
        self.hosts.lock().expect("no panic").insert(name.to_owned(), addrs.into_iter().collect());
    }

    pub fn forget(&self, name: &str) {
        self.hosts.lock().expect("no panic").remove(name);
    }
}

impl Resolver for Names {
    fn resolve(&self, name: &str, _: u16) -> Resolving {
        self.calls.fetch_add(1, SeqCst);
        match name {
            _ if self.fails.load(SeqCst) => Box::pin(ready(Err(io::Error::other("the server failed")))),
            "panics" => panic!("a resolver of the test's own"),
            "hangs" => {
                self.running.fetch_add(1, SeqCst);
                let running = Running(self.running.clone());
                Box::pin(async move {
                    let _running = running;
                    pending().await
                })
            }
            _ => {
                let found = self.hosts.lock().expect("no panic").get(name).cloned();
                Box::pin(ready(found.ok_or_else(|| io::ErrorKind::NotFound.into())))
            }
        }
    }
}

#[test]
fn a_name_with_dead_addresses_is_joined_as_soon_as_one_answers() {
    paused(async {
        let (mut world, names) = (World::new(1, silent()), Names::default());
        world.start(1).await;
        let node = started(world.builder(1).resolver(names.clone())).await;
        for i in 500..520 {
            world.network.cut(addr(1), addr(i));
        }
        // Twenty addresses never answer, twenty refuse connections, and one is live.
        names.set("some", (500..540).map(addr).chain([addr(0)]));
        let start = Instant::now();
        let joined = node.join(&["some"]).await.expect("one address answers");
        assert_eq!(joined.reached, [world.nodes[0].view().local().id.clone()]);
        assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
    });
}

#[test]
fn name_with_very_many_addresses_is_tried_in_part_and_the_rest_counted() {
    paused(async {
        let (world, names) = (World::new(2, silent()), Names::default());
        let node = started(world.builder(0).resolver(names.clone())).await;
        names.set("all", (1..=300).map(addr));
        assert!(node.join(&["all"]).await.is_err());
        assert_eq!((world.network.stats().dials, node.metrics().dropped["too_many_addresses"]), (64, 236));
        // Each join tries a different subset, so repeated joins eventually try all addresses.
        let one = started(world.builder(300)).await;
        let mut joins = 0;
        while node.join(&["all"]).await.is_err() {
            joins += 1;
            assert!(joins < 60, "the last address is never tried");
        }
        one.shutdown().await;
    });
}

#[test]
fn cancelled_join_cancels_name_resolution() {
    paused(async {
        let (world, names) = (World::new(3, silent()), Names::default());
        let node = started(world.builder(0).resolver(names.clone())).await;
        let seeds = vec!["hangs"; 300];
        assert!(timeout(secs(2), node.join(&seeds)).await.is_err());
        sleep(ms(1)).await;
        assert_eq!(names.running.load(SeqCst), 0);
        let calls = names.calls.load(SeqCst);
        assert!(calls > 64, "{calls}");
        sleep(secs(30)).await;
        assert_eq!(names.calls.load(SeqCst), calls);
        // A join that is not cancelled ends at its timeout.
        let start = Instant::now();
        let error = node.join(&seeds).await.expect_err("resolution times out").to_string();
        assert!(start.elapsed() <= Config::lan().join_timeout + ms(10), "{:?}", start.elapsed());
        assert!(error.contains("hangs: cannot resolve hangs: timed out after 7.5s"), "{error}");
        assert_eq!(names.running.load(SeqCst), 0);
    });
}

#[test]
fn resolver_panic_fails_only_its_seed() {
    paused(async {
        let (mut world, names) = (World::new(4, silent()), Names::default());
        world.start(1).await;
        let node = started(world.builder(1).resolver(names).seeds(["panics", "10.0.0.1"])).await;
        assert!(node.ready(Until::Members(2), secs(5)).await.unwrap().is_met());
        let joined = node.join(&["panics", "10.0.0.1"]).await.expect("one seed answers");
        let [(seed, JoinError::Resolve(why))] = &joined.failed[..] else { panic!("{:?}", joined.failed) };
        assert!(seed == "panics" && why.contains("a resolver of the test's own"), "{why}");
        let nobody = node.join(&["unknown"]).await.expect_err("the name is unknown");
        assert!(nobody.to_string().contains("unknown"), "{nobody}");
    });
}

#[test]
fn seed_source_follows_dns_changes() {
    paused(async {
        let (mut world, names) = (World::new(9, Config::lan()), Names::default());
        world.start(2).await;
        names.set("db", [addr(0)]);
        let node = started(world.builder(2).resolver(names.clone()).seeds(FromDns::new("db"))).await;
        assert!(node.ready(Until::Members(2), secs(5)).await.unwrap().is_met());
        world.kill(0).await;
        names.set("db", [addr(1)]);
        assert!(world.wait_until(secs(60), |_| node.view().get("n001").is_some()).await.is_some());
    });
}
