//! The replication of shared maps and shared values.

use std::collections::BTreeSet;

use actix_memberlist::shared_values::{Shared, SyncState};
use actix_memberlist::{Config, MapOptions, SharedValue};
use memberlist_tests::log::Log;
use memberlist_tests::wall_clock::WallClock;
use memberlist_tests::{World, addr, paused, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::Restarted;

/// Makes one clock read panic while a node fills, merges and pulls a map. Returns the names of the restarted
/// actors.
async fn replicate_with_a_panic(reading: usize) -> Vec<&'static str> {
    // The failure detector would read the clock too.
    let world = World::cluster(1, Config { probe_interval: secs(0), ..Config::lan() }, 1).await;
    let source = world.nodes[0].shared_map_with::<u32, u32>("map", MapOptions::new()).await.unwrap();
    source.insert(1, 1).unwrap();
    let clock = WallClock::new(&world.network);
    let node = world.builder(1).network(clock.clone()).seeds(seed(0)).start().await.unwrap();
    sleep(secs(5)).await;
    let mut restarted = Restarted::subscribe(&node);
    // The first reading is on the caller's thread.
    clock.panic_after(1 + reading);
    let copy = node.shared_map_with::<u32, u32>("map", MapOptions::new()).await.unwrap();
    assert_eq!((copy.sync_state(), copy.len()), (SyncState::Synced, 1), "reading {reading}");
    for key in [2, 3] {
        world.network.unplug(addr(1));
        source.insert(key, key).unwrap();
        sleep(secs(60)).await;
        world.network.plug_in(addr(1));
        sleep(secs(120)).await;
    }
    source.insert(4, 4).unwrap();
    assert!(source.flush(secs(1)).await.is_complete(), "reading {reading}");
    assert_eq!((copy.len(), node.metrics().dropped["panicked"]), (4, 1), "reading {reading}");
    restarted.names().await
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "slow without optimization")]
fn shared_map_is_replicated_after_a_panic_in_its_actor_or_tasks() {
    let restarted: BTreeSet<_> = (0..24).map(|reading| paused(replicate_with_a_panic(reading))).collect();
    // A task that panics is retried without a restart of the actor.
    assert_eq!(Vec::from_iter(restarted), [vec![], vec!["Replicator"]]);
}

#[derive(Default, Serialize, Deserialize)]
struct Numbers {
    all: BTreeSet<u32>,
    #[serde(skip)]
    rejects_13: bool,
}

impl SharedValue for Numbers {
    const KEY: &'static str = "numbers/1";

    fn merge(&mut self, other: Self) {
        assert!(!(self.rejects_13 && other.all.contains(&13)), "injected panic in merge");
        self.all.extend(other.all);
    }
}

#[test]
fn shared_value_is_replicated_after_a_panic_in_its_actor() {
    Log::of(async |log| {
        let mut world = World::new(2, Config { push_pull_interval: secs(0), ..Config::lan() });
        let (source, copy) = (
            Shared::new(Numbers::default()),
            Shared::new(Numbers { rejects_13: true, ..Numbers::default() }),
        );
        world.add(world.builder(0).share_value(&source)).await;
        world.add(world.builder(1).share_value(&copy).seeds(seed(0))).await;
        let mut restarted = Restarted::subscribe(&world.nodes[1]);
        sleep(secs(5)).await;
        // The actor catches the panic in `merge`, but not the panic injected into the resulting log line.
        log.panic_at("merging a shared value panicked", 1);
        for number in [13, 1] {
            source.merge(Numbers { all: [number].into(), rejects_13: false }).unwrap();
            sleep(secs(5)).await;
        }
        assert!(copy.read(|numbers| numbers.all.contains(&1)));
        assert_eq!(restarted.names().await, ["shared value"]);
    });
}
