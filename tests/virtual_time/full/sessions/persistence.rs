//! Sessions on disk: restarts, power failures, and disks that fail.

use std::io::ErrorKind;

use actix_memberlist::Key;
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep};

use super::browser::*;
use super::*;

#[cluster_test(seeds = 2)]
async fn sessions_survive_a_rotation_of_the_cluster_key_and_a_stop_of_all_replicas(cluster: TestCluster) {
    let key = |byte| Key::from_bytes(&[byte; 32]).unwrap();
    let disks = [MemoryStore::new(), MemoryStore::new()];
    cluster.configure(move |builder| builder.key(key(1)));
    let sites = [start_on(&cluster, &disks[0]).await, start_on(&cluster, &disks[1]).await];
    let kept = login(&sites[0], "ann").await;
    let ended = login(&sites[1], "bob").await;
    sites[0].send("logout", &ended).await;
    cluster.terminate(0, secs(5)).await;
    cluster.terminate(0, secs(5)).await;

    cluster.configure(move |builder| builder.key(key(2)));
    let sites = [start_on(&cluster, &disks[1]).await, start_on(&cluster, &MemoryStore::new()).await];
    assert_eq!((users(&sites, &kept).await, users(&sites, &ended).await), ("ann ann".into(), "- -".into()));
}

/// Logs users in and out until the power fails. Returns each confirmed session with its user, or with `None` after a
/// confirmed logout.
async fn use_until_power_fails(
    replica: &Site,
    disk: &MemoryStore,
    client: usize,
) -> Vec<(String, Option<String>)> {
    let mut confirmed = Vec::new();
    for round in 0..8 {
        // Large states make the journal grow, so that it is compacted while other clients write.
        let user = format!("{client}-{round}-{}", "x".repeat(6000));
        sleep(ms(3 * client as u64)).await;
        let cookie = login(replica, &user).await;
        let is_ended = round % 3 == 1;
        if is_ended {
            // The logout fails if the power fails.
            let status = replica.send("logout", &cookie).await.status;
            assert!(status == 401 || disk.has_lost_power(), "{status}");
        }
        if disk.has_lost_power() {
            break;
        }
        confirmed.push((cookie, (!is_ended).then_some(user)));
    }
    confirmed
}

#[test]
fn a_power_failure_at_any_write_loses_no_confirmed_login_or_logout() {
    let mut torn = 0;
    let mut during_compaction = 0;
    // The adapters take turns.
    for writes in 0.. {
        let has_failed = TestCluster::run(writes, async |cluster| {
            let disk = MemoryStore::new();
            disk.slow(ms(2));
            let replica = start_on(&cluster, &disk).await;
            disk.lose_power_after(Some(writes));
            let confirmed =
                join_all((0..3).map(|client| use_until_power_fails(&replica, &disk, client))).await;
            // A leave compacts the journal too.
            cluster.terminate(0, secs(5)).await;
            let has_failed = disk.has_lost_power();
            let has_file = |wanted| disk.files().iter().any(|(name, _)| name == wanted);
            torn += usize::from(has_file("sessions.journal"));
            during_compaction += usize::from(has_file("sessions.base.new"));
            assert!(has_failed || !has_file("sessions.journal") && confirmed.iter().flatten().count() == 24);

            disk.lose_power_after(None);
            start_on(&cluster, &disk).await;
            for (cookie, user) in confirmed.iter().flatten() {
                assert_everywhere(&cluster, cookie, user.as_deref());
            }
            has_failed
        });
        if !has_failed {
            break;
        }
    }
    assert!(
        torn > 15 && during_compaction >= 4,
        "{torn} failures with a journal, {during_compaction} in a compaction"
    );
}

#[cluster_test(seeds = 2)]
async fn a_logout_is_on_the_disk_of_every_replica_when_it_returns(cluster: TestCluster) {
    let disks = [MemoryStore::new(), MemoryStore::new(), MemoryStore::new()];
    for disk in &disks {
        start_on(&cluster, disk).await;
    }
    let replica = site(&cluster, 0);
    let kept = login(&replica, "ann").await;
    let ended = login(&replica, "bob").await;
    cluster.run_for(secs(1)).await;
    disks[1..].iter().for_each(|disk| disk.slow(ms(300)));
    logout(&replica, &ended).await;
    for disk in &disks {
        disk.lose_power_after(Some(0));
    }
    for _ in &disks {
        cluster.kill(0).await;
    }
    for disk in &disks {
        disk.lose_power_after(None);
        start_on(&cluster, disk).await;
        assert_everywhere(&cluster, &kept, Some("ann"));
        assert_everywhere(&cluster, &ended, None);
        cluster.kill(0).await;
    }
}

#[cluster_test(seeds = 4)]
async fn a_replica_whose_disk_fails_or_hangs_delays_one_logout_on_its_peers(cluster: TestCluster) {
    let disks = [MemoryStore::new(), MemoryStore::new()];
    let sites = [start_on(&cluster, &disks[0]).await, start_on(&cluster, &disks[1]).await];
    if case(&cluster, &[true, false]) {
        disks[1].fail(Some(ErrorKind::StorageFull))
    } else {
        disks[1].slow(HOUR)
    }
    for round in 0..20 {
        let began = Instant::now();
        let cookie = login(&sites[0], "ann").await;
        assert_eq!(sites[0].send("logout", &cookie).await.status, 401);
        assert!(
            began.elapsed() < if round == 0 { secs(6) } else { ms(100) },
            "{:?} in round {round}",
            began.elapsed()
        );
        cluster.run_for(secs(6)).await;
        assert_eq!(users(&sites, &cookie).await, "- -");
    }

    // On that replica, logins work, and a logout reports that it is not saved.
    let cookie = login(&sites[1], "bob").await;
    let cookie = renew(&sites[1], &cookie).await;
    assert_eq!(users(&sites, &cookie).await, "bob bob");
    assert_eq!(sites[1].send("logout", &cookie).await.status, 500);
    assert_eq!(users(&sites, &cookie).await, "- -");
}

#[cluster_test(seeds = 2)]
async fn a_login_writes_a_few_kilobytes_however_many_sessions_exist(cluster: TestCluster) {
    let disk = MemoryStore::new();
    let replica = start_on(&cluster, &disk).await;
    crawl(std::slice::from_ref(&replica), 400).await;
    let before = disk.saved_bytes();

    for _ in 0..120 {
        replica.send("renew", &login(&replica, "ann").await).await;
    }
    let average = (disk.saved_bytes() - before) / 240;
    assert!((300..4000).contains(&average), "{average} bytes, including compactions");
}

#[cluster_test(seeds = 2)]
async fn a_release_with_a_tiny_budget_does_not_open_or_shrink_the_files(cluster: TestCluster) {
    let disk = MemoryStore::new();
    let replica = start_on(&cluster, &disk).await;
    let mut cookies = Vec::new();
    for _ in 0..100 {
        cookies.push(login(&replica, "ann").await);
    }
    cluster.terminate(0, secs(5)).await;
    let options = SessionOptions::new().max_bytes(10_000).persist_in_memory(disk.clone());
    cluster
        .start(1, async move |node| ClusterSessionStore::open_with(&node, options.clone()).await.unwrap_err())
        .await;
    assert!(cluster.app::<SessionError>(0).to_string().contains("raise `max_bytes`"));
    cluster.terminate(0, secs(5)).await;
    assert_eq!(users(&[start_on(&cluster, &disk).await], &cookies[0]).await, "ann");
}

#[cluster_test(seeds = 2)]
async fn a_first_login_leaves_no_revocation_and_does_not_wait_for_the_disk_of_a_peer(cluster: TestCluster) {
    let slow_disk = MemoryStore::new();
    let healthy = start_on(&cluster, &MemoryStore::new()).await;
    start_on(&cluster, &slow_disk).await;
    slow_disk.slow(secs(1));

    for script in ["renew user=ann", "lazy renew user=ann", "user=ann renew"] {
        let began = Instant::now();
        assert_everywhere(&cluster, &new_cookie(&healthy, script, "").await, Some("ann"));
        assert!(began.elapsed() < ms(100), "{script}: {:?} of virtual time", began.elapsed());
    }
    assert_eq!(metrics(&cluster.node(0), ".revoked").entries, 0);
}

mod real_time {
    use actix_memberlist::ShareError;
    use memberlist_tests::directory::Directory;
    use memberlist_tests::loopback::{local, started};

    use crate::sessions::calls::*;
    use crate::sessions::*;

    #[actix_rt::test]
    async fn real_files_are_private_have_no_keys_and_survive_a_crash() {
        for adapter in Adapter::ALL {
            check_files(adapter).await;
        }
    }

    async fn check_files(adapter: Adapter) {
        let parent = Directory::new();
        let dir = parent.file("new/data");
        let options = SessionOptions::new().name("../My shop").persist(&dir);
        let node = started(local("a")).await;
        let store = Calls { adapter, store: app_with(options.clone())(node.clone()).await };
        let mut keys = Vec::new();
        for _ in 0..40 {
            keys.push(login(&store, &"x".repeat(4000)).await);
        }
        store.delete(&keys[0]).await.unwrap();
        let other =
            ClusterSessionStore::open_with(&started(local("b")).await, options.clone()).await.unwrap_err();
        assert!(
            matches!(&other, SessionError::Open(ShareError::File { why, .. }) if why.contains("in use")),
            "{other}"
        );
        node.shutdown().await;

        let store = Calls { adapter, store: app_with(options)(started(local("a")).await).await };
        for (number, key) in keys.iter().enumerate() {
            assert_eq!(load(&store, key).await.is_some(), number > 0);
        }
        assert!(dir.join("%2E%2E%2F%4Dy%20shop.sessions").is_file());
        for path in std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()) {
            // The loads have caused a save, whose temporary file may be gone by now.
            let (Ok(bytes), Ok(metadata)) = (std::fs::read(&path), path.metadata()) else { continue };
            assert!(!secrets::contains_part_of(&keys[1], &bytes), "{path:?}");
            #[cfg(unix)]
            assert_eq!(std::os::unix::fs::MetadataExt::mode(&metadata) & 0o077, 0, "{path:?}");
        }
    }
}
