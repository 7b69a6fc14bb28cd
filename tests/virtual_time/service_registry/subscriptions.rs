//! Randomized tests of topic delivery. A few nodes publish continuously over a network with latency, while
//! nodes join, subscribe, stop and are temporarily partitioned. With some seeds, the topic retains its last
//! messages. These invariants hold for every subscriber and publisher that is running at the end:
//!
//! - Every retained message, and every message published after `subscribe` returned, arrives once and in
//!   order, or is counted in `Missed`.
//! - Only messages from before the subscription are marked as kept.
//! - No other message arrives that was published long before the subscription.
//! - `Missed` counts no more messages than were published.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::Config;
use actix_memberlist::network::memory::Link;
use actix_memberlist_services::{Registration, Services, Topic, TopicEvent};
use memberlist_tests::campaign::{by_tier, narrate, put, seeds};
use memberlist_tests::recorder::Recorder;
use memberlist_tests::{World, addr, ms, paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::actors::with_cluster;
use super::ledger::Numbered;

/// The sequence numbers that one subscriber received from each instance, and its count of missed messages.
#[derive(Default)]
struct Received {
    numbers: BTreeMap<u64, Vec<u64>>,
    /// The messages that were marked as kept.
    kept: Vec<(u64, u64)>,
    missed: u64,
}

fn recorder(received: Rc<RefCell<Received>>) -> Addr<Recorder<TopicEvent<Numbered>>> {
    Recorder::spawn(move |event: TopicEvent<Numbered>| {
        let mut received = received.borrow_mut();
        match event {
            TopicEvent::Message(m) => {
                received.numbers.entry(m.msg.0).or_default().push(m.msg.1);
                if m.is_kept() {
                    received.kept.push((m.msg.0, m.msg.1));
                }
            }
            TopicEvent::Missed(count) => received.missed += count,
        }
    })
}

struct Subscriber {
    on: usize,
    received: Rc<RefCell<Received>>,
    /// How many messages each instance had published when `subscribe` returned.
    before: BTreeMap<u64, u64>,
    at: Instant,
    _here: Registration,
}

/// A node with its registry.
struct TestNode {
    run: u64,
    services: Services,
    /// The topic handle, or `None` if the application looks the topic up for each message.
    topic: Option<Topic<Numbered>>,
}

struct Campaign {
    rng: Xoshiro256PlusPlus,
    world: World,
    test_nodes: Vec<TestNode>,
    subscribers: Vec<Subscriber>,
    /// The number of messages that each publisher retains for later subscribers.
    keep: usize,
    /// The maximum latency of a datagram.
    latency: Duration,
    /// When each message was published, by instance.
    published: BTreeMap<u64, Vec<Instant>>,
}

impl Campaign {
    /// Starts or restarts node `i`.
    async fn start(&mut self, i: usize) {
        let seed = self.rng.random();
        let node = self.world.builder(i).seed(seed).seeds(["10.0.0.1:7946"]).start().await.unwrap();
        let services = Services::start(&node).await.unwrap();
        let run = node.view().local().id.run();
        let topic = services.topic("prices");
        let topic = if self.keep > 0 { topic.keep_last(self.keep) } else { topic };
        let topic = self.rng.random::<bool>().then_some(topic);
        narrate(|| format!("{i} starts as {run:x}"));
        let test_node = TestNode { run, services, topic };
        put(&mut self.world.nodes, i, node);
        put(&mut self.test_nodes, i, test_node);
    }

    fn publish(&mut self) {
        let on = self.rng.random_range(0..self.test_nodes.len());
        let TestNode { run, services, topic } = &self.test_nodes[on];
        let all = self.published.entry(*run).or_default();
        all.push(Instant::now());
        let message = Numbered(*run, all.len() as u64);
        let topic = topic.clone().unwrap_or_else(|| services.topic("prices"));
        drop(topic.publish(&message).unwrap());
    }

    fn subscribe(&mut self) {
        let on = self.rng.random_range(0..self.test_nodes.len());
        let received = Rc::<RefCell<Received>>::default();
        let topic = self.test_nodes[on].services.topic::<Numbered>("prices");
        let here = topic.subscribe(recorder(received.clone())).unwrap();
        let before = self.published.iter().map(|(run, all)| (*run, all.len() as u64)).collect();
        narrate(|| format!("{on} subscribes"));
        self.subscribers.push(Subscriber { on, received, before, at: Instant::now(), _here: here });
    }

    async fn inject_fault(&mut self) {
        let n = self.test_nodes.len();
        let (one, other) = (self.rng.random_range(0..n), self.rng.random_range(0..n));
        match self.rng.random_range(0..6) {
            0 if n < 6 => self.start(n).await,
            1 if one > 0 => {
                self.world.nodes[one].shutdown().await;
                self.subscribers.retain(|subscriber| subscriber.on != one);
                narrate(|| format!("{one} stops"));
                self.start(one).await;
            }
            2 | 3 if one != other => {
                let loss = [0.3, 0.9, 1.0][self.rng.random_range(0..3)];
                narrate(|| format!("{one} to {other} loses {loss} of the datagrams"));
                self.world.network.set_link(addr(one), addr(other), Link { loss, ..Link::default() });
            }
            4 if one != other => {
                narrate(|| format!("{one} and {other} are partitioned"));
                self.world.network.partition(&[addr(one)], &[addr(other)]);
            }
            _ => {
                narrate(|| "the network heals".into());
                self.world.network.heal();
            }
        }
    }

    /// Checks the invariants. If the run had no faults, no message may be missed.
    fn audit(&self, is_fault_free: bool) {
        for Subscriber { on, received, before, at, .. } in &self.subscribers {
            let (received, mut lacks, mut extra) = (received.borrow(), 0, 0);
            let who = format!("the subscriber on {on}");
            for TestNode { run, .. } in &self.test_nodes {
                let (none, published) = (Vec::new(), self.published.get(run).map_or(0, Vec::len) as u64);
                let (numbers, before) =
                    (received.numbers.get(run).unwrap_or(&none), before.get(run).unwrap_or(&0));
                assert!(numbers.is_sorted_by(|one, next| one < next), "{who}, of {run:x}: {numbers:?}");
                let kept = |number: &u64| received.kept.contains(&(*run, *number));
                let late = numbers.iter().find(|number| *number > before && kept(number));
                assert_eq!(late, None, "{who} received a new message that was marked as kept");
                let before = before.saturating_sub(self.keep as u64);
                let since = numbers.iter().filter(|number| **number > before).count() as u64;
                lacks += published - before - since;
                extra += numbers.len() as u64 - since;
                let first = numbers.iter().find(|number| !kept(number));
                let first = first.map(|first| self.published[run][*first as usize - 1]);
                let (oldest, count) =
                    (numbers.first().unwrap_or(&0), numbers.iter().filter(|n| kept(n)).count());
                assert!(count <= self.keep, "{who} received {count} retained messages, starting at {oldest}");
                let early = first.map_or(Duration::ZERO, |first| at.saturating_duration_since(first));
                // The publisher must ask when the node's first subscription began, and may need to connect
                // first. That takes a few round trips.
                assert!(
                    !is_fault_free || early < secs(1) + self.latency * 12,
                    "{who} received a message published {early:?} before it subscribed"
                );
            }
            let all: usize = self.published.values().map(Vec::len).sum();
            let accounted_for =
                received.numbers.values().map(Vec::len).sum::<usize>() as u64 + received.missed;
            assert!(
                received.missed >= lacks,
                "{who} lacks {lacks} messages, but {} were reported as missed",
                received.missed
            );
            assert!(
                accounted_for <= all as u64,
                "{who} received or missed {accounted_for} of {all} messages, {extra} from before it subscribed"
            );
            assert!(
                !is_fault_free || received.missed == 0,
                "{who} missed {} messages in a run without faults",
                received.missed
            );
        }
    }
}

async fn campaign(seed: u64) {
    let world = World::new(seed, Config::lan()).unrecorded();
    let (test_nodes, subscribers, published) = Default::default();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let keep = [0, 0, 1, 7, 100][rng.random_range(0..5)];
    let latency = ms([2, 20, 300][rng.random_range(0..3)]);
    world.network.set_default(Link { latency: latency / 2..latency, ..Link::default() });
    let mut this = Campaign { rng, world, test_nodes, subscribers, keep, latency, published };
    narrate(|| format!("publishers retain {keep} messages; maximum latency {latency:?}"));
    for i in 0..this.rng.random_range(2..5) {
        this.start(i).await;
    }
    // Half of the seeds have no faults, and must not miss any message.
    let is_fault_free = seed.is_multiple_of(2);
    for _ in 0..this.rng.random_range(10..300) {
        match this.rng.random_range(0..30) {
            0..3 => this.subscribe(),
            3 if !is_fault_free => this.inject_fault().await,
            _ => this.publish(),
        }
        let longest = [0, 5, 500][this.rng.random_range(0..3)];
        sleep(ms(this.rng.random_range(0..=longest))).await;
    }
    this.world.network.heal();
    sleep(secs(if is_fault_free { 5 } else { 200 })).await;
    this.audit(is_fault_free);
}

#[test]
fn subscriber_gets_messages_from_before_its_publisher_knew_of_it() {
    with_cluster(1, 2, async |world, nodes| {
        let received = Rc::<RefCell<Received>>::default();
        let publish = |n| nodes[1].topic::<Numbered>("room").publish(&Numbered(0, n)).unwrap();
        assert_eq!(publish(1).await.reached.len(), 0);
        sleep(ms(100)).await;
        let topic = nodes[0].topic::<Numbered>("room");
        let _here = topic.subscribe(recorder(received.clone())).unwrap();
        assert_eq!(publish(2).await.reached.len(), 0, "the publisher should not know the subscription yet");
        // Once the publisher knows the subscription, it asks when the node's first subscription began.
        while nodes[1].list("room").unwrap().is_empty() {
            sleep(ms(1)).await;
        }
        assert_eq!(publish(3).await.reached, [world.id(0)]);
        sleep(ms(10)).await;
        assert_eq!((received.borrow().numbers[&0].clone(), received.borrow().missed), (vec![2, 3], 0));
    });
}

#[test]
fn late_subscriber_gets_the_retained_messages_first() {
    with_cluster(1, 3, async |_world, nodes| {
        let room = nodes[1].topic::<Numbered>("room").keep_last(3);
        // Retained messages come from the publisher at first, and later from an existing subscriber.
        let mut subscribed = Vec::new();
        for (i, on) in [0, 0, 1, 1, 2, 0].into_iter().enumerate() {
            drop(room.publish(&Numbered(0, i as u64 + 1)).unwrap());
            sleep(secs(100)).await;
            let received = Rc::<RefCell<Received>>::default();
            let here = nodes[on].topic::<Numbered>("room").subscribe(recorder(received.clone())).unwrap();
            subscribed.push((received, here));
        }
        sleep(secs(1)).await;
        for (i, (received, _)) in subscribed.iter().enumerate() {
            let (before, received) = (i as u64 + 1, received.borrow());
            let expected: Vec<_> = (before.saturating_sub(2).max(1)..=6).collect();
            assert_eq!((&received.numbers[&0], received.missed), (&expected, 0), "{i}");
            assert!(received.kept.iter().all(|(_, n)| *n <= before), "{i}");
            assert_eq!(received.kept.len() as u64, before.min(3), "{i}");
        }
    });
}

#[test]
fn subscriber_gets_all_later_messages_or_the_number_that_it_missed() {
    seeds(0..by_tier(30, 30, 2000)).run(|seed| paused(campaign(seed)));
}
