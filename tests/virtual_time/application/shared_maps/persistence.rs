//! Persisted maps: restarts of all replicas, outdated files, and unusable files.

use std::io::ErrorKind;
use std::path::PathBuf;

use actix_memberlist::shared_values::SyncState;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, Config, MapOptions, ShareError, SharedMap};
use memberlist_tests::loopback::{local, started};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::sleep;

use super::{REPLICATION_TIMEOUT, map_metrics, open_with, soon, ttl};

const RETENTION: u64 = 600;

fn new_world() -> World {
    World::new(1, Config { dead_retention: secs(RETENTION), ..Config::lan() })
}

fn in_file(store: &MemoryStore) -> MapOptions {
    MapOptions::new().persist_in_memory(store.clone())
}

/// With this budget, [`remove_without_trace`] works.
const SMALL_BUDGET: usize = 32 << 10;

/// Removes a key, and then so many further keys that its tombstone is dropped once it is old.
async fn remove_without_trace(map: &SharedMap<u32, u32>, key: u32) {
    map.remove(&key).unwrap();
    sleep(ms(1)).await;
    for key in 1000..1100 {
        map.remove(&key).unwrap();
    }
}

/// Starts a node that joins `seeds`, and opens the map on it.
async fn start(
    world: &World,
    i: usize,
    seeds: &[usize],
    options: MapOptions,
) -> (Cluster, SharedMap<u32, u32>) {
    let seeds: Vec<_> = seeds.iter().copied().map(seed).collect();
    let node = world.builder(i).seeds(seeds.join(",")).start().await.unwrap();
    let map = open_with(&node, options).await;
    (node, map)
}

#[test]
fn writes_and_removals_survive_a_leave_or_a_flush_and_a_crash_of_all_replicas() {
    paused(async {
        let (world, disks) = (new_world(), [MemoryStore::new(), MemoryStore::new()]);
        disks.iter().for_each(|disk| disk.slow(ms(300)));
        let (a, on_a) = start(&world, 0, &[], in_file(&disks[0])).await;
        let (b, on_b) = start(&world, 1, &[0], in_file(&disks[1])).await;
        (1..=2).for_each(|key| on_b.insert(key, key).unwrap());
        assert!(on_b.flush(secs(5)).await.is_complete());
        b.shutdown().await;
        on_a.remove(&1).unwrap();
        on_a.insert(3, 3).unwrap();
        assert!(a.leave(secs(5)).await.unwrap().lost_maps.is_empty());
        a.shutdown().await;

        let (_b, on_b) = start(&world, 1, &[], in_file(&disks[1])).await;
        assert_eq!((on_b.sync_state(), on_b.to_vec()), (SyncState::First, vec![(1, 1), (2, 2)]));
        let a = world.builder(0).seeds(seed(1)).start().await.unwrap();
        sleep(secs(2)).await;
        let on_a = open_with(&a, in_file(&disks[0])).await;
        soon(&world, REPLICATION_TIMEOUT, || {
            [&on_a, &on_b].iter().all(|map| map.to_vec() == [(2, 2), (3, 3)])
        })
        .await;
    });
}

#[test]
fn entry_that_expires_during_the_downtime_does_not_return_with_a_longer_ttl() {
    paused(async {
        let (world, disk) = (new_world(), MemoryStore::new());
        let (node, map) = start(&world, 0, &[], ttl(100).persist_in_memory(disk.clone())).await;
        map.insert(1, 1).unwrap();
        sleep(secs(60)).await;
        map.insert(2, 2).unwrap();
        sleep(REPLICATION_TIMEOUT).await;
        node.shutdown().await;
        sleep(secs(60)).await;
        let (_node, map) = start(&world, 0, &[], ttl(200).persist_in_memory(disk)).await;
        assert_eq!(map.to_vec(), [(2, 2)]);
        sleep(secs(140)).await;
        assert!(map.is_empty(), "the file should preserve the write time");
    });
}

#[test]
fn entries_of_an_old_file_are_served_until_a_fresher_holder_lacks_them() {
    paused(async {
        let (world, disk) = (new_world(), MemoryStore::new());
        let (stale, map) = start(&world, 0, &[], in_file(&disk)).await;
        let (_fresh, on_fresh) = start(&world, 1, &[0], MapOptions::new().max_bytes(SMALL_BUDGET)).await;
        (1..=2).for_each(|key| map.insert(key, key).unwrap());
        stale.leave(secs(5)).await.unwrap();
        stale.shutdown().await;
        remove_without_trace(&on_fresh, 1).await;
        sleep(secs(2 * RETENTION)).await;

        // The entries stay provisional in the copy of a node that has no file.
        world.network.partition(&[addr(0), addr(2)], &[addr(1)]);
        let (stale, on_stale) = start(&world, 0, &[], in_file(&disk)).await;
        let (_new, on_new) = start(&world, 2, &[0], MapOptions::new()).await;
        on_stale.insert(3, 3).unwrap();
        assert!(on_stale.flush(secs(1)).await.is_complete());
        assert_eq!((on_stale.len(), on_new.len()), (3, 3));

        let mut events = on_fresh.events();
        world.network.heal();
        stale.join(&[seed(1).as_str()]).await.unwrap();
        let maps = [&on_stale, &on_new, &on_fresh];
        soon(&world, secs(5), || maps.iter().all(|map| map.to_vec() == [(2, 2), (3, 3)])).await;
        sleep(secs(120)).await;
        on_fresh.insert(4, 4).unwrap();
        for key in [3, 4] {
            assert_eq!(events.recv().await, Some(actix_memberlist::MapEvent::Written(key)));
        }
    });
}

#[test]
fn old_files_of_all_replicas_are_merged_even_if_a_node_without_a_file_starts_first() {
    paused(async {
        let (world, disks) = (new_world(), [MemoryStore::new(), MemoryStore::new()]);
        let (a, on_a) = start(&world, 0, &[], in_file(&disks[0])).await;
        let (b, on_b) = start(&world, 1, &[0], in_file(&disks[1])).await;
        (1..=2).for_each(|key| on_b.insert(key, key).unwrap());
        b.leave(secs(5)).await.unwrap();
        b.shutdown().await;
        on_a.remove(&1).unwrap();
        a.leave(secs(5)).await.unwrap();
        a.shutdown().await;
        sleep(secs(5 * RETENTION)).await;

        let (_new, on_new) = start(&world, 2, &[], MapOptions::new()).await;
        let (_a, on_a) = start(&world, 0, &[2], in_file(&disks[0])).await;
        let (_b, on_b) = start(&world, 1, &[2], in_file(&disks[1])).await;
        for _ in 0..3 {
            sleep(secs(RETENTION)).await;
            assert!([&on_new, &on_a, &on_b].iter().all(|map| map.to_vec() == [(2, 2)]));
        }
    });
}

#[test]
fn empty_file_still_proves_that_an_old_entry_was_removed() {
    paused(async {
        let (world, disks) = (new_world(), [MemoryStore::new(), MemoryStore::new()]);
        let (a, on_a) = start(&world, 0, &[], in_file(&disks[0])).await;
        let options = in_file(&disks[1]).max_bytes(SMALL_BUDGET);
        let (b, on_b) = start(&world, 1, &[0], options.clone()).await;
        on_a.insert(1, 1).unwrap();
        a.leave(secs(5)).await.unwrap();
        a.shutdown().await;
        remove_without_trace(&on_b, 1).await;
        sleep(secs(2 * RETENTION)).await;
        b.shutdown().await;
        let (_b, on_b) = start(&world, 1, &[], options).await;
        let (_a, on_a) = start(&world, 0, &[1], in_file(&disks[0])).await;
        sleep(secs(60)).await;
        assert!(on_a.is_empty() && on_b.is_empty());
    });
}

#[test]
fn restart_after_a_long_isolation_keeps_its_own_writes_and_restores_no_removed_entry() {
    paused(async {
        let (world, disk) = (new_world(), MemoryStore::new());
        let (_other, on_other) = start(&world, 1, &[], MapOptions::new().max_bytes(SMALL_BUDGET)).await;
        let (isolated, map) = start(&world, 0, &[1], in_file(&disk)).await;
        map.insert(1, 1).unwrap();
        assert!(map.flush(secs(5)).await.is_complete());
        sleep(secs(1)).await;
        world.network.partition(&[addr(0)], &[addr(1)]);
        remove_without_trace(&on_other, 1).await;
        map.insert(2, 2).unwrap();
        sleep(secs(2 * RETENTION)).await;
        isolated.shutdown().await;

        world.network.heal();
        let (_node, map) = start(&world, 0, &[1], in_file(&disk)).await;
        sleep(secs(60)).await;
        assert_eq!((map.to_vec(), on_other.to_vec()), (vec![(2, 2)], vec![(2, 2)]));
    });
}

#[test]
fn write_survives_if_the_holder_that_missed_it_starts_first_and_runs_alone() {
    // The second delay makes the first holder's own file outdated.
    for delay in [10, 2 * RETENTION] {
        paused(async {
            let (world, disks) = (new_world(), [(); 3].map(|()| MemoryStore::new()));
            let (first, on_first) = start(&world, 0, &[], in_file(&disks[0])).await;
            let (writer, on_writer) = start(&world, 1, &[0], in_file(&disks[1])).await;
            let (third, _) = start(&world, 2, &[0], in_file(&disks[2])).await;
            on_first.insert(1, 1).unwrap();
            first.leave(secs(5)).await.unwrap();
            first.shutdown().await;
            sleep(secs(delay)).await;
            on_writer.insert(2, 2).unwrap();
            assert!(on_writer.flush(secs(5)).await.is_complete());
            for node in [writer, third] {
                node.leave(secs(5)).await.unwrap();
                node.shutdown().await;
            }

            let (_first, on_first) = start(&world, 0, &[], in_file(&disks[0])).await;
            sleep(secs(2 * RETENTION)).await;
            let (_writer, on_writer) = start(&world, 1, &[0], in_file(&disks[1])).await;
            sleep(secs(60)).await;
            assert!([on_first, on_writer].iter().all(|map| map.to_vec() == [(1, 1), (2, 2)]), "{delay}");
        });
    }
}

#[test]
fn holder_that_started_empty_does_not_erase_an_old_file() {
    paused(async {
        let (world, disk) = (new_world(), MemoryStore::new());
        let (node, map) = start(&world, 0, &[], in_file(&disk)).await;
        map.insert(1, 1).unwrap();
        node.leave(secs(5)).await.unwrap();
        node.shutdown().await;
        sleep(secs(2 * RETENTION)).await;
        let other = world.builder(1).start().await.unwrap();
        let on_other = open_with(&other, MapOptions::new()).await;
        on_other.insert(2, 2).unwrap();
        // The timestamp of a default does not prove that this holder is old.
        on_other.insert_default(3, 3).unwrap();
        let (_node, map) = start(&world, 0, &[1], in_file(&disk)).await;
        sleep(secs(60)).await;
        assert_eq!(map.to_vec(), [(1, 1), (2, 2), (3, 3)]);
    });
}

#[test]
fn file_of_an_idle_map_stays_fresh() {
    paused(async {
        let (world, disk) = (new_world(), MemoryStore::new());
        let (node, map) = start(&world, 0, &[], in_file(&disk)).await;
        let (_other, on_other) = start(&world, 1, &[0], MapOptions::new().max_bytes(1)).await;
        map.insert(1, 1).unwrap();
        sleep(secs(3 * RETENTION)).await;
        node.shutdown().await;
        sleep(secs(30)).await;
        // A provisional entry would be dropped, because the other holder had no capacity for it.
        let (_node, map) = start(&world, 0, &[1], in_file(&disk)).await;
        assert_eq!((map.len(), on_other.len()), (1, 0));
    });
}

#[test]
fn failed_save_is_reported_and_retried() {
    paused(async {
        let (world, disk) = (new_world(), MemoryStore::new());
        let (node, map) = start(&world, 0, &[], in_file(&disk)).await;
        disk.fail(Some(ErrorKind::StorageFull));
        map.insert(1, 1).unwrap();
        let report = map.flush(secs(5)).await;
        assert!(!report.is_complete() && report.save_error.unwrap().contains("no storage space"));
        assert!(map_metrics(&node).is_save_failing && map_metrics(&node).save_failures == 1);
        disk.fail(None);
        soon(&world, secs(3), || !map_metrics(&node).is_save_failing).await;
        assert!(map.flush(secs(5)).await.is_complete());

        disk.fail(Some(ErrorKind::StorageFull));
        map.insert(2, 2).unwrap();
        assert_eq!(node.leave(secs(5)).await.unwrap().lost_maps, ["map"]);
    });
}

#[test]
fn map_opens_on_a_full_disk_but_not_on_one_that_forbids_writes() {
    use ErrorKind::{PermissionDenied, QuotaExceeded, StorageFull};

    for (error, opens) in [(StorageFull, true), (QuotaExceeded, true), (PermissionDenied, false)] {
        paused(async {
            let world = new_world();
            let (_peer, on_peer) = start(&world, 0, &[], MapOptions::new()).await;
            on_peer.insert(1, 1).unwrap();
            let node = world.builder(1).seeds(seed(0)).start().await.unwrap();
            let disk = MemoryStore::new();
            disk.slow(ms(100));
            let fail_after_the_read = async {
                sleep(ms(150)).await;
                disk.fail(Some(error));
            };
            let open = node.shared_map_with::<u32, u32>("map", in_file(&disk));
            let (opened, ()) = tokio::join!(open, fail_after_the_read);
            assert_eq!(opened.is_ok(), opens, "{opened:?}");

            let Ok(map) = opened else { return };
            assert_eq!((map.sync_state(), map.get(&1)), (SyncState::Synced, Some(1)));
            assert!(map_metrics(&node).is_save_failing && map.flush(secs(1)).await.save_error.is_some());

            disk.fail(None);
            soon(&world, secs(3), || !map_metrics(&node).is_save_failing).await;
            node.shutdown().await;
            let (_node, restored) = start(&world, 2, &[], in_file(&disk)).await;
            assert_eq!(restored.get(&1), Some(1));
        });
    }
}

#[test]
fn damaged_foreign_or_unwritable_file_is_an_error_and_stays_unchanged() {
    paused(async {
        let (world, disk) = (new_world(), MemoryStore::new());
        let (node, map) = start(&world, 0, &[], in_file(&disk)).await;
        (0..1000).for_each(|key| map.insert(key, key).unwrap());
        assert!(map.close(secs(1)).await.is_complete());
        let intact = disk.record().unwrap();
        let check = |error: ShareError, cause: &str, record: &[u8]| {
            assert!(matches!(error, ShareError::File { .. }) && error.to_string().contains(cause), "{error}");
            assert_eq!(disk.record().unwrap(), record);
        };
        let open = async |node: &Cluster, name, options| {
            node.shared_map_with::<u32, u32>(name, options).await.unwrap_err()
        };

        check(open(&node, "other", in_file(&disk)).await, "belongs to the shared value \"map\"", &intact);
        check(open(&node, "map", in_file(&disk).max_bytes(1000)).await, "raise `max_bytes`", &intact);
        let other_types = node.shared_map_with::<u32, i32>("map", in_file(&disk).allow_other_types()).await;
        check(other_types.unwrap_err(), "incompatible types", &intact);
        let staging = world.builder(1).label("staging").start().await.unwrap();
        check(open(&staging, "map", in_file(&disk)).await, "another label", &intact);
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        for (record, cause) in
            [(&flipped[..], "damaged"), (&intact[..intact.len() - 1], "damaged"), (b"a = 1", "not a")]
        {
            disk.put(Some(record.to_vec()));
            check(open(&node, "map", in_file(&disk)).await, cause, record);
        }
        disk.put(Some(intact.clone()));
        disk.fail(Some(ErrorKind::PermissionDenied));
        check(open(&node, "map", in_file(&disk)).await, "permission denied", &intact);
        disk.fail(None);
        assert_eq!(open_with(&node, in_file(&disk)).await.len(), 1000);
    });
}

struct Directory(PathBuf);

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

mod real_time {
    use super::*;

    #[test]
    fn real_file_is_locked_until_its_node_stops() {
        let directory = Directory(std::env::temp_dir().join(format!("shared-map-{}", std::process::id())));
        std::fs::create_dir_all(&directory.0).unwrap();
        let options = MapOptions::new().persist(directory.0.join("flags"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (a, b) = (started(local("a")).await, started(local("b")).await);
            let map = open_with(&a, options.clone()).await;
            map.insert(1, 1).unwrap();
            assert!(map.flush(secs(60)).await.is_complete());
            let error = b.shared_map_with::<u32, u32>("map", options.clone()).await.unwrap_err().to_string();
            assert!(error.contains("flags") && error.contains("in use"), "{error}");
            let missing = MapOptions::new().persist(directory.0.join("missing/flags"));
            let error = b.shared_map_with::<u32, u32>("map", missing).await.unwrap_err().to_string();
            assert!(error.contains("directory does not exist"), "{error}");

            a.shutdown().await;
            assert_eq!(open_with(&b, options).await.get(&1), Some(1));
        });
    }
}

#[test]
fn write_of_a_lone_replica_is_kept_when_it_returns_to_a_peer_that_never_had_the_write() {
    for has_file in [true, false] {
        paused(async {
            let world = new_world();
            let disks = [MemoryStore::new(), MemoryStore::new()];
            let first_disk = if has_file { disks[0].clone() } else { MemoryStore::new() };
            let (a, on_a) = start(&world, 0, &[], in_file(&first_disk)).await;
            let (b, _on_b) = start(&world, 1, &[0], in_file(&disks[1])).await;
            on_a.insert(1, 1).unwrap();
            // Both files record a sync after the write.
            sleep(secs(RETENTION / 4)).await;
            tokio::join!(a.shutdown(), b.shutdown());

            let (a, on_a) = start(&world, 0, &[], in_file(&disks[0])).await;
            on_a.insert(2, 2).unwrap();
            sleep(secs(RETENTION / 4)).await;
            a.leave(secs(5)).await.unwrap();
            a.shutdown().await;

            let (_b, on_b) = start(&world, 1, &[], in_file(&disks[1])).await;
            sleep(secs(2 * RETENTION)).await;
            let (_a, on_a) = start(&world, 0, &[1], in_file(&disks[0])).await;
            sleep(secs(60)).await;
            assert_eq!([on_a.to_vec(), on_b.to_vec()], [[(1, 1), (2, 2)]; 2], "with a file: {has_file}");
        });
    }
}
