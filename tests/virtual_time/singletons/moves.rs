//! The move of a singleton actor to a better replica: when it happens, and what becomes of the actor's messages.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::handler_fn;
use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::{Ended, NotFound, Registration, Services};
use futures_util::FutureExt;
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep, timeout};

use super::{NAME, Post, Singletons, start_services};

/// The events of all replicas, in order.
#[derive(Clone, Default)]
struct Events(Arc<Mutex<Vec<String>>>);

impl Events {
    fn push(&self, event: impl Into<String>) {
        self.0.lock().unwrap().push(event.into());
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    /// Returns an actor that needs `duration` for each message.
    fn actor(&self, duration: Duration) -> Recipient<Post> {
        let events = self.clone();
        handler_fn(async move |Post(number)| {
            sleep(duration).await;
            events.push(format!("handled {number}"));
        })
    }

    /// Records the end of a claim. The guard outlives the claim, so dropping it cannot be what frees the name.
    fn await_end(&self, cluster: &TestCluster, claim: Registration) {
        let events = self.clone();
        cluster.replica(0).spawn(async move {
            events.push(format!("{:?}", claim.ended().await));
            pending().await
        });
    }
}

/// Starts a holder whose actor needs `duration` for each message, and then a standby. Returns the holder's claim.
async fn holder_and_standby(cluster: &TestCluster, duration: Duration) -> (Registration, Events) {
    let events = Events::default();
    cluster.start(2, async |node| start_services(&node).await).await;
    let claim = cluster.app::<Services>(0).stand_by(NAME, events.actor(duration)).await.unwrap();
    sleep(secs(1)).await;

    let standby: Services = cluster.app(1);
    let standby_events = events.clone();
    spawn(async move {
        let Ok(claim) = standby.stand_by(NAME, standby_events.actor(duration)).await else { return };
        standby_events.push("successor");
        claim.detach();
    });
    sleep(secs(1)).await;
    (claim, events)
}

/// Sends numbered messages from the standby's replica, and waits until the holder's node has accepted them.
async fn post(cluster: &TestCluster, count: u32) {
    let holder = cluster.app::<Services>(1).find::<Post>(NAME).unwrap();
    for number in 0..count {
        holder.send(&Post(number)).unwrap().await.unwrap();
    }
}

#[cluster_test(seeds = 3)]
async fn holder_handles_its_accepted_messages_and_is_notified_before_its_successor_starts(
    cluster: TestCluster,
) {
    let (claim, events) = holder_and_standby(&cluster, ms(20)).await;
    events.await_end(&cluster, claim);
    post(&cluster, 100).await;

    match cluster.seed() % 3 {
        0 => cluster.drain(0).await,
        1 => assert_eq!(cluster.terminate(0, secs(30)).await.unhandled, 0),
        _ => assert_eq!(cluster.node(0).leave(secs(10)).await.unwrap().unhandled, 0),
    }
    sleep(secs(3)).await;

    let handled = (0..100).map(|number| format!("handled {number}"));
    let expected: Vec<_> = handled.chain(["Replaced".into(), "successor".into()]).collect();
    assert_eq!(events.take(), expected);
}

#[cluster_test]
async fn steady_messages_do_not_delay_a_move_and_each_is_handled_or_refused(cluster: TestCluster) {
    let (claim, events) = holder_and_standby(&cluster, ms(20)).await;
    events.await_end(&cluster, claim);
    let holder = cluster.app::<Services>(1).find::<Post>(NAME).unwrap();

    cluster.drain(0).await;
    let mut expected = Vec::new();
    for number in 0..300 {
        match holder.send(&Post(number)).unwrap().await {
            Ok(()) => expected.push(format!("handled {number}")),
            Err(error) => assert!(matches!(error, actix_memberlist::NotSent::Never(_)), "{error}"),
        }
        sleep(ms(10)).await;
    }

    expected.extend(["Replaced".into(), "successor".into()]);
    assert_eq!(events.take(), expected);
}

#[cluster_test(seeds = 3)]
async fn name_is_unavailable_for_less_than_a_second_when_a_deploy_moves_it(cluster: TestCluster) {
    let application = async |node| {
        let services = start_services(&node).await;
        let candidate = services.clone();
        spawn(async move { Singletons::default().compete(&candidate, |_| ()).await });
        services
    };
    cluster.start(3, application).await;
    sleep(secs(5)).await;

    let mut outages = Vec::new();
    let caller = async {
        loop {
            let start = Instant::now();
            let mut attempts = 1;
            while !newest_replica_reaches_the_holder(&cluster).await {
                attempts += 1;
                sleep(ms(5)).await;
            }
            if attempts > 1 {
                outages.push(start.elapsed());
            }
            sleep(ms(5)).await;
        }
    };
    tokio::select! {
        biased;
        _ = cluster.rolling_deploy(application) => {}
        () = caller => {}
    }

    assert!(!outages.is_empty() && outages.iter().all(|outage| *outage < secs(1)), "{outages:?}");
    assert!(newest_replica_reaches_the_holder(&cluster).await);
}

async fn newest_replica_reaches_the_holder(cluster: &TestCluster) -> bool {
    let newest = cluster.replicas().into_iter().rfind(|replica| replica.is_ready()).unwrap();
    let Ok(holder) = newest.app::<Services>().find::<Post>(NAME) else { return false };
    holder.ask(&Post(0), secs(5)).await.is_ok()
}

#[cluster_test(seeds = 4)]
async fn holder_that_does_not_await_the_end_keeps_its_name_until_its_node_leaves(cluster: TestCluster) {
    let (claim, events) = holder_and_standby(&cluster, Duration::ZERO).await;
    let _unpolled = claim.ended();
    let _kept = match cluster.seed() % 4 {
        0 => Some(claim),
        1 => claim.ended().now_or_never().is_none().then_some(claim),
        2 => timeout(secs(1), claim.ended()).await.is_err().then_some(claim),
        _ => {
            claim.detach();
            None
        }
    };

    cluster.drain(0).await;
    sleep(secs(120)).await;
    post(&cluster, 1).await;
    sleep(secs(1)).await;
    assert_eq!(events.take(), ["handled 0"]);

    // The leave does not wait for this holder.
    timeout(secs(2), cluster.node(0).leave(secs(60))).await.unwrap().unwrap();
    sleep(secs(1)).await;
    assert_eq!(events.take(), ["successor"]);
}

#[cluster_test]
async fn holder_that_has_put_its_wait_aside_moves_only_when_it_resumes_the_wait(cluster: TestCluster) {
    let (claim, events) = holder_and_standby(&cluster, Duration::ZERO).await;
    let mut ended = Box::pin(claim.ended());
    timeout(secs(1), &mut ended).await.unwrap_err();

    cluster.drain(0).await;
    sleep(secs(60)).await;
    post(&cluster, 1).await;
    sleep(secs(1)).await;
    assert_eq!(events.take(), ["handled 0"]);

    assert_eq!(timeout(ms(100), ended).await, Ok(Ended::Replaced));
    sleep(ms(200)).await;
    assert_eq!(events.take(), ["successor"]);
}

#[cluster_test(seeds = 2)]
async fn leave_waits_one_second_for_a_holder_that_has_put_its_wait_aside(cluster: TestCluster) {
    let (claim, events) = holder_and_standby(&cluster, Duration::ZERO).await;
    let mut ended = Box::pin(claim.ended());
    timeout(secs(1), &mut ended).await.unwrap_err();

    let resumes = cluster.seed().is_multiple_of(2);
    let holder = async {
        sleep(ms(900)).await;
        if resumes {
            events.push(format!("{:?}", (&mut ended).await));
        }
    };
    let node = cluster.node(0);
    let (left, ()) = tokio::join!(timeout(secs(2), node.leave(secs(60))), holder);
    left.unwrap().unwrap();

    sleep(secs(1)).await;
    assert_eq!(events.take().join(", "), if resumes { "Replaced, successor" } else { "successor" });
}

#[cluster_test]
async fn holder_that_works_between_its_waits_finishes_before_its_successor_starts(cluster: TestCluster) {
    let (claim, events) = holder_and_standby(&cluster, secs(1)).await;
    post(&cluster, 1).await;
    cluster.drain(0).await;

    // The move begins during this wait, and the message ends during the work.
    timeout(ms(600), claim.ended()).await.unwrap_err();
    sleep(secs(5)).await;
    assert_eq!(events.take(), ["handled 0"]);

    assert_eq!(claim.ended().now_or_never(), Some(Ended::Replaced));
    sleep(ms(200)).await;
    assert_eq!(events.take(), ["successor"]);
}

#[test]
fn name_moves_after_30_seconds_and_the_unfinished_messages_count_as_lost() {
    for (duration, expected) in [(secs(14), "handled 0, handled 1"), (secs(16), "handled 0")] {
        Log::during(|log| {
            TestCluster::run(1, async |cluster| {
                let (claim, events) = holder_and_standby(&cluster, duration).await;
                events.await_end(&cluster, claim);
                post(&cluster, 2).await;
                cluster.drain(0).await;
                sleep(secs(31)).await;

                assert_eq!(events.take().join(", "), format!("{expected}, Replaced, successor"));
                let is_late = duration > secs(15);
                assert_eq!(log.with("singleton actor has not finished").len(), usize::from(is_late));
                assert_eq!(cluster.node(0).metrics().dropped["handler_gone"], u64::from(is_late));
            });
        });
    }
}

#[cluster_test]
async fn plain_claim_stays_through_a_drain(cluster: TestCluster) {
    let (claim, events) = holder_and_standby(&cluster, Duration::ZERO).await;
    claim.detach();
    let plain_claim = cluster.app::<Services>(0).claim("other", events.actor(Duration::ZERO)).unwrap();
    events.await_end(&cluster, plain_claim);
    sleep(secs(1)).await;

    cluster.drain(0).await;
    let standby: Services = cluster.app(1);
    timeout(secs(60), standby.stand_by("other", events.actor(Duration::ZERO))).await.unwrap_err();
    assert_eq!(events.take(), [""; 0]);
}

#[cluster_test]
async fn last_replica_keeps_its_name_through_a_drain_and_a_leave(cluster: TestCluster) {
    let events = Events::default();
    cluster.start(1, async |node| start_services(&node).await).await;
    let services: Services = cluster.app(0);
    events.await_end(&cluster, services.stand_by(NAME, events.actor(Duration::ZERO)).await.unwrap());

    cluster.drain(0).await;
    sleep(secs(10)).await;
    cluster.node(0).leave(secs(5)).await.unwrap();
    services.find::<Post>(NAME).unwrap().ask(&Post(0), secs(1)).await.unwrap();
    assert_eq!(events.take(), ["handled 0"]);
}

#[cluster_test]
async fn standby_for_another_kind_does_not_make_a_holder_move(cluster: TestCluster) {
    let events = Events::default();
    cluster.start(2, async |node| start_services(&node).await).await;
    let claim = cluster.app::<Services>(0).stand_by(NAME, events.actor(Duration::ZERO)).await.unwrap();
    events.await_end(&cluster, claim);

    cluster.drain(0).await;
    let other: Services = cluster.app(1);
    other.while_claimed(NAME, async || sleep(secs(60)).await).await.unwrap();
    assert_eq!(events.take(), [""; 0]);
}

#[cluster_test]
async fn standby_whose_thread_is_blocked_does_not_take_the_name(cluster: TestCluster) {
    let (claim, events) = holder_and_standby(&cluster, Duration::ZERO).await;
    cluster.start(1, async |node| start_services(&node).await).await;
    let newest: Services = cluster.app(2);
    let actor = events.actor(Duration::ZERO);
    cluster.replica(2).spawn(async move { newest.stand_by(NAME, actor).await.unwrap().detach() });
    sleep(secs(1)).await;

    let takeover = async {
        drop(claim);
        sleep(secs(5)).await;
        assert_eq!(events.take(), ["successor"]);
    };
    tokio::join!(cluster.block(2, secs(10)), takeover);
}

#[cluster_test]
async fn lookup_during_a_takeover_reports_that_the_name_has_no_holder(cluster: TestCluster) {
    let (claim, _) = holder_and_standby(&cluster, Duration::ZERO).await;
    let services: Services = cluster.app(0);
    drop(claim);
    assert_eq!(services.standing_by(NAME).len(), 1);

    let error = services.find::<Post>(NAME).unwrap_err();
    assert_eq!(error, NotFound::Name(NAME.into()));
    assert!(error.to_string().contains("has no holder"), "{error}");
}
