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

/// Fills a datagram by cycling through `messages`.
fn full_datagram(messages: &[Message]) -> Vec<u8> {
    let mut parts = Vec::new();
    let mut len = 3;
    for part in messages.iter().map(written).cycle().take(MAX_PARTS) {
        len += 2 + part.len();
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
    decoded: BTreeMap<usize, usize>,
    reasons: BTreeMap<WireError, usize>,
    most: u64,
}

impl Reader {
    fn new(fuzzer: Fuzzer) -> Self {
        let envelope = Envelope::new("").unwrap();
        let (decoded, reasons) = Default::default();
        Self { fuzzer, envelope, datagrams: 0, decoded, reasons, most: 0 }
    }

    fn read_spoilt(&mut self, datagram: &[u8], most: usize) {
        let corrupted = self.fuzzer.corrupted(datagram, most);
        self.read(&corrupted);
    }

    fn read(&mut self, datagram: &[u8]) -> Vec<Message> {
        self.fuzzer.note(datagram);
        let mut result = None;
        let memory = measure(|| result = Some(read(&self.envelope, datagram)));
        let (messages, error) = result.unwrap();
        assert!(memory.bytes_total <= DATAGRAM_BUDGET, "{memory:?} for {} bytes", datagram.len());
        self.most = self.most.max(memory.bytes_total);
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

        for _ in 0..20_000 {
            let len = if reader.fuzzer.below(100) == 0 { MAX_DATAGRAM } else { reader.fuzzer.below(200) };
            let mut bytes = reader.fuzzer.bytes(len);
            // Up to twelve valid bytes come first, so that random bytes reach the inner decoders as well.
            let message = messages[reader.fuzzer.below(Message::KINDS)].clone();
            let right = packet("", &[Message::Nack(Nack { seq: 7 }), message]);
            let known = reader.fuzzer.below(12).min(len);
            bytes[..known].copy_from_slice(&right[..known]);
            reader.read(&bytes);
        }
        let longest = Cast::each_kind_at_its_longest();
        for message in messages.iter().chain(&longest) {
            let honest = packet("", std::slice::from_ref(message));
            assert_eq!(reader.read(&honest), std::slice::from_ref(message));
            for cut in 0..honest.len() {
                assert!(reader.read(&honest[..cut]).is_empty(), "cut at {cut} of {}", honest.len());
            }
            for _ in 0..1500 {
                reader.read_spoilt(&honest, 6);
            }
            for bytes in nested(&cast, "", &honest) {
                reader.read(&bytes);
                reader.read_spoilt(&bytes, 6);
            }
        }
        for message in &messages {
            // Extreme values inside a message of the correct length, and in the enclosing packet.
            for bytes in extremes(&written(message)) {
                reader.read(&packet_of("", &[bytes]));
            }
            for bytes in extremes(&packet("", std::slice::from_ref(message))) {
                reader.read(&bytes);
            }
        }
        let mut deep = packet("", &messages);
        while deep.len() < 60_000 {
            deep = packet("", &[cast.user(1, deep), messages[3].clone()]);
            reader.read(&deep);
            // A deeply nested packet.
            let parts = vec![&deep[..]; (MAX_DATAGRAM / (deep.len() + 2)).min(MAX_PARTS)];
            reader.read(&packet_of("", &parts));
        }
        let fullest = messages.iter().map(|message| full_datagram(std::slice::from_ref(message)));
        let longest = longest.iter().map(|message| full_datagram(std::slice::from_ref(message)));
        let many_names =
            full_datagram(&[cast.dead(3), cast.user(u64::MAX, vec![0; MAX_DATAGRAM / MAX_PARTS])]);
        for datagram in fullest.chain(longest).chain([many_names]) {
            assert!(reader.read(&datagram).len() > 20);
            for _ in 0..30 {
                reader.read_spoilt(&datagram, 3);
            }
        }

        assert!(reader.datagrams > 60_000, "{}", reader.datagrams);
        assert_eq!(
            reader.decoded.len(),
            Message::KINDS,
            "every message kind should be decoded: {:?}",
            reader.decoded
        );
        // The other errors come from streams and from encryption.
        let elsewhere = [
            WireError::TooLong,
            WireError::Unsealed,
            WireError::Seal,
            WireError::Replayed,
            WireError::Reflected,
            WireError::Unaddressed,
        ];
        for error in WireError::ALL.into_iter().filter(|error| !elsewhere.contains(error)) {
            assert!(reader.reasons.contains_key(&error), "never dropped for {error:?}: {:?}", reader.reasons);
        }
        // Guards against a broken allocation counter.
        assert!(reader.most > 32 << 10, "{}", reader.most);
    }
}

/// Encodes a push/pull state.
fn state(header: &StateHeader, members: usize, user: &[u8]) -> Bytes {
    let remembered = |i| {
        let alive = Cast::of(&format!("member-{i}"), "nobody").alive();
        let states = [MemberState::Alive, MemberState::Suspect, MemberState::Dead, MemberState::Left];
        Remembered { alive, state: states[i % 4] }
    };
    let members: Vec<_> = (0..members).map(remembered).collect();
    State::encode(header.clone(), members.into_iter(), user)
}

/// Decodes a whole state and checks the memory budget, which excludes the input bytes.
fn take_in(fuzzer: &mut Fuzzer, bytes: Vec<u8>) -> Option<usize> {
    fuzzer.note(&bytes);
    let bytes = Bytes::from(bytes);
    let mut members = None;
    let memory = measure(|| {
        if let Ok(Ok(mut state)) = State::decode(bytes, "me") {
            let _ = state.sender();
            let mut taken = 0;
            while state.next_member().is_some() {
                taken += 1;
            }
            assert!(state.is_empty());
            members = Some(taken);
        }
    });
    assert!(memory.bytes_max <= STREAM_BUDGET, "{memory:?} for {} bytes", fuzzer.case.len());
    members
}

#[test]
fn no_stream_makes_a_decoder_panic_or_hold_more_than_1_mib_beyond_its_bytes() {
    for rng_seed in seeds(FUZZER_SEEDS) {
        let mut fuzzer = Fuzzer::new(rng_seed);
        let cast = Cast::of("somebody", "anybody");
        let header = header_of(NodeId::new("member-0", 0x1122_3344_5566_7788));
        let mut chunks = vec![
            state(&header, 0, b""),
            state(&header, 1, b"user"),
            state(&header, 5, b""),
            state(&header, 5, &packet("", &cast.each_kind())),
        ];
        let refusals = [Refusal::Label, Refusal::NameTaken, Refusal::Vetoed("no guests".into())];
        chunks.extend(refusals.map(State::refuse));
        chunks.extend([
            written(&cast.ping(1)),
            written(&Message::Ack(Ack { seq: 1, payload: Bytes::new(), digest: None })),
        ]);
        for chunk in &chunks {
            for cut in 0..chunk.len() {
                assert_eq!(take_in(&mut fuzzer, chunk[..cut].to_vec()), None, "a state truncated at {cut}");
                let _ = codec::decode(&chunk[..cut]);
            }
            for bytes in extremes(chunk) {
                let _ = codec::decode(&bytes);
                take_in(&mut fuzzer, bytes);
            }
            for _ in 0..3000 {
                let corrupted = fuzzer.corrupted(chunk, 6);
                let _ = codec::decode(&corrupted);
                take_in(&mut fuzzer, corrupted);
            }
            // A state nested in the user bytes and in the member list of another state.
            take_in(&mut fuzzer, state(&header, 2, chunk).to_vec());
            take_in(&mut fuzzer, [&state(&header, 0, b"")[..], chunk].concat());
        }
        for _ in 0..10_000 {
            let len = fuzzer.below(300);
            let bytes = fuzzer.bytes(len);
            take_in(&mut fuzzer, bytes);
        }
        // Lengths without matching data, and states of maximum size, both intact and corrupted.
        for (members, user_len) in [(u32::MAX, 0), (0, u32::MAX), (u32::MAX, u32::MAX), (1 << 20, 1 << 20)] {
            let mut lie = Vec::new();
            codec::encode_reply(&Ok(StateHeader { members, user_len, ..header.clone() }), &mut lie);
            assert_eq!(take_in(&mut fuzzer, lie), None);
        }
        let large = state(&header, 50_000, &vec![7; 1 << 20]);
        assert!(large.len() > 3 << 20);
        assert_eq!(take_in(&mut fuzzer, large.to_vec()), Some(50_000));
        for _ in 0..20 {
            let corrupted = fuzzer.corrupted(&large, 3);
            take_in(&mut fuzzer, corrupted);
        }
        let noise = "\u{1b}".repeat(2 << 20);
        take_in(&mut fuzzer, State::refuse(Refusal::Vetoed(noise)).to_vec());

        // The first bytes of a stream.
        let right = [Envelope::new("").unwrap(), Envelope::new(LABEL).unwrap()];
        for _ in 0..20_000 {
            let envelope = &right[fuzzer.below(2)];
            let corrupted = fuzzer.corrupted(&envelope.open_stream(StreamKind::PushPull), 3);
            let cut = fuzzer.below(corrupted.len() + 1);
            if let Ok([kind]) = envelope.strip(&corrupted[..cut]) {
                let _ = StreamKind::of(*kind);
            }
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
            assert!(table.roster().len() <= 64, "{} members after {round}", table.roster().len());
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
            let node = Cluster::builder("alone").config(Config::local()).bind("127.0.0.1:0".parse().unwrap());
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
