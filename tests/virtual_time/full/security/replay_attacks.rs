//! Replay attacks on an encrypted cluster have no effect. Recorded traffic is replayed to the original and to
//! other nodes, after restarts, from other addresses, in reverse order and with flipped bits.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use actix_memberlist::cluster_keys::EncryptionMode;
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::discover::JoinError;
use actix_memberlist::network::memory::{Tap, TappedDatagram, TappedStream};
use actix_memberlist::network::{Endpoint, Network};
use actix_memberlist::{Broadcast, Cluster, ClusterBuilder, Config, Key, MemberEvent, MemberState, Replay};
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
    async fn start(builder: ClusterBuilder) -> Self {
        let node = builder.start().await.expect("the node should start");
        let (bytes, recorder) = record::<UserBytes>();
        node.serve_bytes(recorder.recipient()).expect("the node should be running").detach();
        let (events, recorder) = record::<MemberEvent>();
        node.subscribe(recorder.recipient(), Replay::None).expect("the node should be running").detach();
        Self { node, bytes, events }
    }

    fn sees(&self, name: &str, state: MemberState) -> bool {
        self.node.view().get(name).is_some_and(|member| member.state == state)
    }

    /// Returns the node state that replayed traffic must not change.
    fn snapshot(&self) -> String {
        let view = self.node.view();
        let metrics = self.node.metrics();
        let members: Vec<_> = view
            .all()
            .map(|member| {
                (&member.id, member.state, member.incarnation, member.addr, &member.meta, &member.tags)
            })
            .collect();
        let bytes: Vec<_> = self.bytes.borrow().iter().map(|message| message.bytes.len()).collect();
        let keyring = self.node.keyring().expect("the node should have a keyring");
        let keys: Vec<_> = keyring.list().iter().map(Key::id).collect();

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
    nodes: Vec<ObservedNode>,
    tap: Tap,
    attacker: std::sync::Arc<dyn Endpoint>,
}

/// Returns a builder with the given label and key.
fn builder(world: &World, i: usize, label: &str, key_number: u8) -> ClusterBuilder {
    with_key(world, i, key_number).label(label)
}

impl ReplayScenario {
    /// Starts a cluster and generates messages of every kind.
    async fn start(seed: u64) -> Self {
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

        let mut scenario = Self { world, nodes: Vec::new(), tap, attacker };
        for i in 0..=VICTIM {
            let builder = builder(&scenario.world, i, "ours", 1).meta(Bytes::from(format!("meta of {i}")));
            scenario.nodes.push(ObservedNode::start(builder).await);
            if i > 0 {
                scenario.nodes[i].node.join(&["10.0.0.1"]).await.expect("the join should succeed");
            }
        }
        scenario
            .world
            .wait_until(secs(30), |_| scenario.all_are_alive())
            .await
            .expect("the cluster should form");

        scenario.generate_traffic().await;
        scenario
    }

    /// Returns whether every node sees all members as alive, including the victim.
    fn all_are_alive(&self) -> bool {
        self.nodes.iter().all(|observed| observed.node.view().alive_count() == NODES + 1)
    }

    fn survivors(&self) -> &[ObservedNode] {
        &self.nodes[..NODES]
    }

    async fn wait_for_survivors(&self) {
        let have_converged =
            |_: &World| self.survivors().iter().all(|observed| observed.node.view().alive_count() == NODES);
        self.world.wait_until(secs(60), have_converged).await.expect("all members should rejoin");
    }

    async fn generate_traffic(&self) {
        self.suspect_and_refute().await;
        self.send_user_messages().await;
        self.kill_victim().await;
        self.rotate_and_revert().await;
        self.wait_for_survivors().await;
    }

    async fn suspect_and_refute(&self) {
        let others: Vec<_> = (0..=VICTIM).filter(|i| *i != 2).map(addr).collect();
        self.world.network.partition(&[addr(2)], &others);
        let is_suspected = |_: &World| self.nodes[0].sees("n002", MemberState::Suspect);
        self.world.wait_until(secs(20), is_suspected).await.expect("the member should be suspected");

        self.world.network.heal();
        self.world
            .wait_until(secs(60), |_| self.all_are_alive())
            .await
            .expect("the suspicion should be refuted");
    }

    /// Sends user messages of each kind from every survivor.
    async fn send_user_messages(&self) {
        let id = |i: usize| self.nodes[i].node.view().local().id.clone();
        for (i, ObservedNode { node, .. }) in self.survivors().iter().enumerate() {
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
    }

    async fn kill_victim(&self) {
        self.nodes[VICTIM].node.shutdown().await;
        let is_dead =
            |_: &World| self.survivors().iter().all(|observed| observed.sees("n005", MemberState::Dead));
        self.world.wait_until(secs(60), is_dead).await.expect("the member should be dead");

        self.nodes[0].node.force_leave("n005").await.expect("the member should be dead");
        sleep(secs(10)).await;
    }

    /// Sends rotation requests of each kind, and ends with the original key and label.
    async fn rotate_and_revert(&self) {
        let leader = &self.nodes[1].node;
        let keyring = leader.keyring().expect("the node should have a keyring");
        for key_number in [2, 1] {
            keyring
                .rotate_cluster(leader, key(key_number), secs(30))
                .await
                .expect("all members should apply the change");
        }
        for label in ["others", "ours"] {
            leader.relabel_cluster(label, secs(30)).await.expect("all members should apply the change");
        }
        leader.seal_cluster(secs(30)).await.expect("all members should apply the change");
        sleep(secs(20)).await;
    }

    fn snapshots(&self) -> Vec<String> {
        self.survivors().iter().map(ObservedNode::snapshot).collect()
    }

    fn packets_received(&self) -> u64 {
        self.survivors().iter().map(|observed| observed.node.metrics().packets_received).sum()
    }

    /// Sums the drop counters of the survivors, by reason.
    fn dropped(&self) -> BTreeMap<&'static str, u64> {
        let mut sum = BTreeMap::new();
        for observed in self.survivors() {
            let dropped = observed.node.metrics().dropped;
            for reason in REASONS {
                *sum.entry(reason).or_default() += dropped[reason];
            }
        }
        sum
    }

    fn dropped_since(&self, before: &BTreeMap<&'static str, u64>) -> BTreeMap<&'static str, u64> {
        let increases = self.dropped().into_iter().map(|(reason, count)| (reason, count - before[reason]));
        increases.filter(|(_, count)| *count > 0).collect()
    }

    /// Replays datagrams, each given as `(from, to, bytes)`, and asserts that all are dropped.
    async fn replay_datagrams(
        &self,
        case: &str,
        datagrams: impl IntoIterator<Item = (SocketAddr, SocketAddr, Vec<u8>)>,
    ) {
        self.replay_datagrams_allowing(case, datagrams, 0).await;
    }

    /// Like `replay_datagrams`, but allows up to `max_accepted` datagrams to be accepted because their originals
    /// were lost. They must change nothing.
    async fn replay_datagrams_allowing(
        &self,
        case: &str,
        datagrams: impl IntoIterator<Item = (SocketAddr, SocketAddr, Vec<u8>)>,
        max_accepted: u64,
    ) {
        let dropped_before = self.dropped();
        let snapshots_before = self.snapshots();
        let received_before = self.packets_received();

        let mut replayed = 0;
        for (from, to, bytes) in datagrams {
            self.world.network.forge(&bytes, from, to).expect("the send should succeed");
            replayed += 1;
            if replayed % BATCH_SIZE == 0 {
                sleep(ms(50)).await;
            }
        }
        // Wait for any refutations and gossip.
        sleep(secs(5)).await;

        assert!(replayed > 0, "{case}: nothing was replayed");
        assert!(self.packets_received() - received_before >= replayed as u64, "{case}: not all arrived");
        let dropped = self.dropped_since(&dropped_before);
        println!("{case}: {replayed} datagrams, dropped {dropped:?}");
        let accepted = replayed as u64 - dropped.values().sum::<u64>();
        assert!(accepted <= max_accepted, "{case}: {accepted} of {replayed} were accepted, {dropped:?}");
        assert_eq!(self.snapshots(), snapshots_before, "{case}");
    }

    /// Dials `to`, sends `bytes`, and reads until the peer closes the stream.
    async fn replay_stream(&self, to: SocketAddr, bytes: &[u8]) {
        let dialled = self.attacker.dial(to).await;
        let mut stream = dialled.expect("the node should be listening");
        let _ = stream.write_all(bytes).await;
        let _ = stream.shutdown().await;
        let _ = timeout(secs(30), stream.read_to_end(&mut Vec::new())).await;
    }

    /// Replays streams, each given as `(to, bytes)`, and asserts that all are dropped.
    async fn replay_streams(&self, case: &str, streams: impl IntoIterator<Item = (SocketAddr, Vec<u8>)>) {
        let dropped_before = self.dropped();
        let snapshots_before = self.snapshots();

        let mut replayed = 0;
        for (to, bytes) in streams {
            self.replay_stream(to, &bytes).await;
            replayed += 1;
        }
        sleep(secs(5)).await;

        let dropped = self.dropped_since(&dropped_before);
        println!("{case}: {replayed} streams, dropped {dropped:?}");
        assert!(replayed > 0 && dropped.values().sum::<u64>() >= replayed, "{case}: {replayed}, {dropped:?}");
        assert_eq!(self.snapshots(), snapshots_before, "{case}");
    }
}

/// Returns the recorded datagrams between members, including the victim.
fn datagrams(tap: &Tap) -> Vec<TappedDatagram> {
    let members: Vec<_> = (0..=VICTIM).map(addr).collect();
    let mut recorded = tap.datagrams();
    recorded.retain(|datagram| members.contains(&datagram.from) && members.contains(&datagram.to));
    assert!(recorded.len() > 500 && tap.missed() == 0, "{}", recorded.len());
    recorded
}

/// Returns the recorded streams to the survivors.
fn streams(tap: &Tap) -> Vec<TappedStream> {
    let mut recorded = tap.streams();
    recorded.retain(|stream| is_survivor(stream.to));
    assert!(recorded.len() > 100, "{}", recorded.len());
    recorded
}

/// Returns the address of the next live node.
fn next_survivor(address: SocketAddr) -> SocketAddr {
    let index = (0..=VICTIM).position(|i| addr(i) == address).unwrap_or_default();
    addr((index + 1) % NODES)
}

fn is_survivor(address: SocketAddr) -> bool {
    (0..NODES).any(|i| addr(i) == address)
}

/// Returns the bytes with one bit flipped, which `seed` selects.
fn flipped(bytes: &[u8], seed: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    let bit = (seed * 7919) % (bytes.len() * 8);
    bytes[bit / 8] ^= 1 << (bit % 8);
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
            let scenario = ReplayScenario::start(seed).await;
            let recorded = datagrams(&scenario.tap);
            let to_living = || recorded.iter().filter(|d| is_survivor(d.to));
            let again = to_living().map(|d| (d.from, d.to, d.bytes.to_vec()));
            scenario.replay_datagrams_allowing("again", again, scenario.world.network.stats().cut).await;
            let elsewhere = to_living().rev().map(|d| (outsider(), d.to, d.bytes.to_vec()));
            scenario.replay_datagrams("backwards, from elsewhere", elsewhere).await;
            let corrupted = to_living().enumerate().map(|(n, d)| (d.from, d.to, flipped(&d.bytes, n)));
            scenario.replay_datagrams("with a bit flipped", corrupted).await;
            // A packet encrypted for one node fails to decrypt on any other.
            let for_one = || recorded.iter().filter(|d| !is_for_anybody(&d.bytes));
            scenario
                .replay_datagrams(
                    "to others",
                    for_one().map(|d| (d.from, next_survivor(d.to), d.bytes.to_vec())),
                )
                .await;
            let back = recorded.iter().filter(|d| is_survivor(d.from));
            scenario.replay_datagrams("reflected", back.map(|d| (d.to, d.from, d.bytes.to_vec()))).await;
            let dropped = scenario.dropped();
            for reason in ["seal", "replayed", "reflected"] {
                assert!(dropped[reason] > 100, "{reason}: {dropped:?}");
            }
        });
    }
}

#[test]
fn replayed_packets_are_dropped_by_a_restarted_node() {
    paused(async {
        let mut scenario = ReplayScenario::start(3).await;
        let recorded = datagrams(&scenario.tap);
        scenario.nodes[3].node.shutdown().await;
        scenario.nodes[3] = ObservedNode::start(builder(&scenario.world, 3, "ours", 1).rng_seed(99)).await;
        scenario.nodes[3].node.join(&["10.0.0.1"]).await.expect("the join should succeed");
        sleep(secs(30)).await;
        scenario.wait_for_survivors().await;
        let for_one = recorded.iter().filter(|d| d.to == addr(3) && !is_for_anybody(&d.bytes));
        scenario.replay_datagrams("started anew", for_one.map(|d| (d.from, d.to, d.bytes.to_vec()))).await;
    });
}

#[test]
fn a_recorded_ping_is_answered_once_elsewhere_and_changes_nothing() {
    paused(async {
        let scenario = ReplayScenario::start(4).await;
        let heard = |observed: &ObservedNode| {
            observed.bytes.borrow().iter().filter(|m| m.bytes == TO_ANYBODY).count()
        };
        for observed in &scenario.nodes[..NODES] {
            assert_eq!(heard(observed), 1, "each was sent one such message by its neighbour");
        }
        let recorded = datagrams(&scenario.tap);
        let for_anybody: Vec<_> =
            recorded.iter().filter(|d| is_for_anybody(&d.bytes) && is_survivor(d.to)).cloned().collect();
        assert!(for_anybody.len() >= NODES, "{}", for_anybody.len());
        let snapshots_before = scenario.snapshots();
        // In the second round, the new receiver has also seen each packet.
        for _ in 0..2 {
            for d in &for_anybody {
                scenario
                    .world
                    .network
                    .forge(&d.bytes, outsider(), next_survivor(d.to))
                    .expect("the send should succeed");
            }
            sleep(secs(5)).await;
        }
        assert_eq!(scenario.snapshots(), snapshots_before);
    });
}

#[test]
fn replayed_streams_change_nothing_wherever_they_are_sent() {
    paused(async {
        let scenario = ReplayScenario::start(5).await;
        let recorded = streams(&scenario.tap);
        let dialled = |s: &TappedStream| s.of(true);
        scenario.replay_streams("again", recorded.iter().map(|s| (s.to, dialled(s)))).await;
        scenario
            .replay_streams("to others", recorded.iter().map(|s| (next_survivor(s.to), dialled(s))))
            .await;
        let back = recorded.iter().filter(|s| is_survivor(s.from));
        scenario.replay_streams("reflected", back.map(|s| (s.from, dialled(s)))).await;
        // A flipped bit in a record's length may only make the node wait for more data.
        let corrupted = recorded.iter().enumerate().map(|(n, s)| (s.to, flipped(&dialled(s), n)));
        scenario.replay_streams("with a bit flipped", corrupted).await;
        let answers = recorded.iter().filter(|s| !s.of(false).is_empty());
        scenario.replay_streams("what was answered", answers.map(|s| (s.to, s.of(false)))).await;
    });
}

#[test]
fn replayed_response_from_a_dead_members_address_fails_to_decrypt() {
    paused(async {
        let scenario = ReplayScenario::start(6).await;
        let snapshots_before = scenario.snapshots();
        let answers: Vec<_> = scenario
            .tap
            .streams()
            .into_iter()
            .filter(|s| s.of(false).len() > 100)
            .map(|s| s.of(false))
            .take(50)
            .collect();
        assert!(answers.len() > 20);
        let place = scenario.world.network.bind(addr(VICTIM)).await.expect("the address should be free");
        for answer in answers {
            let answering = async {
                let (mut stream, _) =
                    std::future::poll_fn(|cx| place.poll_accept(cx)).await.expect("accept should succeed");
                let _ = stream.write_all(&answer).await;
                let _ = timeout(secs(20), stream.read_to_end(&mut Vec::new())).await;
            };
            let at = addr(VICTIM).to_string();
            let seeds = [at.as_str()];
            let (joined, ()) = tokio::join!(scenario.nodes[0].node.join(&seeds), answering);
            let error = joined.expect_err("decryption should fail");
            assert!(!matches!(error, JoinError::Timeout), "{error:?}");
        }
        sleep(secs(5)).await;
        assert_eq!(scenario.snapshots(), snapshots_before);
    });
}

#[test]
fn neighbours_with_the_same_key_or_the_same_label_change_nothing() {
    paused(async {
        let scenario = ReplayScenario::start(7).await;
        for (first, label, n, reason) in [(10, "them", 1, "label"), (20, "ours", 9, "sealed")] {
            let mut others = Vec::new();
            for i in first..first + 3 {
                others.push(ObservedNode::start(builder(&scenario.world, i, label, n)).await);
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
                scenario.tap.datagrams().into_iter().filter(|d| theirs.contains(&d.from)).collect();
            assert!(packets.iter().any(|d| is_for_anybody(&d.bytes)), "{label}");
            let before = scenario.dropped()[reason];
            let at = |d: &TappedDatagram| addr(d.bytes.len() % NODES);
            scenario.replay_datagrams(label, packets.iter().map(|d| (d.from, at(d), d.bytes.to_vec()))).await;
            assert!(scenario.dropped()[reason] >= before + packets.len() as u64);
            if reason == "label" {
                // Also overwrite the foreign label with this cluster's label. The original label is
                // authenticated.
                let relabelled = |d: &TappedDatagram| {
                    let mut bytes = d.bytes.to_vec();
                    bytes[3..7].copy_from_slice(b"ours");
                    bytes
                };
                let before = scenario.dropped()["seal"];
                scenario
                    .replay_datagrams("relabelled", packets.iter().map(|d| (d.from, at(d), relabelled(d))))
                    .await;
                assert!(scenario.dropped()["seal"] >= before + packets.len() as u64);
            }
            let said: Vec<_> =
                scenario.tap.streams().into_iter().filter(|s| theirs.contains(&s.from)).collect();
            scenario.replay_streams(label, said.iter().map(|s| (addr(1), s.of(true)))).await;
            for other in others {
                assert_eq!(other.node.view().alive_count(), 3);
                assert_eq!(other.node.sealing(), EncryptionMode::Required);
                other.node.shutdown().await;
            }
        }
    });
}
