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

const MAX_NODES: usize = 6;

/// What one subscriber has received. A publisher is identified by the run number of its node's ID.
#[derive(Default)]
struct Received {
    /// The sequence numbers from each publisher, in the order of their arrival.
    numbers: BTreeMap<u64, Vec<u64>>,
    /// The publisher and the sequence number of each message that was marked as kept.
    kept: Vec<(u64, u64)>,
    /// The number of messages that were reported as missed.
    missed: u64,
}

impl Received {
    fn numbers_from(&self, publisher: u64) -> &[u64] {
        self.numbers.get(&publisher).map_or(&[], Vec::as_slice)
    }
}

fn recorder(received: Rc<RefCell<Received>>) -> Addr<Recorder<TopicEvent<Numbered>>> {
    Recorder::spawn(move |event: TopicEvent<Numbered>| {
        let mut received = received.borrow_mut();
        match event {
            TopicEvent::Message(message) => {
                let Numbered(publisher, number) = *message.msg;
                received.numbers.entry(publisher).or_default().push(number);
                if message.is_kept() {
                    received.kept.push((publisher, number));
                }
            }
            TopicEvent::Missed(count) => received.missed += count,
        }
    })
}

struct Subscriber {
    node: usize,
    received: Rc<RefCell<Received>>,
    /// How many messages each publisher had published when `subscribe` returned.
    published_before: BTreeMap<u64, u64>,
    subscribed_at: Instant,
    _registration: Registration,
}

impl Subscriber {
    fn name(&self) -> String {
        format!("the subscriber on {}", self.node)
    }

    /// Returns the sequence number of a publisher's last message before the subscription, or 0.
    fn last_number_before(&self, publisher: u64) -> u64 {
        self.published_before.get(&publisher).copied().unwrap_or(0)
    }
}

/// A node with its registry.
struct TestNode {
    /// The run number of the node's ID, which identifies the node as a publisher.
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
    retained: usize,
    max_latency: Duration,
    is_fault_free: bool,
    /// When each message was published, by publisher. Sequence numbers start at 1.
    publish_times: BTreeMap<u64, Vec<Instant>>,
}

impl Campaign {
    fn new(seed: u64) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let retained = [0, 0, 1, 7, 100][rng.random_range(0..5)];
        let max_latency = ms([2, 20, 300][rng.random_range(0..3)]);

        let world = World::new(seed, Config::lan()).unrecorded();
        world.network.set_default(Link { latency: max_latency / 2..max_latency, ..Link::default() });
        narrate(|| format!("publishers retain {retained} messages; maximum latency {max_latency:?}"));

        Self {
            rng,
            world,
            test_nodes: Vec::new(),
            subscribers: Vec::new(),
            retained,
            max_latency,
            // Half of the seeds have no faults, and must not miss any message.
            is_fault_free: seed.is_multiple_of(2),
            publish_times: BTreeMap::new(),
        }
    }

    async fn run(&mut self) {
        let node_count = self.rng.random_range(2..5);
        for index in 0..node_count {
            self.start(index).await;
        }

        let step_count = self.rng.random_range(10..300);
        for _ in 0..step_count {
            match self.rng.random_range(0..30) {
                0..3 => self.subscribe(),
                3 if !self.is_fault_free => self.inject_fault().await,
                _ => self.publish(),
            }
            let max_pause = [0, 5, 500][self.rng.random_range(0..3)];
            let pause = ms(self.rng.random_range(0..=max_pause));
            sleep(pause).await;
        }

        self.world.network.heal();
        let recovery_time = if self.is_fault_free { secs(5) } else { secs(200) };
        sleep(recovery_time).await;

        for subscriber in &self.subscribers {
            for publisher in &self.test_nodes {
                self.check_messages(subscriber, publisher.run);
            }
            self.check_missed_count(subscriber);
        }
    }

    /// Starts or restarts a node.
    async fn start(&mut self, index: usize) {
        let seed = self.rng.random();
        let node = self.world.builder(index).rng_seed(seed).seeds(["10.0.0.1:7946"]).start().await.unwrap();
        let services = Services::start(&node).await.unwrap();
        let run = node.view().local().id.run();

        let mut topic = services.topic("prices");
        if self.retained > 0 {
            topic = topic.keep_last(self.retained);
        }
        let keeps_handle: bool = self.rng.random();
        let topic = keeps_handle.then_some(topic);

        narrate(|| format!("{index} starts as {run:x}"));
        put(&mut self.world.nodes, index, node);
        put(&mut self.test_nodes, index, TestNode { run, services, topic });
    }

    fn random_node(&mut self) -> usize {
        self.rng.random_range(0..self.test_nodes.len())
    }

    fn publish(&mut self) {
        let node = self.random_node();
        let TestNode { run, services, topic } = &self.test_nodes[node];

        let publish_times = self.publish_times.entry(*run).or_default();
        publish_times.push(Instant::now());
        let message = Numbered(*run, publish_times.len() as u64);

        let topic = topic.clone().unwrap_or_else(|| services.topic("prices"));
        drop(topic.publish(&message).unwrap());
    }

    fn subscribe(&mut self) {
        let node = self.random_node();
        let received = Rc::<RefCell<Received>>::default();
        let topic = self.test_nodes[node].services.topic::<Numbered>("prices");
        let registration = topic.subscribe(recorder(received.clone())).unwrap();
        narrate(|| format!("{node} subscribes"));

        let counts = self.publish_times.iter().map(|(publisher, times)| (*publisher, times.len() as u64));
        self.subscribers.push(Subscriber {
            node,
            received,
            published_before: counts.collect(),
            subscribed_at: Instant::now(),
            _registration: registration,
        });
    }

    async fn inject_fault(&mut self) {
        let node_count = self.test_nodes.len();
        let node = self.random_node();
        let peer = self.random_node();

        match self.rng.random_range(0..6) {
            0 if node_count < MAX_NODES => self.start(node_count).await,
            // Node 0 is the seed, and keeps running.
            1 if node > 0 => {
                self.world.nodes[node].shutdown().await;
                self.subscribers.retain(|subscriber| subscriber.node != node);
                narrate(|| format!("{node} stops"));
                self.start(node).await;
            }
            2 | 3 if node != peer => {
                let loss = [0.3, 0.9, 1.0][self.rng.random_range(0..3)];
                narrate(|| format!("{node} to {peer} loses {loss} of the datagrams"));
                self.world.network.set_link(addr(node), addr(peer), Link { loss, ..Link::default() });
            }
            4 if node != peer => {
                narrate(|| format!("{node} and {peer} are partitioned"));
                self.world.network.partition(&[addr(node)], &[addr(peer)]);
            }
            _ => {
                narrate(|| "the network heals".into());
                self.world.network.heal();
            }
        }
    }

    /// Checks the order, the marks and the age of the messages that a subscriber has from one publisher.
    fn check_messages(&self, subscriber: &Subscriber, publisher: u64) {
        let name = subscriber.name();
        let received = subscriber.received.borrow();
        let numbers = received.numbers_from(publisher);
        let is_increasing = numbers.is_sorted_by(|previous, next| previous < next);
        assert!(is_increasing, "{name}, of {publisher:x}: {numbers:?}");

        let (kept, unmarked): (Vec<u64>, Vec<u64>) =
            numbers.iter().partition(|number| received.kept.contains(&(publisher, **number)));
        let last_before = subscriber.last_number_before(publisher);
        let wrongly_marked = kept.iter().find(|number| **number > last_before);
        assert_eq!(wrongly_marked, None, "{name} received a new message that was marked as kept");

        let kept_count = kept.len();
        let oldest = numbers.first().unwrap_or(&0);
        assert!(
            kept_count <= self.retained,
            "{name} received {kept_count} retained messages, starting at {oldest}"
        );

        if self.is_fault_free
            && let Some(&first_unmarked) = unmarked.first()
        {
            let published_at = self.publish_times[&publisher][first_unmarked as usize - 1];
            let age = subscriber.subscribed_at.saturating_duration_since(published_at);
            // The publisher must ask when the node's first subscription began, and may need to connect first.
            // That takes a few round trips.
            let max_age = secs(1) + self.max_latency * 12;
            assert!(age < max_age, "{name} received a message published {age:?} before it subscribed");
        }
    }

    /// Checks that `Missed` covers every message that a subscriber was owed and lacks, and is not too high.
    fn check_missed_count(&self, subscriber: &Subscriber) {
        let name = subscriber.name();
        let received = subscriber.received.borrow();
        let missed = received.missed;

        // A subscriber is owed the retained messages, and all that were published after it subscribed.
        let mut lacking = 0;
        let mut unowed = 0;
        for TestNode { run: publisher, .. } in &self.test_nodes {
            let published = self.publish_times.get(publisher).map_or(0, Vec::len) as u64;
            let last_unowed = subscriber.last_number_before(*publisher).saturating_sub(self.retained as u64);
            let owed = published - last_unowed;

            let numbers = received.numbers_from(*publisher);
            let owed_and_received = numbers.iter().filter(|number| **number > last_unowed).count() as u64;
            lacking += owed - owed_and_received;
            unowed += numbers.len() as u64 - owed_and_received;
        }
        assert!(missed >= lacking, "{name} lacks {lacking} messages, but {missed} were reported as missed");

        let total_published: usize = self.publish_times.values().map(Vec::len).sum();
        let total_received: usize = received.numbers.values().map(Vec::len).sum();
        let accounted_for = total_received as u64 + missed;
        assert!(
            accounted_for <= total_published as u64,
            "{name} received or missed {accounted_for} of {total_published} messages, {unowed} from before it \
             subscribed"
        );

        if self.is_fault_free {
            assert!(missed == 0, "{name} missed {missed} messages in a run without faults");
        }
    }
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
    seeds(0..by_tier(30, 30, 2000)).run(|seed| paused(async { Campaign::new(seed).run().await }));
}
