//! The placements of keyed actors and of a fenced job in the rows of a lease store.
//!
//! A fixture has one line for each row, with the three columns of the PostgreSQL table: the name, the number,
//! and the value in hexadecimal digits.

use std::time::Duration;

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::{ClusterBuilder, PeerMessage};
use actix_memberlist_services::{LeaseStore, MemoryLeaseStore, Services};
use data_encoding::HEXLOWER;
use memberlist_tests::directory::Directory;
use memberlist_tests::{paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::{Files, TIMEOUT, lone_node};

const ROWS: &str = "placements.rows";
const NAMES: [&str; 2] = ["keyed/cart", "job/leader"];

/// The lease of the host in the fixtures. It is longer than that of its successor, which must read it there.
const RECORDED_LEASE: Duration = secs(8);

pub(super) struct Row {
    name: String,
    number: u64,
    pub(super) value: Vec<u8>,
}

pub(super) fn parse(text: &str) -> Vec<Row> {
    let row = |line: &str| {
        let columns: Vec<_> = line.split(' ').collect();
        Row {
            name: columns[0].to_owned(),
            number: columns[1].parse().unwrap(),
            value: HEXLOWER.decode(columns[2].as_bytes()).unwrap(),
        }
    };
    text.lines().map(row).collect()
}

pub(super) async fn dump(store: &MemoryLeaseStore, names: &[&str]) -> String {
    let mut text = String::new();
    for name in names {
        let (number, value) = store.read(name).await.unwrap();
        assert!(number > 0, "the row {name} was not written");
        text += &format!("{name} {number} {}\n", HEXLOWER.encode(&value));
    }
    text
}

pub(super) async fn restore(text: &str) -> MemoryLeaseStore {
    let store = MemoryLeaseStore::default();
    for row in parse(text) {
        for number in 0..row.number {
            assert!(store.compare_and_swap(&row.name, number, row.value.clone()).await.unwrap());
        }
    }
    store
}

struct Cart;

impl Actor for Cart {
    type Context = Context<Self>;
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Touch;

impl Handler<Touch> for Cart {
    type Result = ();
    fn handle(&mut self, _: Touch, _: &mut Context<Self>) {}
}

/// Hosts the keyed actors and the job. Returns how long each took to start, and the rows while both run.
async fn host(builder: ClusterBuilder, store: MemoryLeaseStore, lease: Duration) -> ([Duration; 2], String) {
    let node = builder.start().await.unwrap();
    let services = Services::start(&node).await.unwrap();
    let fenced = services.fenced(store.clone()).lease(lease);
    let start = Instant::now();

    let carts = fenced.keyed("cart", async |_, _| Ok(Cart)).handles::<Touch>().start().unwrap();
    let actor_started = async {
        carts.at("user-42").ask(&Touch, TIMEOUT).await.unwrap();
        start.elapsed()
    };
    let (sender, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let job = fenced.while_claimed("leader", async |_| {
        sender.send(start.elapsed()).unwrap();
        std::future::pending::<()>().await;
    });
    let observe = async {
        let actor = actor_started.await;
        let job = timeout(TIMEOUT, runs.recv()).await.unwrap().unwrap();
        ([actor, job], dump(&store, &NAMES).await)
    };
    tokio::select! {
        observed = observe => observed,
        ended = job => panic!("the job has ended: {ended:?}"),
    }
}

#[test]
fn placements_of_each_release_make_a_new_host_wait_for_the_old_lease() {
    let (delays, written) =
        paused(async { host(lone_node(), MemoryLeaseStore::default(), RECORDED_LEASE).await });
    assert!(delays.iter().all(|delay| *delay < RECORDED_LEASE), "without rows, nothing waits: {delays:?}");
    let current = Directory::new();
    current.write(ROWS, &written);

    for files in Files::of_all(&current, &[ROWS]) {
        let released = files.text(ROWS);
        let (delays, _) =
            paused(async { host(lone_node().rng_seed(2), restore(&released).await, secs(2)).await });
        assert!(delays.iter().all(|delay| *delay >= RECORDED_LEASE), "{delays:?}");

        // The first byte is the format. The fixtures of the services' messages describe the rest.
        let formats = |text| Vec::from_iter(parse(text).into_iter().map(|row| (row.name, row.value[0])));
        assert_eq!(formats(&written), formats(&released));
    }
}
