//! Default values, which lose against all other writes.

use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, Config, MapOptions, ShareError, SharedMap};
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, cluster_test, paused, secs, seed};
use tokio::time::sleep;

use super::{open_all, open_with, ttl};

#[test]
fn defaults_of_a_node_that_started_alone_lose_against_earlier_writes_and_removals() {
    paused(async {
        let world = World::new(1, Config::lan());
        let first = world.builder(0).start().await.unwrap();
        let on_first = open_with(&first, MapOptions::new()).await;
        on_first.insert(1, 5).unwrap();
        on_first.remove(&2).unwrap();
        on_first.insert_default(3, 5).unwrap();
        first.shared_cell_with::<u32>("cell", MapOptions::new()).await.unwrap().set(5).unwrap();
        sleep(secs(60)).await;

        let lone = world.builder(1).start().await.unwrap();
        let on_lone = open_with(&lone, MapOptions::new()).await;
        let cell = lone.shared_cell_with::<u32>("cell", MapOptions::new()).await.unwrap();
        (1..=4).for_each(|key| on_lone.insert_default(key, 9).unwrap());
        cell.set_default(9).unwrap();
        assert_eq!((on_lone.len(), cell.get()), (4, Some(9)));

        lone.join(&[seed(0).as_str()]).await.unwrap();
        sleep(secs(5)).await;
        assert_eq!([on_first.to_vec(), on_lone.to_vec()], [[(1, 5), (3, 9), (4, 9)]; 2]);
        assert_eq!(cell.get(), Some(5));
    });
}

#[test]
fn default_is_replicated_and_replaces_nothing() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let maps = open_all(&world, MapOptions::new()).await;
        maps[0].insert(1, 5).unwrap();
        maps[0].remove(&2).unwrap();
        maps[0].insert_default(3, 5).unwrap();
        (1..=4).for_each(|key| maps[0].insert_default(key, 9).unwrap());

        assert!(maps[0].flush(secs(1)).await.is_complete());
        assert_eq!(maps[1].to_vec(), [(1, 5), (3, 5), (4, 9)]);
    });
}

#[test]
fn default_is_saved_and_is_refused_with_a_ttl() {
    with_cluster(1, Config::lan(), 1, async |world| {
        let node = &world.nodes[0];
        let in_file = MapOptions::new().persist_in_memory(MemoryStore::new());
        let map = open_with(node, in_file.clone()).await;
        map.insert_default(1, 9).unwrap();
        map.close(secs(1)).await;
        assert_eq!(map.insert_default(1, 9), Err(ShareError::Closed));
        assert_eq!(open_with(node, in_file).await.get(&1), Some(9));

        let expiring = node.shared_map_with::<u32, u32>("expiring", ttl(60)).await.unwrap();
        assert!(matches!(expiring.insert_default(1, 9), Err(ShareError::Options(_))));
    });
}

#[cluster_test]
async fn default_on_a_copy_from_an_old_file_survives_a_fresher_holder(cluster: TestCluster) {
    let [fresh, old] = [MemoryStore::new(), MemoryStore::new()].map(|file| {
        async move |node: Cluster| open_with(&node, MapOptions::new().persist_in_memory(file.clone())).await
    });
    let map = |replica| cluster.app::<SharedMap<u32, u32>>(replica);
    cluster.start(1, fresh.clone()).await;
    cluster.start(1, old.clone()).await;
    map(0).insert(1, 1).unwrap();
    sleep(secs(30)).await;

    cluster.terminate(1, secs(5)).await;
    cluster.advance_clocks(secs(30 * 86_400));
    sleep(secs(300)).await;
    map(0).insert(2, 2).unwrap();
    cluster.terminate(0, secs(5)).await;

    cluster.start(1, old).await;
    map(0).insert_default(7, 7).unwrap();
    cluster.start(1, fresh).await;
    sleep(secs(120)).await;
    assert_eq!([map(0).get(&7), map(1).get(&7)], [Some(7); 2]);
}
