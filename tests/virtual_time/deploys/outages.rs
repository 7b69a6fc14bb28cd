//! The outage of one replica at any moment of a rolling deploy, and the traffic that checks the carts meanwhile.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::{Replica, TestCluster};
use actix_memberlist::{Cluster, NodeId, View};
use actix_memberlist_services::Keyed;
use futures_util::FutureExt;
use futures_util::future::{AbortHandle, LocalBoxFuture, abortable};
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::campaign::KEYS;
use super::shop::{Shop, Work};

/// The requests go to few keys, so that one key's requests overlap.
const HOT_KEYS: usize = 4;

/// A host that has found its peers again waits for up to two seconds, and a slow request takes up to 1.5 seconds.
const MERGE_TIME: Duration = ms(3500);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outage {
    Killed,
    Unplugged(Duration),
    Paused(Duration),
}

/// Returns whether `victim` and each replica see each other as alive.
fn has_rejoined(cluster: &TestCluster, victim: &Replica) -> bool {
    let knows = |view: &View, other: &View| view.alive().any(|member| member.id == other.local().id);
    let victim_view = victim.node().view();
    cluster.replicas().iter().all(|replica| {
        let view = replica.node().view();
        knows(&view, &victim_view) && knows(&victim_view, &view)
    })
}

/// A load balancer with clients that add to carts, read them and close them.
#[derive(Default)]
pub struct Traffic {
    pub is_over: Cell<bool>,
    /// Whether some additions take time, and no cart is closed. A cart that stops interrupts its slow requests.
    pub is_slow: Cell<bool>,
    /// Whether requests are sent in quick succession, so that an outage finds some in flight.
    is_dense: Cell<bool>,
    unreachable: Cell<Option<SocketAddr>>,
    in_flight: RefCell<Vec<(SocketAddr, AbortHandle)>>,
    /// The replicas that have had an outage, or run a release that crashes or hangs.
    pub faulty: RefCell<Vec<NodeId>>,
    /// The time from the end of the outage until the copies have merged.
    recovery: RefCell<Option<Range<Instant>>>,
}

impl Traffic {
    pub async fn run(self: Rc<Self>, cluster: TestCluster, shop: Rc<Shop>) {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(cluster.seed());
        while !self.is_over.get() {
            let is_usable =
                |replica: &Replica| replica.is_ready() && self.unreachable.get() != Some(replica.addr());
            let usable: Vec<_> = cluster.replicas().into_iter().filter(is_usable).collect();
            if let Some(replica) = usable.choose(&mut rng) {
                let request = self.draw_request(&shop, &replica.app(), &mut rng);
                let (request, handle) = abortable(request);
                self.in_flight.borrow_mut().push((replica.addr(), handle));
                replica.spawn(request.map(drop));
            }

            let max_pause = if self.is_dense.get() { 2 } else { 100 };
            sleep(ms(rng.random_range(0..max_pause))).await;
        }
    }

    fn draw_request(
        &self,
        shop: &Rc<Shop>,
        carts: &Keyed,
        rng: &mut Xoshiro256PlusPlus,
    ) -> LocalBoxFuture<'static, ()> {
        let key_count = if rng.random_ratio(1, 4) { HOT_KEYS } else { KEYS };
        let key = rng.random_range(0..key_count);

        let is_slow = self.is_slow.get();
        match rng.random_range(0..10) {
            0 if !is_slow => shop.close(carts, key).boxed_local(),
            0..3 if is_slow => {
                let duration = ms(rng.random_range(0..1500));
                shop.add(carts, key, Work::Slow(duration)).boxed_local()
            }
            0..7 => shop.add(carts, key, Work::Quick).boxed_local(),
            _ => shop.look(carts, key).boxed_local(),
        }
    }

    /// Takes a random replica out of service, and returns when the outage is over.
    pub async fn inflict(&self, cluster: &TestCluster, outage: Outage, rng: &mut Xoshiro256PlusPlus) {
        self.is_dense.set(true);
        sleep(ms(100)).await;
        let number = rng.random_range(0..cluster.replicas().len());
        let victim = cluster.replica(number);
        self.faulty.borrow_mut().push(victim.node().view().local().id.clone());

        // The clients of that replica get no response.
        self.unreachable.set(Some(victim.addr()));
        for (addr, request) in self.in_flight.take() {
            if addr == victim.addr() {
                request.abort();
            }
        }
        self.is_dense.set(false);

        match outage {
            Outage::Killed => cluster.kill(number).await,
            Outage::Paused(time) => cluster.pause(number, time).await,
            Outage::Unplugged(time) => {
                cluster.network().unplug(victim.addr());
                sleep(time).await;
                cluster.heal();
            }
        }
        let outage_end = Instant::now();

        // The replica may still declare its peers dead just after the outage.
        sleep(secs(5)).await;
        // Until the replica has found its peers again, requests to it would make the outage a partition.
        while victim.node().is_running() && !has_rejoined(cluster, &victim) {
            sleep(ms(100)).await;
        }
        self.unreachable.set(None);
        self.recovery.replace(Some(outage_end..Instant::now() + MERGE_TIME));
    }

    pub fn was_recovering(&self, at: Instant) -> bool {
        self.recovery.borrow().as_ref().is_some_and(|recovery| recovery.contains(&at))
    }
}

/// Replaces each replica after its successor is ready. Unlike `TestCluster::deploy`, this tolerates replicas
/// that are killed in the meantime.
pub async fn roll<A: AsyncFn(Cluster) -> Keyed + 'static>(cluster: &TestCluster, app: impl Fn() -> A) {
    for old in cluster.replicas() {
        cluster.start(1, app()).await;
        if let Some(number) = cluster.replicas().iter().position(|replica| replica.addr() == old.addr()) {
            cluster.terminate(number, secs(30)).await;
        }
    }
}
