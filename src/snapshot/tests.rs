use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use bytes::Bytes;

use super::*;
use crate::config::Config;
use crate::membership::table::Members;
use crate::wire::message::{Alive, Dead};

const DAY: Duration = Duration::from_secs(24 * 3600);

fn addr(i: usize) -> SocketAddr {
    (Ipv4Addr::new(10, 0, (i / 200) as u8, (i % 200) as u8 + 1), 7946).into()
}

fn rng() -> Xoshiro256PlusPlus {
    Xoshiro256PlusPlus::seed_from_u64(1)
}

struct Node {
    table: Members,
    now: Instant,
    rng: Xoshiro256PlusPlus,
}

impl Node {
    /// Creates a node that knows `n` peers.
    fn knowing(n: usize) -> Self {
        let now = Instant::now();
        let local = Member::new(NodeId::new("self", 7), addr(0), 3, now);
        let table = Members::new(std::sync::Arc::new(Config::lan()), local, 0);
        let mut node = Self { table, now, rng: rng() };
        for i in 1..=n {
            node.meet(i);
        }
        node
    }

    fn meet(&mut self, i: usize) {
        let member = Member::new(NodeId::new(format!("n{i}"), 1), addr(i), 1, self.now);
        let decision = self.table.alive(&Alive::of(&member), self.now, &mut self.rng).unwrap();
        self.table.apply(decision, self.now);
    }

    fn lose(&mut self, i: usize, left: bool) {
        let record = self.table.members().get(&format!("n{i}")).unwrap();
        let farewell = Dead::farewell(record);
        // Either a leave message, or a dead message from this node.
        let from = if left { farewell.from.clone() } else { "self".into() };
        let decision = self.table.dead(&Dead { from, ..farewell }, self.now, &mut self.rng).unwrap();
        self.table.apply(decision, self.now);
    }

    fn record(&mut self, last: Option<&Snapshot>, wall: u64) -> Snapshot {
        Snapshot::of(&self.table.view(), "shop", last, wall, &mut self.rng)
    }
}

fn names(record: &Snapshot) -> BTreeSet<&str> {
    record.peers.iter().map(|peer| &*peer.name).collect()
}

fn sample() -> Snapshot {
    let peers = vec![
        Peer { addr: "10.0.0.2:7946".parse().unwrap(), name: "n 2".into() },
        Peer { addr: "[fd00::3]:1".parse().unwrap(), name: "größe".into() },
    ];
    let id = NodeId::new("n1", 0xc0ffee);
    Snapshot { label: "shop\n\\1".into(), id, incarnation: 7, left: false, written: 1_763_747_153, peers }
}

#[test]
fn snapshot_round_trips_as_text() {
    let text = sample().encode();
    let expected = "actix-memberlist rejoin 1\nlabel shop\\n\\\\1\nname n1\nstate running\nincarnation 7\n\
                    run 0000000000c0ffee\nwritten 1763747153\npeer 10.0.0.2:7946 n 2\npeer [fd00::3]:1 größe\n";
    assert_eq!(std::str::from_utf8(&text).unwrap().strip_suffix("crc32 3cbe3f0f\n"), Some(expected));
    assert_eq!(Snapshot::decode(&text), Ok(sample()));
    for label in ["", "shop\r"] {
        let left = Snapshot { left: true, peers: Vec::new(), label: label.into(), ..sample() };
        assert_eq!(Snapshot::decode(&left.encode()), Ok(left));
    }
}

#[test]
fn snapshot_keeps_the_longest_label() {
    let with_label = |len| Snapshot { label: "\n".repeat(len), ..sample() };
    assert_eq!(Snapshot::decode(&with_label(255).encode()), Ok(with_label(255)));
    assert_eq!(Snapshot::decode(&with_label(256).encode()), Err(SnapshotError::Torn("label")));
}

#[test]
fn truncation_at_any_byte_is_detected() {
    let text = sample().encode();
    for n in 0..text.len() {
        let read = Snapshot::decode(&text[..n]);
        assert!(matches!(read, Err(SnapshotError::Torn(_))), "{n}: {read:?}");
        let mut zeros = text.to_vec();
        zeros[n..].fill(0);
        let read = Snapshot::decode(&zeros);
        assert!(matches!(read, Err(SnapshotError::Torn(_))), "zeros from {n}: {read:?}");
    }
    assert!(Snapshot::decode(&[&text[..], &text[..]].concat()).is_err());
}

#[test]
fn snapshot_with_a_flipped_bit_is_refused() {
    let text = sample().encode();
    for bit in 0..text.len() * 8 {
        let mut flipped = text.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(Snapshot::decode(&flipped).is_err(), "bit {bit}");
    }
}

#[test]
fn snapshot_errors_tell_foreign_torn_and_later_files_apart() {
    assert_eq!(Snapshot::decode(b"root:x:0:0:root:/root:/bin/sh\n"), Err(SnapshotError::Other));
    let mut padded = sample().encode().to_vec();
    padded.resize(MAX_RECORD, b'a');
    assert!(matches!(Snapshot::decode(&padded), Err(SnapshotError::Torn(_))));
    padded.push(b'a');
    assert_eq!(Snapshot::decode(&padded), Err(SnapshotError::Other));

    assert_eq!(
        Snapshot::decode(b"actix-memberlist rejoin 12\nanything"),
        Err(SnapshotError::Version("12".into()))
    );
    assert!(matches!(Snapshot::decode(b"actix-memberlist rejoin 12"), Err(SnapshotError::Torn(_))));
    for (error, replaced) in [
        (SnapshotError::Other, false),
        (SnapshotError::Torn("x"), true),
        (SnapshotError::Version("2".into()), true),
        (sample().check("n2", &Labels::new("shop\n\\1")).unwrap_err(), false),
        (sample().check("n1", &Labels::new("shop")).unwrap_err(), false),
    ] {
        assert_eq!(error.may_be_replaced(), replaced, "{error}");
    }
    assert_eq!(sample().check("n1", &Labels::new("shop\n\\1")), Ok(()));
}

#[test]
fn forged_snapshot_is_validated() {
    let forged = |from: &str, to: &str| {
        let text = String::from_utf8(sample().encode().to_vec()).unwrap();
        let (body, _) = text.split_once("crc32").unwrap();
        let body = body.replacen(from, to, 1);
        Snapshot::decode(format!("{body}crc32 {:08x}\n", crc32fast::hash(body.as_bytes())).as_bytes())
    };
    assert_eq!(forged("7\n", "7\n"), Ok(sample()));
    let line = "peer 10.0.0.2:7946 n2\n";
    for (from, to) in [
        ("incarnation 7", "incarnation -7"),
        ("incarnation 7", "incarnation 4294967296"),
        ("incarnation 7", "incarnation 07"),
        ("state running", "state asleep"),
        ("name n1", "name "),
        ("name n1\n", ""),
        ("10.0.0.2:7946", "0.0.0.0:7946"),
        ("10.0.0.2:7946", "10.0.0.2:0"),
        ("10.0.0.2:7946", "10.0.0.2:66666"),
        ("label shop", "label sh\\op"),
        ("peer [", "pier ["),
        ("peer [", &format!("{}peer [", line.repeat(MAX_PEERS))),
        ("label shop", &format!("label {}", "x".repeat(256))),
    ] {
        assert!(matches!(forged(from, to), Err(SnapshotError::Torn(_))), "{from} as {to}");
    }
}

#[test]
fn snapshot_parser_never_panics() {
    let (mut rng, text) = (rng(), sample().encode());
    for _ in 0..20_000 {
        let mut bytes = text.to_vec();
        for _ in 0..rng.random_range(1..4) {
            let at = rng.random_range(0..bytes.len());
            match rng.random_range(0..3) {
                0 => bytes[at] = rng.random(),
                1 => drop(bytes.remove(at)),
                _ => bytes.insert(at, rng.random()),
            }
        }
        if bytes != text {
            assert!(Snapshot::decode(&bytes).is_err());
        }
    }
}

#[test]
fn next_instance_starts_above_the_last_incarnation() {
    let next = |incarnation| Snapshot { incarnation, ..sample() }.next_incarnation();
    assert_eq!([1, 7, MAX_FIRST_INCARNATION - 1].map(next), [2, 8, MAX_FIRST_INCARNATION]);
    assert_eq!([MAX_FIRST_INCARNATION, u32::MAX].map(next), [1, 1]);
}

#[test]
fn peers_are_sampled_uniformly_from_live_members() {
    let mut node = Node::knowing(200);
    (1..=20).for_each(|i| node.lose(i, i % 2 == 0));
    let mut seen = std::collections::BTreeMap::<String, usize>::new();
    for _ in 0..500 {
        let record = node.record(None, 0);
        assert_eq!((record.peers.len(), names(&record).len()), (MAX_PEERS, MAX_PEERS));
        record.peers.iter().for_each(|peer| *seen.entry(peer.name.to_string()).or_default() += 1);
    }
    assert_eq!(seen.len(), 180);
    // The mean is 178, with a standard deviation of 11.
    assert!(seen.values().all(|n| (118..238).contains(n)), "{seen:?}");
    assert!((21..=200).all(|i| seen.contains_key(&format!("n{i}"))));
}

#[test]
fn isolated_node_keeps_previous_peers() {
    let last = Node::knowing(200).record(None, 0);
    let mut node = Node::knowing(0);
    assert_eq!(names(&node.record(Some(&last), 1)), names(&last));
    // With few live members, the node keeps some old peers. With more, it keeps none.
    node.meet(1);
    let record = node.record(Some(&last), 1);
    assert!(names(&record).contains("n1"));
    assert_eq!(record.peers.len(), PADDED_PEERS);
    (2..=FEW_PEERS).for_each(|i| node.meet(i));
    assert_eq!(node.record(Some(&last), 1).peers.len(), FEW_PEERS);
}

#[test]
fn small_cluster_keeps_dead_peers_but_not_departed_peers() {
    let mut node = Node::knowing(4);
    let last = node.record(None, 0);
    node.lose(1, false);
    node.lose(2, true);
    assert_eq!(names(&node.record(Some(&last), 1)), BTreeSet::from(["n1", "n3", "n4"]));
}

#[test]
fn a_node_that_has_left_keeps_its_incarnation_and_no_peers() {
    let mut node = Node::knowing(4);
    let last = node.record(None, 0);
    let decision = node.table.leave(node.now).unwrap();
    node.table.apply(decision, node.now);
    assert!(last.is_outdated(&node.table.view(), 0, 3 * DAY));
    let record = node.record(Some(&last), 1);
    assert_eq!((record.left, record.incarnation, record.peers.len()), (true, 3, 0));
    assert!(!record.is_outdated(&node.table.view(), 1, 3 * DAY));
}

#[test]
fn record_is_outdated_by_an_incarnation_new_peers_or_an_hour() {
    let mut node = Node::knowing(40);
    let record = node.record(None, 10_000);
    let outdated = |node: &Node, wall| record.is_outdated(&node.table.view(), wall, 3 * DAY);
    assert!(!outdated(&node, 10_000) && !outdated(&node, 13_599));
    assert!(outdated(&node, 13_600), "an hour has passed");
    assert!(outdated(&node, 6_000), "the clock was set back");
    assert!(
        record.is_outdated(&node.table.view(), 10_015, Duration::from_secs(60)),
        "a short retention shortens the refresh interval"
    );
    (41..=45).for_each(|i| node.meet(i));
    assert!(!outdated(&node, 10_000));
    node.meet(46);
    assert!(outdated(&node, 10_000));
    (1..=39).for_each(|i| node.lose(i, false));
    let mut node = Node::knowing(40);
    let decision = node.table.update(None, Some(Bytes::from_static(b"m")), &mut rng()).unwrap();
    node.table.apply(decision, node.now);
    assert!(outdated(&node, 10_000), "the incarnation changed");
}

#[test]
fn losing_all_peers_does_not_outdate_snapshot() {
    let mut node = Node::knowing(40);
    let record = node.record(None, 0);
    (1..=40).for_each(|i| node.lose(i, false));
    assert!(!record.is_outdated(&node.table.view(), 0, 3 * DAY));
}

#[test]
fn snapshot_from_the_future_has_zero_age() {
    assert_eq!(sample().age(1_763_747_153 + 60), Duration::from_secs(60));
    assert_eq!(sample().age(0), Duration::ZERO);
}

fn labels(own: &str, accepted: &[&str]) -> Labels {
    Labels { own: own.into(), accepted: accepted.iter().map(|label| (*label).to_owned()).collect() }
}

#[test]
fn record_with_changed_labels_is_read_with_and_without_them() {
    let change =
        LabelChange { configured: labels("old", &["a", "b\n"]), last: labels("shop\n\\1", &["old"]) };
    let text = sample().encode_relabelled(Some(&change));
    let begins = "actix-memberlist rejoin 2\nlabel shop\\n\\\\1\nhears old\nconfigured old\naccepted a\naccepted b\\n\nname";
    assert!(text.starts_with(begins.as_bytes()), "{}", String::from_utf8_lossy(&text));
    assert_eq!(Snapshot::decode_relabelled(&text), Ok((sample(), Some(change))));
    assert_eq!(Snapshot::decode(&text), Ok(sample()));
    assert_eq!(Snapshot::decode_relabelled(&sample().encode()), Ok((sample(), None)));
    for n in 0..text.len() {
        assert!(matches!(Snapshot::decode(&text[..n]), Err(SnapshotError::Torn(_))), "{n}");
    }
    let many = vec!["x"; MAX_LABELS + 1];
    let change = LabelChange { configured: labels("old", &many), last: labels("shop\n\\1", &[]) };
    assert_eq!(
        Snapshot::decode(&sample().encode_relabelled(Some(&change))),
        Err(SnapshotError::Torn("accepted"))
    );
}

#[test]
fn latest_label_change_wins() {
    let resume = |before: &Labels, last: &Labels, now: Labels| {
        LabelChange { configured: before.clone(), last: last.clone() }.resume(&now)
    };
    let (old, new) = (labels("old", &[]), labels("new", &[]));
    // The label was changed at runtime, and the configuration still has the old label.
    assert_eq!(resume(&old, &new, old.clone()), new);
    // The node was restarted in the middle of the change.
    let (first, second) = (labels("old", &["new"]), labels("new", &["old"]));
    assert_eq!(resume(&old, &first, old.clone()), first);
    assert_eq!(resume(&old, &second, old.clone()), second);
    // The configuration is then updated, either in one step or in three. After the first of the three steps,
    // the configuration still has the old label.
    assert_eq!(resume(&old, &new, new.clone()), new);
    assert_eq!(resume(&old, &new, first.clone()), second);
    assert_eq!(resume(&old, &first, first.clone()), first);
    assert_eq!(resume(&first, &second, second.clone()), second);
    assert_eq!(resume(&second, &labels("new", &["old", "x"]), new.clone()), new);
    // The configuration has a third label.
    assert_eq!(resume(&old, &new, labels("bank", &["x"])), labels("bank", &["x"]));
    let full = vec!["x"; MAX_LABELS];
    assert_eq!(resume(&old, &new, labels("old", &full)).check(), Ok(()));
}
