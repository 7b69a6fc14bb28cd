//! Malicious input to a node that uses encryption, from senders with and without the key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::network::{Connection, Endpoint, Network};
use actix_memberlist::{Cluster, Config, EncryptionMode, Evidence, MemberState, NodeId};
use allocation_counter::measure;
use memberlist_protocol::wire::compression::{BLOCK, MAX_RATIO};
use memberlist_protocol::wire::encryption::{KeyShare, MAX_RECORD, StreamEncryption, StreamEnd, TAG};
use memberlist_protocol::wire::key_rotation::{AddressedCommand, RotationCommand};
use memberlist_protocol::wire::message::{Message, Suspect};
use memberlist_protocol::wire::packet::packing::{Packer, PacketMessages};
use memberlist_protocol::wire::packet::{Labels, PacketCodec, StreamPreamble};
use memberlist_protocol::wire::stream::{StreamKind, StreamRejection};
use memberlist_protocol::wire::{WireError, native as codec};
use memberlist_tests::campaign::seeds;
use memberlist_tests::malformed::{Cast, DATAGRAM_BUDGET, FUZZER_SEEDS, Fuzzer};
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::sealed_cluster::{key, keys, with_key};

/// Instance IDs of the reader, its peer and an outsider.
const READER: u64 = 2;
const PEER: u64 = 1;
const OUTSIDER: u64 = 77;

fn guard_of(label: &str, n: u8, config: &Config) -> PacketCodec {
    PacketCodec::new(config, Labels::new(label), Some(&[key(n)]), EncryptionMode::Required).unwrap()
}

fn guard(label: &str, n: u8) -> PacketCodec {
    guard_of(label, n, &Config::lan())
}

/// Returns a message of each kind, and a broadcast of `bytes` bytes.
fn messages(about: &NodeId, bytes: usize) -> Vec<Message> {
    let cast = Cast { about: about.clone(), ..Cast::of("", "peer") };
    let mut messages = cast.each_kind();
    messages.push(cast.user(9, b"news; ".repeat(bytes / 6)));
    messages
}

fn body(messages: &[Message]) -> Vec<u8> {
    let mut buf = vec![0; 2000];
    let mut packer = Packer::body(&mut buf);
    for message in messages {
        assert!(packer.push(message));
    }
    packer.finish().unwrap().to_vec()
}

/// Decodes a datagram as a node does.
fn take(guard: &mut PacketCodec, datagram: &mut [u8]) -> Result<(), WireError> {
    for part in PacketMessages::of(guard.unwrap(READER, datagram, |_| {})?.body)? {
        codec::decode(part?)?;
    }
    Ok(())
}

/// Reads datagrams as a node does, measures the memory and counts the errors.
struct Reader {
    guard: PacketCodec,
    read: usize,
    reasons: BTreeMap<WireError, usize>,
}

impl Reader {
    fn read(&mut self, datagram: &[u8]) -> bool {
        let mut datagram = datagram.to_vec();
        let mut outcome = Ok(());
        let memory = measure(|| outcome = take(&mut self.guard, &mut datagram));
        assert!(memory.bytes_total <= DATAGRAM_BUDGET, "{memory:?} for {} bytes", datagram.len());
        self.read += 1;
        if let Err(error) = outcome {
            *self.reasons.entry(error).or_default() += 1;
        }
        outcome.is_ok()
    }
}

#[test]
fn encrypted_datagrams_cause_no_panic_and_allocate_256_kib_at_most() {
    for rng_seed in seeds(FUZZER_SEEDS) {
        let mut fuzzer = Fuzzer::new(rng_seed);
        let mut reader = Reader { guard: guard("town", 1), read: 0, reasons: BTreeMap::new() };
        let compressing = Config { compress_packets: true, ..Config::lan() };
        let mut peer = guard_of("town", 1, &compressing);
        let mut out = Vec::new();
        let mut sealed = |guard: &mut PacketCodec, own, to, body: &[u8]| {
            guard.wrap(own, to, body, &mut out).unwrap();
            out.clone()
        };
        let about = NodeId::new("reader", READER);
        let honest: Vec<Vec<u8>> = messages(&about, 1200)
            .iter()
            .map(|message| sealed(&mut peer, PEER, Some(READER), &body(std::slice::from_ref(message))))
            .collect();
        for packet in &honest {
            for len in 0..packet.len() {
                assert!(!reader.read(&packet[..len]), "{len} bytes of {}", packet.len());
            }
            for _ in 0..4000 {
                let corrupted = fuzzer.corrupted(packet, 4);
                // Random corruption may leave the packet unchanged.
                if corrupted != *packet {
                    assert!(!reader.read(&corrupted));
                }
            }
            assert!(reader.read(packet), "a valid packet should still decrypt");
            assert!(!reader.read(packet), "a replayed packet should be dropped");
        }
        // Random bytes after valid prefixes of increasing length.
        for _ in 0..20_000 {
            let len = fuzzer.below(300);
            let mut bytes = fuzzer.bytes(len);
            let known = fuzzer.below(48).min(len);
            let right = &honest[fuzzer.below(honest.len())];
            bytes[..known].copy_from_slice(&right[..known]);
            assert!(!reader.read(&bytes));
        }
        // Packets with the wrong key, label or receiver, a reflected packet and a replayed packet.
        let good = body(&messages(&about, 60));
        for (packet, reason) in [
            (sealed(&mut guard("town", 9), PEER, Some(READER), &good), WireError::Sealed),
            (sealed(&mut guard("other", 1), PEER, Some(READER), &good), WireError::Label),
            (sealed(&mut peer, PEER, Some(3), &good), WireError::Seal),
            (sealed(&mut guard("town", 1), READER, Some(PEER), &good), WireError::Reflected),
            (honest[0].clone(), WireError::Replayed),
        ] {
            let before = reader.reasons.get(&reason).copied().unwrap_or_default();
            assert!(!reader.read(&packet));
            assert_eq!(reader.reasons[&reason], before + 1, "{reason:?}");
        }
        let mut plain =
            PacketCodec::new(&Config::lan(), Labels::new("town"), None, EncryptionMode::Required).unwrap();
        assert!(!reader.read(&sealed(&mut plain, PEER, None, &good)));
        assert!(reader.reasons[&WireError::Unsealed] > 0);
        // Correctly encrypted packets with random bodies, half of them marked as compressed.
        for n in 0..20_000_u32 {
            let len = fuzzer.below(200);
            let bytes = fuzzer.bytes(len);
            reader.read(&match n % 2 {
                0 => forged_compressed(&mut peer, &bytes),
                _ => sealed(&mut peer, PEER, Some(READER), &bytes),
            });
        }
        assert!(reader.read > 60_000, "{}", reader.read);
        for reason in [
            WireError::Foreign,
            WireError::Label,
            WireError::Flags,
            WireError::Sealed,
            WireError::Unsealed,
            WireError::Seal,
            WireError::Replayed,
            WireError::Reflected,
            WireError::Truncated,
            WireError::Compressed,
            WireError::Empty,
        ] {
            assert!(
                reader.reasons.contains_key(&reason),
                "never dropped for {reason:?}: {:?}",
                reader.reasons
            );
        }
        assert!(reader.guard.seals().senders() < 10, "packets that fail to decrypt should leave no state");
    }
}

/// Returns a validly encrypted packet with an arbitrary body that is flagged as compressed. The flag must be
/// set before encryption.
fn forged_compressed(peer: &mut PacketCodec, body: &[u8]) -> Vec<u8> {
    let mut packet = b"\xB1\xF4\x04town\x0D".to_vec();
    let head = packet.len();
    packet.extend_from_slice(body);
    peer.seals().seal(PEER, Some(READER), head, &mut packet).unwrap();
    packet
}

#[test]
fn unknown_instances_use_bounded_memory() {
    let mut reader = guard("town", 1);
    let good = body(&messages(&NodeId::new("reader", READER), 60));
    let mut out = Vec::new();
    for run in 100..8000 {
        guard("town", 1).wrap(run, Some(READER), &good, &mut out).unwrap();
        reader.unwrap(READER, &mut out, |_| {}).unwrap();
        assert!(reader.seals().senders() <= 1024);
    }
}

// Tests against a running node.

type Stream = Box<dyn Connection>;

/// An attacker who can reach a live, encrypted node.
struct Intruder {
    world: World,
    endpoint: std::sync::Arc<dyn Endpoint>,
    guard: PacketCodec,
    /// The initial revision of the node's view.
    rev: u64,
}

impl Intruder {
    async fn of(n: u8) -> Self {
        let mut world = World::new(3, Config { tcp_timeout: secs(5), ..Config::lan() });
        for i in 0..2 {
            world.add(with_key(&world, i, 1).label("town")).await;
        }
        world.meet().await;
        let endpoint = world.network.bind(SocketAddr::from(([10, 9, 9, 9], 1))).await.unwrap();
        let rev = world.nodes[0].view().rev();
        Self { world, endpoint, guard: guard("town", n), rev }
    }

    fn node(&self) -> &Cluster {
        &self.world.nodes[0]
    }

    async fn dial(&self) -> Stream {
        self.endpoint.dial(addr(0)).await.unwrap()
    }

    /// Opens a stream as an honest node does.
    async fn open(&mut self) -> (Stream, StreamEncryption) {
        let mut stream = self.dial().await;
        let StreamPreamble::Sealed(head, opening) = self.guard.open_stream(OUTSIDER) else { unreachable!() };
        stream.write_all(&head).await.unwrap();
        let mut answer = [0; 4 + KeyShare::LEN];
        stream.read_exact(&mut answer).await.unwrap();
        let half = KeyShare::read(*answer.last_chunk().unwrap());
        let seals = self.guard.seals().stream(b"town", opening, half, StreamEnd::Dialled).unwrap();
        (stream, seals)
    }

    /// Reads until the node closes the stream. Returns the response and the elapsed time.
    async fn end(&self, mut stream: Stream) -> (Vec<u8>, Duration) {
        let start = Instant::now();
        let mut answer = Vec::new();
        let ended = timeout(secs(60), stream.read_to_end(&mut answer)).await;
        assert!(ended.is_ok(), "the node did not close the stream");
        (answer, start.elapsed())
    }

    /// Dials the node and sends these bytes as they are. Returns the answer.
    async fn send(&self, bytes: &[u8]) -> Vec<u8> {
        let mut stream = self.dial().await;
        stream.write_all(bytes).await.unwrap();
        let _ = stream.shutdown().await;
        self.end(stream).await.0
    }

    /// Opens a stream as an honest node does, and sends this kind, length and body. Returns the answer.
    async fn send_encrypted(&mut self, kind: u8, len: u32, body: &[u8]) -> Vec<u8> {
        let (mut stream, mut seals) = self.open().await;
        let said = [&[kind][..], &len.to_le_bytes(), body].concat();
        stream.write_all(&record(&mut seals, &said)).await.unwrap();
        let _ = stream.shutdown().await;
        self.end(stream).await.0
    }

    fn dropped(&self, reason: &str) -> u64 {
        self.node().metrics().dropped[reason]
    }

    /// Asserts that the node's state is unchanged and that no stream remains open.
    async fn assert_unharmed(&self) {
        sleep(secs(10)).await;
        let view = self.node().view();
        assert_eq!((view.rev(), view.count(MemberState::Alive)), (self.rev, 2));
        let metrics = self.node().metrics();
        assert_eq!((metrics.restarts.values().sum::<u64>(), metrics.dropped["panicked"]), (0, 0));
        self.world.nodes[1].ping("n000", addr(0)).await.unwrap();
        self.world.nodes[1].join(&["10.0.0.1"]).await.unwrap();
    }
}

fn record(seals: &mut StreamEncryption, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    seals.seal(body, &mut out).unwrap();
    out
}

#[test]
fn truncated_or_corrupt_stream_header_closes_only_its_stream() {
    paused(async {
        let mut intruder = Intruder::of(1).await;
        let StreamPreamble::Sealed(head, _) = intruder.guard.open_stream(OUTSIDER) else { unreachable!() };
        for len in 0..=head.len() {
            let answer = intruder.send(&head[..len]).await;
            // An answer is never longer than what was sent.
            assert!(answer.len() <= len, "{} bytes for {len}", answer.len());
        }
        for bit in 0..head.len() * 8 {
            let mut corrupted = head.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            // Long enough for a record of 64 bytes, wherever it begins.
            intruder.send(&[corrupted, [64, 0].repeat(400)].concat()).await;
        }
        for reason in ["label", "flags", "sealed", "seal", "unsealed", "truncated", "foreign"] {
            assert!(intruder.dropped(reason) > 0, "{reason}");
        }
        intruder.assert_unharmed().await;
    });
}

#[test]
fn undecryptable_record_closes_its_stream_with_one_refusal() {
    paused(async {
        let mut intruder = Intruder::of(1).await;
        let lengths = (0..=64).chain([1000, MAX_RECORD, MAX_RECORD + TAG, MAX_RECORD + TAG + 1, 65_533]);
        for len in lengths {
            let (mut stream, _) = intruder.open().await;
            let len = u16::try_from(len).unwrap();
            stream.write_all(&len.to_le_bytes()).await.unwrap();
            // The node may have closed the stream before all is written.
            let _ = stream.write_all(&vec![0x55; len.into()]).await;
            let _ = stream.shutdown().await;
            let (answer, took) = intruder.end(stream).await;
            assert!(answer.is_empty() || answer == StreamRejection::Key.answer(), "{len}: {answer:?}");
            assert!(took < secs(6), "{len}: {took:?}");
        }
        for reason in ["seal", "truncated", "too_long"] {
            assert!(intruder.dropped(reason) > 0, "{reason}");
        }
        intruder.assert_unharmed().await;
    });
}

#[test]
fn empty_encrypted_records_keep_no_stream_open() {
    paused(async {
        let mut intruder = Intruder::of(1).await;
        let before = intruder.dropped("empty");
        let (mut stream, mut seals) = intruder.open().await;
        for _ in 0..1000 {
            if stream.write_all(&record(&mut seals, b"")).await.is_err() {
                break;
            }
        }
        let (_, took) = intruder.end(stream).await;
        assert!(took < secs(1), "{took:?}");
        assert_eq!(intruder.dropped("empty"), before + 1);
        intruder.assert_unharmed().await;
    });
}

#[test]
fn compressed_blocks_with_false_lengths_end_their_encrypted_stream() {
    paused(async {
        let mut intruder = Intruder::of(1).await;
        let head = |packed: u32, of: u32| [packed.to_le_bytes(), of.to_le_bytes()].concat();
        let lies = [
            head(0, 0),
            head(5, 5),
            head(10, 10 * MAX_RATIO as u32 + 1),
            head(BLOCK as u32, BLOCK as u32 + 1),
            head(u32::MAX, u32::MAX),
            head(1 << 31, 0),
            // The header is valid, but the data is not a compressed block.
            [head(100, 1000), vec![0xEE; 100]].concat(),
        ];
        for (n, lie) in lies.iter().enumerate() {
            for kind in [StreamKind::PushPull.byte(), StreamKind::Upload.byte()] {
                let before = intruder.dropped("compressed");
                intruder.send_encrypted(kind, 60_000 | 1 << 31, lie).await;
                assert_eq!(intruder.dropped("compressed"), before + 1, "{n} with kind {kind}");
            }
        }
        intruder.assert_unharmed().await;
    });
}

#[test]
fn malformed_key_commands_and_states_are_dropped_also_when_encrypted() {
    for rng_seed in seeds(FUZZER_SEEDS) {
        paused(async {
            let mut intruder = Intruder::of(1).await;
            let mut fuzzer = Fuzzer::new(rng_seed);
            let orders = intruder.node().metrics().orders;
            for kind in 0..=255_u8 {
                for _ in 0..4 {
                    let len = fuzzer.below(300);
                    intruder.send_encrypted(kind, len as u32, &fuzzer.bytes(len)).await;
                }
                if kind == 5 {
                    assert!(intruder.dropped("kind") > 0);
                }
            }
            assert_eq!(intruder.node().metrics().orders, orders);
            assert_eq!(keys(intruder.node()), [key(1)]);
            intruder.assert_unharmed().await;
        });
    }
}

#[test]
fn only_the_addressed_member_applies_a_key_command() {
    paused(async {
        let mut intruder = Intruder::of(1).await;
        let own = intruder.node().view().local().id.clone();
        let other = intruder.world.nodes[1].view().local().id.clone();
        let former = NodeId::new(own.shared_name().clone(), own.run() ^ 1);
        for (to, expected) in [(other, vec![key(1)]), (former, vec![key(1)]), (own, vec![key(1), key(5)])] {
            let from = NodeId::new("peer", PEER);
            let order =
                codec::encode_order(&AddressedCommand { from, to, order: RotationCommand::Install(key(5)) });
            let answer = intruder.send_encrypted(StreamKind::Order.byte(), order.len() as u32, &order).await;
            assert!(!answer.is_empty(), "the node should respond with its status");
            assert_eq!(keys(intruder.node()), expected);
        }
    });
}

#[test]
fn peer_without_the_key_is_refused_and_its_packets_are_counted() {
    paused(async {
        let mut intruder = Intruder::of(9).await;
        let local = intruder.node().view().local().id.clone();
        let mut plain =
            PacketCodec::new(&Config::lan(), Labels::new("town"), None, EncryptionMode::Off).unwrap();
        let (mut out, all) = (Vec::new(), body(&messages(&local, 60)));
        for _ in 0..100 {
            intruder.guard.wrap(OUTSIDER, Some(local.run()), &all, &mut out).unwrap();
            intruder.endpoint.try_send(&out, addr(0)).unwrap();
            plain.wrap(OUTSIDER, None, &all, &mut out).unwrap();
            intruder.endpoint.try_send(&out, addr(0)).unwrap();
        }
        sleep(secs(1)).await;
        assert_eq!((intruder.dropped("sealed"), intruder.dropped("unsealed")), (100, 100));
        let StreamPreamble::Sealed(head, _) = intruder.guard.open_stream(OUTSIDER) else { unreachable!() };
        assert_eq!(intruder.send(&head).await, StreamRejection::Key.answer());
        intruder.assert_unharmed().await;
    });
}

#[test]
fn peer_with_the_key_is_trusted_under_any_name() {
    paused(async {
        let mut intruder = Intruder::of(1).await;
        let (local, mut out) = (intruder.node().view().local().id.clone(), Vec::new());
        let other = intruder.world.nodes[1].view().local().clone();
        let accusation = Message::Suspect(Suspect {
            id: other.id.clone(),
            incarnation: other.incarnation,
            from: "nobody".into(),
            evidence: Evidence::Hearsay,
        });
        // The first packet is encrypted for any receiver, but members encrypt suspicions for a specific
        // receiver.
        intruder.guard.wrap(OUTSIDER, None, &body(std::slice::from_ref(&accusation)), &mut out).unwrap();
        intruder.endpoint.try_send(&out, addr(0)).unwrap();
        sleep(ms(50)).await;
        assert_eq!((intruder.dropped("unaddressed"), intruder.node().metrics().refuted_by_others), (1, 0));
        assert_eq!(intruder.world.state(0, 1), Some(MemberState::Alive));
        intruder.guard.wrap(OUTSIDER, Some(local.run()), &body(&[accusation]), &mut out).unwrap();
        intruder.endpoint.try_send(&out, addr(0)).unwrap();
        let suspected = |w: &World| w.state(0, 1) == Some(MemberState::Suspect);
        intruder.world.wait_until(secs(1), suspected).await.expect("a peer with the key should be trusted");
        // The suspected member refutes.
        let alive = |w: &World| w.state(0, 1) == Some(MemberState::Alive);
        intruder.world.wait_until(secs(20), alive).await.expect("the member should refute");
    });
}
