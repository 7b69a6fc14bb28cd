//! Seeds that are names, with a resolver that the test controls.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use actix_memberlist::discover::FromDns;
use actix_memberlist::{Config, JoinError, Resolver, Resolving, Until};
use memberlist_tests::loopback::started;
use memberlist_tests::{World, addr, ms, paused, secs, silent};
use tokio::time::{Instant, sleep, timeout};

/// A resolver with the names that a test sets. It counts all calls, and those that are running.
#[derive(Clone, Default)]
pub(super) struct Names {
    hosts: Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>,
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
    pub(super) fn set(&self, name: &str, addrs: impl IntoIterator<Item = SocketAddr>) {
        self.hosts.lock().expect("no panic").insert(name.to_owned(), addrs.into_iter().collect());
    }

    pub(super) fn forget(&self, name: &str) {
        self.hosts.lock().expect("no panic").remove(name);
    }
}

impl Resolver for Names {
    fn resolve(&self, name: &str, _: u16) -> Resolving {
        self.calls.fetch_add(1, SeqCst);
        match name {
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
        // Twenty that never answer, twenty that refuse, and one.
        names.set("some", (500..540).map(addr).chain([addr(0)]));
        let start = Instant::now();
        let joined = node.join(&["some"]).await.expect("one answers");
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
        // Each join tries other ones, so that a few joins together try them all.
        let one = started(world.builder(300)).await;
        let mut joins = 0;
        while node.join(&["all"]).await.is_err() {
            joins += 1;
            assert!(joins < 60, "the last of them is never tried");
        }
        one.shutdown().await;
    });
}

#[test]
fn a_join_that_is_dropped_leaves_no_name_behind_that_is_being_resolved() {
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
        // And one that is not dropped ends in its time.
        let start = Instant::now();
        let error = node.join(&seeds).await.expect_err("nobody answers").to_string();
        assert!(start.elapsed() <= Config::lan().join_timeout + ms(10), "{:?}", start.elapsed());
        assert!(error.contains("hangs: cannot resolve hangs: timed out after 7.5s"), "{error}");
        assert_eq!(names.running.load(SeqCst), 0);
    });
}

#[test]
fn a_resolver_that_panics_fails_its_seed_alone() {
    paused(async {
        let (mut world, names) = (World::new(4, silent()), Names::default());
        world.start(1).await;
        let node = started(world.builder(1).resolver(names).seeds(["panics", "10.0.0.1"])).await;
        assert_eq!(node.ready(Until::Members(2), secs(5)).await, Ok(true));
        let joined = node.join(&["panics", "10.0.0.1"]).await.expect("one answers");
        let [(seed, JoinError::Resolve(why))] = &joined.failed[..] else { panic!("{:?}", joined.failed) };
        assert!(seed == "panics" && why.contains("a resolver of the test's own"), "{why}");
        let nobody = node.join(&["unknown"]).await.expect_err("there is none");
        assert!(nobody.to_string().contains("unknown"), "{nobody}");
    });
}

#[test]
fn a_name_that_moves_is_followed_by_a_source() {
    paused(async {
        let (mut world, names) = (World::new(9, Config::lan()), Names::default());
        world.start(2).await;
        names.set("db", [addr(0)]);
        let node = started(world.builder(2).resolver(names.clone()).seeds(FromDns::new("db"))).await;
        assert_eq!(node.ready(Until::Members(2), secs(5)).await, Ok(true));
        world.kill(0).await;
        names.set("db", [addr(1)]);
        assert!(world.wait_until(secs(60), |_| node.view().get("n001").is_some()).await.is_some());
    });
}
