//! Holders with a wrong clock, and a member that violates the protocol.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix_memberlist::shared_values::{MissingReason, SyncState};
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, Config, MapOptions, PeerMessage, handler_fn};
use memberlist_protocol::sync::lww_map::{Digest, LwwMap, Page};
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::wall_clock::WallClock;
use memberlist_tests::{World, addr, ms, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{REPLICATION_TIMEOUT, join, map_metrics, open_all, open_with, soon, ttl};

const YEAR: Duration = secs(365 * 24 * 3600);

/// Starts a node whose clock has been changed by `step`.
async fn with_clock(world: &mut World, step: impl Fn(&WallClock)) -> (Cluster, WallClock) {
    let clock = WallClock::new(&world.network);
    step(&clock);
    world.add(world.builder(world.nodes.len()).network(clock.clone()).seeds(seed(0))).await;
    (world.nodes.last().unwrap().clone(), clock)
}

#[test]
fn writes_from_a_year_ahead_are_deferred_unless_they_supersede_a_known_write() {
    Log::of(async |log| {
        let mut world = World::cluster(1, Config::lan(), 2).await;
        let maps = open_all(&world, MapOptions::new()).await;
        maps[0].insert(1, 1).unwrap();
        let (ahead, _) = with_clock(&mut world, |clock| clock.step_forwards(YEAR)).await;
        let on_ahead = open_with(&ahead, MapOptions::new()).await;
        on_ahead.insert(1, 10).unwrap();
        assert!(on_ahead.flush(secs(1)).await.is_complete());
        on_ahead.insert(2, 20).unwrap();
        let reasons: Vec<_> =
            on_ahead.flush(secs(1)).await.missing.into_iter().map(|(_, reason)| reason).collect();
        assert_eq!((reasons, maps[1].to_vec()), (vec![MissingReason::Deferred; 2], vec![(1, 10)]));
        assert!(log.with("were refused").iter().all(|line| line.fields.contains("peer=n002")));
        assert!(
            world.nodes[0].metrics().dropped["deferred_write"] > 0 && !log.with("were refused").is_empty()
        );
        assert_eq!(ahead.leave(secs(5)).await.unwrap().lost_maps, ["map"]);

        // The superseding write can be replaced, and survives a deploy.
        maps[0].insert(1, 11).unwrap();
        assert!(maps[0].flush(secs(1)).await.is_complete());
        let late = open_with(&join(&mut world).await, MapOptions::new()).await;
        assert_eq!((late.sync_state(), late.to_vec()), (SyncState::Synced, vec![(1, 11)]));
    });
}

#[test]
fn flushes_succeed_once_a_fast_clock_is_corrected_and_peers_get_the_deferred_write() {
    for options in [MapOptions::new(), ttl(30 * 24 * 3600), ttl(600)] {
        for (peer_count, step, duration) in
            [(2, secs(7200), secs(15)), (1, secs(7200), secs(15)), (2, YEAR, secs(200))]
        {
            with_cluster(1, Config::lan(), peer_count, async |mut world| {
                let maps = open_all(&world, options.clone()).await;
                let copies = || maps.iter().map(|map| map.to_vec()).collect::<Vec<_>>();
                let (node, clock) = with_clock(&mut world, |_| {}).await;
                let writer = open_with(&node, options.clone()).await;

                clock.step_forwards(step);
                writer.insert(1, 1).unwrap();
                sleep(duration).await;
                let report = writer.flush(secs(1)).await;
                assert!(!report.is_complete() && report.confirmed.is_empty(), "{report:?}");
                assert_eq!(copies(), vec![[]; peer_count]);

                clock.step_backwards(step);
                sleep(ms(1100)).await;
                writer.insert(2, 2).unwrap();
                let report = writer.flush(secs(1)).await;
                assert!(
                    report.is_complete() && report.confirmed.len() == peer_count,
                    "{options:?}: {report:?}"
                );
                assert_eq!(copies(), vec![[(1, 1), (2, 2)]; peer_count], "{options:?}");
            });
        }
    }
}

#[test]
fn deferred_write_survives_a_restart_with_the_corrected_clock() {
    with_cluster(1, Config::lan(), 2, async |mut world| {
        let maps = open_all(&world, MapOptions::new()).await;
        let in_file = MapOptions::new().persist_in_memory(MemoryStore::new());
        let (node, clock) = with_clock(&mut world, |_| {}).await;
        let writer = open_with(&node, in_file.clone()).await;

        clock.step_forwards(secs(7200));
        writer.insert(1, 1).unwrap();
        sleep(secs(15)).await;
        assert!(maps[0].is_empty());
        node.shutdown().await;

        let restarted = world.builder(2).rng_seed(2).seeds(seed(0)).start().await.unwrap();
        let writer = open_with(&restarted, in_file).await;
        writer.insert(2, 2).unwrap();
        let report = writer.flush(secs(5)).await;
        assert!(report.is_complete(), "{report:?}");
        assert_eq!([writer.to_vec(), maps[0].to_vec()], [[(1, 1), (2, 2)]; 2]);
    });
}

#[test]
fn entries_that_expired_on_a_fast_clock_return_as_soon_as_it_is_corrected() {
    with_cluster(1, Config::lan(), 1, async |mut world| {
        open_with(&world.nodes[0], ttl(600)).await.insert(1, 1).unwrap();
        let (node, clock) = with_clock(&mut world, |_| {}).await;
        let map = open_with(&node, ttl(600)).await;
        sleep(secs(5)).await;

        clock.step_forwards(secs(7200));
        map.remove(&2).unwrap();
        sleep(ms(100)).await;
        assert!(map.is_empty());

        clock.step_backwards(secs(7200));
        map.insert(3, 3).unwrap();
        soon(&world, REPLICATION_TIMEOUT, || map.contains_key(&1)).await;
    });
}

#[test]
fn node_whose_clock_falls_a_year_behind_still_gets_removals() {
    Log::of(async |log| {
        let mut world = World::cluster(2, Config::lan(), 1).await;
        let right = open_with(&world.nodes[0], MapOptions::new()).await;
        right.insert(1, 1).unwrap();
        let (behind, clock) = with_clock(&mut world, |_| {}).await;
        let on_behind = open_with(&behind, MapOptions::new()).await;
        clock.step_backwards(YEAR);
        right.remove(&1).unwrap();
        right.insert(2, 2).unwrap();
        assert_eq!(right.flush(secs(1)).await.unsynced, [world.id(1)]);
        assert!(on_behind.is_empty() && !log.with("clock differs").is_empty());
        clock.step_forwards(YEAR);
        soon(&world, secs(60), || on_behind.to_vec() == [(2, 2)]).await;
    });
}

#[test]
fn wrong_clock_expires_nothing_on_other_holders_and_heals_when_it_is_corrected() {
    type Step = fn(&WallClock, Duration);
    let (forwards, backwards): (Step, Step) = (WallClock::step_forwards, WallClock::step_backwards);
    for (wrong, correct) in [(forwards, backwards), (backwards, forwards)] {
        Log::of(async |log| {
            let mut world = World::cluster(3, Config::lan(), 1).await;
            let right = open_with(&world.nodes[0], ttl(1000)).await;
            right.insert(1, 1).unwrap();
            let (node, clock) = with_clock(&mut world, |clock| wrong(clock, YEAR)).await;
            let map = open_with(&node, ttl(1000)).await;
            assert_eq!(map.sync_state(), SyncState::Unsynced);
            right.insert(2, 2).unwrap();
            assert_eq!(right.flush(secs(1)).await.unsynced, [world.id(1)]);
            let late = open_with(&join(&mut world).await, ttl(1000)).await;
            sleep(secs(100)).await;
            assert_eq!((right.len(), late.len(), map.len()), (2, 2, 0));
            assert_eq!(map_metrics(&world.nodes[0]).differing_holders, ["n001".into()]);
            assert!(!log.with("have differed for over a minute").is_empty());

            correct(&clock, YEAR);
            soon(&world, secs(60), || map.len() == 2 && map.sync_state().is_synced()).await;
        });
    }
}

// The mock's copies of the replicator's messages, which are private.

#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Greeting>")]
#[peer_message(kind = "memberlist.map.greet/1")]
struct Greet {
    name: String,
    from: Instance,
    profile: Profile,
    wants_holders: bool,
}

#[derive(Serialize, Deserialize)]
struct Greeting {
    profile: Profile,
    checksum: u64,
    holders: Vec<Instance>,
}

#[derive(Serialize, Deserialize)]
struct Instance {
    name: String,
    run: u64,
}

#[derive(Serialize, Deserialize)]
struct Profile {
    opening: u64,
    types: Vec<u8>,
    fingerprint: u32,
    ttl: Option<u64>,
    max_message: u64,
    clock: u64,
    expired_before: u64,
    history: History,
    is_open: bool,
    is_synced: bool,
}

#[derive(Serialize, Deserialize)]
struct History {
    origin: u64,
    gap: Option<Gap>,
}

#[derive(Serialize, Deserialize)]
struct Gap {
    last_sync: u64,
    provisional_before: u64,
}

#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Fetched>")]
#[peer_message(kind = "memberlist.map.fetch/1")]
struct Fetch {
    name: String,
    opening: u64,
    since: u64,
    gap: Option<Gap>,
    digest: Digest,
    after: Option<Vec<u8>>,
    max_message: u64,
}

#[derive(Serialize, Deserialize)]
struct Fetched {
    page: Page,
    oversized: u16,
}

/// Adds a holder that responds to each fetch with a page, after a delay. Its copy always differs, and its clock is
/// ahead by `clock_offset`.
async fn add_mock(
    world: &mut World,
    clock_offset: Duration,
    delay: Duration,
    page: impl Fn() -> Page + Clone + Send + Sync + 'static,
) {
    let on_greet = handler_fn(async move |Greet { mut profile, .. }| {
        profile.clock += clock_offset.as_micros() as u64;
        Some(Greeting { profile, checksum: u64::MAX, holders: Vec::new() })
    });
    let on_fetch = handler_fn(async move |_: Fetch| {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        Some(Fetched { page: page(), oversized: 0 })
    });
    world.add(world.builder(world.nodes.len()).serve(on_greet).serve(on_fetch).seeds(seed(0))).await;
    world.all_see(world.nodes.len(), secs(10)).await;
}

#[test]
fn writes_of_a_peer_follow_the_rules_for_size_and_time() {
    with_cluster(4, Config::lan(), 1, async |mut world| {
        let map = open_with(&world.nodes[0], MapOptions::new()).await;
        map.insert(1, 1).unwrap();
        let empty = LwwMap::default();
        let writes =
            vec![empty.write(&[1], Some(&[9]), u64::MAX), empty.write(&[2], Some(&vec![0; 2 << 20]), 1)];
        add_mock(&mut world, YEAR, Duration::ZERO, move || Page { writes: writes.clone(), next: None }).await;
        soon(&world, REPLICATION_TIMEOUT, || world.nodes[0].metrics().dropped["deferred_write"] > 0).await;
        assert_eq!((map.len(), map.get(&1)), (1, Some(1)));
        map.remove(&1).unwrap();
        assert!(map.is_empty());
    });
}

#[test]
fn endless_pages_are_abandoned_and_do_not_block_other_holders() {
    for delay in [Duration::ZERO, secs(1)] {
        Log::of(async |log| {
            let mut world = World::new(5, Config::lan()).unrecorded();
            world.start(2).await;
            world.meet().await;
            let maps = open_all(&world, MapOptions::new().max_bytes(1 << 20)).await;
            let pages = Arc::new(AtomicU64::new(0));
            let page = move || Page {
                writes: Vec::new(),
                next: Some(pages.fetch_add(1, Relaxed).to_be_bytes().into()),
            };
            add_mock(&mut world, Duration::ZERO, delay, page).await;
            world.network.partition(&[addr(0)], &[addr(1)]);
            (0..200).for_each(|key| maps[1].insert(key, key).unwrap());
            sleep(secs(70)).await;
            assert!(
                maps[0].is_empty()
                    && log
                        .with("pull of a shared value failed")
                        .iter()
                        .any(|line| line.fields.contains("made no progress"))
            );
            world.network.heal();
            soon(&world, secs(30), || maps[0].len() == 200).await;
        });
    }
}
