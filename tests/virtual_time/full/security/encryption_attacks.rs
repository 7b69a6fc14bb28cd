//! Malicious input to a node that uses encryption, from senders with and without the key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::cluster_keys::EncryptionMode;
use actix_memberlist::member_info::Evidence;
use actix_memberlist::network::{Connection, Endpoint, Network};
use actix_memberlist::{Cluster, Config, MemberState, NodeId};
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

/// Returns a codec that requires encryption with the key that has the number `key_number`.
fn codec_with_key(label: &str, key_number: u8) -> PacketCodec {
    codec_with_config(label, key_number, &Config::lan())
}

fn codec_with_config(label: &str, key_number: u8, config: &Config) -> PacketCodec {
    let keys = [key(key_number)];
    PacketCodec::new(config, Labels::new(label), Some(&keys), EncryptionMode::Required).unwrap()
}

/// Returns a message of each kind, and a broadcast of `broadcast_len` bytes.
fn sample_messages(about: &NodeId, broadcast_len: usize) -> Vec<Message> {
    let cast = Cast { about: about.clone(), ..Cast::of("", "peer") };
    let mut messages = cast.each_kind();

    let text = b"news; ";
    messages.push(cast.user(9, text.repeat(broadcast_len / text.len())));
    messages
}

fn packet_body(messages: &[Message]) -> Vec<u8> {
    let mut buffer = vec![0; 2000];
    let mut packer = Packer::body(&mut buffer);
    for message in messages {
        assert!(packer.push(message));
    }
    packer.finish().unwrap().to_vec()
}

/// Returns the packet in which the instance `sender` sends `body` to the instance `receiver`.
fn packet(packet_codec: &mut PacketCodec, sender: u64, receiver: Option<u64>, body: &[u8]) -> Vec<u8> {
    let mut packet = Vec::new();
    packet_codec.wrap(sender, receiver, body, &mut packet).unwrap();
    packet
}

/// Decodes a datagram as a node does.
fn decode_datagram(packet_codec: &mut PacketCodec, datagram: &mut [u8]) -> Result<(), WireError> {
    let decrypted = packet_codec.unwrap(READER, datagram, |_| {})?;
    for part in PacketMessages::of(decrypted.body)? {
        codec::decode(part?)?;
    }
    Ok(())
}

/// Reads datagrams as a node does, measures the memory and counts the errors.
struct Reader {
    packet_codec: PacketCodec,
    datagrams: usize,
    /// The number of dropped datagrams, by error.
    reasons: BTreeMap<WireError, usize>,
}

impl Reader {
    /// Returns whether the datagram was accepted.
    fn read(&mut self, datagram: &[u8]) -> bool {
        let mut datagram = datagram.to_vec();
        let mut outcome = Ok(());
        let memory = measure(|| outcome = decode_datagram(&mut self.packet_codec, &mut datagram));
        assert!(memory.bytes_total <= DATAGRAM_BUDGET, "{memory:?} for {} bytes", datagram.len());

        self.datagrams += 1;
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
        let mut reader =
            Reader { packet_codec: codec_with_key("town", 1), datagrams: 0, reasons: BTreeMap::new() };
        let compressing = Config { compress_packets: true, ..Config::lan() };
        let mut peer = codec_with_config("town", 1, &compressing);

        let mut valid_packets = Vec::new();
        for message in sample_messages(&NodeId::new("reader", READER), 1200) {
            let body = packet_body(&[message]);
            valid_packets.push(packet(&mut peer, PEER, Some(READER), &body));
        }

        for valid in &valid_packets {
            read_damaged_packets(&mut reader, &mut fuzzer, valid);
        }
        read_random_bytes_after_valid_prefixes(&mut reader, &mut fuzzer, &valid_packets);
        read_well_formed_but_unacceptable_packets(&mut reader, &mut peer, &valid_packets[0]);
        read_encrypted_random_bodies(&mut reader, &mut fuzzer, &mut peer);

        assert_all_errors_occurred(&reader);
        let senders = reader.packet_codec.seals().senders();
        assert!(senders < 10, "packets that fail to decrypt should leave no state");
    }
}

/// Reads truncated and corrupted copies of a valid packet, and then the packet itself twice.
fn read_damaged_packets(reader: &mut Reader, fuzzer: &mut Fuzzer, valid: &[u8]) {
    for len in 0..valid.len() {
        assert!(!reader.read(&valid[..len]), "{len} bytes of {}", valid.len());
    }
    for _ in 0..4000 {
        let corrupted = fuzzer.corrupted(valid, 4);
        // Random corruption may leave the packet unchanged.
        if corrupted != valid {
            assert!(!reader.read(&corrupted));
        }
    }

    assert!(reader.read(valid), "a valid packet should still decrypt");
    assert!(!reader.read(valid), "a replayed packet should be dropped");
}

fn read_random_bytes_after_valid_prefixes(
    reader: &mut Reader,
    fuzzer: &mut Fuzzer,
    valid_packets: &[Vec<u8>],
) {
    for _ in 0..20_000 {
        let len = fuzzer.below(300);
        let mut bytes = fuzzer.bytes(len);
        let prefix_len = fuzzer.below(48).min(len);
        let valid = &valid_packets[fuzzer.below(valid_packets.len())];
        bytes[..prefix_len].copy_from_slice(&valid[..prefix_len]);
        assert!(!reader.read(&bytes));
    }
}

/// Each packet must be dropped for its own reason. The reader has already accepted `replayed` once.
fn read_well_formed_but_unacceptable_packets(reader: &mut Reader, peer: &mut PacketCodec, replayed: &[u8]) {
    let messages = sample_messages(&NodeId::new("reader", READER), 60);
    let body = packet_body(&messages);

    let wrong_key = packet(&mut codec_with_key("town", 9), PEER, Some(READER), &body);
    let wrong_label = packet(&mut codec_with_key("other", 1), PEER, Some(READER), &body);
    let wrong_receiver = packet(peer, PEER, Some(3), &body);
    let reflected = packet(&mut codec_with_key("town", 1), READER, Some(PEER), &body);
    for (datagram, reason) in [
        (wrong_key, WireError::Sealed),
        (wrong_label, WireError::Label),
        (wrong_receiver, WireError::Seal),
        (reflected, WireError::Reflected),
        (replayed.to_vec(), WireError::Replayed),
    ] {
        let drops_before = reader.reasons.get(&reason).copied().unwrap_or_default();
        assert!(!reader.read(&datagram));
        assert_eq!(reader.reasons[&reason], drops_before + 1, "{reason:?}");
    }

    let mut without_key =
        PacketCodec::new(&Config::lan(), Labels::new("town"), None, EncryptionMode::Required).unwrap();
    let unencrypted = packet(&mut without_key, PEER, None, &body);
    assert!(!reader.read(&unencrypted));
    assert!(reader.reasons[&WireError::Unsealed] > 0);
}

/// Reads correctly encrypted packets with random bodies, half of them marked as compressed.
fn read_encrypted_random_bodies(reader: &mut Reader, fuzzer: &mut Fuzzer, peer: &mut PacketCodec) {
    for round in 0..20_000_u32 {
        let len = fuzzer.below(200);
        let body = fuzzer.bytes(len);
        let datagram = match round % 2 {
            0 => forged_compressed(peer, &body),
            _ => packet(peer, PEER, Some(READER), &body),
        };
        reader.read(&datagram);
    }
}

/// Returns a validly encrypted packet with an arbitrary body that is flagged as compressed. The flag must be
/// set before encryption.
fn forged_compressed(peer: &mut PacketCodec, body: &[u8]) -> Vec<u8> {
    // The wire version, the label, and the flags `SEALED | COMPRESSED | ADDRESSED`.
    let header = b"\xB1\xF4\x04town\x0D";
    let mut packet = [header, body].concat();
    peer.seals().seal(PEER, Some(READER), header.len(), &mut packet).unwrap();
    packet
}

fn assert_all_errors_occurred(reader: &Reader) {
    assert!(reader.datagrams > 60_000, "{}", reader.datagrams);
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
        assert!(reader.reasons.contains_key(&reason), "never dropped for {reason:?}: {:?}", reader.reasons);
    }
}

#[test]
fn unknown_instances_use_bounded_memory() {
    let mut reader = codec_with_key("town", 1);
    let good = packet_body(&sample_messages(&NodeId::new("reader", READER), 60));
    let mut out = Vec::new();
    for run in 100..8000 {
        codec_with_key("town", 1).wrap(run, Some(READER), &good, &mut out).unwrap();
        reader.unwrap(READER, &mut out, |_| {}).unwrap();
        assert!(reader.seals().senders() <= 1024);
    }
}

// Tests against a running node.

type Stream = Box<dyn Connection>;

/// An attacker who can reach node 0 of an encrypted cluster of two nodes.
struct Intruder {
    world: World,
    endpoint: Arc<dyn Endpoint>,
    packet_codec: PacketCodec,
    /// The revision of the node's view before the attack.
    initial_revision: u64,
}

impl Intruder {
    /// Starts a cluster with key 1, and an attacker with the key that has the number `key_number`.
    async fn with_key(key_number: u8) -> Self {
        let mut world = World::new(3, Config { tcp_timeout: secs(5), ..Config::lan() });
        for index in 0..2 {
            world.add(with_key(&world, index, 1).label("town")).await;
        }
        world.meet().await;
        world.all_serve().await;

        let address = SocketAddr::from(([10, 9, 9, 9], 1));
        let endpoint = world.network.bind(address).await.unwrap();
        let initial_revision = world.nodes[0].view().rev();
        Self { world, endpoint, packet_codec: codec_with_key("town", key_number), initial_revision }
    }

    /// Returns the node under attack.
    fn node(&self) -> &Cluster {
        &self.world.nodes[0]
    }

    async fn dial(&self) -> Stream {
        self.endpoint.dial(addr(0)).await.unwrap()
    }

    /// Opens a stream as an honest node does.
    async fn open(&mut self) -> (Stream, StreamEncryption) {
        let mut stream = self.dial().await;
        let StreamPreamble::Sealed(preamble, opening) = self.packet_codec.open_stream(OUTSIDER) else {
            unreachable!()
        };
        stream.write_all(&preamble).await.unwrap();

        // The node responds with a length prefix and its key share.
        let mut response = [0; size_of::<u32>() + KeyShare::LEN];
        stream.read_exact(&mut response).await.unwrap();
        let key_share = KeyShare::read(*response.last_chunk().unwrap());

        let encryption = self.packet_codec.seals().stream(b"town", opening, key_share, StreamEnd::Dialled);
        (stream, encryption.unwrap())
    }

    /// Reads until the node closes the stream. Returns the response and the elapsed time.
    async fn read_to_end(&self, mut stream: Stream) -> (Vec<u8>, Duration) {
        let start = Instant::now();
        let mut response = Vec::new();
        let closed = timeout(secs(60), stream.read_to_end(&mut response)).await;
        assert!(closed.is_ok(), "the node did not close the stream");
        (response, start.elapsed())
    }

    /// Dials the node and sends these bytes as they are. Returns the response.
    async fn send(&self, bytes: &[u8]) -> Vec<u8> {
        let stream = self.dial().await;
        self.send_and_close(stream, bytes).await
    }

    /// Opens a stream as an honest node does, and sends this kind, length and body. Returns the response.
    async fn send_encrypted(&mut self, kind: u8, declared_len: u32, body: &[u8]) -> Vec<u8> {
        let (stream, mut encryption) = self.open().await;
        let plaintext = [&[kind][..], &declared_len.to_le_bytes(), body].concat();
        let record = encrypted_record(&mut encryption, &plaintext);
        self.send_and_close(stream, &record).await
    }

    /// Sends the last bytes of a stream, and returns the response.
    async fn send_and_close(&self, mut stream: Stream, bytes: &[u8]) -> Vec<u8> {
        stream.write_all(bytes).await.unwrap();
        let _ = stream.shutdown().await;
        let (response, _) = self.read_to_end(stream).await;
        response
    }

    fn dropped(&self, reason: &str) -> u64 {
        self.node().metrics().dropped[reason]
    }

    /// Asserts that the node's view is unchanged, that nothing panicked, and that the node still serves its
    /// peer.
    async fn assert_unharmed(&self) {
        sleep(secs(10)).await;
        let view = self.node().view();
        assert_eq!(view.rev(), self.initial_revision);
        assert_eq!(view.count(MemberState::Alive), 2);

        let metrics = self.node().metrics();
        assert_eq!(metrics.restarts.values().sum::<u64>(), 0);
        assert_eq!(metrics.dropped["panicked"], 0);

        let peer = &self.world.nodes[1];
        peer.ping("n000", addr(0)).await.unwrap();
        peer.join(&["10.0.0.1"]).await.unwrap();
    }
}

fn encrypted_record(encryption: &mut StreamEncryption, plaintext: &[u8]) -> Vec<u8> {
    let mut record = Vec::new();
    encryption.seal(plaintext, &mut record).unwrap();
    record
}

#[test]
fn truncated_or_corrupt_stream_header_closes_only_its_stream() {
    paused(async {
        let mut intruder = Intruder::with_key(1).await;
        let StreamPreamble::Sealed(head, _) = intruder.packet_codec.open_stream(OUTSIDER) else {
            unreachable!()
        };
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
        let mut intruder = Intruder::with_key(1).await;
        let lengths = (0..=64).chain([1000, MAX_RECORD, MAX_RECORD + TAG, MAX_RECORD + TAG + 1, 65_533]);
        for len in lengths {
            let (mut stream, _) = intruder.open().await;
            let len = u16::try_from(len).unwrap();
            stream.write_all(&len.to_le_bytes()).await.unwrap();
            // The node may have closed the stream before all is written.
            let _ = stream.write_all(&vec![0x55; len.into()]).await;
            let _ = stream.shutdown().await;
            let (answer, took) = intruder.read_to_end(stream).await;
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
        let mut intruder = Intruder::with_key(1).await;
        let before = intruder.dropped("empty");
        let (mut stream, mut seals) = intruder.open().await;
        for _ in 0..1000 {
            if stream.write_all(&encrypted_record(&mut seals, b"")).await.is_err() {
                break;
            }
        }
        let (_, took) = intruder.read_to_end(stream).await;
        assert!(took < secs(1), "{took:?}");
        assert_eq!(intruder.dropped("empty"), before + 1);
        intruder.assert_unharmed().await;
    });
}

#[test]
fn compressed_blocks_with_false_lengths_end_their_encrypted_stream() {
    paused(async {
        let mut intruder = Intruder::with_key(1).await;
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
            let mut intruder = Intruder::with_key(1).await;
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
        let mut intruder = Intruder::with_key(1).await;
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
        let mut intruder = Intruder::with_key(9).await;
        let local = intruder.node().view().local().id.clone();
        let mut plain =
            PacketCodec::new(&Config::lan(), Labels::new("town"), None, EncryptionMode::Off).unwrap();
        let all = packet_body(&sample_messages(&local, 60));
        let mut out = Vec::new();
        for _ in 0..100 {
            intruder.packet_codec.wrap(OUTSIDER, Some(local.run()), &all, &mut out).unwrap();
            intruder.endpoint.try_send(&out, addr(0)).unwrap();
            plain.wrap(OUTSIDER, None, &all, &mut out).unwrap();
            intruder.endpoint.try_send(&out, addr(0)).unwrap();
        }
        sleep(secs(1)).await;
        assert_eq!((intruder.dropped("sealed"), intruder.dropped("unsealed")), (100, 100));
        let StreamPreamble::Sealed(head, _) = intruder.packet_codec.open_stream(OUTSIDER) else {
            unreachable!()
        };
        assert_eq!(intruder.send(&head).await, StreamRejection::Key.answer());
        intruder.assert_unharmed().await;
    });
}

#[test]
fn peer_with_the_key_is_trusted_under_any_name() {
    paused(async {
        let mut intruder = Intruder::with_key(1).await;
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
        intruder
            .packet_codec
            .wrap(OUTSIDER, None, &packet_body(std::slice::from_ref(&accusation)), &mut out)
            .unwrap();
        intruder.endpoint.try_send(&out, addr(0)).unwrap();
        sleep(ms(50)).await;
        assert_eq!((intruder.dropped("unaddressed"), intruder.node().metrics().refuted_by_others), (1, 0));
        assert_eq!(intruder.world.state(0, 1), Some(MemberState::Alive));
        intruder
            .packet_codec
            .wrap(OUTSIDER, Some(local.run()), &packet_body(&[accusation]), &mut out)
            .unwrap();
        intruder.endpoint.try_send(&out, addr(0)).unwrap();
        let suspected = |w: &World| w.state(0, 1) == Some(MemberState::Suspect);
        intruder.world.wait_until(secs(1), suspected).await.expect("a peer with the key should be trusted");
        // The suspected member refutes.
        let alive = |w: &World| w.state(0, 1) == Some(MemberState::Alive);
        intruder.world.wait_until(secs(20), alive).await.expect("the member should refute");
    });
}
