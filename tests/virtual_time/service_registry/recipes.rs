//! The manual's recipes for topics, through partitions, crashes and deploys.
//!
//! In the cache recipe, replicas that are cut off from the writer clear their caches once, when they declare the writer
//! dead. After the partition, they receive the delayed invalidations or `Missed`, even if the writer has left. They do
//! not notice the writes of a replica that they never see as a member.
//!
//! `notify` returns `false` if the user is offline, if the user's replica is unreachable or overloaded, or if the user
//! has connected so recently that the notification arrives shortly afterwards. Each connected user needs two registry
//! entries.
//!
//! In a room, a `post` with an unknown outcome may have stored its line. If so, readers see that line with the next
//! line at the latest.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, channel};
use actix_memberlist_services::{Services, TopicEvent};
use memberlist_tests::campaign::{by_tier, seeds};
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

mod cache;
mod notify;
mod room;

use self::cache::Cache;
use self::room::Rooms;

/// There are many keys, so that a later write rarely hides a stale entry.
const KEYS: usize = 200;

#[test]
fn manual_prints_the_recipes_that_are_tested() {
    let manual = include_str!("../../../docs/services/recipes.md");
    for file in
        [include_str!("recipes/cache.rs"), include_str!("recipes/notify.rs"), include_str!("recipes/room.rs")]
    {
        let (title, code) = file.split_once("\n\n").unwrap();
        assert!(manual.contains(&format!("```rust\n{code}```")), "the manual differs: {title}");
    }
}

async fn start_services(node: Cluster) -> Services {
    Services::start(&node).await.unwrap()
}

async fn start_cache(node: Cluster) -> Cache {
    Cache::start(&start_services(node).await).unwrap()
}

/// Injects a fault, and ends it.
async fn disturb(cluster: &TestCluster, rng: &mut Xoshiro256PlusPlus) {
    let victim = rng.random_range(0..3);
    let duration = *[ms(500), secs(4), secs(30)].choose(rng).unwrap();
    match rng.random_range(0..4) {
        0 => {
            cluster.rolling_deploy(start_cache).await;
        }
        1 => cluster.kill(victim).await,
        2 => cluster.pause(victim, duration).await,
        _ => partition(cluster, victim, duration, rng).await,
    }

    let missing_replicas = 3 - cluster.replicas().len();
    cluster.start(missing_replicas, start_cache).await;
}

/// Cuts a replica off from one peer or from both. Any replica may stop before the network heals.
async fn partition(cluster: &TestCluster, victim: usize, duration: Duration, rng: &mut Xoshiro256PlusPlus) {
    let peers = [(victim + 1) % 3, (victim + 2) % 3];
    let unreachable_peers = rng.random_range(1..=2);
    cluster.partition(&[victim], &peers[..unreachable_peers]);
    sleep(duration).await;

    let stop_kind = rng.random_range(0..3);
    let stopping_replica = rng.random_range(0..3);
    match stop_kind {
        0 => {
            cluster.terminate(stopping_replica, secs(2)).await;
        }
        1 => cluster.kill(stopping_replica).await,
        _ => {}
    }

    sleep(duration / 4).await;
    cluster.heal();
}

/// Reads or writes a random key on a random replica. `versions` is the database.
fn request(cluster: &TestCluster, versions: &Rc<[Cell<u64>]>, rng: &mut Xoshiro256PlusPlus) {
    let ready: Vec<_> = cluster.replicas().into_iter().filter(|replica| replica.is_ready()).collect();
    let Some(replica) = ready.choose(rng) else { return };
    let key = rng.random_range(0..KEYS);
    let is_write = rng.random_bool(0.2);
    let delay = ms(rng.random_range(0..2000));

    let cache = replica.app::<Cache>();
    let versions = versions.clone();
    replica.spawn(async move {
        if is_write {
            versions[key].set(versions[key].get() + 1);
            let _ = cache.invalidate(&key.to_string()).await;
        } else {
            let load = async {
                let version = versions[key].get().to_string();
                sleep(delay).await;
                Ok::<_, Infallible>(version)
            };
            cache.get(&key.to_string(), load).await.unwrap();
        }
    });
}

#[test]
fn cache_has_no_stale_entry_after_slow_loads_partitions_and_deploys() {
    let checked = seeds(0..by_tier(20, 20, 1000)).run(|seed| {
        TestCluster::run(seed, async |cluster| {
            let [mut traffic, mut faults] = [seed, !seed].map(Xoshiro256PlusPlus::seed_from_u64);
            let versions: Rc<[_]> = vec![Cell::new(0); KEYS].into();
            cluster.start(3, start_cache).await;
            let mut cached = 0;
            for _ in 0..3 {
                let requests = async {
                    loop {
                        request(&cluster, &versions, &mut traffic);
                        sleep(ms(10)).await;
                    }
                };
                let disturbance = async {
                    sleep(secs(5)).await;
                    disturb(&cluster, &mut faults).await;
                    sleep(ms(faults.random_range(0..3000))).await;
                };
                tokio::select! {
                    biased;
                    () = requests => {}
                    () = disturbance => {}
                }
                cluster.run_for(secs(60)).await;
                for (replica, key) in (0..3).flat_map(|replica| (0..KEYS).map(move |key| (replica, key))) {
                    let Ok(version) =
                        cluster.app::<Cache>(replica).get(&key.to_string(), async { Err(()) }).await
                    else {
                        continue;
                    };
                    assert_eq!(version, versions[key].get().to_string(), "key {key} on replica {replica}");
                    cached += 1;
                }
            }
            cached
        })
    });
    assert!(
        checked.len() < 20 || checked.iter().any(|count| *count > 0),
        "a cache that is always empty proves nothing"
    );
}

#[test]
fn user_is_notified_on_each_replica_to_which_it_is_connected() {
    TestCluster::run(1, async |cluster| {
        cluster.start(3, start_services).await;
        let notify = async |user| notify::notify(&cluster.app(0), user, format!("for {user}")).await.unwrap();
        let sockets = [(1, 7), (2, 7), (2, 8)].map(|(replica, user)| {
            let (socket, events) = channel();
            (notify::connect(&cluster.app(replica), user, socket).unwrap(), events)
        });
        cluster.run_for(secs(1)).await;
        assert_eq!([notify(7).await, notify(8).await, notify(9).await], [true, true, false]);
        for ((_connection, mut events), text) in sockets.into_iter().zip(["for 7", "for 7", "for 8"]) {
            let (event, _) = events.recv().await.unwrap();
            assert!(matches!(event, TopicEvent::Message(notification) if notification.0 == text));
        }
        cluster.run_for(secs(1)).await;
        assert!(!notify(7).await);
    });
}

async fn start_rooms(node: Cluster) -> Rooms {
    Rooms::start(Services::start(&node).await.unwrap()).unwrap()
}

/// Follows room 1 on a replica, and returns the lines that are shown.
fn follow(cluster: &TestCluster, replica: usize) -> Rc<RefCell<Vec<String>>> {
    let rooms = cluster.app::<Rooms>(replica);
    let shown = Rc::<RefCell<Vec<_>>>::default();
    let lines = shown.clone();
    cluster.replica(replica).spawn(async move {
        let _ = rooms.follow(1, |line| lines.borrow_mut().push(line.text.clone())).await;
    });
    shown
}

/// Posts five lines from each replica concurrently.
async fn post_everywhere(cluster: &TestCluster, round: &str) {
    let posts = (0..cluster.replicas().len()).flat_map(|replica| (0..5).map(move |line| (replica, line)));
    let posts = posts.map(async |(replica, line)| {
        cluster.app::<Rooms>(replica).post(1, format!("{round} {replica} {line}")).await.unwrap();
    });
    futures_util::future::join_all(posts).await;
    cluster.run_for(secs(2)).await;
}

#[test]
fn room_has_the_same_history_everywhere_after_a_deploy_and_a_crash() {
    for victim in 0..3 {
        TestCluster::run(1, async |cluster| {
            cluster.start(3, start_rooms).await;
            let before = follow(&cluster, 0);
            post_everywhere(&cluster, "first").await;
            cluster.rolling_deploy(start_rooms).await;
            let survivor = follow(&cluster, (victim + 1) % 3);
            post_everywhere(&cluster, "second").await;
            cluster.kill(victim).await;
            cluster.run_for(secs(1)).await;
            post_everywhere(&cluster, "third").await;
            let late = [follow(&cluster, 0), follow(&cluster, 1)];
            cluster.run_for(secs(1)).await;

            let all = survivor.take();
            assert_eq!((all.len(), &all[..15]), (40, &before.take()[..]));
            assert_eq!(late.map(|lines| lines.take()), [all.clone(), all]);
        });
    }
}
