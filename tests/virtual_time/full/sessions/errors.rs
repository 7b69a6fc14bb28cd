//! The errors of each `SessionStore` on a replica that is unsynced, has left, or gets no confirmation.

use actix_memberlist::Config;
use actix_memberlist::shared_values::{MissingReason, SyncState};
use memberlist_tests::{World, addr, cluster_test, paused, secs, seed};
use tokio::time::{Instant, sleep};

use super::calls::*;
use super::*;

#[cluster_test(seeds = 2)]
async fn a_change_that_is_not_confirmed_within_the_timeout_fails_and_still_replicates(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().timeout(secs(3))).await;
    let updated = login(&a, "ann").await;
    let deleted = login(&a, "ann").await;
    let node = cluster.node(0);
    let peer = cluster.node(1);
    // Probes still pass, so the failure detector has no suspicion.
    let stall = || _ = node.faults().to(&peer).unwrap().stall();
    stall();
    let expected =
        SessionError::Unconfirmed { replica: peer.view().local().id.clone(), reason: MissingReason::Timeout };
    // A confirmed write between the faults makes the peer count as reachable again.
    let heal = async || {
        node.faults().heal(&peer).unwrap();
        cluster.run_for(SETTLE).await;
        assert_everywhere(&cluster, &login(&a, "eve").await, Some("eve"));
    };
    assert_eq!(cause(a.save(state("bob"), &TTL).await), expected.to_string());
    heal().await;

    stall();
    assert_eq!(cause(a.update(&updated, state("bob"), &TTL).await), expected.to_string());
    heal().await;
    assert_everywhere(&cluster, &updated, Some("bob"));

    stall();
    assert_eq!(cause(a.delete(&deleted).await), expected.to_string());
    assert_eq!(load(&b, &deleted).await, Some(state("ann")));
    heal().await;
    assert_everywhere(&cluster, &deleted, None);
}

#[cluster_test(seeds = 2)]
async fn a_replica_that_has_left_refuses_all_calls(cluster: TestCluster) {
    let [a, _] = start(&cluster).await;
    let key = login(&a, "ann").await;
    cluster.node(0).leave(secs(5)).await.unwrap();
    assert_eq!(cause(a.load(&key).await), SessionError::Stopped.to_string());
    assert_eq!(cause(a.save(state("bob"), &TTL).await), SessionError::Stopped.to_string());
    assert_eq!(cause(a.update(&key, state("bob"), &TTL).await), SessionError::Stopped.to_string());
    assert_eq!(cause(a.update_ttl(&key, &TTL).await), SessionError::Stopped.to_string());
    assert_eq!(cause(a.delete(&key).await), SessionError::Stopped.to_string());
}

#[test]
fn an_unsynced_replica_fails_calls_instead_of_reporting_no_session() {
    for adapter in Adapter::ALL {
        paused(async {
            let world = World::new(1, Config::lan());
            let store = app(world.builder(0).start().await.unwrap()).await;
            let first = Calls { adapter, store };
            let key = login(&first, "ann").await;
            let ended = login(&first, "bob").await;
            world.network.unplug(addr(0));
            let store = app(world.builder(1).seeds([seed(0)]).start().await.unwrap()).await;
            let late = Calls { adapter, store };
            assert_eq!(late.store.sync_state(), SyncState::Unsynced);

            let called_at = Instant::now();
            assert_eq!(cause(late.load(&key).await), SessionError::Unsynced.to_string());
            assert_eq!(called_at.elapsed().as_secs(), 10);
            assert_eq!(cause(late.save(state("eve"), &TTL).await), SessionError::Unsynced.to_string());
            assert_eq!(
                cause(late.update(&key, state("eve"), &TTL).await),
                SessionError::Unsynced.to_string()
            );
            assert_eq!(cause(late.update_ttl(&key, &TTL).await), SessionError::Unsynced.to_string());
            assert_eq!(cause(late.delete(&ended).await), SessionError::Unsynced.to_string());

            world.network.plug_in(addr(0));
            sleep(SETTLE).await;
            assert_eq!(late.store.sync_state(), SyncState::Synced);
            assert_eq!(load(&late, &key).await, Some(state("ann")));
        });
    }
}

#[test]
fn a_call_on_an_unsynced_replica_waits_for_the_copy() {
    for adapter in Adapter::ALL {
        paused(async {
            let world = World::new(1, Config::lan());
            let store = app(world.builder(0).start().await.unwrap()).await;
            let first = Calls { adapter, store };
            let key = login(&first, "ann").await;
            world.network.unplug(addr(0));
            let node = world.builder(1).seeds([seed(0)]).start().await.unwrap();
            let store = app_with(SessionOptions::new().timeout(SETTLE))(node).await;
            let late = Calls { adapter, store };
            assert_eq!(late.store.sync_state(), SyncState::Unsynced);
            world.network.plug_in(addr(0));
            assert_eq!(load(&late, &key).await, Some(state("ann")));
        });
    }
}
