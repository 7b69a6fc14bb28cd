//! Topics with many subscribers on real threads, and the measurement of stalls.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use actix::{Arbiter, Message, Recipient};
use actix_memberlist::internal::spawn;
use actix_memberlist::{Cluster, PeerMessage, handler_fn};
use actix_memberlist_services::{Services, Topic, TopicEvent};
use memberlist_tests::loopback::{local, real, started, wait_until};
use memberlist_tests::ms;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

const SUBSCRIBERS: usize = 100;
const MESSAGES: usize = 200;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Chat(usize);

struct Room {
    _node: Cluster,
    topic: Topic<Chat>,
    /// The number of messages that each subscriber has received in order.
    counts: Arc<[AtomicUsize]>,
}

impl Room {
    async fn start() -> Self {
        let node = started(local("a")).await;
        let topic = Services::start(&node).await.unwrap().topic("room");
        Self { _node: node, topic, counts: (0..SUBSCRIBERS).map(|_| AtomicUsize::new(0)).collect() }
    }

    /// Starts the subscribers on the current runtime, and returns a function that subscribes them.
    fn subscriber_setup(&self) -> impl FnOnce() + Send + use<> {
        let start = |index: usize| -> Recipient<TopicEvent<Chat>> {
            let counts = self.counts.clone();
            handler_fn(async move |event: TopicEvent<Chat>| {
                if let TopicEvent::Message(chat) = event {
                    let _ = counts[index].compare_exchange(chat.0, chat.0 + 1, SeqCst, SeqCst);
                }
            })
        };
        let subscribers = (0..SUBSCRIBERS).map(start).collect::<Vec<_>>();
        let topic = self.topic.clone();
        move || {
            for subscriber in subscribers {
                topic.subscribe(subscriber).unwrap().detach();
            }
        }
    }

    async fn assert_all_messages_arrive(&self) {
        for number in 0..MESSAGES {
            self.topic.publish(&Chat(number)).unwrap().await;
        }
        wait_until("all messages", || self.counts.iter().all(|count| count.load(SeqCst) == MESSAGES)).await;
    }
}

#[test]
fn subscribers_do_not_depend_on_the_thread_that_subscribed_them() {
    for thread in ["is blocked", "has stopped", "has no runtime"] {
        real(async {
            let (room, arbiter) = (Room::start().await, Arbiter::new());
            let (subscribe, (done, subscribed)) = (room.subscriber_setup(), oneshot::channel());
            let (unblock, blocked) = std::sync::mpsc::channel::<()>();
            let work = move || {
                subscribe();
                done.send(()).unwrap();
                if thread == "is blocked" {
                    let _ = blocked.recv();
                }
            };
            if thread == "has no runtime" {
                std::thread::spawn(work);
            } else {
                arbiter.spawn_fn(work);
            }
            subscribed.await.unwrap();
            if thread == "has stopped" {
                arbiter.stop();
                arbiter.join().unwrap();
            }
            room.assert_all_messages_arrive().await;
            drop(unblock);
        });
    }
}

#[test]
fn many_subscribers_work_on_plain_tokio() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let room = Room::start().await;
        room.subscriber_setup()();
        room.assert_all_messages_arrive().await;
    });
}

#[test]
fn task_that_keeps_the_nodes_thread_is_reported_as_the_longest_stall() {
    real(async {
        let node = started(local("a")).await;
        spawn(&node, async { std::thread::sleep(ms(120)) }).unwrap();
        wait_until("the stall", || node.metrics().longest_stall >= ms(120)).await;
    });
}
