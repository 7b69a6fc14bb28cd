//! Typed messages in datagrams: batching, loss with slow handlers, and isolation from the membership
//! protocol.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::Message;
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::network::memory::{Link, Tap};
use actix_memberlist::peer_messages::FromPeer;
use actix_memberlist::{Cluster, Config, Key, PeerMessage, SendError};
use bytes::Bytes;
use memberlist_tests::altered_network::{Alteration, Altered};
use memberlist_tests::recorder::{Records, record, record_slowly};
use memberlist_tests::{World, addr, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::listener::TIMEOUT;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "casts.note/1")]
struct Note {
    number: u32,
    text: Bytes,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "casts.tick/1")]
struct Tick;

fn note(number: u32) -> Note {
    Note { number, text: Bytes::from_static(&[7; 50]) }
}

/// The messages that a node's handlers have received.
struct Listening {
    notes: Records<FromPeer<Note>>,
    ticks: Records<Tick>,
    bytes: Records<UserBytes>,
}

/// Starts a handler for each message type. The `Note` handler sleeps for `pause` after each message.
fn listen(node: &Cluster, pause: Duration) -> Listening {
    let (notes, note) = record_slowly(pause);
    let (ticks, tick) = record();
    node.serve_from::<Note>(note.recipient()).expect("the node is running").detach();
    node.serve::<Tick>(tick.recipient()).expect("the node is running").detach();
    Listening { notes, ticks, bytes: super::listener::listen(node) }
}

impl Listening {
    async fn until(&self, what: &str, enough: impl Fn(&Self) -> bool) {
        let wait = async {
            while !enough(self) {
                sleep(ms(1)).await;
            }
        };
        let heard = || (self.notes.borrow().len(), self.ticks.borrow().len());
        timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("{what}: {:?} received", heard()));
    }

    fn numbers(&self) -> Vec<u32> {
        self.notes.borrow().iter().map(|m| m.msg.number).collect()
    }
}

/// Starts a cluster on a network that delivers datagrams in order.
async fn cluster(seed: u64, config: Config, n: usize) -> World {
    let world = World::cluster(seed, config, n).await;
    in_order(&world);
    world
}

fn in_order(world: &World) {
    let latency = ms(1)..ms(1);
    world.network.set_default(Link { latency, ..Link::default() });
}

/// Returns a configuration with little background traffic.
fn quiet() -> Config {
    Config { gossip_interval: Duration::ZERO, ..Config::lan() }
}

#[test]
fn messages_of_one_turn_share_few_datagrams_and_arrive_in_order() {
    paused(async {
        let world = cluster(1, quiet(), 3).await;
        let recorders = [1, 2].map(|i| listen(&world.nodes[i], Duration::ZERO));
        let peers = [world.peer(0, 1), world.peer(0, 2)];
        sleep(ms(10)).await;
        let before = world.nodes[0].metrics().packets_sent;
        for n in 0..1000 {
            for peer in &peers {
                peer.cast(&note(n)).expect("the queue has capacity");
                if n % 100 == 0 {
                    peer.cast(&Tick).expect("the queue has capacity");
                    peer.cast_bytes(Bytes::from(format!("{n}"))).expect("the queue has capacity");
                }
            }
        }
        for ear in &recorders {
            ear.until("all", |heard| {
                heard.notes.borrow().len() == 1000
                    && heard.ticks.borrow().len() == 10
                    && heard.bytes.borrow().len() == 10
            })
            .await;
            assert!(ear.numbers().into_iter().eq(0..1000));
            assert!(ear.notes.borrow().iter().all(|m| m.from == world.id(0)));
            let bytes = (0..10).map(|n| Bytes::from(format!("{}", n * 100)));
            assert!(ear.bytes.borrow().iter().map(|m| m.bytes.clone()).eq(bytes));
        }
        // Each note takes 53 bytes plus a header, and a packet holds at least 1,100 bytes.
        let packets = world.nodes[0].metrics().packets_sent - before;
        assert!((80..110).contains(&packets), "{packets} packets");
    });
}

#[test]
fn cast_reports_a_full_queue_and_delivers_what_it_accepted() {
    paused(async {
        let world = cluster(2, quiet(), 2).await;
        let ear = listen(&world.nodes[1], Duration::ZERO);
        let to = world.peer(0, 1);
        let (mut taken, mut full) = (0, 0);
        for _ in 0..5 {
            loop {
                match to.cast(&note(taken)) {
                    Ok(()) => taken += 1,
                    Err(SendError::Full) => break,
                    Err(error) => panic!("{error}"),
                }
            }
            full += 1;
            assert!(matches!(to.cast_bytes(Bytes::new()), Err(SendError::Full)));
            assert!(world.nodes[0].metrics().user_messages_waiting > 0);
            sleep(ms(50)).await;
        }
        assert!(taken > 5 * 4000, "{taken} accepted, queue full {full} times");
        ear.until("all", |heard| heard.notes.borrow().len() as u32 == taken).await;
        assert!(ear.numbers().into_iter().eq(0..taken));
        assert_eq!(world.nodes[0].metrics().user_messages_waiting, 0);
        assert_eq!(world.nodes[1].metrics().dropped["handler_busy"], 0);
    });
}

#[test]
fn message_too_large_for_a_datagram_goes_over_the_link() {
    paused(async {
        let world = cluster(3, Config { udp_buffer_size: 1500, ..quiet() }, 2).await;
        let ear = listen(&world.nodes[1], Duration::ZERO);
        let to = world.peer(0, 1);
        let of = |len: usize| Note { number: len as u32, text: vec![1; len].into() };
        let Err(SendError::TooLarge { max, .. }) = to.cast_bytes(vec![1; 5000].into()) else {
            panic!("the message must be too large for a datagram")
        };
        // A typed message has overhead for the kind, the fingerprint, the number and the length prefixes.
        let around = Note::KIND.len() + 6 + 6;
        to.cast(&of(max - around)).expect("within the size limit");
        ear.until("the largest message that fits a datagram", |heard| heard.notes.borrow().len() == 1).await;
        assert_eq!(to.status().active_since, None, "no link is opened");
        to.cast(&of(max - around + 1)).expect("the call is accepted");
        to.cast(&of(100_000)).expect("the call is accepted");
        ear.until("the messages sent over the link", |heard| heard.notes.borrow().len() == 3).await;
        assert!(to.status().active_since.is_some());
        assert_eq!(world.nodes[1].metrics().dropped["undecodable"], 0);
    });
}

#[test]
fn datagrams_for_an_old_instance_do_not_reach_the_new_instance() {
    paused(async {
        let mut world = cluster(4, quiet(), 2).await;
        let old = world.peer(0, 1);
        world.kill(1).await;
        // A new instance takes over the address before node 0 notices.
        world.nodes[1] = world.builder(1).rng_seed(77).start().await.expect("the node starts");
        let ear = listen(&world.nodes[1], Duration::ZERO);
        for n in 0..100 {
            old.cast(&note(n)).expect("the peer is still considered alive");
        }
        let counted = |world: &World| world.nodes[1].metrics().dropped["not_for_us"] > 0;
        world.wait_until(TIMEOUT, counted).await.expect("the dropped datagram is counted");
        world.join([1]).await;
        let joined = |world: &World| world.nodes[0].peer(&world.id(1)).is_some();
        world.wait_until(TIMEOUT, joined).await.expect("the new instance is known");
        assert!(matches!(old.cast(&Tick), Err(SendError::Gone)));
        world.peer(0, 1).cast(&Tick).expect("the new instance is alive");
        ear.until("one", |heard| heard.ticks.borrow().len() == 1).await;
        assert!(ear.notes.borrow().is_empty());
    });
}

#[test]
fn messages_in_datagrams_are_encrypted_in_an_encrypted_cluster() {
    paused(async {
        let mut world = World::new(5, quiet());
        for i in 0..2 {
            let node = world.builder(i).key(Key::from_bytes(&[3; 32]).expect("a key"));
            world.nodes.push(node.start().await.expect("the node starts"));
        }
        world.join([1]).await;
        world.all_see(2, TIMEOUT).await;
        let (tap, ear) = (Tap::default(), listen(&world.nodes[1], Duration::ZERO));
        world.network.tap(tap.clone());
        in_order(&world);
        let to = world.peer(0, 1);
        for n in 0..500 {
            to.cast(&note(n)).expect("the queue has capacity");
        }
        ear.until("all", |heard| heard.notes.borrow().len() == 500).await;
        assert!(ear.numbers().into_iter().eq(0..500));
        let datagrams = tap.datagrams();
        let plain = |bytes: &[u8]| bytes.windows(10).any(|window| *window == [7; 10]);
        assert!(datagrams.len() >= 20 && !datagrams.iter().any(|datagram| plain(&datagram.bytes)));
    });
}

#[test]
fn slow_datagram_handler_loses_only_its_own_messages() {
    paused(async {
        let world = cluster(6, quiet(), 2).await;
        let ear = listen(&world.nodes[1], TIMEOUT);
        let to = world.peer(0, 1);
        for n in 0..3000 {
            to.cast(&note(n)).expect("the queue has capacity");
            to.cast(&Tick).expect("the queue has capacity");
        }
        ear.until("all ticks", |heard| heard.ticks.borrow().len() == 3000).await;
        assert!(ear.numbers().len() < 3);
        let busy = world.nodes[1].metrics().dropped["handler_busy"];
        assert!((1800..2000).contains(&busy), "{busy} of 3,000");
    });
}

#[test]
fn datagrams_are_queued_while_the_network_is_blocked() {
    paused(async {
        let world = cluster(7, quiet(), 2).await;
        let ear = listen(&world.nodes[1], Duration::ZERO);
        let to = world.peer(0, 1);
        world.network.pause(addr(0));
        for n in 0..1000 {
            to.cast(&note(n)).expect("the queue has capacity");
        }
        sleep(ms(300)).await;
        assert!(ear.numbers().is_empty());
        assert_eq!(world.nodes[0].metrics().user_messages_waiting, 1000);
        world.network.resume(addr(0));
        ear.until("all", |heard| heard.notes.borrow().len() == 1000).await;
        assert!(ear.numbers().into_iter().eq(0..1000));
        assert_eq!(world.nodes[0].metrics().dropped["would_block"], 0);
    });
}

#[test]
fn overloaded_node_asks_its_senders_to_wait_and_loses_no_datagram() {
    paused(async {
        let world = cluster(9, quiet(), 7).await;
        let ear = listen(&world.nodes[0], Duration::ZERO);
        let mut taken = 0;
        for _ in 0..5 {
            // Together, the senders exceed the backlog at which the receiver applies backpressure.
            for from in 1..7 {
                let to = world.peer(from, 0);
                while to.cast(&note(taken)).is_ok() {
                    taken += 1;
                }
            }
            sleep(ms(5)).await;
        }
        let full = (1..7).filter(|i| world.nodes[*i].metrics().messages_received["wait"] > 0).count();
        assert!(full > 0 && world.nodes[0].metrics().messages_sent["wait"] > 0);
        ear.until("all", |heard| heard.notes.borrow().len() as u32 == taken).await;
        assert_eq!(world.nodes[0].metrics().dropped["handler_busy"], 0);
    });
}

#[test]
fn flood_of_user_datagrams_leaves_pings_answered() {
    paused(async {
        let world = cluster(8, Config::lan(), 3).await;
        // The handler stalls, so all queues fill up.
        let _ear = listen(&world.nodes[1], secs(1000));
        let to = world.peer(0, 1);
        let mut longest = Duration::ZERO;
        for _ in 0..50 {
            let mut n = 0;
            while to.cast(&note(n)).is_ok() {
                n += 1;
            }
            let rtt = timeout(TIMEOUT, to.ping()).await.expect("no timeout").expect("the peer answers");
            longest = longest.max(rtt);
            sleep(ms(200)).await;
        }
        assert!(longest < ms(50), "{longest:?}");
        assert!(world.nodes[1].metrics().dropped["handler_busy"] > 100_000);
        for node in &world.nodes {
            assert_eq!((node.view().alive_count(), node.health()), (3, 0));
            let metrics = node.metrics();
            assert_eq!((metrics.messages_received["suspect"], metrics.messages_received["nack"]), (0, 0));
        }
    });
}

/// A socket whose send buffer is full for a single call.
#[derive(Clone, Default)]
struct BrieflyFull {
    is_full: Arc<AtomicBool>,
}

impl Alteration for BrieflyFull {
    fn before_send(&self, _: &[u8], _: SocketAddr, _: SocketAddr) -> io::Result<bool> {
        if self.is_full.swap(false, Relaxed) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(true) }
    }
}

#[test]
fn no_datagram_is_lost_when_the_socket_is_full_for_a_moment() {
    paused(async {
        let mut world = World::new(1, quiet());
        let socket = BrieflyFull::default();
        world.add(world.builder(0).network(Altered(world.network.clone(), socket.clone()))).await;
        world.start(1).await;
        world.meet().await;
        in_order(&world);
        let listening = listen(&world.nodes[1], Duration::ZERO);
        sleep(ms(10)).await;

        // Each datagram is longer than the previous one, so each needs its own system call.
        socket.is_full.store(true, Relaxed);
        for number in 0..4 {
            let text = vec![7; 700 + 50 * number as usize].into();
            world.peer(0, 1).cast(&Note { number, text }).expect("the queue has capacity");
        }
        sleep(secs(1)).await;

        assert_eq!(listening.numbers(), [0, 1, 2, 3]);
    });
}

/// A socket that fails to send the first datagram of at least 700 bytes after the fault is set.
#[derive(Clone, Default)]
struct FailsOnce {
    is_faulty: Arc<AtomicBool>,
}

impl Alteration for FailsOnce {
    fn before_send(&self, datagram: &[u8], _: SocketAddr, _: SocketAddr) -> io::Result<bool> {
        let fails = datagram.len() >= 700 && self.is_faulty.swap(false, Relaxed);
        if fails { Err(io::ErrorKind::PermissionDenied.into()) } else { Ok(true) }
    }
}

#[test]
fn socket_error_loses_one_datagram_of_a_burst_and_is_counted() {
    paused(async {
        let mut world = World::new(1, quiet());
        let socket = FailsOnce::default();
        world.add(world.builder(0).network(Altered(world.network.clone(), socket.clone()))).await;
        world.start(1).await;
        world.meet().await;
        in_order(&world);
        let listening = listen(&world.nodes[1], Duration::ZERO);
        sleep(ms(10)).await;

        // Each message fills a datagram, and datagrams of equal length are sent as one batch.
        socket.is_faulty.store(true, Relaxed);
        for number in 0..4 {
            let text = vec![7; 800].into();
            world.peer(0, 1).cast(&Note { number, text }).expect("the queue has capacity");
        }
        sleep(secs(1)).await;

        assert_eq!(listening.numbers(), [1, 2, 3]);
        assert_eq!(world.nodes[0].metrics().dropped["send_failed"], 1);
    });
}
