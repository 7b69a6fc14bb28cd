//! Crashes, deploys, partitions, and replicas that are unsynced or have left.

use std::cell::Cell;

use actix_memberlist::testing::{Deploy, DeployOrder};
use actix_memberlist::{Config, MissingReason, SyncState, cluster_test};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};

use super::*;

#[cluster_test(seeds = 10)]
async fn acknowledged_changes_survive_a_crash_and_writes_resume(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    let (kept, ended) = (login(&a, "ann").await, login(&a, "bob").await);
    a.delete(&ended).await.unwrap();
    update(&a, &kept, "eve").await;
    cluster.kill(0).await;
    assert_everywhere(&cluster, &kept, Some("eve"));
    assert_everywhere(&cluster, &ended, None);

    let crashed_at = Instant::now();
    let new = login(&b, "joe").await;
    assert!(crashed_at.elapsed() < secs(5), "{:?} of virtual time", crashed_at.elapsed());
    assert_everywhere(&cluster, &new, Some("joe"));
}

/// Logs users in, and every second user out, on changing replicas while `deploy` runs.
async fn deploy_under_traffic(cluster: &TestCluster, deploy: &Deploy) {
    cluster.start(3, app).await;
    let is_done = Cell::new(false);
    let deploying = async {
        cluster.run_for(ms(200)).await;
        cluster.deploy(deploy, app).await;
        is_done.set(true);
    };
    let traffic = async {
        let mut sessions = Vec::new();
        while !is_done.get() {
            let number = sessions.len();
            let store = |offset: usize| {
                let stores = ready_stores(cluster);
                stores[(number + offset) % stores.len()].clone()
            };
            let key = login(&store(0), "ann").await;
            assert_everywhere(cluster, &key, Some("ann"));
            let user = (number % 2 == 0).then_some("ann");
            if user.is_none() {
                store(1).delete(&key).await.unwrap();
                assert_everywhere(cluster, &key, None);
            }
            sessions.push((key, user));
            // The delay grows, because some deploys take milliseconds and others take minutes.
            sleep(ms(1 + number as u64 / 10) + deploy.ready_delay / 20).await;
        }
        sessions
    };
    let ((), sessions) = tokio::join!(deploying, traffic);
    assert_eq!(ready_stores(cluster).len(), 3);
    assert!(sessions.len() > 10, "{} sessions", sessions.len());
    sessions.iter().for_each(|(key, user)| assert_everywhere(cluster, key, *user));
}

#[cluster_test(seeds = 5)]
async fn a_rolling_deploy_loses_no_login_and_no_logout(cluster: TestCluster) {
    deploy_under_traffic(&cluster, &Deploy::default()).await;
}

#[cluster_test(seeds = 5)]
async fn a_deploy_with_the_same_names_loses_no_login_and_no_logout(cluster: TestCluster) {
    let mut deploy = Deploy::default();
    deploy.order = DeployOrder::InPlace;
    deploy_under_traffic(&cluster, &deploy).await;
}

#[cluster_test(seeds = 15)]
async fn a_random_deploy_loses_no_login_and_no_logout(cluster: TestCluster) {
    let mut deploy = cluster.random_deploy();
    if deploy.batch_size >= 3 {
        deploy.order = DeployOrder::StartFirst;
    }
    deploy_under_traffic(&cluster, &deploy).await;
}

#[cluster_test]
async fn a_deploy_can_change_all_options_except_the_name(cluster: TestCluster) {
    let [a, _] = start(&cluster).await;
    let (kept, ended) = (login(&a, "ann").await, login(&a, "bob").await);
    a.delete(&ended).await.unwrap();
    let options = SessionOptions::new().ttl(secs(7200)).max_lifetime(secs(9000)).timeout(secs(5));
    let options = options.max_bytes(1 << 20).max_revocation_bytes(1 << 20).max_session_bytes(100);
    cluster.rolling_deploy(app_with(options)).await;
    assert_everywhere(&cluster, &kept, Some("ann"));
    assert_everywhere(&cluster, &update(&cluster.app(0), &ended, "bob").await, None);
}

#[cluster_test(seeds = 10)]
async fn both_sides_of_a_partition_accept_logins_and_merge_them(cluster: TestCluster) {
    let [a, b, c] = start(&cluster).await;
    cluster.partition(&[0], &[1, 2]);
    let (minority, majority) = tokio::join!(login(&a, "ann"), login(&b, "bob"));
    assert_eq!(load(&c, &majority).await, Some(state("bob")));
    assert_eq!((load(&a, &majority).await, load(&b, &minority).await), (None, None));

    cluster.run_for(SETTLE).await;
    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &minority, Some("ann"));
    assert_everywhere(&cluster, &majority, Some("bob"));
}

#[cluster_test]
async fn a_change_that_is_not_confirmed_within_the_timeout_fails_and_still_replicates(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().timeout(secs(3))).await;
    let (updated, deleted) = (login(&a, "ann").await, login(&a, "ann").await);
    let (node, peer) = (cluster.node(0), cluster.node(1));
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
    assert_eq!(cause(a.save(state("bob"), &TTL).await), expected);
    heal().await;

    stall();
    assert_eq!(cause(a.update(copy(&updated), state("bob"), &TTL).await), expected);
    heal().await;
    assert_everywhere(&cluster, &updated, Some("bob"));

    stall();
    assert_eq!(a.delete(&deleted).await.unwrap_err().downcast_ref(), Some(&expected));
    assert_eq!(load(&b, &deleted).await, Some(state("ann")));
    heal().await;
    assert_everywhere(&cluster, &deleted, None);
}

#[cluster_test(seeds = 5)]
async fn no_write_fails_while_the_path_between_two_of_three_replicas_is_cut(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    let (ended, first) = (login(&a, "ann").await, login(&a, "ann").await);
    cluster.partition(&[0], &[2]);
    let cut_at = Instant::now();
    tokio::join!(login(&a, "bob"), a.delete(&first)).1.unwrap();
    assert_eq!(cut_at.elapsed().as_secs(), 5);

    let resumed_at = Instant::now();
    let kept = login(&a, "bob").await;
    a.delete(&ended).await.unwrap();
    assert!(resumed_at.elapsed() < secs(1), "{:?} of virtual time", resumed_at.elapsed());
    assert_eq!((load(&b, &kept).await, load(&b, &ended).await), (Some(state("bob")), None));

    // The third replica receives the changes from the second one.
    cluster.run_for(2 * SETTLE).await;
    assert_everywhere(&cluster, &kept, Some("bob"));
    assert_everywhere(&cluster, &ended, None);
}

#[cluster_test]
async fn a_stop_of_all_replicas_loses_all_sessions_without_a_directory(cluster: TestCluster) {
    let [store] = start(&cluster).await;
    let key = login(&store, "ann").await;
    cluster.terminate(0, secs(5)).await;
    cluster.start(2, app).await;
    assert_everywhere(&cluster, &key, None);
}

#[cluster_test]
async fn a_replica_that_has_left_refuses_all_calls(cluster: TestCluster) {
    let [a, _] = start(&cluster).await;
    let key = login(&a, "ann").await;
    cluster.node(0).leave(secs(5)).await.unwrap();
    assert_eq!(cause(a.load(&key).await), SessionError::Stopped);
    assert_eq!(cause(a.save(state("bob"), &TTL).await), SessionError::Stopped);
    assert_eq!(cause(a.update(copy(&key), state("bob"), &TTL).await), SessionError::Stopped);
    assert_eq!(a.update_ttl(&key, &TTL).await.unwrap_err().downcast_ref(), Some(&SessionError::Stopped));
    assert_eq!(a.delete(&key).await.unwrap_err().downcast_ref(), Some(&SessionError::Stopped));
}

#[test]
fn an_unsynced_replica_fails_calls_instead_of_reporting_no_session() {
    paused(async {
        let world = World::new(1, Config::lan());
        let first = app(world.builder(0).start().await.unwrap()).await;
        let (key, ended) = (login(&first, "ann").await, login(&first, "bob").await);
        world.network.unplug(addr(0));
        let late = app(world.builder(1).seeds([seed(0)]).start().await.unwrap()).await;
        assert_eq!(late.sync_state(), SyncState::Unsynced);

        let called_at = Instant::now();
        assert_eq!(cause(late.load(&key).await), SessionError::Unsynced);
        assert_eq!(called_at.elapsed().as_secs(), 10);
        assert_eq!(cause(late.save(state("eve"), &TTL).await), SessionError::Unsynced);
        assert_eq!(cause(late.update(copy(&key), state("eve"), &TTL).await), SessionError::Unsynced);
        assert_eq!(
            late.update_ttl(&key, &TTL).await.unwrap_err().downcast_ref(),
            Some(&SessionError::Unsynced)
        );
        assert_eq!(late.delete(&ended).await.unwrap_err().downcast_ref(), Some(&SessionError::Unsynced));

        world.network.plug_in(addr(0));
        sleep(SETTLE).await;
        assert_eq!(late.sync_state(), SyncState::Synced);
        assert_eq!(load(&late, &key).await, Some(state("ann")));
    });
}

#[test]
fn a_call_on_an_unsynced_replica_waits_for_the_copy() {
    paused(async {
        let world = World::new(1, Config::lan());
        let first = app(world.builder(0).start().await.unwrap()).await;
        let key = login(&first, "ann").await;
        world.network.unplug(addr(0));
        let node = world.builder(1).seeds([seed(0)]).start().await.unwrap();
        let late = app_with(SessionOptions::new().timeout(SETTLE))(node).await;
        assert_eq!(late.sync_state(), SyncState::Unsynced);
        world.network.plug_in(addr(0));
        assert_eq!(load(&late, &key).await, Some(state("ann")));
    });
}
