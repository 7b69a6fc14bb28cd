//! The changes that `back_up_every` loses, and how they are counted.

use super::stops::{Bid, SlowBid, auctions, bid, lot, owner};
use super::*;

#[test]
fn periodic_backups_lose_only_the_last_interval_in_a_crash_and_nothing_in_a_deploy() {
    TestCluster::run(1, async |cluster| {
        let periodic = || app_with(&None, |counters| counters.keep_state().back_up_every(secs(10)));
        start_counted(&cluster, 2, periodic()).await;
        cluster.deploy(&Deploy::default(), periodic()).await;
        assert_eq!(all(&cluster, 0, Step::Add(1)).await, [2; KEYS]);
        sleep(secs(11)).await;
        assert_eq!(all(&cluster, 0, Step::Add(1)).await, [3; KEYS]);
        cluster.kill(0).await;
        sleep(secs(1)).await;
        let counts = all(&cluster, 0, READ).await;
        assert_eq!((counts.iter().min(), counts.iter().max()), (Some(&2), Some(&3)));
    });
}

#[test]
fn actor_that_is_too_busy_to_stop_keeps_its_acknowledged_changes() {
    TestCluster::run(1, async |cluster| {
        cluster.start(2, auctions(|auctions| auctions.keep_state().back_up_every(HOUR))).await;
        sleep(secs(3)).await;
        assert_eq!(bid(&cluster, Bid::Only).await, Ok(1));

        let busy = lot(&cluster).ask(&SlowBid { delay: secs(50), stops: false }, secs(60));
        let (result, report) = tokio::join!(busy, cluster.terminate(owner(&cluster), secs(10)));
        assert!(result.is_err());
        assert_eq!((bid(&cluster, Bid::Only).await, report.lost_states), (Ok(2), 0));
    });
}

#[test]
fn acknowledged_changes_that_are_never_saved_are_counted() {
    for step in [Step::Grow(5 << 20), Step::BecomeUnencodable, Step::AddAndPanic] {
        TestCluster::run(1, async |cluster| {
            start_counted(
                &cluster,
                2,
                app_with(&None, |counters| counters.keep_state().back_up_every(secs(5))),
            )
            .await;
            sleep(secs(6)).await;
            let counter = cluster.app::<Keyed>(0).at("0");
            assert_eq!(counter.ask(&Step::Add(1), secs(5)).await, Ok(2));
            let _ = counter.ask(&step, secs(5)).await;

            sleep(secs(6)).await;
            assert_eq!(counter.ask(&READ, secs(5)).await, Ok(1));
            assert_eq!((lost(&cluster, "unsaved"), counted_losses(&cluster)), (1, 1));
        });
    }
}
