//! Floods a node with 100,000 hostile packets per second over real sockets, and checks that the cluster is
//! unaffected. A release build sends a million packets. A debug build sends fewer, at a lower rate.
//!
//! ```text
//! cargo test --release -p memberlist-tests --test load packet_flood:: -- --nocapture
//! ```

use std::{
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actix_memberlist::cluster_keys::EncryptionMode;
use actix_memberlist::member_info::Evidence;
use actix_memberlist::{Cluster, ClusterBuilder, Config, Key, MemberState, NodeId, Until};
use bytes::Bytes;
use memberlist_protocol::membership::Member;
use memberlist_protocol::membership::member::MAX_NAME;
use memberlist_protocol::wire::message::{Ack, Dead, IndirectPing, Message, Nack, Ping, Suspect};
use memberlist_protocol::wire::native::{encode_graft, encode_i_have};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::packet::packing::Packer;
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use memberlist_protocol::wire::relay::BroadcastId;
use memberlist_tests::log::Log;
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, RngExt, SeedableRng};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::resident;

const LABEL: &str = "flooded";

/// Total number of packets.
const PACKETS: usize = if cfg!(debug_assertions) { 30_000 } else { 1_000_000 };

/// Packets per second. The rate is limited because one core can send faster than another can read, and the
/// kernel would then drop legitimate packets too.
const RATE: usize = if cfg!(debug_assertions) { 10_000 } else { 100_000 };

/// Packets per burst.
const BURST: usize = 100;

/// Maximum memory growth of the process, in bytes.
const MAX_GROWTH: usize = 16 << 20;

/// Maximum number of log lines at `debug` level or above, from all nodes.
const MAX_LINES: usize = 100;

/// Number of pregenerated packets per kind.
const PACKETS_PER_KIND: usize = 200;

/// Returns a builder for a node with a label and an optional key.
fn node(name: &str, key: Option<&Key>) -> ClusterBuilder {
    let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
    let builder = Cluster::builder(name).config(Config::lan()).label(LABEL).bind_addr(loopback);
    match key {
        Some(key) => builder.key(key.clone()),
        None => builder,
    }
}

type Random = Xoshiro256PlusPlus;

/// The pregenerated packets of one kind, with a description of the kind.
type Kind = (&'static str, Vec<Vec<u8>>);

fn generate(rng: &mut Random, make: &mut dyn FnMut(&mut Random) -> Vec<u8>) -> Vec<Vec<u8>> {
    (0..PACKETS_PER_KIND).map(|_| make(rng)).collect()
}

/// Returns the ID of a node that does not exist.
fn nobody(rng: &mut Random) -> NodeId {
    let name = format!("nobody-{}", rng.random::<u32>());
    NodeId::new(name, rng.random())
}

fn noise(rng: &mut Random, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rng.fill_bytes(&mut bytes);
    bytes
}

/// Returns packets from an attacker that has recorded traffic and knows the encryption format, but not the
/// key.
fn sealed(key: &Key, target: &Member) -> Vec<Kind> {
    let mut rng = Random::seed_from_u64(21);
    let ring = Some(std::slice::from_ref(key));
    let mut codec =
        PacketCodec::new(&Config::lan(), Labels::new(LABEL), ring, EncryptionMode::Required).unwrap();
    let header_len = LABEL.len() + 4;
    let nack = packet(LABEL, &[Message::Nack(Nack { seq: 7 })]).split_off(header_len);
    let mut encrypt_for = |run: u64| {
        let mut out = Vec::new();
        codec.wrap(77, Some(run), &nack, &mut out).unwrap();
        out
    };
    let recorded = encrypt_for(target.id.run());
    let for_another_node = encrypt_for(5);

    let mut kind =
        |description, make: &mut dyn FnMut(&mut Random) -> Vec<u8>| (description, generate(&mut rng, make));
    vec![
        kind("recorded", &mut |_| recorded.clone()),
        kind("meant for another node", &mut |_| for_another_node.clone()),
        kind("of a run made up, under the right key's id", &mut |rng| {
            let mut forged = recorded.clone();
            rng.fill_bytes(&mut forged[header_len + 4..]);
            forged
        }),
        kind("damaged", &mut |rng| {
            let index = rng.random_range(header_len + 20..recorded.len());
            let mut damaged = recorded.clone();
            damaged[header_len + 12] ^= 0x80;
            damaged[index] ^= 1;
            damaged
        }),
    ]
}

/// Records all log lines above `trace` level, from all threads.
struct DebugLog(Log);

impl Subscriber for DebugLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::DEBUG && self.0.enabled(metadata)
    }
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::DEBUG)
    }
    fn event(&self, event: &Event<'_>) {
        self.0.event(event);
    }
    fn new_span(&self, span: &span::Attributes<'_>) -> span::Id {
        self.0.new_span(span)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

fn packet(label: &str, messages: &[Message]) -> Vec<u8> {
    packed(label, |packer| {
        for message in messages {
            packer.push(message);
        }
    })
}

/// Builds a packet from encoded messages.
fn encoded(messages: &[&[u8]]) -> Vec<u8> {
    packed(LABEL, |packer| {
        for message in messages {
            assert!(packer.push_encoded(message));
        }
    })
}

fn packed(label: &str, fill: impl FnOnce(&mut Packer<'_>)) -> Vec<u8> {
    let mut buf = vec![0; 65_000];
    let envelope = Envelope::new(label).unwrap();
    let mut packer = Packer::new(&envelope, &mut buf);
    fill(&mut packer);
    packer.finish().unwrap().to_vec()
}

/// Returns hostile packets of each kind. They contain no plausible membership updates, because a node without
/// keys would accept those.
fn hostile(target: &Member, peer: &Member) -> Vec<Kind> {
    let mut rng = Random::seed_from_u64(20);
    let flags_at = 3 + LABEL.len();
    let evidence = Evidence::Hearsay;
    let ping = |seq, target: &NodeId, from: NodeId| Message::Ping(Ping { seq, target: target.clone(), from });

    let mut kind =
        |description, make: &mut dyn FnMut(&mut Random) -> Vec<u8>| (description, generate(&mut rng, make));
    vec![
        kind("random bytes", &mut |rng| {
            let len = rng.random_range(0..300);
            noise(rng, len)
        }),
        kind("garbage in the right envelope", &mut |rng| {
            let len = rng.random_range(1..200);
            let mut bytes = packet(LABEL, &[Message::Nack(Nack { seq: 7 })]);
            bytes.truncate(flags_at + 1);
            bytes.extend(noise(rng, len));
            bytes
        }),
        kind("another label", &mut |rng| packet("another", &[ping(rng.random(), &target.id, nobody(rng))])),
        kind("sealed garbage", &mut |rng| {
            let mut bytes = packet(LABEL, &[Message::Nack(Nack { seq: 7 })]);
            bytes.truncate(flags_at);
            bytes.push(1);
            bytes.extend(noise(rng, 120));
            bytes
        }),
        kind("unknown flags", &mut |rng| {
            let mut bytes = packet(LABEL, &[ping(rng.random(), &target.id, nobody(rng))]);
            bytes[flags_at] = 0x80;
            bytes
        }),
        kind("cut short", &mut |rng| {
            let mut bytes = packet(LABEL, &[ping(rng.random(), &target.id, nobody(rng))]);
            bytes.truncate(rng.random_range(0..bytes.len()));
            bytes
        }),
        kind("pings of others", &mut |rng| packet(LABEL, &[ping(rng.random(), &nobody(rng), nobody(rng))])),
        kind("pings", &mut |rng| packet(LABEL, &[ping(rng.random(), &target.id, nobody(rng))])),
        kind("many pings", &mut |rng| packet(LABEL, &vec![ping(rng.random(), &target.id, nobody(rng)); 20])),
        kind("answers", &mut |rng| {
            let ack = Ack { seq: rng.random(), payload: Bytes::from_static(&[1; 100]), digest: None };
            packet(LABEL, &[Message::Ack(ack), Message::Nack(Nack { seq: rng.random() })])
        }),
        kind("accusations of nobody", &mut |rng| {
            let id = nobody(rng);
            let from = peer.id.shared_name().clone();
            let suspect = Suspect { id: id.clone(), incarnation: 3, from: from.clone(), evidence };
            let by = from.clone();
            let dead = Dead { id, incarnation: 3, from, by, confirmed_by: Vec::new(), evidence };
            packet(LABEL, &[Message::Suspect(suspect), Message::Dead(dead)])
        }),
        kind("old accusations", &mut |rng| {
            let id = peer.id.clone();
            let from = nobody(rng).shared_name().clone();
            packet(LABEL, &[Message::Suspect(Suspect { id, incarnation: 0, from, evidence })])
        }),
        kind("indirect pings", &mut |rng| {
            let from = nobody(rng);
            let ping = IndirectPing { seq: rng.random(), target: peer.id.clone(), addr: peer.addr, from };
            packet(LABEL, &[Message::IndirectPing(ping)])
        }),
        kind("as large as can be", &mut |rng| noise(rng, 65_507)),
        kind("bad names", &mut |rng| {
            let bad = NodeId::new("\u{1b}".repeat(rng.random_range(1..=MAX_NAME)), 1);
            packet(LABEL, &[ping(1, &target.id, bad)])
        }),
        kind("unknown messages", &mut |rng| encoded(&[&[rng.random_range(100..=255), 1, 2, 3]])),
        kind("ids of broadcasts", &mut |rng| {
            let from = nobody(rng);
            let number = rng.random();
            let ids = [BroadcastId { origin: peer.id.clone(), number }];
            encoded(&[&encode_i_have(&from, &ids, 1000).0, &encode_graft(&from, &ids, 1000).0])
        }),
    ]
}

#[derive(Default)]
struct Pings {
    sent: usize,
    unanswered: usize,
    max_rtt: Duration,
}

/// Pings a member every few milliseconds until `has_ended` is set.
async fn keep_pinging(from: Cluster, to: Member, has_ended: Arc<AtomicBool>) -> Pings {
    let mut pings = Pings::default();
    while !has_ended.load(Relaxed) {
        match from.ping(to.name(), to.addr).await {
            Ok(rtt) => pings.max_rtt = pings.max_rtt.max(rtt),
            Err(_) => pings.unanswered += 1,
        }
        pings.sent += 1;
        tokio::time::sleep(ms(5)).await;
    }
    pings
}

#[actix::test]
async fn packet_flood_causes_no_lost_pings_and_little_memory_growth() {
    let log = Log::default();
    tracing::subscriber::set_global_default(DebugLog(log.clone())).unwrap();
    flood(None, &log).await;
    flood(Some(Key::from_bytes(&[7; 32]).unwrap()), &log).await;
}

/// Floods the first of three nodes while the nodes ping each other, and checks the effects.
async fn flood(key: Option<Key>, log: &Log) {
    println!("{}", if key.is_some() { "sealed" } else { "plain" });
    let nodes = start_cluster(key.as_ref()).await;
    let target_addr = nodes[0].view().local().addr;

    let members: Vec<Member> = nodes.iter().map(|node| Member::clone(node.view().local())).collect();
    let mut kinds = hostile(&members[0], &members[1]);
    kinds.extend(key.iter().flat_map(|key| sealed(key, &members[0])));
    assert!(kinds.len() >= 10);
    let packets: Vec<Vec<u8>> = (0..PACKETS_PER_KIND)
        .flat_map(|i| kinds.iter().map(move |(_, packets)| packets[i].clone()))
        .collect();

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_nonblocking(true).unwrap();
    let before: Vec<_> = nodes.iter().map(Cluster::metrics).collect();
    log.clear();
    let memory = resident();

    let has_ended = Arc::new(AtomicBool::new(false));
    let pinging = [(1, 0), (2, 0), (0, 1), (1, 2)].map(|(from, to): (usize, usize)| {
        keep_pinging(nodes[from].clone(), members[to].clone(), has_ended.clone())
    });
    let attacker = std::thread::spawn(move || send_flood(&socket, &packets, target_addr));
    let watch = async {
        let mut peak_memory = memory;
        while !attacker.is_finished() {
            peak_memory = peak_memory.max(resident());
            tokio::time::sleep(ms(20)).await;
        }
        // Missed probes become visible within two probe intervals.
        tokio::time::sleep(secs(3)).await;
        has_ended.store(true, Relaxed);
        (peak_memory, attacker.join().unwrap())
    };
    let ((peak_memory, took), all_pings) = tokio::join!(watch, futures_util::future::join_all(pinging));
    let growth = peak_memory.unwrap_or(0).saturating_sub(memory.unwrap_or(0));
    let lines = log.lines();
    let after: Vec<_> = nodes.iter().map(Cluster::metrics).collect();

    let rate = PACKETS as f64 / took.as_secs_f64();
    let arrived = after[0].packets_received - before[0].packets_received;
    println!("{PACKETS} packets in {took:?} ({rate:.0}/s), {arrived} arrived; {} KiB more", growth >> 10);
    println!(
        "{} lines; dropped: {:?}",
        lines.len(),
        after[0].dropped.iter().filter(|(_, n)| **n > 0).collect::<Vec<_>>()
    );
    for Pings { sent, unanswered, max_rtt } in &all_pings {
        println!("{sent} pings, {unanswered} without an answer, the slowest took {max_rtt:?}");
    }
    for (node, (before, after)) in nodes.iter().zip(before.iter().zip(&after)) {
        let name = node.view().local().name().to_owned();
        let probes = after.probe_time.count() - before.probe_time.count();
        let missed = after.messages_sent["indirect_ping"] - before.messages_sent["indirect_ping"];
        println!("{name}: {probes} probes, {missed} indirect pings");
    }

    assert!(arrived > PACKETS as u64 / 100, "the flood did not arrive: {arrived}");
    for Pings { sent, unanswered, .. } in all_pings {
        assert!(sent > 20 && unanswered == 0, "{unanswered} of {sent} pings had no answer in time");
    }
    for (before, after) in before.iter().zip(&after) {
        let failed = after.messages_sent["indirect_ping"] - before.messages_sent["indirect_ping"];
        assert_eq!(failed, 0, "probes failed");
        assert_eq!((after.suspect_messages, after.refutations, after.health_score), (0, 0, 0));
        assert!(after.restarts.values().all(|n| *n == 0) && after.stalls == 0);
        assert_eq!(after.dropped["inbox_control"], 0);
    }
    for node in &nodes {
        let view = node.view();
        assert!(view.all().count() == 3 && view.all().all(|m| m.state == MemberState::Alive), "{view:?}");
    }

    let plain =
        ["name", "not_for_me", "unknown_sequence", "unknown_member", "stale", "unknown_asker", "kind"];
    let reasons = match &key {
        None => [&["foreign", "label", "flags", "truncated", "too_many_strangers"][..], &plain].concat(),
        Some(_) => vec!["foreign", "label", "flags", "truncated", "unsealed", "sealed", "seal", "replayed"],
    };
    for reason in reasons {
        assert!(after[0].dropped[reason] > 0, "{reason}");
    }
    assert!(growth <= MAX_GROWTH, "memory grew by {growth} bytes");
    assert!(lines.len() < MAX_LINES, "{} lines: {lines:?}", lines.len());
    for node in nodes {
        node.shutdown().await;
    }
}

async fn start_cluster(key: Option<&Key>) -> Vec<Cluster> {
    let mut nodes = Vec::new();
    for name in ["north-tower", "south-tower", "west-tower"] {
        nodes.push(node(name, key).start().await.unwrap());
    }

    let seed = nodes[0].view().local().addr;
    for node in &nodes[1..] {
        node.join(&[&seed.to_string()]).await.unwrap();
    }
    for node in &nodes {
        assert!(node.ready(Until::Members(3), secs(20)).await.unwrap());
    }
    tokio::time::sleep(secs(2)).await;
    nodes
}

/// Sends `PACKETS` packets in bursts at `RATE`, and returns the time that this took.
fn send_flood(socket: &UdpSocket, packets: &[Vec<u8>], target: SocketAddr) -> Duration {
    let start = Instant::now();
    let mut buf = [0; 2048];
    for index in 0..PACKETS {
        let _ = socket.send_to(&packets[index % packets.len()], target);
        // Drain and discard replies, so that the socket does not refuse any.
        if index % 64 == 0 {
            while socket.recv(&mut buf).is_ok() {}
        }
        if index % BURST == BURST - 1 {
            let due = start + secs(1) * index as u32 / RATE as u32;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
    }
    start.elapsed()
}
