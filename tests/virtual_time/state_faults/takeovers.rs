//! Takeovers in which the new owner cannot reach the stores in time. The campaign draws these cases only rarely.

use std::collections::BTreeSet;

use actix::prelude::*;
use actix_memberlist::network::memory::Link;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, Config, PeerMessage};
use actix_memberlist_services::{Keyed, KeyedError, Services};
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::faults::set_round_trip;
use memberlist_tests::{cluster_test, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

const KEYS: usize = 60;

/// Appends a letter, and returns the whole text.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
struct Append(char);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
struct Read;

#[derive(Default, Serialize, Deserialize)]
struct Note(String);

impl Actor for Note {
    type Context = Context<Self>;
}

impl Handler<Append> for Note {
    type Result = String;

    fn handle(&mut self, Append(letter): Append, _: &mut Context<Self>) -> String {
        self.0.push(letter);
        self.0.clone()
    }
}

impl Handler<Read> for Note {
    type Result = String;

    fn handle(&mut self, _: Read, _: &mut Context<Self>) -> String {
        self.0.clone()
    }
}

async fn app(node: Cluster) -> Keyed {
    let services = Services::start(&node).await.unwrap();
    let notes = services.keyed("note", async |_| Ok(Note::default())).handles::<Append>().handles::<Read>();
    notes.keep_state().keep_for(secs(3600)).start().unwrap()
}

async fn append_to_all(notes: Keyed, letter: char) -> Vec<Result<String, KeyedError>> {
    join_all((0..KEYS).map(|key| notes.at(&key.to_string()).ask(&Append(letter), secs(60)))).await
}

async fn start_and_fill(cluster: &TestCluster, replicas: usize) {
    cluster.start(replicas, app).await;
    sleep(secs(5)).await;
    assert_eq!(append_to_all(cluster.app(0), 'a').await, vec![Ok("a".into()); KEYS]);
}

/// The owner is declared dead now and then, and takes its slots over again before any store has responded.
#[cluster_test(seeds = 2)]
async fn slow_owner_does_not_confirm_its_unacknowledged_changes(cluster: TestCluster) {
    start_and_fill(&cluster, 4).await;

    set_round_trip(cluster.network(), cluster.replica(0).addr(), Some(ms(1200)));
    let mut rounds = Vec::new();
    for (round, letter) in ('A'..='Z').chain('b'..='z').enumerate() {
        rounds.push(spawn(append_to_all(cluster.app(round % 2), letter)));
        sleep(ms(700)).await;
    }
    set_round_trip(cluster.network(), cluster.replica(0).addr(), None);
    let rounds = join_all(rounds).await;
    sleep(secs(5)).await;

    for (key, last) in append_to_all(cluster.app(1), '.').await.into_iter().enumerate() {
        let last = last.unwrap();
        for text in rounds.iter().flat_map(|round| &round.as_ref().unwrap()[key]) {
            assert!(last.starts_with(text), "{text} has become {last}");
        }
    }
    for replica in cluster.replicas() {
        assert_eq!(replica.app::<Keyed>().stats().unwrap().dropped_states, 0);
    }
}

/// Flap damping declares the owner dead without a suspicion, although the owner's own probes succeed.
/// Until the owner learns that it was declared dead, it can answer reads from outdated states.
#[cluster_test(seeds = 1)]
async fn flapping_owner_answers_no_outdated_read_once_it_learns_of_its_death(cluster: TestCluster) {
    cluster.configure(|builder| builder.config(Config { flap_limit: 2, ..Config::lan() }));
    start_and_fill(&cluster, 6).await;
    let set_slow = |is_slow: bool| {
        set_round_trip(cluster.network(), cluster.replica(0).addr(), is_slow.then_some(ms(800)))
    };
    let began = tokio::time::Instant::now();
    let death = async {
        while cluster.node(1).view().alive_count() == 6 {
            // Only a sudden slowdown causes a suspicion.
            set_slow(began.elapsed().as_secs() % 12 < 3);
            sleep(ms(20)).await;
        }
    };
    timeout(secs(300), death).await.expect("the owner should be declared dead");
    set_slow(true);

    let verdict_arrives = sleep(ms(600));
    assert_eq!(append_to_all(cluster.app(1), 'b').await, vec![Ok("ab".into()); KEYS]);
    verdict_arrives.await;

    let notes: Keyed = cluster.app(0);
    let read_all = || join_all((0..KEYS).map(|key| notes.at(&key.to_string()).ask(&Read, secs(2))));
    for _ in 0..5 {
        let texts: BTreeSet<_> = read_all().await.into_iter().flatten().collect();
        assert_eq!(texts, ["ab".to_owned()].into());
    }

    set_round_trip(cluster.network(), cluster.replica(0).addr(), None);
    sleep(secs(60)).await;
    assert_eq!(read_all().await, vec![Ok("ab".into()); KEYS]);
}

#[cluster_test(seeds = 3)]
async fn new_host_waits_for_the_stores_of_members_that_it_knows_only_from_gossip(cluster: TestCluster) {
    start_and_fill(&cluster, 2).await;

    // The new host first meets a new member that hosts nothing, and takes its own registry for complete.
    for old in cluster.replicas() {
        cluster.network().set_outward(old.addr(), Some(Link { latency: ms(50)..ms(50), ..Link::default() }));
    }
    let delay_contact = async {
        sleep(ms(1)).await;
        cluster.partition(&[0, 1], &[2]);
        sleep(secs(1)).await;
        assert_eq!(cluster.node(2).view().alive_count(), 4);

        let responses = spawn(append_to_all(cluster.app(2), 'b'));
        sleep(secs(7)).await;
        assert_eq!(cluster.app::<Keyed>(2).stats().unwrap().open_slots, 0);

        cluster.heal();
        assert_eq!(responses.await.unwrap(), vec![Ok("ab".into()); KEYS]);
    };
    tokio::join!(biased; cluster.start(1, app), cluster.start(1, async |_| ()), delay_contact);
}
