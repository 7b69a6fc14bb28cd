//! Topics and the registry under load: many messages, subscribers and rooms.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use actix::Actor;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, PeerMessage, channel};
use actix_memberlist_services::{Registration, ServiceEvent, Services, ServicesError, Topic, TopicEvent};
use futures_util::{FutureExt, StreamExt, stream};
use memberlist_tests::recorder::{Recorder, record};
use memberlist_tests::{ms, secs};
use tokio::time::{Instant, sleep};

use super::actors::{Desk, PROPAGATION_DELAY, Price, Quote, with_cluster};

/// The numbers of messages that a subscriber has received in order, and has missed.
type Counts = Rc<Cell<(u32, u64)>>;

/// Subscribes an actor that needs `delay` for every `period` messages.
fn subscribe(topic: &Topic<Price>, delay: Duration, period: u32) -> (Counts, Registration) {
    let (recipient, mut events) = channel::<TopicEvent<Price>>();
    let counts = Counts::default();
    let task_counts = counts.clone();
    #[expect(clippy::disallowed_methods, reason = "the counts reveal a panic")]
    actix::spawn(async move {
        while let Some((event, _)) = events.recv().await {
            let (received, missed) = task_counts.get();
            match event {
                TopicEvent::Message(price) => {
                    let is_in_order = u64::from(price.0) == u64::from(received) + missed;
                    if is_in_order {
                        task_counts.set((received + 1, missed));
                    }
                }
                TopicEvent::Missed(count) => task_counts.set((received, missed + count)),
            }

            if received % period == period - 1 {
                sleep(delay).await;
            }
        }
    });
    (counts, topic.subscribe(recipient).unwrap())
}

fn subscribe_quick(topic: &Topic<Price>) -> (Counts, Registration) {
    subscribe(topic, Duration::ZERO, u32::MAX)
}

/// Publishes with up to 1,000 messages in flight, and returns how long that took.
async fn publish(topic: &Topic<Price>, count: u32) -> Duration {
    publish_from(topic, 0, count).await
}

async fn publish_from(topic: &Topic<Price>, first: u32, count: u32) -> Duration {
    let began = Instant::now();
    let mut reaches = stream::iter(first..first + count)
        .map(|number| topic.publish(&Price(number)).unwrap())
        .buffered(1000);
    while let Some(reach) = reaches.next().await {
        assert_eq!(reach.missed, []);
    }
    began.elapsed()
}

#[test]
fn awaiting_publisher_is_slowed_down_for_subscribers_that_keep_working() {
    for subscribers in [1, 9] {
        with_cluster(31, 2, async |world, nodes| {
            // The subscribers handle 20,000 messages a second, and the link carries ten times as many.
            let all: Vec<_> =
                (0..subscribers).map(|_| subscribe(&nodes[1].topic("prices"), ms(5), 100)).collect();
            sleep(PROPAGATION_DELAY).await;
            publish(&nodes[0].topic("prices"), 20_000).await;
            sleep(secs(2)).await;
            assert!(all.iter().all(|(counts, _)| counts.get() == (20_000, 0)), "{:?}", all[0].0);
            let metrics = [0, 1].map(|node| world.nodes[node].metrics().topics[Price::KIND]);
            assert_eq!((metrics[0].published, metrics[1].received), (20_000, 20_000));
            assert_eq!((metrics[1].topics, metrics[1].subscribers, metrics[1].backlog), (1, subscribers, 0));
        });
    }
}

#[test]
fn stuck_or_slow_subscriber_among_many_does_not_delay_the_publisher() {
    let durations = [None, Some(ms(1)), Some(secs(10))].map(|delay| {
        let duration = Cell::new(Duration::ZERO);
        with_cluster(32, 2, async |world, nodes| {
            let quick: Vec<_> = (0..15).map(|_| subscribe_quick(&nodes[1].topic("prices"))).collect();
            let slow = delay.map(|delay| subscribe(&nodes[1].topic("prices"), delay, 1));
            sleep(PROPAGATION_DELAY).await;
            duration.set(publish(&nodes[0].topic("prices"), 10_000).await);
            sleep(ms(1)).await;
            assert!(quick.iter().all(|(counts, _)| counts.get() == (10_000, 0)));
            let skipped = world.nodes[1].metrics().topics[Price::KIND].skipped;
            assert_eq!(skipped > 1000, slow.is_some(), "{skipped}");
        });
        duration.get()
    });
    assert!(durations.iter().all(|duration| *duration < durations[0] + ms(10)), "{durations:?}");
}

#[test]
fn stuck_subscriber_costs_its_only_neighbour_neither_messages_nor_time() {
    with_cluster(36, 2, async |_world, nodes| {
        let (_, _stuck) = subscribe(&nodes[1].topic("prices"), secs(1000), 1);
        let (counts, _working) = subscribe(&nodes[1].topic("prices"), ms(5), 100);
        sleep(PROPAGATION_DELAY).await;
        // At this rate, the node sees that the subscriber is stuck before the backlog is large.
        let topic = nodes[0].topic("prices");
        for first in (0..10_000).step_by(100) {
            assert!(publish_from(&topic, first, 100).await < ms(10));
            sleep(ms(20)).await;
        }
        publish_from(&topic, 10_000, 30_000).await;
        sleep(secs(2)).await;
        assert_eq!(counts.get(), (40_000, 0));
    });
}

#[test]
fn only_subscriber_that_is_slow_pauses_the_publisher_once() {
    with_cluster(33, 2, async |_world, nodes| {
        let (counts, _subscription) = subscribe(&nodes[1].topic("prices"), ms(1), 1);
        sleep(PROPAGATION_DELAY).await;
        let duration = publish(&nodes[0].topic("prices"), 50_000).await;
        assert!(duration < ms(500), "{duration:?}");
        sleep(secs(30)).await;
        let (received, missed) = counts.get();
        assert!(missed > 0 && u64::from(received) + missed == 50_000, "{received}, {missed}");
    });
}

#[test]
fn closing_a_room_costs_a_few_messages_however_many_rooms_are_open() {
    with_cluster(34, 2, async |world, nodes| {
        let room = |node: usize, number: usize| nodes[node].topic::<Price>(&format!("room/{number}"));
        let mut members: Vec<_> = (0..300).map(|number| subscribe_quick(&room(1, number))).collect();
        sleep(PROPAGATION_DELAY).await;
        (0..300).for_each(|number| drop(room(0, number).publish(&Price(0))));
        sleep(PROPAGATION_DELAY).await;
        let sent = || world.nodes[0].metrics().lanes.values().map(|lane| lane.queued).sum::<u64>();
        let before = sent();
        for number in (290..300).rev() {
            drop(members.pop());
            assert_eq!(room(0, number).publish(&Price(1)).unwrap().await.missed.len(), 1);
            sleep(ms(250)).await;
        }
        assert!(sent() - before <= 30, "{}", sent() - before);
    });
}

#[test]
fn first_messages_to_more_rooms_than_a_queue_holds_all_arrive() {
    with_cluster(37, 2, async |_world, nodes| {
        let room = |node: usize, number: usize| nodes[node].topic::<Price>(&format!("room/{number}"));
        let (events, socket) = record::<TopicEvent<Price>>();
        // The first publishers exist before their rooms open, and replay their messages.
        for number in 0..8000 {
            room(1, number).subscribe(socket.clone()).unwrap().detach();
            drop(room(0, number).publish(&Price(0)).unwrap());
        }
        (8000..16_000).for_each(|number| room(1, number).subscribe(socket.clone()).unwrap().detach());
        sleep(secs(5)).await;
        let reaches = stream::iter(8000..16_000).map(|number| room(0, number).publish(&Price(0)).unwrap());
        reaches.buffered(100).for_each(async |reach| assert_eq!(reach.missed, [])).await;
        sleep(secs(1)).await;
        assert!(events.borrow().iter().all(|event| matches!(event, TopicEvent::Message(_))));
        assert_eq!(events.borrow().len(), 16_000);
    });
}

#[test]
fn watcher_follows_a_crash_and_a_return_of_more_entries_than_one_step_changes() {
    with_cluster(35, 3, async |world, nodes| {
        let ((_, socket), topic) = (record::<TopicEvent<Price>>(), nodes[1].topic::<Price>("all"));
        let mut subscriptions: Vec<_> = (0..5000).map(|_| topic.subscribe(socket.clone()).unwrap()).collect();
        let watched = Rc::new(Cell::new(0));
        let (mut known, count) = (BTreeSet::new(), watched.clone());
        let watcher = Recorder::spawn(move |event| {
            match event {
                ServiceEvent::Snapshot(all) => known = all.iter().map(|entry| entry.number()).collect(),
                ServiceEvent::Up(entry) => assert!(known.insert(entry.number())),
                ServiceEvent::Down(entry, _) => assert!(known.remove(&entry.number())),
                _ => {}
            }
            count.set(known.len());
        });
        let _watch = nodes[0].watch("all", watcher).unwrap();
        let counts = || (nodes[0].topic::<Price>("all").presence().len(), watched.get());
        sleep(secs(2)).await;
        assert_eq!(counts(), (5000, 5000));

        world.network.unplug(memberlist_tests::addr(1));
        sleep(secs(20)).await;
        assert_eq!(counts(), (0, 0));
        // These changes leave the log, so the peers fetch pages that end thousands of entries.
        subscriptions.drain(1000..4500).for_each(drop);
        world.network.plug_in(memberlist_tests::addr(1));
        sleep(secs(60)).await;
        assert_eq!(counts(), (1500, 1500));

        socket.do_send(super::actors::Stop);
        sleep(secs(1)).await;
        assert_eq!((counts(), nodes[1].size().0), ((0, 0), 0));
    });
}

#[test]
fn registry_that_subscribers_have_filled_still_accepts_hosts_jobs_and_claims() {
    let start = async |node: Cluster| Services::start_with(&node, 100_000).await.unwrap();
    TestCluster::run(1, async |cluster| {
        cluster.start(2, start).await;
        // Both replicas fill their registries before they learn of each other's entries.
        let (_, socket) = record::<TopicEvent<Price>>();
        for replica in 0..2 {
            let topic = cluster.app::<Services>(replica).topic::<Price>("all");
            let error = (0..).find_map(|_| topic.subscribe(socket.clone()).map(Registration::detach).err());
            assert!(matches!(error, Some(ServicesError::Full { .. })), "{error:?}");
        }
        cluster.start(1, start).await;
        cluster.run_for(secs(2)).await;
        let (old, new) = (cluster.app::<Services>(0), cluster.app::<Services>(2));

        // Claims cannot use up the capacity that hosts and jobs need.
        let claim = |number| old.claim::<Quote>(&format!("user/{number}"), Desk(number).start()).ok();
        let claims: Vec<_> = (0..).map_while(claim).collect();
        cluster.run_for(secs(2)).await;
        assert_eq!((claims.len(), new.list("user/*").unwrap().len()), (46, 46));
        let desks = new.keyed("desk", async |_| Ok(Desk(1))).handles::<Quote>().start().unwrap();
        assert_eq!(desks.at("a").ask(&Quote(2), secs(10)).await.unwrap(), (1, 2));
        assert!(tokio::time::timeout(secs(10), new.while_claimed("job", async || ())).await.unwrap().is_ok());
        assert!(new.ready().now_or_never().is_some());

        let metrics = cluster.node(0).metrics().registry.unwrap();
        assert_eq!((metrics.budget, metrics.refused), (100_000, 2));
        assert!(metrics.bytes > 200_000 && metrics.entries > 700, "{metrics:?}");
    });
}
