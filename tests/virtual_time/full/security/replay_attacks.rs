//! Replay attacks on an encrypted cluster have no effect. Recorded traffic is replayed to the original and to
//! other nodes, after restarts, from other addresses, in reverse order and with flipped bits.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use actix_memberlist::network::memory::{Tap, TappedDatagram, TappedStream};
use actix_memberlist::network::{Endpoint, Network};
use actix_memberlist::{
    Broadcast, Cluster, ClusterBuilder, Config, EncryptionMode, JoinError, Key, MemberEvent, MemberState,
    Replay, UserBytes,
};
use bytes::Bytes;
use memberlist_tests::campaign::seeds;
use memberlist_tests::recorder::record;
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::sealed_cluster::{key, with_key};

/// The number of surviving members.
const NODES: usize = 5;

/// The index of the member that dies.
const VICTIM: usize = 5;

/// The bytes that [`Cluster::send_to_address`] has sent to any node at an address.
const TO_ANYBODY: &[u8] = b"to whoever is there";

/// The number of datagrams per batch, which is below the capacity of a node's queue.
const BATCH_SIZE: usize = 200;

/// The reasons for which replayed datagrams and streams are dropped.
const REASONS: [&str; 16] = [
    "seal",
    "sealed",
    "unsealed",
    "label",
    "replayed",
    "reflected",
    "unaddressed",
    "flags",
    "truncated",
    "foreign",
    "foreign_memberlist",
    "wire_version",
    "too_long",
    "kind",
    "stream_broken",
    "stream_timeout",
];

/// Returns the address of the attacker, which is not a member.
fn outsider() -> SocketAddr {
    SocketAddr::from(([10, 9, 9, 1], 7946))
}

/// A node, with the bytes and events delivered to its application.
struct ObservedNode {
    node: Cluster,
    bytes: Rc<RefCell<Vec<UserBytes>>>,
    events: Rc<RefCell<Vec<MemberEvent>>>,
}

impl ObservedNode {
    async fn at(builder: ClusterBuilder) -> Self {
        let node = builder.start().await.expect("the node should start");
        let (bytes, ear) = record::<UserBytes>();
        node.serve_bytes(ear.recipient()).expect("the node should be running").detach();
        let (events, ear) = record::<MemberEvent>();
        node.subscribe(ear.recipient(), Replay::None).expect("the node should be running").detach();
        Self { node, bytes, events }
    }

    /// Returns the node state that replayed traffic must not change.
    fn stands(&self) -> String {
        let (view, metrics) = (self.node.view(), self.node.metrics());
        let members: Vec<_> = view
            .all()
            .map(|m| (m.id.clone(), m.state, m.incarnation, m.addr, m.meta.clone(), m.tags.clone()))
            .collect();
        let bytes: Vec<_> = self.bytes.borrow().iter().map(|m| m.bytes.len()).collect();
        let keys: Vec<_> =
            self.node.keyring().expect("the node should have a keyring").list().iter().map(Key::id).collect();
        format!(
            "{} {members:?} events {:?} bytes {bytes:?} health {} {keys:?} {:?} {:?} orders {} {} refuted {}",
            view.rev(),
            self.events.borrow().len(),
            self.node.health(),
            self.node.labels(),
            self.node.sealing(),
            metrics.orders,
            metrics.handed_over,
            metrics.refutations,
        )
    }
}

struct ReplayScenario {
    world: World,
    seats: Vec<ObservedNode>,
    tap: Tap,
    attacker: std::sync::Arc<dyn Endpoint>,
}

/// Returns a builder with the given label and key.
fn builder(world: &World, i: usize, label: &str, n: u8) -> ClusterBuilder {
    with_key(world, i, n).label(label)
}

impl ReplayScenario {
    /// Starts a cluster and generates messages of every kind.
    async fn set(seed: u64) -> Self {
        let config = Config {
            push_pull_interval: secs(3),
            compress_streams: seed.is_multiple_of(2),
            compress_packets: seed.is_multiple_of(2),
            ..Config::lan()
        };
        let world = World::new(seed, config);
        let tap = Tap::default();
        world.network.tap(tap.clone());
        let attacker = world.network.bind(outsider()).await.expect("a free address");
        let mut stage = Self { world, seats: Vec::new(), tap, attacker };
        for i in 0..=VICTIM {
            let builder = builder(&stage.world, i, "ours", 1).meta(Bytes::from(format!("meta of {i}")));
            stage.seats.push(ObservedNode::at(builder).await);
            if i > 0 {
                stage.seats[i].node.join(&["10.0.0.1"]).await.expect("the join should succeed");
            }
        }
        let whole = |_: &World| stage.seats.iter().all(|seat| seat.node.view().alive_count() == NODES + 1);
        stage.world.wait_until(secs(30), whole).await.expect("the cluster should form");
        stage.live().await;
        stage
    }

    fn whole(&self) -> bool {
        self.seats[..NODES].iter().all(|seat| seat.node.view().alive_count() == NODES)
    }

    async fn until_whole(&self) {
        self.world.wait_until(secs(60), |_| self.whole()).await.expect("all members should rejoin");
    }

    async fn live(&self) {
        let (seats, network) = (&self.seats, &self.world.network);
        // Suspicions, and refutations.
        let others: Vec<_> = (0..=VICTIM).filter(|i| *i != 2).map(addr).collect();
        network.partition(&[addr(2)], &others);
        let suspected =
            |_: &World| seats[0].node.view().get("n002").is_some_and(|m| m.state == MemberState::Suspect);
        self.world.wait_until(secs(20), suspected).await.expect("the member should be suspected");
        network.heal();
        let six = |_: &World| seats.iter().all(|seat| seat.node.view().alive_count() == NODES + 1);
        self.world.wait_until(secs(60), six).await.expect("the suspicion should be refuted");
        // User messages of each kind.
        let id = |i: usize| seats[i].node.view().local().id.clone();
        for (i, ObservedNode { node, .. }) in seats[..NODES].iter().enumerate() {
            let to = (i + 1) % NODES;
            let peer = node.peer(&id(to)).expect("the peer should be known");
            peer.cast_bytes(Bytes::from(format!("cast by {i}"))).expect("the send should succeed");
            let sent = peer.send_bytes(Bytes::from(format!("sent by {i}"))).expect("the send should succeed");
            sent.await.expect("the message should arrive");
            node.send_to_address(addr(to), Bytes::from_static(TO_ANYBODY)).expect("the send should succeed");
            node.broadcast_bytes(Broadcast::new(format!("broadcast by {i}")))
                .expect("the send should succeed");
            node.broadcast_bytes(Broadcast::new(vec![7; 50_000])).expect("the send should succeed");
            node.set_meta(Bytes::from(format!("other meta of {i}")))
                .await
                .expect("the value should be within the size limit");
            node.ping(&format!("n{to:03}"), addr(to)).await.expect("the node should respond");
        }
        // A death.
        seats[VICTIM].node.shutdown().await;
        let dead = |_: &World| {
            seats[..NODES]
                .iter()
                .all(|seat| seat.node.view().get("n005").is_some_and(|m| m.state == MemberState::Dead))
        };
        self.world.wait_until(secs(60), dead).await.expect("the member should be dead");
        let forced = seats[0].node.force_leave("n005").await;
        forced.expect("the member should be dead");
        sleep(secs(10)).await;
        // Rotation requests of each kind, followed by a rotation back.
        let leader = &seats[1].node;
        let ring = leader.keyring().expect("the node should have a keyring");
        for n in [2, 1] {
            ring.rotate_cluster(leader, key(n), secs(30)).await.expect("all members should apply the change");
        }
        for label in ["others", "ours"] {
            leader.relabel_cluster(label, secs(30)).await.expect("all members should apply the change");
        }
        leader.seal_cluster(secs(30)).await.expect("all members should apply the change");
        sleep(secs(20)).await;
        self.until_whole().await;
    }

    fn stand(&self) -> Vec<String> {
        self.seats[..NODES].iter().map(ObservedNode::stands).collect()
    }

    fn dropped(&self) -> BTreeMap<&'static str, u64> {
        let mut sum = BTreeMap::new();
        for seat in &self.seats[..NODES] {
            let dropped = seat.node.metrics().dropped;
            for reason in REASONS {
                *sum.entry(reason).or_default() += dropped[reason];
            }
        }
        sum
    }

    fn dropped_since(&self, before: &BTreeMap<&'static str, u64>) -> BTreeMap<&'static str, u64> {
        let since = self.dropped().into_iter().map(|(reason, n)| (reason, n - before[reason]));
        since.filter(|(_, n)| *n > 0).collect()
    }

    /// Replays datagrams, and asserts that all are dropped.
    async fn play(&self, what: &str, datagrams: impl IntoIterator<Item = (SocketAddr, SocketAddr, Vec<u8>)>) {
        self.play_late(what, datagrams, 0).await;
    }

    /// Like `play`, but allows up to `late` datagrams to be accepted because their originals were lost. They
    /// must change nothing.
    async fn play_late(
        &self,
        what: &str,
        datagrams: impl IntoIterator<Item = (SocketAddr, SocketAddr, Vec<u8>)>,
        late: u64,
    ) {
        let (before, stood) = (self.dropped(), self.stand());
        let received =
            || -> u64 { self.seats[..NODES].iter().map(|seat| seat.node.metrics().packets_received).sum() };
        let start = received();
        let mut played = 0;
        for (from, to, bytes) in datagrams {
            self.world.network.forge(&bytes, from, to).expect("the send should succeed");
            played += 1;
            if played % BATCH_SIZE == 0 {
                sleep(ms(50)).await;
            }
        }
        // Wait for any refutations and gossip.
        sleep(secs(5)).await;
        assert!(played > 0, "{what}: nothing was replayed");
        assert!(received() - start >= played as u64, "{what}: not all arrived");
        let counted = self.dropped_since(&before);
        println!("{what}: {played} datagrams, dropped {counted:?}");
        let opened = played as u64 - counted.values().sum::<u64>();
        assert!(opened <= late, "{what}: {opened} of {played} were accepted, {counted:?}");
        assert_eq!(self.stand(), stood, "{what}");
    }

    /// Dials `to`, sends `bytes`, and reads until the peer closes the stream.
    async fn say(&self, to: SocketAddr, bytes: &[u8]) {
        let dialled = self.attacker.dial(to).await;
        let mut stream = dialled.expect("the node should be listening");
        let _ = stream.write_all(bytes).await;
        let _ = stream.shutdown().await;
        let _ = timeout(secs(30), stream.read_to_end(&mut Vec::new())).await;
    }

    async fn say_all(&self, what: &str, streams: impl IntoIterator<Item = (SocketAddr, Vec<u8>)>) {
        let (before, stood) = (self.dropped(), self.stand());
        let mut played = 0;
        for (to, bytes) in streams {
            self.say(to, &bytes).await;
            played += 1;
        }
        sleep(secs(5)).await;
        let counted = self.dropped_since(&before);
        println!("{what}: {played} streams, dropped {counted:?}");
        assert!(played > 0 && counted.values().sum::<u64>() >= played, "{what}: {played}, {counted:?}");
        assert_eq!(self.stand(), stood, "{what}");
    }
}

/// Returns the recorded datagrams of the surviving nodes.
fn datagrams(tap: &Tap) -> Vec<TappedDatagram> {
    let there: Vec<_> = (0..=VICTIM).map(addr).collect();
    let recorded: Vec<_> =
        tap.datagrams().into_iter().filter(|d| there.contains(&d.from) && there.contains(&d.to)).collect();
    assert!(recorded.len() > 500 && tap.missed() == 0, "{}", recorded.len());
    recorded
}

fn streams(tap: &Tap) -> Vec<TappedStream> {
    let there: Vec<_> = (0..NODES).map(addr).collect();
    let recorded: Vec<_> = tap.streams().into_iter().filter(|s| there.contains(&s.to)).collect();
    assert!(recorded.len() > 100, "{}", recorded.len());
    recorded
}

/// Returns the address of the next live node.
fn beside(to: SocketAddr) -> SocketAddr {
    let at = (0..=VICTIM).position(|i| addr(i) == to).unwrap_or_default();
    addr((at + 1) % NODES)
}

fn there(to: SocketAddr) -> bool {
    (0..NODES).any(|i| addr(i) == to)
}

fn flipped(bytes: &[u8], n: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    let at = (n * 7919) % (bytes.len() * 8);
    bytes[at / 8] ^= 1 << (at % 8);
    bytes
}

/// Returns whether a packet's flags mark it as encrypted for any receiver.
fn is_for_anybody(packet: &[u8]) -> bool {
    let flags = if packet[1] == 244 { packet[3 + usize::from(packet[2])] } else { packet[1] };
    flags & 9 == 1
}

#[test]
fn replayed_packets_change_nothing_wherever_they_are_sent() {
    for seed in seeds(1..3) {
        paused(async {
            let stage = ReplayScenario::set(seed).await;
            let recorded = datagrams(&stage.tap);
            let to_living = || recorded.iter().filter(|d| there(d.to));
            let again = to_living().map(|d| (d.from, d.to, d.bytes.to_vec()));
            stage.play_late("again", again, stage.world.network.stats().cut).await;
            let elsewhere = to_living().rev().map(|d| (outsider(), d.to, d.bytes.to_vec()));
            stage.play("backwards, from elsewhere", elsewhere).await;
            let corrupted = to_living().enumerate().map(|(n, d)| (d.from, d.to, flipped(&d.bytes, n)));
            stage.play("with a bit flipped", corrupted).await;
            // A packet encrypted for one node fails to decrypt on any other.
            let for_one = || recorded.iter().filter(|d| !is_for_anybody(&d.bytes));
            stage.play("to others", for_one().map(|d| (d.from, beside(d.to), d.bytes.to_vec()))).await;
            let back = recorded.iter().filter(|d| there(d.from));
            stage.play("reflected", back.map(|d| (d.to, d.from, d.bytes.to_vec()))).await;
            let dropped = stage.dropped();
            for reason in ["seal", "replayed", "reflected"] {
                assert!(dropped[reason] > 100, "{reason}: {dropped:?}");
            }
        });
    }
}

#[test]
fn replayed_packets_are_dropped_by_a_restarted_node() {
    paused(async {
        let mut stage = ReplayScenario::set(3).await;
        let recorded = datagrams(&stage.tap);
        stage.seats[3].node.shutdown().await;
        stage.seats[3] = ObservedNode::at(builder(&stage.world, 3, "ours", 1).rng_seed(99)).await;
        stage.seats[3].node.join(&["10.0.0.1"]).await.expect("the join should succeed");
        sleep(secs(30)).await;
        stage.until_whole().await;
        let for_one = recorded.iter().filter(|d| d.to == addr(3) && !is_for_anybody(&d.bytes));
        stage.play("started anew", for_one.map(|d| (d.from, d.to, d.bytes.to_vec()))).await;
    });
}

#[test]
fn a_recorded_ping_is_answered_once_elsewhere_and_changes_nothing() {
    paused(async {
        let stage = ReplayScenario::set(4).await;
        let heard =
            |seat: &ObservedNode| seat.bytes.borrow().iter().filter(|m| m.bytes == TO_ANYBODY).count();
        for seat in &stage.seats[..NODES] {
            assert_eq!(heard(seat), 1, "each was sent one such message by its neighbour");
        }
        let recorded = datagrams(&stage.tap);
        let for_anybody: Vec<_> =
            recorded.iter().filter(|d| is_for_anybody(&d.bytes) && there(d.to)).cloned().collect();
        assert!(for_anybody.len() >= NODES, "{}", for_anybody.len());
        let stood = stage.stand();
        // In the second round, the new receiver has also seen each packet.
        for _ in 0..2 {
            for d in &for_anybody {
                stage
                    .world
                    .network
                    .forge(&d.bytes, outsider(), beside(d.to))
                    .expect("the send should succeed");
            }
            sleep(secs(5)).await;
        }
        assert_eq!(stage.stand(), stood);
    });
}

#[test]
fn replayed_streams_change_nothing_wherever_they_are_sent() {
    paused(async {
        let stage = ReplayScenario::set(5).await;
        let recorded = streams(&stage.tap);
        let dialled = |s: &TappedStream| s.of(true);
        stage.say_all("again", recorded.iter().map(|s| (s.to, dialled(s)))).await;
        stage.say_all("to others", recorded.iter().map(|s| (beside(s.to), dialled(s)))).await;
        let back = recorded.iter().filter(|s| there(s.from));
        stage.say_all("reflected", back.map(|s| (s.from, dialled(s)))).await;
        // A flipped bit in a record's length may only make the node wait for more data.
        let corrupted = recorded.iter().enumerate().map(|(n, s)| (s.to, flipped(&dialled(s), n)));
        stage.say_all("with a bit flipped", corrupted).await;
        let answers = recorded.iter().filter(|s| !s.of(false).is_empty());
        stage.say_all("what was answered", answers.map(|s| (s.to, s.of(false)))).await;
    });
}

#[test]
fn replayed_response_from_a_dead_members_address_fails_to_decrypt() {
    paused(async {
        let stage = ReplayScenario::set(6).await;
        let stood = stage.stand();
        let answers: Vec<_> = stage
            .tap
            .streams()
            .into_iter()
            .filter(|s| s.of(false).len() > 100)
            .map(|s| s.of(false))
            .take(50)
            .collect();
        assert!(answers.len() > 20);
        let place = stage.world.network.bind(addr(VICTIM)).await.expect("the address should be free");
        for answer in answers {
            let answering = async {
                let (mut stream, _) =
                    std::future::poll_fn(|cx| place.poll_accept(cx)).await.expect("accept should succeed");
                let _ = stream.write_all(&answer).await;
                let _ = timeout(secs(20), stream.read_to_end(&mut Vec::new())).await;
            };
            let at = addr(VICTIM).to_string();
            let seeds = [at.as_str()];
            let (joined, ()) = tokio::join!(stage.seats[0].node.join(&seeds), answering);
            let error = joined.expect_err("decryption should fail");
            assert!(!matches!(error, JoinError::Timeout), "{error:?}");
        }
        sleep(secs(5)).await;
        assert_eq!(stage.stand(), stood);
    });
}

#[test]
fn neighbours_with_the_same_key_or_the_same_label_change_nothing() {
    paused(async {
        let stage = ReplayScenario::set(7).await;
        for (first, label, n, reason) in [(10, "them", 1, "label"), (20, "ours", 9, "sealed")] {
            let mut others = Vec::new();
            for i in first..first + 3 {
                others.push(ObservedNode::at(builder(&stage.world, i, label, n)).await);
            }
            for other in &others[1..] {
                other.node.join(&[&addr(first).to_string()]).await.expect("the join should succeed");
                other.node.broadcast_bytes(Broadcast::new("to all")).expect("the send should succeed");
                // A ping is encrypted for any receiver, so no instance ID prevents its decryption elsewhere.
                other.node.ping(&format!("n{first:03}"), addr(first)).await.expect("the node should respond");
            }
            sleep(secs(20)).await;
            let theirs: Vec<_> = (first..first + 3).map(addr).collect();
            let packets: Vec<_> =
                stage.tap.datagrams().into_iter().filter(|d| theirs.contains(&d.from)).collect();
            assert!(packets.iter().any(|d| is_for_anybody(&d.bytes)), "{label}");
            let before = stage.dropped()[reason];
            let at = |d: &TappedDatagram| addr(d.bytes.len() % NODES);
            stage.play(label, packets.iter().map(|d| (d.from, at(d), d.bytes.to_vec()))).await;
            assert!(stage.dropped()[reason] >= before + packets.len() as u64);
            if reason == "label" {
                // Also overwrite the foreign label with this cluster's label. The original label is
                // authenticated.
                let relabelled = |d: &TappedDatagram| {
                    let mut bytes = d.bytes.to_vec();
                    bytes[3..7].copy_from_slice(b"ours");
                    bytes
                };
                let before = stage.dropped()["seal"];
                stage.play("relabelled", packets.iter().map(|d| (d.from, at(d), relabelled(d)))).await;
                assert!(stage.dropped()["seal"] >= before + packets.len() as u64);
            }
            let said: Vec<_> = stage.tap.streams().into_iter().filter(|s| theirs.contains(&s.from)).collect();
            stage.say_all(label, said.iter().map(|s| (addr(1), s.of(true)))).await;
            for other in others {
                assert_eq!(other.node.view().alive_count(), 3);
                assert_eq!(other.node.sealing(), EncryptionMode::Required);
                other.node.shutdown().await;
            }
        }
    });
}
