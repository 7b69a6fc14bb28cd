//! Malformed datagrams and streams cause no panic and use bounded memory in the decoders and the state
//! machine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use actix::{Arbiter, System};
use actix_memberlist::{Cluster, Config, Member, MemberState, NodeId};
use allocation_counter::measure;
use bytes::Bytes;
use memberlist_protocol::detector::probe::Detector;
use memberlist_protocol::gossip::Piggyback;
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::wire::message::{Ack, Message, Nack, Remembered};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::packet::packing::MAX_PARTS;
use memberlist_protocol::wire::state::{Refusal, State, StateHeader};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{WireError, native as codec};
use memberlist_tests::campaign::seeds;
use memberlist_tests::loopback::wait_until;
use memberlist_tests::malformed::{
    Cast, DATAGRAM_BUDGET, FUZZER_SEEDS, Fuzzer, LABEL, MAX_DATAGRAM, addr, extremes, header_of, nested,
    packet, packet_of, read, stream_of, written,
};
use memberlist_tests::ms;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;

/// Maximum memory for one stream beyond the bytes received, in bytes.
const STREAM_BUDGET: u64 = 1 << 20;

/// The bytes that an unlabelled packet needs in addition to its parts.
const PACKET_OVERHEAD: usize = 3;

/// The size of a part's length prefix, in bytes.
const PART_OVERHEAD: usize = 2;

/// Fills a datagram by cycling through `messages`.
fn full_datagram(messages: &[Message]) -> Vec<u8> {
    let mut parts = Vec::new();
    let mut len = PACKET_OVERHEAD;
    for part in messages.iter().map(written).cycle().take(MAX_PARTS) {
        len += PART_OVERHEAD + part.len();
        if len > MAX_DATAGRAM {
            break;
        }
        parts.push(part);
    }
    packet_of("", &parts)
}

/// Decodes datagrams, checks the memory budget, and counts messages and errors.
struct Reader {
    fuzzer: Fuzzer,
    envelope: Envelope,
    datagrams: usize,
    /// The number of decoded messages, by kind.
    decoded: BTreeMap<usize, usize>,
    /// The number of dropped datagrams, by error.
    reasons: BTreeMap<WireError, usize>,
    /// The most bytes that were allocated for one datagram.
    max_allocated: u64,
}

impl Reader {
    fn new(fuzzer: Fuzzer) -> Self {
        Self {
            fuzzer,
            envelope: Envelope::new("").unwrap(),
            datagrams: 0,
            decoded: BTreeMap::new(),
            reasons: BTreeMap::new(),
            max_allocated: 0,
        }
    }

    /// Reads a copy of `datagram` in which up to `max_changes` bytes are changed.
    fn read_corrupted(&mut self, datagram: &[u8], max_changes: usize) {
        let corrupted = self.fuzzer.corrupted(datagram, max_changes);
        self.read(&corrupted);
    }

    fn read(&mut self, datagram: &[u8]) -> Vec<Message> {
        self.fuzzer.note(datagram);
        let mut result = None;
        let memory = measure(|| result = Some(read(&self.envelope, datagram)));
        let (messages, error) = result.unwrap();
        assert!(memory.bytes_total <= DATAGRAM_BUDGET, "{memory:?} for {} bytes", datagram.len());

        self.max_allocated = self.max_allocated.max(memory.bytes_total);
        self.datagrams += 1;
        for message in &messages {
            *self.decoded.entry(message.kind()).or_default() += 1;
        }
        if let Some(error) = error {
            *self.reasons.entry(error).or_default() += 1;
        }
        messages
    }
}

#[test]
fn no_datagram_makes_a_decoder_panic_or_allocate_more_than_256_kib() {
    for rng_seed in seeds(FUZZER_SEEDS) {
        let mut reader = Reader::new(Fuzzer::new(rng_seed));
        let cast = Cast::of("somebody", "anybody");
        let messages = cast.each_kind();
        let longest = Cast::each_kind_at_its_longest();

        read_random_datagrams(&mut reader, &messages);
        for message in messages.iter().chain(&longest) {
            read_damaged_packets(&mut reader, &cast, message);
        }
        for message in &messages {
            read_extreme_values(&mut reader, message);
        }
        read_deeply_nested_packets(&mut reader, &cast, &messages);

        for message in messages.iter().chain(&longest) {
            read_full_datagrams(&mut reader, std::slice::from_ref(message));
        }
        let many_names = [cast.dead(3), cast.user(u64::MAX, vec![0; MAX_DATAGRAM / MAX_PARTS])];
        read_full_datagrams(&mut reader, &many_names);

        assert_all_outcomes_occurred(&reader);
    }
}

fn read_random_datagrams(reader: &mut Reader, messages: &[Message]) {
    for _ in 0..20_000 {
        let is_full_size = reader.fuzzer.below(100) == 0;
        let len = if is_full_size { MAX_DATAGRAM } else { reader.fuzzer.below(200) };
        let mut bytes = reader.fuzzer.bytes(len);

        // A few valid bytes come first, so that random bytes reach the inner decoders as well.
        let message = messages[reader.fuzzer.below(Message::KINDS)].clone();
        let valid = packet("", &[Message::Nack(Nack { seq: 7 }), message]);
        let prefix_len = reader.fuzzer.below(12).min(len);
        bytes[..prefix_len].copy_from_slice(&valid[..prefix_len]);
        reader.read(&bytes);
    }
}

/// Reads a packet with `message`: intact, truncated, corrupted, and nested in other packets.
fn read_damaged_packets(reader: &mut Reader, cast: &Cast, message: &Message) {
    let valid = packet("", std::slice::from_ref(message));
    assert_eq!(reader.read(&valid), std::slice::from_ref(message));

    for len in 0..valid.len() {
        assert!(reader.read(&valid[..len]).is_empty(), "cut at {len} of {}", valid.len());
    }
    for _ in 0..1500 {
        reader.read_corrupted(&valid, 6);
    }
    for bytes in nested(cast, "", &valid) {
        reader.read(&bytes);
        reader.read_corrupted(&bytes, 6);
    }
}

/// Puts extreme values inside a message of the correct length, and then into the enclosing packet.
fn read_extreme_values(reader: &mut Reader, message: &Message) {
    for part in extremes(&written(message)) {
        reader.read(&packet_of("", &[part]));
    }

    let valid = packet("", std::slice::from_ref(message));
    for datagram in extremes(&valid) {
        reader.read(&datagram);
    }
}

/// Wraps a packet in user messages repeatedly, until it almost fills a datagram.
fn read_deeply_nested_packets(reader: &mut Reader, cast: &Cast, messages: &[Message]) {
    let mut deep = packet("", messages);
    while deep.len() < 60_000 {
        deep = packet("", &[cast.user(1, deep), messages[3].clone()]);
        reader.read(&deep);

        // As many copies as fit, as the parts of another packet.
        let copies = (MAX_DATAGRAM / (deep.len() + PART_OVERHEAD)).min(MAX_PARTS);
        let parts = vec![&deep[..]; copies];
        reader.read(&packet_of("", &parts));
    }
}

/// Reads a datagram that is full of `messages`, both intact and corrupted.
fn read_full_datagrams(reader: &mut Reader, messages: &[Message]) {
    let datagram = full_datagram(messages);
    assert!(reader.read(&datagram).len() > 20);
    for _ in 0..30 {
        reader.read_corrupted(&datagram, 3);
    }
}

/// Asserts that the datagrams have produced every kind of message, and every error that they can cause.
fn assert_all_outcomes_occurred(reader: &Reader) {
    assert!(reader.datagrams > 60_000, "{}", reader.datagrams);
    assert_eq!(
        reader.decoded.len(),
        Message::KINDS,
        "every message kind should be decoded: {:?}",
        reader.decoded
    );

    let stream_and_encryption_errors = [
        WireError::TooLong,
        WireError::Unsealed,
        WireError::Seal,
        WireError::Replayed,
        WireError::Reflected,
        WireError::Unaddressed,
    ];
    for error in WireError::ALL.into_iter().filter(|error| !stream_and_encryption_errors.contains(error)) {
        assert!(reader.reasons.contains_key(&error), "never dropped for {error:?}: {:?}", reader.reasons);
    }

    // Guards against a broken allocation counter.
    assert!(reader.max_allocated > 32 << 10, "{}", reader.max_allocated);
}

/// Encodes a push/pull state.
fn encode_state(header: &StateHeader, members: usize, user: &[u8]) -> Bytes {
    let remembered = |index| {
        let alive = Cast::of(&format!("member-{index}"), "nobody").alive();
        let states = [MemberState::Alive, MemberState::Suspect, MemberState::Dead, MemberState::Left];
        Remembered { alive, state: states[index % states.len()] }
    };
    let members: Vec<_> = (0..members).map(remembered).collect();
    State::encode(header.clone(), members.into_iter(), user)
}

/// Decodes a whole state and checks the memory budget, which excludes the input bytes. Returns the number of
/// members, or `None` if the bytes are malformed or a refusal.
fn decode_state(fuzzer: &mut Fuzzer, bytes: Vec<u8>) -> Option<usize> {
    fuzzer.note(&bytes);
    let bytes = Bytes::from(bytes);

    let mut members = None;
    let memory = measure(|| {
        let Ok(Ok(mut state)) = State::decode(bytes, "me") else { return };
        let _ = state.sender();
        let mut count = 0;
        while state.next_member().is_some() {
            count += 1;
        }
        assert!(state.is_empty());
        members = Some(count);
    });

    assert!(memory.bytes_max <= STREAM_BUDGET, "{memory:?} for {} bytes", fuzzer.case.len());
    members
}

#[test]
fn no_stream_makes_a_decoder_panic_or_hold_more_than_1_mib_beyond_its_bytes() {
    for rng_seed in seeds(FUZZER_SEEDS) {
        // All steps draw from one fuzzer, so their order determines the inputs of a seed.
        let mut fuzzer = Fuzzer::new(rng_seed);
        let header = header_of(NodeId::new("member-0", 0x1122_3344_5566_7788));

        for frame in valid_frames(&header) {
            decode_damaged_frames(&mut fuzzer, &header, &frame);
        }
        decode_random_states(&mut fuzzer);
        decode_false_lengths(&mut fuzzer, &header);
        decode_large_states(&mut fuzzer, &header);
        decode_damaged_preambles(&mut fuzzer);
    }
}

/// Returns frames that a stream may carry: states, refusals, a ping and an ack.
fn valid_frames(header: &StateHeader) -> Vec<Bytes> {
    let cast = Cast::of("somebody", "anybody");
    vec![
        encode_state(header, 0, b""),
        encode_state(header, 1, b"user"),
        encode_state(header, 5, b""),
        encode_state(header, 5, &packet("", &cast.each_kind())),
        State::refuse(Refusal::Label),
        State::refuse(Refusal::NameTaken),
        State::refuse(Refusal::Vetoed("no guests".into())),
        written(&cast.ping(1)),
        written(&Message::Ack(Ack { seq: 1, payload: Bytes::new(), digest: None })),
    ]
}

/// Decodes damaged copies of `frame`, both as a state and as a message.
fn decode_damaged_frames(fuzzer: &mut Fuzzer, header: &StateHeader, frame: &[u8]) {
    for len in 0..frame.len() {
        assert_eq!(decode_state(fuzzer, frame[..len].to_vec()), None, "a state truncated at {len}");
        let _ = codec::decode(&frame[..len]);
    }
    for bytes in extremes(frame) {
        let _ = codec::decode(&bytes);
        decode_state(fuzzer, bytes);
    }
    for _ in 0..3000 {
        let corrupted = fuzzer.corrupted(frame, 6);
        let _ = codec::decode(&corrupted);
        decode_state(fuzzer, corrupted);
    }

    // The frame is nested in a state.
    let in_user_bytes = encode_state(header, 2, frame).to_vec();
    decode_state(fuzzer, in_user_bytes);
    let in_member_list = [&encode_state(header, 0, b"")[..], frame].concat();
    decode_state(fuzzer, in_member_list);
}

fn decode_random_states(fuzzer: &mut Fuzzer) {
    for _ in 0..10_000 {
        let len = fuzzer.below(300);
        let bytes = fuzzer.bytes(len);
        decode_state(fuzzer, bytes);
    }
}

/// Decodes headers that declare members or user bytes, but are followed by no data.
fn decode_false_lengths(fuzzer: &mut Fuzzer, header: &StateHeader) {
    for (members, user_len) in [(u32::MAX, 0), (0, u32::MAX), (u32::MAX, u32::MAX), (1 << 20, 1 << 20)] {
        let false_header = StateHeader { members, user_len, ..header.clone() };
        let mut bytes = Vec::new();
        codec::encode_reply(&Ok(false_header), &mut bytes);
        assert_eq!(decode_state(fuzzer, bytes), None);
    }
}

/// Decodes a state of several megabytes, both intact and corrupted, and a refusal with a huge reason.
fn decode_large_states(fuzzer: &mut Fuzzer, header: &StateHeader) {
    let large = encode_state(header, 50_000, &vec![7; 1 << 20]);
    assert!(large.len() > 3 << 20);
    assert_eq!(decode_state(fuzzer, large.to_vec()), Some(50_000));
    for _ in 0..20 {
        let corrupted = fuzzer.corrupted(&large, 3);
        decode_state(fuzzer, corrupted);
    }

    let reason = "\u{1b}".repeat(2 << 20);
    let refusal = State::refuse(Refusal::Vetoed(reason));
    decode_state(fuzzer, refusal.to_vec());
}

/// Decodes corrupted and truncated copies of the first bytes of a stream, with and without a label.
fn decode_damaged_preambles(fuzzer: &mut Fuzzer) {
    let envelopes = [Envelope::new("").unwrap(), Envelope::new(LABEL).unwrap()];
    for _ in 0..20_000 {
        let envelope = &envelopes[fuzzer.below(envelopes.len())];
        let corrupted = fuzzer.corrupted(&envelope.open_stream(StreamKind::PushPull), 3);
        let len = fuzzer.below(corrupted.len() + 1);
        if let Ok([kind]) = envelope.strip(&corrupted[..len]) {
            let _ = StreamKind::of(*kind);
        }
    }
}

#[test]
fn state_machine_handles_every_decoded_message_within_its_limits() {
    for rng_seed in seeds(FUZZER_SEEDS) {
        let mut reader = Reader::new(Fuzzer::new(rng_seed));
        let mut now = Instant::now();
        let config =
            Arc::new(Config { max_members: 64, max_relays: 64, max_tombstones: 64, ..Config::local() });
        let names = ["self", "ann", "bob"];
        let cast = |name: &str| Cast::of(name, "ann");
        let own = Member::new(cast("self").about, cast("self").addr, 1, now);
        let mut rules = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut table = Members::new(config.clone(), own, 5);
        let mut detector = Detector::new(config.clone(), now, &mut rules);
        let here = cast("self").addr;
        let (mut taken, mut refused) = (0, 0);
        for round in 0..60_000 {
            let message = &cast(names[round % 3]).each_kind()[round / 3 % Message::KINDS];
            let corrupted = reader.fuzzer.corrupted(&written(message), 3);
            for message in reader.read(&packet_of("", &[corrupted])) {
                let verdict = match &message {
                    Message::Alive(m) => table.alive(m, now, &mut rules),
                    Message::Suspect(m) => table.suspect(m, now, &mut rules),
                    Message::Dead(m) => table.dead(m, now, &mut rules),
                    other => {
                        let view = table.view();
                        match other {
                            Message::Ping(m) => {
                                drop(detector.ping(m, here, Piggyback::Yes, &Bytes::new(), &view, now))
                            }
                            Message::IndirectPing(m) => {
                                drop(detector.indirect_ping(m, here, &view, now, &mut rules));
                            }
                            Message::Ack(m) => drop(detector.ack(m.clone(), NodeId::ANY_RUN, &view, now)),
                            Message::Nack(m) => drop(detector.nack(m)),
                            _ => {}
                        }
                        continue;
                    }
                };
                match verdict {
                    Ok(decision) => {
                        table.apply(decision, now);
                        taken += 1;
                    }
                    Err(_) => refused += 1,
                }
            }
            if round % 16 == 0 {
                now += ms(100);
                while let Some(decision) = table.on_time(now, &mut rules) {
                    table.apply(decision, now);
                }
                detector.on_time(&table.view(), now, &mut rules);
            }
            let local = table.local();
            assert_eq!((local.name(), local.state), ("self", MemberState::Alive), "after {round}");
            assert!(table.members().len() <= 64, "{} members after {round}", table.members().len());
        }
        assert!(taken > 1000 && refused > 1000, "{taken} taken, {refused} refused");
    }
}

mod real_time {
    use super::*;

    /// Measures the memory that a node holds for an open stream. Node and peer run on one thread, whose
    /// memory is counted. The counting allocator moves a buffer that grows, so for a moment there are
    /// two copies of what has arrived.
    #[test]
    fn declared_stream_length_allocates_no_memory() {
        let system = System::new();
        let node = system.block_on(async {
            let node = Cluster::builder("alone").config(Config::local()).bind_addr("127.0.0.1:0");
            node.arbiter(Arbiter::current()).without_watchdog().start().await.unwrap()
        });
        let max = Config::local().max_state_size;
        let mut all = stream_of("", StreamKind::PushPull, max, &[]);
        let head = all.len();
        all.resize(head + (1 << 20), 0);
        for sent in [0, 1, 1000, 70_000, 1 << 20] {
            let accepted = node.metrics().streams_accepted;
            let memory = measure(|| {
                system.block_on(async {
                    use tokio::io::AsyncWriteExt;
                    let mut stream = tokio::net::TcpStream::connect(addr(&node)).await.unwrap();
                    stream.write_all(&all[..head + sent]).await.unwrap();
                    wait_until("it is accepted", || node.metrics().streams_accepted > accepted).await;
                    tokio::time::sleep(ms(100)).await;
                });
            });
            let limit = 2 * sent as u64 + STREAM_BUDGET;
            assert!(memory.bytes_max <= limit, "{memory:?} for {sent} bytes of {max}");
            assert!(memory.bytes_max >= sent as u64, "{memory:?}: the node has not read {sent} bytes");
        }
        system.block_on(node.shutdown());
    }
}
