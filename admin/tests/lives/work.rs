//! A replica that is not in its cluster does no work, and is not ready.

use actix_memberlist_admin::Access;
use actix_memberlist_services::KeyedError;
use actix_web::test::TestRequest;
use memberlist_tests::{addr, secs};
use tokio::time::sleep;

use super::application::AddItem;
use super::platform::Platform;
use super::pod::Pod;
use crate::data::call;

async fn assert_idle(pod: &Pod) {
    let runs = pod.app().job_runs.get();
    for keyed in [&pod.app().carts, &pod.app().fenced_carts] {
        assert_eq!(pod.app().work(), [false; 3]);
        let result = keyed.at("ann").ask(&AddItem, secs(15)).await;
        assert!(matches!(result, Err(KeyedError::Never(_))), "{result:?}");
    }
    assert_eq!(pod.app().job_runs.get(), runs);
}

#[test]
fn firewalled_replica_takes_no_work_even_if_the_lease_is_free() {
    Platform::run(5, async |platform| {
        let old = platform.start_all([0], &[]).await.remove(0);
        platform.network.partition(&[addr(0)], &[addr(1)]);
        let new = platform.start(1, &[]).await;
        sleep(secs(100)).await;
        assert_idle(&new).await;
        assert_eq!(old.doctor().await.hints[0].summary, "10.0.0.2:7946 is a seed, but has not joined");

        platform.lose(&old).await;
        for _ in 0..60 {
            sleep(secs(1)).await;
            assert_eq!(new.app().work(), [false; 3]);
        }
        assert_eq!(new.app().job_runs.get(), 0);
    });
}

#[test]
fn replica_that_restarts_behind_a_firewall_with_a_rejoin_file_is_idle_until_it_is_ready() {
    Platform::run(5, async |platform| {
        platform.rejoin_files.borrow_mut().entry(2).or_default();
        let pods = platform.start_all(0..3, &[]).await;
        sleep(secs(10)).await;
        pods[2].kill().await;
        platform.network.partition(&[addr(0), addr(1)], &[addr(2)]);

        let restarted = platform.start(2, &[]).await;
        sleep(secs(60)).await;
        assert_idle(&restarted).await;
        assert_eq!(restarted.app().job_runs.get(), 0);
        restarted.only_finding("join", &["web-2"]).await;

        platform.network.heal();
        restarted.ready_within(30).await;
    });
}

#[test]
fn firewalled_group_can_be_probed_before_it_would_give_up() {
    Platform::run(0, async |platform| {
        for host in 0..5 {
            platform.list(host);
        }
        for host in 2..5 {
            platform.network.unplug(addr(host));
        }
        sleep(secs(2)).await;

        let pods = [platform.start_unprobed(0, &[]).await, platform.start_unprobed(1, &[]).await];
        sleep(secs(12)).await;
        assert!(!pods[0].is_ready().await && !pods[1].is_ready().await);
        sleep(secs(30)).await;
        for pod in &pods {
            assert_eq!((pod.app().job_runs.get(), pod.app().work()), (0, [false; 3]));
        }
    });
}

#[test]
fn replica_beside_a_silent_seed_works_only_after_a_bootstrap_even_if_it_is_never_probed() {
    Platform::run(0, async |platform| {
        platform.list(1);
        platform.network.unplug(addr(1));
        let pod = platform.start_unprobed(0, &[]).await;
        for path in ["/livez", "/metrics", "/v1/info", "/v1/doctor", "/v1/members"] {
            assert_eq!(call(&pod.admin, Access::Anybody, TestRequest::with_uri(path)).await.0, 200);
        }
        sleep(secs(60)).await;
        assert_idle(&pod).await;
        assert_eq!(pod.app().job_runs.get(), 0);

        pod.node.bootstrap();
        pod.ready_within(10).await;
        sleep(secs(20)).await;
        assert_eq!(pod.app().work(), [true; 3]);
        assert!(pod.app().job_runs.get() > 0);
    });
}
