//! Topics with several publishers that come and go: the order of retained messages, and possible losses.

use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist::testing::{Deploy, DeployOrder, TestCluster};
use actix_memberlist_services::{Services, Topic};
use memberlist_tests::campaign::seeds;
use memberlist_tests::recorder::Records;
use memberlist_tests::{ms, secs};

use super::actors::{Price, Received, subscriber};

async fn start(node: Cluster) -> Services {
    Services::start(&node).await.unwrap()
}

fn topic(cluster: &TestCluster, replica: usize) -> Topic<Price> {
    cluster.app::<Services>(replica).topic("prices")
}

fn subscribe(cluster: &TestCluster, replica: usize) -> Records<Received> {
    let (recorder, received) = subscriber();
    topic(cluster, replica).subscribe(recorder).unwrap().detach();
    received
}

/// Returns the numbers of the received messages. `None` stands for `Missed`.
fn numbers(received: &Records<Received>) -> Vec<Option<u32>> {
    let number = |event| if let Received::Price(_, number) = event { Some(number) } else { None };
    received.take().into_iter().map(number).collect()
}

#[test]
fn retained_messages_of_several_publishers_are_replayed_in_the_order_of_publication() {
    for (gap, skew) in [(ms(1), Duration::ZERO), (ms(100), secs(600))] {
        TestCluster::run(1, async |cluster| {
            cluster.start(4, start).await;
            cluster.set_clock(1, cluster.now() + skew);
            for number in 1..=9 {
                topic(&cluster, number as usize % 3).keep_last(2).publish(&Price(number)).unwrap().await;
                cluster.run_for(gap).await;
            }
            cluster.run_for(secs(1)).await;
            // The second subscriber on a replica gets the messages from its hub.
            for replica in [0, 0, 1, 3] {
                let received = subscribe(&cluster, replica);
                cluster.run_for(ms(300)).await;
                assert_eq!(numbers(&received), (4..=9).map(Some).collect::<Vec<_>>(), "on {replica}");
            }
        });
    }
}

/// Returns what a new subscriber receives within 300 ms.
async fn replay(cluster: &TestCluster, replica: usize) -> Vec<Option<u32>> {
    let received = subscribe(cluster, replica);
    cluster.run_for(ms(300)).await;
    numbers(&received)
}

#[test]
fn retained_messages_survive_deploys_in_the_order_of_publication() {
    for (replicas, order) in
        [(1, DeployOrder::StartFirst), (3, DeployOrder::StartFirst), (3, DeployOrder::InPlace)]
    {
        for seed in seeds(1..4) {
            TestCluster::run(seed, async |cluster| {
                cluster.start(replicas, start).await;
                cluster.set_clock(0, cluster.now() + secs(600));
                for number in 1..=9 {
                    let publisher = topic(&cluster, number as usize % replicas).keep_last(6 / replicas);
                    publisher.publish(&Price(number)).unwrap().await;
                    cluster.run_for(ms(100)).await;
                }

                // No later replica calls `keep_last`.
                let mut deploy = Deploy::default();
                deploy.order = order;
                for _ in 0..2 {
                    cluster.deploy(&deploy, start).await;
                }
                topic(&cluster, 0).keep_last(1).publish(&Price(10)).unwrap().await;
                cluster.run_for(secs(1)).await;

                let expected: Vec<_> = (4..=10).map(Some).collect();
                for replica in (0..replicas).chain(0..replicas) {
                    assert_eq!(replay(&cluster, replica).await, expected, "{replicas} replicas, {order:?}");
                }
            });
        }
    }
}

#[test]
fn subscribers_that_start_with_their_replica_get_each_retained_message_once() {
    for order in [DeployOrder::StartFirst, DeployOrder::InPlace] {
        for seed in seeds(1..6) {
            TestCluster::run(seed, async |cluster| {
                let app = async |node| {
                    let (recorder, received) = subscriber::<Price>();
                    let topic = start(node).await.topic::<Price>("prices").keep_last(3);
                    topic.subscribe(recorder).unwrap().detach();
                    (topic, received)
                };
                cluster.start(3, app).await;
                let (topic, _) = cluster.app::<(Topic<Price>, Records<Received>)>(0);
                for number in 1..=5 {
                    topic.publish(&Price(number)).unwrap().await;
                }

                let mut deploy = Deploy::default();
                deploy.order = order;
                for _ in 0..2 {
                    cluster.deploy(&deploy, app).await;
                    cluster.run_for(secs(5)).await;
                    for replica in 0..3 {
                        let (_, received) = cluster.app::<(Topic<Price>, Records<Received>)>(replica);
                        // A replica may leave before it knows the new subscriber, which counts as a possible loss.
                        received.borrow_mut().retain(|event| *event != Received::Missed(0));
                        assert_eq!(numbers(&received), [3, 4, 5].map(Some), "{order:?}, on {replica}");
                    }
                }
            });
        }
    }
}

#[test]
fn retained_messages_of_a_replica_that_has_left_go_once_as_many_newer_ones_are_retained() {
    TestCluster::run(1, async |cluster| {
        cluster.start(3, start).await;
        // The hub of this replica stays open, and has its own copy.
        let received = subscribe(&cluster, 0);
        cluster.run_for(secs(20)).await;
        for (number, expected) in [(1, vec![1]), (2, vec![1, 2]), (3, vec![2, 3]), (4, vec![3, 4])] {
            topic(&cluster, 2).keep_last(2).publish(&Price(number)).unwrap().await;
            cluster.terminate(2, secs(10)).await;
            cluster.start(1, start).await;
            cluster.run_for(secs(600)).await;

            let expected: Vec<_> = expected.into_iter().map(Some).collect();
            for replica in [0, 2] {
                assert_eq!(replay(&cluster, replica).await, expected, "on {replica}");
            }
        }
        assert_eq!(numbers(&received), [1, 2, 3, 4].map(Some));
    });
}

#[test]
fn retained_messages_survive_replicas_that_leave_together() {
    for seed in seeds(1..6) {
        TestCluster::run(seed, async |cluster| {
            cluster.start(3, start).await;
            for replica in 1..3 {
                topic(&cluster, replica).keep_last(2).publish(&Price(replica as u32)).unwrap().await;
                cluster.run_for(ms(100)).await;
            }
            let [first, second] = [1, 2].map(|replica| cluster.node(replica));
            let _ = tokio::join!(first.leave(secs(10)), second.leave(secs(10)));
            assert_eq!(replay(&cluster, 0).await, [Some(1), Some(2)]);
        });
    }
}

#[test]
fn retained_messages_are_replayed_once_after_their_publisher_has_rejoined() {
    TestCluster::run(1, async |cluster| {
        cluster.start(2, start).await;
        topic(&cluster, 0).keep_last(2).publish(&Price(1)).unwrap().await;
        cluster.node(0).leave(secs(10)).await.unwrap();
        cluster.node(0).join(&[&cluster.replica(1).addr().to_string()]).await.unwrap();
        cluster.run_for(secs(5)).await;
        for replica in 0..2 {
            assert_eq!(replay(&cluster, replica).await, [Some(1)], "on {replica}");
        }
    });
}

#[test]
fn retained_messages_of_an_incompatible_type_are_reported_as_missed_after_a_deploy() {
    #[derive(actix::Message, actix_memberlist::PeerMessage, serde::Serialize, serde::Deserialize)]
    #[rtype(result = "()")]
    #[peer_message(kind = "price/1")]
    struct SignedPrice(i32);

    TestCluster::run(1, async |cluster| {
        cluster.start(2, start).await;
        let topic = cluster.app::<Services>(0).topic("prices").keep_last(2);
        topic.publish(&SignedPrice(-1)).unwrap().await;
        cluster.rolling_deploy(start).await;
        cluster.run_for(secs(5)).await;

        let received = subscribe(&cluster, 0);
        cluster.run_for(secs(1)).await;
        assert_eq!(received.take(), [Received::Missed(1)]);
    });
}

#[test]
fn paused_publisher_delays_the_replay_of_other_publishers_by_two_seconds_at_most() {
    TestCluster::run(1, async |cluster| {
        cluster.start(3, start).await;
        for replica in 0..2 {
            topic(&cluster, replica).keep_last(1).publish(&Price(replica as u32)).unwrap().await;
        }
        cluster.run_for(secs(1)).await;
        let subscription = async {
            let received = subscribe(&cluster, 2);
            cluster.run_for(ms(2200)).await;
            assert_eq!(numbers(&received), [Some(1)]);
            cluster.run_for(secs(5)).await;
            assert_eq!(numbers(&received), [Some(0)]);
        };
        tokio::join!(cluster.pause(0, ms(2500)), subscription);
    });
}

#[test]
fn subscriber_is_notified_if_a_publisher_leaves_during_a_partition() {
    for (duration, cut_off_from) in [(4, &[0, 1][..]), (4, &[0]), (300, &[0, 1])] {
        TestCluster::run(1, async |cluster| {
            cluster.start(3, start).await;
            let [beside, cut_off] = [1, 2].map(|replica| subscribe(&cluster, replica));
            // Idle connections close, so that no socket buffer delivers the message after the partition.
            cluster.run_for(secs(200)).await;
            cluster.partition(cut_off_from, &[2]);
            cluster.run_for(secs(duration / 2)).await;
            // Only a notification after the message counts.
            cut_off.take();
            beside.take();
            drop(topic(&cluster, 0).publish(&Price(1)).unwrap());
            cluster.terminate(0, secs(2)).await;
            cluster.run_for(secs(duration / 2)).await;
            cluster.heal();
            cluster.run_for(secs(100)).await;
            assert_eq!(cut_off.take().first(), Some(&Received::Missed(0)), "{duration} s, {cut_off_from:?}");
            assert_eq!(numbers(&beside)[0], Some(1));
        });
    }
}

#[test]
fn deploy_reports_no_loss_to_subscribers_that_start_with_their_replica() {
    for (replicas, order) in [1, 2, 3]
        .into_iter()
        .flat_map(|count| [DeployOrder::StartFirst, DeployOrder::InPlace].map(|order| (count, order)))
    {
        for seed in seeds(1..5) {
            TestCluster::run(seed, async |cluster| {
                let (recorder, received) = subscriber::<Price>();
                let app = async move |node| {
                    let topic = start(node).await.topic::<Price>("prices");
                    topic.subscribe(recorder.clone()).unwrap().detach();
                    topic.publish(&Price(1)).unwrap().await;
                };
                cluster.start(replicas, app.clone()).await;
                cluster.run_for(secs(60)).await;
                let mut deploy = Deploy::default();
                (deploy.order, deploy.ready_delay) = (order, secs(1));
                cluster.deploy(&deploy, app).await;
                cluster.run_for(secs(30)).await;
                let numbers = numbers(&received);
                assert!(
                    numbers.len() >= 2 * replicas,
                    "each replica receives at least its own message: {numbers:?}"
                );
                assert!(!numbers.contains(&None), "{replicas} replicas, {order:?}");
            });
        }
    }
}

#[test]
fn crash_is_reported_as_a_possible_loss_but_a_leave_is_not() {
    TestCluster::run(1, async |cluster| {
        cluster.start(4, start).await;
        let received = subscribe(&cluster, 3);
        cluster.run_for(secs(1)).await;
        // The first replica leaves with messages in flight, and the second has never published.
        (0..100).for_each(|number| drop(topic(&cluster, 0).publish(&Price(number))));
        for _ in 0..2 {
            cluster.terminate(0, secs(10)).await;
        }
        cluster.start(1, start).await;
        cluster.run_for(secs(5)).await;
        assert_eq!(numbers(&received), (0..100).map(Some).collect::<Vec<_>>());

        cluster.kill(0).await;
        cluster.run_for(secs(5)).await;
        assert_eq!(received.take(), [Received::Missed(0)]);
    });
}

#[test]
fn subscriber_is_notified_of_a_partition_that_began_before_its_node_joined() {
    TestCluster::run(1, async |cluster| {
        cluster.start(3, start).await;
        cluster.partition(&[0], &[1, 2]);
        cluster.run_for(secs(60)).await;
        // This subscriber's node has never seen the publisher as a member.
        cluster.start(1, start).await;
        cluster.partition(&[0], &[3]);
        let received = subscribe(&cluster, 3);
        cluster.run_for(secs(60)).await;
        received.take();
        topic(&cluster, 0).publish(&Price(1)).unwrap().await;
        cluster.run_for(secs(200)).await;
        cluster.heal();
        cluster.run_for(secs(100)).await;
        assert_eq!(received.take().first(), Some(&Received::Missed(0)));
    });
}

#[test]
fn subscriber_is_notified_after_its_node_was_paused_for_longer_than_messages_are_buffered() {
    TestCluster::run(1, async |cluster| {
        cluster.start(3, start).await;
        let received = subscribe(&cluster, 2);
        let publish = async {
            cluster.run_for(secs(30)).await;
            assert_eq!(topic(&cluster, 0).publish(&Price(1)).unwrap().await.reached, []);
        };
        tokio::join!(cluster.pause(2, secs(150)), publish);
        cluster.run_for(secs(30)).await;
        assert_eq!(received.take().first(), Some(&Received::Missed(0)));
    });
}

#[test]
fn subscriber_is_notified_of_a_message_that_a_node_publishes_while_it_leaves() {
    TestCluster::run(1, async |cluster| {
        cluster.start(2, start).await;
        let (received, publisher) = (subscribe(&cluster, 1), topic(&cluster, 0));
        cluster.run_for(secs(1)).await;
        cluster.node(0).leave(secs(5)).await.unwrap();
        assert_eq!(publisher.publish(&Price(1)).unwrap().await.missed.len(), 1);
        cluster.run_for(secs(2)).await;
        assert_eq!(received.take(), [Received::Missed(0)]);
    });
}
