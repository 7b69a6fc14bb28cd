//! Discovering the holders of a map, reporting its sync state on opening, and handing it off.

use actix_memberlist::shared_values::SyncState;
use actix_memberlist::{Cluster, Config, Json, MapOptions, ShareError};
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, paused, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{REPLICATION_TIMEOUT, join, map_metrics, open_all, open_with, soon};

async fn large_cluster(members: usize) -> World {
    let mut world = World::new(1, Config::lan()).unrecorded();
    world.start(members).await;
    world.meet().await;
    world
}

#[test]
fn map_with_two_holders_survives_deploys_among_many_members() {
    paused(async {
        let mut world = large_cluster(150).await;
        let mut holders = Vec::new();
        for (i, expected) in [(7, SyncState::First), (8, SyncState::Synced)] {
            holders.push((i, open_with(&world.nodes[i], MapOptions::new()).await));
            assert_eq!(holders.last().unwrap().1.sync_state(), expected);
        }
        for key in 0..6 {
            holders[0].1.insert(key, key).unwrap();
            let map = open_with(&join(&mut world).await, MapOptions::new()).await;
            assert_eq!((map.sync_state(), map.len()), (SyncState::Synced, key as usize + 1));
            holders.push((world.nodes.len() - 1, map));
            let (old, _) = holders.remove(0);
            assert!(world.nodes[old].leave(secs(5)).await.unwrap().lost_maps.is_empty());
            world.kill(old).await;
        }
    });
}

#[test]
fn holders_that_opened_on_two_sides_of_a_partition_find_each_other() {
    paused(async {
        let world = large_cluster(60).await;
        let (one, other): (Vec<_>, Vec<_>) = ((0..30).map(addr).collect(), (30..60).map(addr).collect());
        world.network.partition(&one, &other);
        soon(&world, secs(300), || world.nodes.iter().all(|node| node.view().alive_count() == 30)).await;
        let a = open_with(&world.nodes[3], MapOptions::new()).await;
        let b = open_with(&world.nodes[33], MapOptions::new()).await;
        a.insert(1, 1).unwrap();
        b.insert(2, 2).unwrap();
        world.network.heal();
        world.all_see(60, secs(300)).await;
        soon(&world, secs(5), || a.len() == 2 && b.len() == 2).await;
    });
}

#[test]
fn map_with_many_holders_is_broadcast_and_can_be_flushed() {
    paused(async {
        let mut world = large_cluster(50).await;
        let mut maps = open_all(&world, MapOptions::new()).await;
        sleep(secs(120)).await;
        let sent = || world.nodes[0].metrics().user_messages_sent;
        let before = sent();
        maps[0].insert(1, 1).unwrap();
        soon(&world, REPLICATION_TIMEOUT, || maps.iter().all(|map| map.len() == 1)).await;
        assert!(sent() - before < 5, "a write should not be sent to each holder separately");

        maps.push(open_with(&join(&mut world).await, MapOptions::new()).await);
        sleep(REPLICATION_TIMEOUT).await;
        for (key, writer) in [(2, 0), (3, 50), (4, 0)] {
            maps[writer].insert(key, key).unwrap();
            assert_eq!(maps[writer].flush(secs(5)).await.confirmed.len(), 50);
            assert!(maps.iter().all(|map| map.contains_key(&key)));
        }
    });
}

#[test]
fn copy_is_unsynced_until_the_node_has_joined_and_every_member_has_answered() {
    with_cluster(2, Config::lan(), 1, async |mut world| {
        open_with(&world.nodes[0], MapOptions::new()).await.insert(1, 1).unwrap();
        world.network.unplug(addr(0));
        let node = join(&mut world).await;
        let map = open_with(&node, MapOptions::new()).await;
        assert_eq!((map.sync_state(), map_metrics(&node).is_synced), (SyncState::Unsynced, false));
        assert!(!map.flush(secs(1)).await.is_complete());
        world.network.plug_in(addr(0));
        map.synced().await.unwrap();
        assert_eq!((map.sync_state(), map.get(&1)), (SyncState::Synced, Some(1)));

        world.nodes[0].faults().pause(&actix_memberlist::network::faulty::Everyone).unwrap();
        let new = node.shared_cell_with::<u8>("new", MapOptions::new()).await.unwrap();
        assert_eq!(new.sync_state(), SyncState::Unsynced, "the unresponsive member may hold the value");
        world.network.unplug(addr(0));
        world.kill(0).await;
        sleep(secs(60)).await;
        assert_eq!(new.sync_state(), SyncState::Unsynced, "the node may be partitioned");
        world.add(world.builder(2).seeds(seed(1))).await;
        new.synced().await.unwrap();
        assert_eq!(new.sync_state(), SyncState::First);
    });
}

#[test]
fn only_seed_is_filled_after_its_restart_before_it_opens() {
    for is_crash in [false, true] {
        paused(async {
            let mut world = World::new(3, Config::lan());
            for i in 0..3 {
                world.add(world.builder(i).seeds(seed(0))).await;
            }
            let maps = open_all(&world, MapOptions::new()).await;
            maps[1].insert(1, 500).unwrap();
            sleep(secs(100)).await;
            if !is_crash {
                world.nodes[0].leave(secs(5)).await.unwrap();
            }
            world.kill(0).await;
            sleep(secs(8)).await;
            let seed_node = world.builder(0).seeds(seed(0)).start().await.unwrap();
            let map = open_with(&seed_node, MapOptions::new()).await;
            assert_eq!((map.sync_state(), map.get(&1)), (SyncState::Synced, Some(500)));
        });
    }
}

#[test]
fn new_field_needs_json_or_stops_the_rollout() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        user: String,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct New {
        user: String,
        #[serde(default)]
        locale: Option<String>,
    }
    with_cluster(4, Config::lan(), 2, async |world| {
        let ([old, new], options) = ([&world.nodes[0], &world.nodes[1]], MapOptions::new);
        let plain = old.shared_cell_with("plain", options()).await.unwrap();
        plain.set(Old { user: "a".into() }).unwrap();
        let error = new.shared_cell_with::<New>("plain", options()).await.unwrap_err();
        assert!(matches!(error, ShareError::OtherTypes { .. }), "{error}");
        assert!(["n000", "locale", "Json"].iter().all(|word| error.to_string().contains(word)), "{error}");
        assert!(
            plain.flush(secs(1)).await.is_complete(),
            "the node that failed to open the cell should not be a holder"
        );
        let apart = new.shared_cell_with::<New>("plain", options().allow_other_types()).await.unwrap();
        assert!(apart.get().is_none());
        assert_eq!(plain.close(secs(1)).await.confirmed, []);

        old.shared_cell_with("json", options()).await.unwrap().set(Json(Old { user: "a".into() })).unwrap();
        let json = new.shared_cell_with::<Json<New>>("json", options()).await.unwrap();
        assert_eq!(json.get().unwrap().user, "a");
    });
}

#[test]
fn last_holder_waits_for_a_late_successor_and_reports_unopened_maps() {
    with_cluster(5, Config::lan(), 2, async |world| {
        let [old, new] = [&world.nodes[0], &world.nodes[1]];
        for name in ["late", "never"] {
            old.shared_counter_with(name, MapOptions::new()).await.unwrap().add(100).unwrap();
        }
        old.shared_counter_with("empty", MapOptions::new()).await.unwrap();
        let open_late = async {
            sleep(secs(3)).await;
            new.shared_counter_with("late", MapOptions::new()).await.unwrap()
        };
        let (report, late) = tokio::join!(old.leave(secs(10)), open_late);
        let report = report.unwrap();
        assert_eq!((late.get(), report.lost_maps, report.announced), (100, vec!["never".to_owned()], true));
        assert_eq!(old.metrics().dropped["lost_map"], 1);
    });
}

#[test]
fn holders_that_leave_together_do_not_confirm_each_other() {
    with_cluster(6, Config::lan(), 3, async |world| {
        open_all(&world, MapOptions::new()).await[0].insert(1, 1).unwrap();
        sleep(REPLICATION_TIMEOUT).await;
        let start = Instant::now();
        let leave = async |node: &Cluster| node.leave(secs(30)).await.unwrap().lost_maps;
        assert_eq!(futures_util::future::join_all(world.nodes.iter().map(leave)).await, [["map"]; 3]);
        assert!(start.elapsed() < secs(2), "the leaves should not wait, because no successor remains");
    });
}

#[test]
fn successor_with_lower_limits_confirms_only_the_entries_that_fit() {
    let lan = Config::lan;
    for (config, max_bytes, value_len, has_all) in [
        (Config { max_message_size: 128 << 10, ..lan() }, 8 << 20, 200, true),
        (Config { max_message_size: 128 << 10, ..lan() }, 8 << 20, 200_000, false),
        (lan(), 640 << 10, 200, false),
    ] {
        Log::of(async |log| {
            let mut world = World::cluster(7, lan(), 1).await;
            let old = world.nodes[0].shared_map_with::<u32, String>("map", MapOptions::new()).await.unwrap();
            (0..5000)
                .for_each(|key| old.insert(key, "x".repeat(if key == 9 { value_len } else { 200 })).unwrap());
            world.add(world.builder(1).config(config).seeds(seed(0))).await;
            let options = MapOptions::new().max_bytes(max_bytes);
            let new = world.nodes[1].shared_map_with::<u32, String>("map", options).await.unwrap();
            assert!(new.len() > 2000);
            assert_eq!((new.len() == 5000, new.sync_state().is_synced()), (has_all, has_all));
            assert_eq!(log.with("were refused").is_empty(), has_all);
            assert_eq!(world.nodes[0].leave(secs(30)).await.unwrap().lost_maps.is_empty(), has_all);
        });
    }
}
