//! Topics: message delivery, and the reporting of losses.

use actix::prelude::*;
use actix_memberlist::{Cause, NotSent, PeerMessage};
use actix_memberlist_services::TopicEvent;
use actix_memberlist_services::{Missed, Reach, Topic};
use bytes::Bytes;
use memberlist_tests::log::Log;
use memberlist_tests::recorder::Recorder;
use memberlist_tests::{World, addr, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::actors::{Numeric, PROPAGATION_DELAY, Price, Received, Stop, cluster, subscriber, with_cluster};

fn price(from: usize, n: u32) -> Received {
    Received::Price(format!("n{from:03}"), n)
}

#[test]
fn each_message_is_sent_once_per_node_and_delivered_once_per_subscriber() {
    with_cluster(11, 4, async |world, nodes| {
        let topics: Vec<Topic<Price>> = nodes.iter().map(|services| services.topic("prices/eur")).collect();
        let mut subscribers = Vec::new();
        for topic in &topics[..3] {
            for i in 0..10 {
                let (recorder, received) = subscriber();
                let label = if i == 0 { "first" } else { "" };
                subscribers.push((topic.subscribe_as(label, recorder.clone()).unwrap(), recorder, received));
            }
        }
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(topics[3].presence().len(), 30);
        assert_eq!(topics[3].presence().iter().filter(|entry| entry.label() == "first").count(), 3);

        // The first message gives the nodes the initial sequence number.
        assert_eq!(topics[0].publish(&Price(0)).unwrap().await.reached.len(), 3);
        sleep(PROPAGATION_DELAY).await;
        let sent = || world.nodes[0].metrics().user_messages_sent;
        let before = sent();
        for n in 1..100 {
            let reach = topics[0].publish(&Price(n)).unwrap().await;
            assert_eq!((reach.reached.len(), reach.missed.len()), (3, 0));
        }
        assert_eq!(
            sent() - before,
            297,
            "expected one message per subscribing node, including the publisher's"
        );
        for (_, _, received) in &subscribers {
            assert_eq!(received.take(), (0..100).map(|n| price(0, n)).collect::<Vec<_>>());
        }

        // A node whose subscribers have stopped gets no more messages.
        for (_, recorder, _) in &subscribers[20..] {
            recorder.send(Stop).await.unwrap();
        }
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(topics[0].publish(&Price(1)).unwrap().await.reached.len(), 2);
        drop(subscribers);
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(topics[0].publish(&Price(1)).unwrap().await, Reach::default());
        assert_eq!(nodes[3].size().0, 0);
    });
}

#[test]
fn subscriber_is_notified_of_every_lost_message_including_the_last() {
    with_cluster(12, 3, async |world, nodes| {
        let topics: Vec<Topic<Price>> = nodes.iter().map(|services| services.topic("prices")).collect();
        let (recorder, received) = subscriber();
        let _here = topics[1].subscribe(recorder).unwrap();
        sleep(PROPAGATION_DELAY).await;
        drop(topics[0].publish(&Price(1)).unwrap());
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(received.take(), [price(0, 1)]);
        // The subscriber's node is partitioned for long enough that both sides declare each other dead.
        world.network.partition(&[addr(1)], &[addr(0), addr(2)]);
        drop(topics[0].publish(&Price(2)).unwrap());
        // This is node 2's first message.
        drop(topics[2].publish(&Price(2)).unwrap());
        sleep(secs(60)).await;
        for n in 3..10 {
            drop(topics[0].publish(&Price(n)).unwrap());
        }
        sleep(secs(1)).await;
        world.network.heal();
        sleep(secs(90)).await;
        let missed: u64 = received
            .take()
            .iter()
            .map(|received| if let Received::Missed(n) = received { *n } else { 100 })
            .sum();
        assert_eq!(missed, 8 + 1);
        topics[0].publish(&Price(10)).unwrap().await;
        topics[2].publish(&Price(11)).unwrap().await;
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(received.take(), [price(0, 10), price(2, 11)]);
    });
}

#[test]
fn subscriber_is_not_notified_of_received_messages_when_their_publisher_rejoins() {
    with_cluster(12, 2, async |world, nodes| {
        let topic: Topic<Price> = nodes[1].topic("prices");
        let (recorder, received) = subscriber();
        let _here = nodes[0].topic::<Price>("prices").subscribe(recorder).unwrap();
        sleep(PROPAGATION_DELAY).await;

        // One of the joins coincides with the retry of the notice, which happens every 250 ms.
        let start = tokio::time::Instant::now();
        for round in 1..=250 {
            topic.publish(&Price(1)).unwrap().await;
            world.nodes[1].leave(secs(2)).await.unwrap();
            drop(topic.publish(&Price(2)).unwrap());
            tokio::time::sleep_until(start + ms(3001 * round)).await;
            world.join([1]).await;
            sleep(PROPAGATION_DELAY).await;

            let mut events = received.take();
            events.retain(|event| *event != Received::Missed(0));
            assert_eq!(events, [price(1, 1), Received::Missed(1)], "round {round}");
        }
    });
}

#[test]
fn subscriber_misses_nothing_if_its_unreachable_node_recovers_in_time() {
    with_cluster(19, 4, async |world, nodes| {
        let topic: Topic<Price> = nodes[0].topic("prices");
        let (recorder, received) = subscriber();
        let _here = nodes[1].topic::<Price>("prices").subscribe(recorder).unwrap();
        sleep(PROPAGATION_DELAY).await;
        topic.publish(&Price(0)).unwrap().await;
        let shown = || topic.presence().iter().map(|entry| entry.is_unreachable()).collect::<Vec<_>>();
        assert_eq!(shown(), [false]);

        world.network.unplug(addr(1));
        let is_unreachable = |world: &World| world.nodes[0].view().is_unreachable("n001");
        world.wait_until(secs(5), is_unreachable).await.expect("the node should become unreachable");
        let unknown = Missed::NotSent(NotSent::Unknown(Cause::Unreachable));
        let missed = [(world.nodes[1].view().local().id.clone(), unknown)];
        for n in 1..10 {
            assert_eq!(
                topic.publish(&Price(n)).unwrap().await.missed,
                missed,
                "publish should not wait for an unreachable node"
            );
        }
        sleep(ms(10)).await;
        assert_eq!((shown(), received.take()), (vec![true], vec![price(0, 0)]));

        world.network.plug_in(addr(1));
        world
            .wait_until(secs(5), |world| !is_unreachable(world))
            .await
            .expect("the node should become reachable");
        assert_eq!(topic.publish(&Price(10)).unwrap().await.reached.len(), 1);
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(received.take(), (1..=10).map(|n| price(0, n)).collect::<Vec<_>>());
        assert_eq!(shown(), [false]);
    });
}

#[test]
fn slow_subscriber_is_notified_of_losses_and_delays_no_other_subscriber() {
    with_cluster(13, 2, async |_world, nodes| {
        let topic: Topic<Price> = nodes[0].topic("prices");
        let (quick, received) = subscriber();
        let (slow, late) = subscriber();
        let _here = [
            nodes[1].topic::<Price>("prices").subscribe(quick),
            nodes[1].topic::<Price>("prices").subscribe(slow.clone()),
        ];
        sleep(PROPAGATION_DELAY).await;
        slow.do_send(Sleep);
        for n in 0..10_000 {
            let reach = topic.publish(&Price(n)).unwrap().await;
            assert_eq!(reach.reached.len(), 1);
        }
        assert_eq!(received.borrow().len(), 10_000);
        sleep(secs(1000)).await;
        let late = late.take();
        // The mailbox holds the first messages, and the topic's backlog the last.
        let prices = |numbers: std::ops::Range<u32>| numbers.map(|n| price(0, n));
        let missed = Received::Missed(10_000 - 2 * 4096);
        assert!(late.into_iter().eq(prices(0..4096).chain([missed]).chain(prices(10_000 - 4096..10_000))));
    });
}

/// Stalls a subscriber for 500 s.
#[derive(Message)]
#[rtype(result = "()")]
struct Sleep;

impl Handler<Sleep> for Recorder<TopicEvent<Price>> {
    type Result = ();
    fn handle(&mut self, _: Sleep, ctx: &mut Context<Self>) {
        ctx.wait(sleep(secs(500)).into_actor(self));
    }
}

/// A message of any length.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "topics.Blob/1")]
struct Blob(u32, Bytes);

impl Numeric for Blob {
    fn number(&self) -> u32 {
        self.0 + self.1.len() as u32
    }
}

#[test]
fn large_and_small_messages_stay_in_order() {
    with_cluster(14, 2, async |_world, nodes| {
        let mut all = Vec::new();
        for services in &nodes {
            let (recorder, received) = subscriber();
            all.push((services.topic::<Blob>("blobs").subscribe(recorder).unwrap(), received));
        }
        sleep(PROPAGATION_DELAY).await;
        let topic = nodes[0].topic::<Blob>("blobs");
        let lengths = [3_000_000, 1, 100_000, 2, 70_000, 65_536, 0, 1_000_000];
        let publish =
            |(n, len): (usize, &usize)| topic.publish(&Blob(n as u32, vec![7; *len].into())).unwrap();
        let reaches: Vec<_> = lengths.iter().enumerate().map(publish).collect();
        for reach in reaches {
            let reach = reach.await;
            assert_eq!((reach.reached.len(), reach.missed), (2, Vec::new()));
        }
        sleep(PROPAGATION_DELAY).await;
        let right: Vec<_> = lengths.iter().enumerate().map(|(n, len)| price(0, (n + len) as u32)).collect();
        for (_, received) in &all {
            assert_eq!(received.take(), right);
        }
    });
}

#[test]
fn subscriber_that_leaves_and_returns_gets_later_messages() {
    with_cluster(15, 2, async |world, nodes| {
        let (recorder, received) = subscriber();
        let _here = nodes[1].topic::<Price>("prices").subscribe(recorder).unwrap();
        sleep(PROPAGATION_DELAY).await;
        // The application looks the topic up for each message instead of keeping the handle.
        let publish = |n| nodes[0].topic::<Price>("prices").publish(&Price(n)).unwrap();
        for n in 0..100 {
            publish(n).await;
        }
        assert_eq!(received.take().len(), 100);
        world.nodes[1].leave(secs(1)).await.unwrap();
        sleep(secs(30)).await;
        world.join([1]).await;
        sleep(secs(5)).await;
        assert_eq!(publish(100).await.reached.len(), 1);
        sleep(PROPAGATION_DELAY).await;
        // Any number of messages may have been published while the node was not a member.
        received.borrow_mut().dedup();
        assert_eq!(received.take(), [Received::Missed(0), price(0, 100)]);
    });
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "rate/1")]
struct Rate {
    buy: u32,
    sell: u32,
}

/// [`Rate`] in another version of the application, with its fields swapped.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "rate/1")]
struct OtherRate {
    sell: u32,
    buy: u32,
}

impl Numeric for OtherRate {
    fn number(&self) -> u32 {
        self.buy - self.sell
    }
}

#[test]
fn topic_counts_messages_of_another_type_as_missed() {
    Log::of(async |log| {
        let (_world, nodes) = cluster(21, 2).await;
        let (recorder, received) = subscriber();
        let _here = nodes[1].topic::<OtherRate>("rates").subscribe(recorder).unwrap();
        sleep(PROPAGATION_DELAY).await;
        let reach = nodes[0].topic::<Rate>("rates").publish(&Rate { buy: 2, sell: 1 }).unwrap().await;
        let why = Missed::NotSent(NotSent::Never(Cause::Undecodable));
        assert_eq!(reach.missed.iter().map(|(_, why)| why).collect::<Vec<_>>(), [&why]);
        sleep(secs(5)).await;
        assert_eq!(received.take(), [Received::Missed(1)]);
        assert_eq!(log.with("published messages did not reach this node").len(), 1);
    });
}

#[test]
fn subscribers_to_another_kind_are_reported_to_the_publisher() {
    with_cluster(22, 2, async |world, nodes| {
        let (recorder, received) = subscriber();
        let before = nodes[0].topic::<Blob>("prices");
        assert_eq!(before.publish(&Blob(1, Bytes::new())).unwrap().await, Reach::default());
        let here = nodes[1].topic::<Price>("prices").subscribe(recorder).unwrap();
        sleep(PROPAGATION_DELAY).await;
        let theirs = [(world.id(1), std::sync::Arc::<str>::from("price/1"))];
        for topic in [before, nodes[0].topic("prices"), nodes[1].topic("prices")] {
            let reach = topic.publish(&Blob(1, Bytes::new())).unwrap().await;
            assert_eq!((reach.reached.len(), &reach.other_kinds[..]), (0, &theirs[..]));
        }
        assert!(nodes[0].topic("prices").publish(&Price(1)).unwrap().await.other_kinds.is_empty());
        drop(here);
        sleep(PROPAGATION_DELAY).await;
        let reach = nodes[0].topic("prices").publish(&Blob(1, Bytes::new())).unwrap().await;
        assert_eq!(reach, Reach::default());
        assert_eq!(received.take(), [price(0, 1)]);
    });
}

/// Another crate's copy of [`Price`].
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "price/1")]
struct CopiedPrice(u32);

impl Numeric for CopiedPrice {
    fn number(&self) -> u32 {
        self.0
    }
}

#[test]
fn subscriber_keeps_receiving_when_one_with_an_equal_type_unsubscribes() {
    with_cluster(1, 2, async |_world, nodes| {
        let (first, first_received) = subscriber::<Price>();
        let (second, second_received) = subscriber::<CopiedPrice>();
        let first = nodes[0].topic::<Price>("prices").subscribe(first).unwrap();
        let _second = nodes[0].topic::<CopiedPrice>("prices").subscribe(second).unwrap();
        let topic = nodes[1].topic::<Price>("prices");
        sleep(PROPAGATION_DELAY).await;

        topic.publish(&Price(1)).unwrap().await;
        sleep(PROPAGATION_DELAY).await;
        drop(first);
        sleep(PROPAGATION_DELAY).await;
        topic.publish(&Price(2)).unwrap().await;
        sleep(PROPAGATION_DELAY).await;

        assert_eq!(first_received.take(), [price(1, 1)]);
        assert_eq!(second_received.take(), [price(1, 1), price(1, 2)]);
    });
}
