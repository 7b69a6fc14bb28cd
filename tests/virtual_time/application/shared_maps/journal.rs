//! The journal of a large persistent map.

use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, Config, MapOptions, SharedMap};
use memberlist_protocol::sync::map_file::MapFile;
use memberlist_tests::{World, paused, secs};

type Map = SharedMap<u32, String>;

/// The number of entries that fill most of the budget, and are enough for a journal.
const ENTRIES: u32 = 150;

fn options(disk: &MemoryStore) -> MapOptions {
    MapOptions::new().max_bytes(2 << 20).persist_in_memory(disk.clone())
}

async fn start(world: &World, disk: &MemoryStore) -> (Cluster, Map) {
    let node = world.builder(0).start().await.unwrap();
    let map = node.shared_map_with("map", options(disk)).await.unwrap();
    (node, map)
}

async fn set(map: &Map, key: u32, letter: &str) {
    map.insert(key, letter.repeat(10_000)).unwrap();
    assert!(map.flush(secs(5)).await.is_complete());
}

async fn start_large(world: &World, disk: &MemoryStore) -> (Cluster, Map) {
    let (node, map) = start(world, disk).await;
    for key in 0..ENTRIES - 1 {
        map.insert(key, "a".repeat(10_000)).unwrap();
    }
    set(&map, ENTRIES - 1, "a").await;
    (node, map)
}

fn base(disk: &MemoryStore) -> MapFile {
    MapFile::read(&disk.record().unwrap()).unwrap()
}

#[test]
fn small_map_has_no_journal() {
    paused(async {
        let (world, disk) = (World::new(1, Config::lan()), MemoryStore::new());
        let (_node, map) = start(&world, &disk).await;
        for key in 0..50 {
            set(&map, key, "a").await;
        }
        assert_eq!((base(&disk).writes.len(), disk.files()), (50, Vec::new()));
    });
}

#[test]
fn changes_of_a_large_map_are_appended_and_compacted_and_survive_a_crash() {
    paused(async {
        let (world, disk) = (World::new(1, Config::lan()), MemoryStore::new());
        let (node, map) = start_large(&world, &disk).await;
        let before = disk.saved_bytes();
        // Together with the base, the journal has more entries than the budget allows.
        for key in 0..220 {
            map.remove(&key).unwrap();
            set(&map, key + ENTRIES, "b").await;
        }
        let (written, journal) = (disk.saved_bytes() - before, disk.files().remove(0).1);
        assert!(written < 220 * 35_000 && journal.len() < 800_000, "{written}, {}", journal.len());
        let expected = map.to_vec();
        node.shutdown().await;
        assert!(start(&world, &disk).await.1.to_vec() == expected);
    });
}

#[test]
fn burst_that_needs_several_records_survives_a_crash() {
    // One burst has too many bytes for a record, and the other too many keys.
    for (count, len) in [(300, 10_000), (9000, 1)] {
        paused(async {
            let world = World::new(1, Config::lan());
            let disk = MemoryStore::new();
            let options = options(&disk).max_bytes(16 << 20);
            let node = world.builder(0).start().await.unwrap();
            let map: Map = node.shared_map_with("map", options.clone()).await.unwrap();
            // With a base of this size, the burst causes no compaction.
            for key in 0..800 {
                map.insert(key, "a".repeat(10_000)).unwrap();
            }
            assert!(map.flush(secs(5)).await.is_complete());

            for key in 800..800 + count {
                map.insert(key, "b".repeat(len)).unwrap();
            }
            assert!(map.flush(secs(5)).await.is_complete());
            let expected = map.to_vec();
            node.shutdown().await;
            assert_eq!(base(&disk).writes.len(), 800);

            let node = world.builder(0).start().await.unwrap();
            let restored: Map = node.shared_map_with("map", options).await.unwrap();
            assert!(restored.to_vec() == expected, "{} of {} entries", restored.len(), expected.len());
        });
    }
}

#[test]
fn leave_moves_all_changes_into_the_base() {
    paused(async {
        let (world, disk) = (World::new(1, Config::lan()), MemoryStore::new());
        let (node, map) = start_large(&world, &disk).await;
        set(&map, ENTRIES, "b").await;
        assert_eq!((base(&disk).writes.len(), disk.files().len()), (ENTRIES as usize, 1));
        node.leave(secs(5)).await.unwrap();
        assert_eq!((base(&disk).writes.len(), disk.files().len()), (ENTRIES as usize + 1, 0));
    });
}

#[test]
fn journal_is_discarded_after_an_earlier_release_has_replaced_the_base() {
    paused(async {
        let (world, disk) = (World::new(1, Config::lan()), MemoryStore::new());
        let (node, map) = start_large(&world, &disk).await;
        set(&map, ENTRIES, "b").await;
        node.shutdown().await;
        disk.put(Some(MapFile { writes: Vec::new(), ..base(&disk) }.to_bytes()));
        let (_node, map) = start(&world, &disk).await;
        assert_eq!((map.len(), disk.files()), (0, Vec::new()));
    });
}

#[test]
fn failed_append_is_reported_and_followed_by_a_new_base() {
    paused(async {
        let (world, disk) = (World::new(1, Config::lan()), MemoryStore::new());
        let (node, map) = start_large(&world, &disk).await;
        set(&map, 0, "b").await;
        disk.lose_power_after(Some(0));
        map.insert(1, "c".into()).unwrap();
        assert!(map.flush(secs(5)).await.save_error.is_some());
        disk.lose_power_after(None);
        tokio::time::sleep(secs(3)).await;
        set(&map, 2, "d").await;
        let expected = map.to_vec();
        node.shutdown().await;
        assert!(start(&world, &disk).await.1.to_vec() == expected);
    });
}
