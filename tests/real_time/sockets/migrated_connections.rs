//! A busy link connection runs on the application thread that uses it, and the node takes it back when that
//! thread is idle, blocked or stopped.

use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, ThreadId};

use actix::prelude::*;
use actix_memberlist::network::SystemNetwork;
use actix_memberlist::network::faulty::Faulty;
use actix_memberlist::{
    AskError, Cause, Cluster, ClusterBuilder, Key, NotSent, Peer, PeerMessage, Until, channel, handler_fn,
};
use actix_memberlist_services::{Services, TopicEvent};
use memberlist_tests::certificates::Authority;
use memberlist_tests::loopback::{WAIT_LIMIT, local, real, started, wait_until};
use memberlist_tests::ms;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

fn current_thread() -> Option<ThreadId> {
    Some(thread::current().id())
}

/// A request that is answered with whether the connection runs on the handler's thread.
#[derive(Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
struct Probe {
    #[serde(skip, default = "current_thread")]
    decoded_on: Option<ThreadId>,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Number(u64);

/// A request for a handler on the test's own thread.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u8")]
struct Unrelated;

type Interruption = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Receiver {
    numbers: Arc<Mutex<Vec<u64>>>,
    /// Called by the first probe that finds the connection on the actor's thread.
    interruption: Option<Interruption>,
}

impl Actor for Receiver {
    type Context = Context<Self>;
}

impl Handler<Probe> for Receiver {
    type Result = bool;

    fn handle(&mut self, probe: Probe, _: &mut Context<Self>) -> bool {
        let has_migrated = probe.decoded_on == current_thread();
        if let Some(interruption) = self.interruption.take_if(|_| has_migrated) {
            interruption();
        }
        has_migrated
    }
}

impl Handler<Number> for Receiver {
    type Result = ();

    fn handle(&mut self, Number(number): Number, _: &mut Context<Self>) {
        self.numbers.lock().unwrap().push(number);
    }
}

struct Pair {
    sender: Cluster,
    receiver: Cluster,
    /// The sender's handle to the receiver.
    peer: Peer,
}

impl Pair {
    /// Starts two nodes, and runs `actor` on a new thread as the handler of the second.
    async fn start(configure: impl Fn(ClusterBuilder) -> ClusterBuilder, actor: Receiver) -> Self {
        Self::start_from(configure(local("sender")), configure(local("receiver")), actor).await
    }

    async fn start_from(sender: ClusterBuilder, receiver: ClusterBuilder, actor: Receiver) -> Self {
        let actor = Receiver::start_in_arbiter(&Arbiter::new().handle(), |_| actor);
        let receiver = receiver.serve::<Probe>(actor.clone().recipient()).serve::<Number>(actor.recipient());
        let receiver = started(receiver).await;
        let sender = started(sender.seeds(receiver.view().local().addr.to_string())).await;
        assert!(sender.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
        let peer = sender.peers().remove(0);
        Self { sender, receiver, peer }
    }

    fn migrations(&self) -> [u64; 2] {
        [&self.sender, &self.receiver].map(|node| node.metrics().links_lent)
    }

    /// Sends probes until the receiving end of the connection has migrated.
    async fn migrate_receiving_end(&self) {
        while !self.peer.ask(&Probe::default(), WAIT_LIMIT).await.unwrap() {}
    }

    async fn assert_unrelated_handler_and_pings_work(&self) {
        let _serving = self.receiver.serve(handler_fn(async |Unrelated| 7)).unwrap();
        assert_eq!(self.peer.ask(&Unrelated, WAIT_LIMIT).await, Ok(7));
        self.peer.ping().await.unwrap();
        assert_eq!(self.sender.metrics().links_up, 1, "the connection should have stayed open");
    }
}

/// Sends bursts with pauses in between, until both ends have changed threads several times.
async fn send_bursts(pair: &Pair, mut after_each_burst: impl FnMut()) -> u64 {
    let mut count = 0;
    while pair.migrations().iter().any(|migrations| *migrations < 5) {
        let mut all_sent = Vec::new();
        for _ in 0..20 {
            for _ in 0..50 {
                all_sent.push(pair.peer.send_wait(&Number(count)).await.unwrap());
                count += 1;
            }
            pair.peer.ask(&Probe::default(), WAIT_LIMIT).await.unwrap();
        }
        all_sent.push(pair.peer.send_wait(&Number(count)).await.unwrap());
        count += 1;
        after_each_burst();
        for sent in all_sent {
            assert_eq!(sent.await, Ok(()));
        }
        sleep(ms(10)).await;
    }
    count
}

async fn assert_received_in_order(numbers: &Mutex<Vec<u64>>, count: u64) {
    wait_until("the last number", || numbers.lock().unwrap().last() == Some(&(count - 1))).await;
    assert!(
        numbers.lock().unwrap().iter().copied().eq(0..count),
        "numbers are missing, repeated or reordered"
    );
}

#[test]
fn messages_arrive_once_and_in_order_while_the_connection_changes_threads() {
    let (key, authority) = (Key::from_bytes(&[7; 32]).unwrap(), Authority::new());
    let plain = |builder| builder;
    let with_key = |builder: ClusterBuilder| builder.key(key.clone());
    let with_tls = |builder: ClusterBuilder| builder.key(key.clone()).tls(authority.tls());
    for configure in [&plain as &dyn Fn(_) -> _, &with_key, &with_tls] {
        real(async {
            let actor = Receiver::default();
            let numbers = actor.numbers.clone();
            let pair = Pair::start(configure, actor).await;
            assert_received_in_order(&numbers, send_bursts(&pair, || ()).await).await;
            assert_eq!(pair.sender.metrics().links_up, 1, "the connection should have stayed open");
        });
    }
}

#[test]
fn reset_of_a_migrated_connection_loses_and_repeats_nothing() {
    real(async {
        let (actor, network) = (Receiver::default(), Faulty::new(SystemNetwork, 1));
        let (numbers, faults) = (actor.numbers.clone(), network.faults());
        let pair = Pair::start_from(local("sender").network(network), local("receiver"), actor).await;
        let to_receiver = faults.with(&pair.receiver.view().local().addr).unwrap();
        let count = send_bursts(&pair, || _ = to_receiver.reset()).await;
        assert_received_in_order(&numbers, count).await;
        assert!(pair.sender.metrics().links_up > 1, "no connection was reset");
    });
}

#[test]
fn node_takes_the_connection_back_from_a_blocked_handler() {
    real(async {
        let ((blocked, mut has_blocked), (unblock, wait)) =
            (tokio::sync::oneshot::channel(), mpsc::channel());
        let interruption = Box::new(move || {
            blocked.send(()).unwrap();
            wait.recv().unwrap()
        });
        let actor = Receiver { interruption: Some(interruption), ..Receiver::default() };
        let pair = Pair::start(|builder| builder, actor).await;
        let mut migration = std::pin::pin!(pair.migrate_receiving_end());
        tokio::select! {
            () = &mut migration => panic!("the handler should block"),
            _ = &mut has_blocked => {}
        }
        pair.assert_unrelated_handler_and_pings_work().await;
        unblock.send(()).unwrap();
        migration.await;
    });
}

#[test]
fn node_takes_the_connection_back_from_a_stopped_arbiter() {
    real(async {
        let (stopping, is_stopping) = tokio::sync::oneshot::channel();
        let interruption = Box::new(move || stopping.send(Arbiter::current().stop()).unwrap());
        let actor = Receiver { interruption: Some(interruption), ..Receiver::default() };
        let pair = Pair::start(|builder| builder, actor).await;
        // The probes fail once the handler has stopped.
        while pair.peer.ask(&Probe::default(), WAIT_LIMIT).await.is_ok() {}
        assert_eq!(is_stopping.await, Ok(true));
        pair.assert_unrelated_handler_and_pings_work().await;
    });
}

#[test]
fn message_is_sent_although_the_sending_thread_blocks() {
    real(async {
        let actor = Receiver::default();
        let numbers = actor.numbers.clone();
        let pair = Pair::start(|builder| builder, actor).await;
        for number in 0..5 {
            let [before, _] = pair.migrations();
            while pair.migrations()[0] == before {
                pair.peer.ask(&Probe::default(), WAIT_LIMIT).await.unwrap();
            }
            let sent = pair.peer.send(&Number(number)).unwrap();
            let start = std::time::Instant::now();
            while numbers.lock().unwrap().last() != Some(&number) {
                assert!(start.elapsed() < WAIT_LIMIT, "the message waits for the blocked thread");
                thread::sleep(ms(1));
            }
            assert_eq!(sent.await, Ok(()));
        }
    });
}

#[test]
fn migrated_connection_rejects_unknown_kinds_and_finds_new_handlers() {
    real(async {
        let pair = Pair::start(|builder| builder, Receiver::default()).await;
        pair.migrate_receiving_end().await;
        let refused = pair.peer.ask(&Unrelated, WAIT_LIMIT).await;
        assert_eq!(refused, Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))));
        pair.migrate_receiving_end().await;
        pair.assert_unrelated_handler_and_pings_work().await;
    });
}

#[test]
fn connection_leaves_the_thread_of_a_subscriber_that_falls_behind() {
    real(async {
        let pair = Pair::start(|builder| builder, Receiver::default()).await;
        let publisher = Services::start(&pair.sender).await.unwrap();
        let subscriber = Services::start(&pair.receiver).await.unwrap();
        let (recipient, mut events) = channel();
        let _subscription = subscriber.topic::<Probe>("probes").subscribe(recipient).unwrap();
        let topic = publisher.topic::<Probe>("probes");
        wait_until("the subscriber", || !topic.presence().is_empty()).await;
        let mut next_message = async || {
            topic.publish(&Probe::default()).unwrap().await;
            match events.recv().await.unwrap() {
                (TopicEvent::Message(message), _) => message,
                (TopicEvent::Missed(count), _) => panic!("{count} messages were missed"),
            }
        };
        while next_message().await.decoded_on != current_thread() {}

        // A message counts as pending until the subscriber drops it.
        let mut backlog = Vec::new();
        for _ in 0..2000 {
            backlog.push(next_message().await);
        }
        assert!(backlog[1100..].iter().all(|message| message.decoded_on != current_thread()));
        drop(backlog);
        while next_message().await.decoded_on != current_thread() {}
    });
}
