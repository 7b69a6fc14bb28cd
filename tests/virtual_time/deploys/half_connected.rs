//! A new replica that reaches only some of the old replicas. The campaign of starts draws the firewalls.

use std::time::Duration;

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::testing::{Replica, TestCluster};
use actix_memberlist::{Cluster, PeerMessage, ReadinessCheck};
use actix_memberlist_services::{Keyed, KeyedError, MemoryLeaseStore, Services};
use futures_util::future::join_all;
use memberlist_tests::{addr, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const KEYS: usize = 40;

/// The replica that the tests cut off from the new replica.
const FAR: usize = 2;
const NEW: usize = 3;

#[derive(Default, Serialize, Deserialize)]
struct Cart(usize);

impl Actor for Cart {
    type Context = Context<Self>;
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "usize")]
struct AddItem;

impl Handler<AddItem> for Cart {
    type Result = usize;

    fn handle(&mut self, _: AddItem, _: &mut Context<Self>) -> usize {
        self.0 += 1;
        self.0
    }
}

struct Shop {
    cluster: TestCluster,
    is_fenced: bool,
    leases: MemoryLeaseStore,
    items: usize,
}

impl Shop {
    /// Runs a test with three old replicas, in both placement modes.
    fn run(test: impl AsyncFn(&mut Self)) {
        for is_fenced in [false, true] {
            TestCluster::run(1, async |cluster| {
                let mut shop = Self { cluster, is_fenced, leases: MemoryLeaseStore::default(), items: 0 };
                shop.start(3).await;
                shop.cluster.run_for(secs(10)).await;
                shop.add_items(0, secs(1)).await;
                test(&mut shop).await;
            });
        }
    }

    /// Returns as soon as the hosts have started. The readiness check is added afterwards for that reason.
    async fn start(&self, count: usize) {
        let is_fenced = self.is_fenced;
        let leases = self.leases.clone();
        let application = async move |node: Cluster| {
            let services = Services::start(&node).await.unwrap();
            let carts = if is_fenced {
                services.fenced(leases.clone()).keyed("cart", async |_, _| Ok(Cart::default()))
            } else {
                services.keyed("cart", async |_| Ok(Cart::default()))
            };
            carts.handles::<AddItem>().keep_state().without_readiness_check().start().unwrap()
        };
        self.cluster.start(count, application).await;
        let newest = self.cluster.replicas().pop().unwrap();
        newest.node().add_readiness_check(&newest.app::<Keyed>());
    }

    /// Cuts the new replica off from one old replica, before it has started.
    fn cut(&self) {
        let far = self.cluster.replica(FAR).addr();
        self.cluster.network().partition(&[far], &[addr(NEW)]);
    }

    /// Asserts that each cart is available through `caller`, and has all of its items.
    async fn add_items(&mut self, caller: usize, timeout: Duration) {
        self.items += 1;
        let results = self.ask_all(caller, timeout).await;
        assert_eq!(results, vec![Ok(self.items); KEYS], "{}", self.mode());
    }

    async fn ask_all(&self, caller: usize, timeout: Duration) -> Vec<Result<usize, KeyedError>> {
        let carts: Keyed = self.cluster.all_replicas()[caller].app();
        let add_item = async |key: usize| carts.at(&key.to_string()).ask(&AddItem, timeout).await;
        join_all((0..KEYS).map(add_item)).await
    }

    fn mode(&self) -> String {
        format!("fenced: {}", self.is_fenced)
    }

    fn new_replica(&self) -> Replica {
        self.cluster.all_replicas().remove(NEW)
    }

    fn slots_of_new_replica(&self) -> usize {
        let stats = self.new_replica().app::<Keyed>().stats().unwrap();
        stats.open_slots + stats.waiting_slots
    }

    async fn new_replica_becomes_ready(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        while !self.new_replica().is_ready() {
            assert!(Instant::now() < deadline, "{}: {}", self.mode(), self.new_replica().node().readiness());
            self.cluster.run_for(ms(10)).await;
        }
        assert!(self.slots_of_new_replica() > 0, "{}", self.mode());
    }

    /// Asserts for a minute that the new replica names its obstacle, and that the old replicas serve all keys.
    async fn assert_harmless(&mut self) {
        for round in 0..12 {
            self.add_items(round % 3, secs(1)).await;
            assert_eq!(self.slots_of_new_replica(), 0, "{}", self.mode());
            let obstacle = format!("(no connection with {})", self.cluster.node(FAR).view().local().name());
            let readiness = self.new_replica().node().readiness().to_string();
            assert!(readiness.ends_with(&obstacle), "{}: {readiness}", self.mode());
            self.cluster.run_for(secs(5)).await;
        }
    }

    async fn start_cut_off(&mut self) {
        self.cut();
        self.start(1).await;
        self.cluster.run_for(secs(5)).await;
        self.assert_harmless().await;
    }
}

#[test]
fn half_connected_replica_takes_its_keys_once_the_path_works() {
    Shop::run(async |shop| {
        shop.start_cut_off().await;
        shop.cluster.heal();
        shop.new_replica_becomes_ready(secs(20)).await;
        shop.add_items(FAR, secs(1)).await;
    });
}

#[test]
fn half_connected_replica_takes_its_keys_once_the_other_replica_has_left() {
    Shop::run(async |shop| {
        shop.start_cut_off().await;
        shop.cluster.terminate(FAR, secs(30)).await;
        shop.new_replica_becomes_ready(secs(20)).await;
        shop.add_items(NEW, secs(1)).await;
    });
}

#[test]
fn half_connected_replica_is_the_last_resort_when_all_old_replicas_leave() {
    Shop::run(async |shop| {
        shop.start_cut_off().await;
        shop.new_replica().node().add_readiness_check(ReadinessCheck::new("never", || false));
        for old in [FAR, 1, 0] {
            shop.cluster.terminate(old, secs(30)).await;
        }
        shop.add_items(NEW, secs(10)).await;
    });
}

#[test]
fn half_connected_replica_stays_unready_and_loses_conflicts_when_its_last_reachable_peer_has_left() {
    Shop::run(async |shop| {
        shop.start_cut_off().await;
        for old in [1, 0] {
            shop.cluster.terminate(old, secs(30)).await;
        }
        shop.cluster.run_for(secs(120)).await;
        assert_eq!(shop.new_replica().node().view().alive_count(), 1);
        assert!(!shop.new_replica().is_ready(), "{}", shop.mode());
        shop.add_items(FAR, secs(1)).await;

        // A request that ignores the readiness must not replace the cart of the ready replica.
        let _ = shop.new_replica().app::<Keyed>().at("0").ask(&AddItem, secs(5)).await;
        shop.cluster.heal();
        shop.new_replica_becomes_ready(secs(90)).await;
        shop.cluster.run_for(secs(10)).await;
        shop.add_items(FAR, secs(5)).await;
    });
}

#[test]
fn half_connected_replica_stays_unready_when_its_reachable_peers_lose_their_machines() {
    // The delay decides which peer the new replica suspects first.
    for delay in [0, 1, 2].map(secs) {
        Shop::run(async |shop| {
            shop.start_cut_off().await;
            shop.cluster.run_for(delay).await;
            for old in [0, 1] {
                shop.cluster.network().unplug(addr(old));
            }
            shop.cluster.run_for(secs(180)).await;
            assert!(!shop.new_replica().is_ready(), "{}", shop.mode());
        });
    }
}

#[test]
fn half_connected_replica_takes_its_keys_once_the_other_replica_is_dead() {
    Shop::run(async |shop| {
        shop.start_cut_off().await;
        shop.cluster.kill(FAR).await;
        shop.new_replica_becomes_ready(secs(30)).await;
    });
}

#[test]
fn half_connected_replicas_delay_no_new_key_of_a_young_replica() {
    Shop::run(async |shop| {
        let far = shop.cluster.replica(FAR);
        shop.cluster.network().partition(&[far.addr()], &[addr(NEW), addr(NEW + 1)]);
        let fill_new_carts = async {
            for key in 0..200 {
                let result = far.app::<Keyed>().at(&format!("new-{key}")).ask(&AddItem, ms(900)).await;
                assert_eq!(result, Ok(1), "{}", shop.mode());
                shop.cluster.run_for(ms(100)).await;
            }
        };
        tokio::join!(shop.start(2), fill_new_carts);
    });
}

#[test]
fn replica_gives_its_keys_back_if_a_path_breaks_before_the_handoff() {
    Shop::run(async |shop| {
        // The path has passed its test, and the placement does not list the new replica yet.
        shop.start(1).await;
        shop.cluster.run_for(ms(800)).await;
        assert_eq!(shop.slots_of_new_replica(), 0, "{}", shop.mode());
        shop.cut();
        shop.cluster.run_for(secs(2)).await;
        assert!(shop.slots_of_new_replica() > 0, "{}", shop.mode());

        shop.cluster.run_for(secs(12)).await;
        shop.assert_harmless().await;
    });
}

#[test]
fn no_state_is_lost_if_a_path_breaks_during_the_handoffs() {
    // Each delay breaks the path at another message of the handoff.
    for delay in 0..6 {
        Shop::run(async |shop| {
            shop.start(1).await;
            while shop.slots_of_new_replica() == 0 {
                shop.cluster.run_for(ms(1)).await;
            }
            shop.cluster.run_for(ms(delay)).await;
            shop.cut();

            shop.cluster.run_for(secs(30)).await;
            shop.cluster.heal();
            shop.new_replica_becomes_ready(secs(30)).await;
            shop.add_items(FAR, secs(10)).await;
        });
    }
}

#[test]
fn paused_old_replica_does_not_hold_up_the_keys_of_the_others() {
    Shop::run(async |shop| {
        shop.cluster.network().stop(shop.cluster.replica(FAR).addr());
        shop.start(1).await;
        while shop.slots_of_new_replica() == 0 {
            assert_eq!(shop.new_replica().node().view().alive_count(), 4, "{}", shop.mode());
            shop.cluster.run_for(ms(100)).await;
        }
    });
}
