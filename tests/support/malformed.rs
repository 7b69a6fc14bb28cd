//! A generator of malformed messages: random, truncated and corrupted bytes, and extreme values in every
//! field.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;

use actix_memberlist::member_info::{Evidence, Versions};
use actix_memberlist::{Cluster, NodeId};
use bytes::Bytes;
use memberlist_protocol::membership::member::{MAX_META, MAX_NAME};
use memberlist_protocol::membership::{PackedTags, Tags};
use memberlist_protocol::wire::bundle::Bundle;
use memberlist_protocol::wire::message::{
    Ack, Alive, Dead, Direct, IndirectPing, Message, Nack, Ping, Suspect, UserBroadcast, Wait,
};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::state::StateHeader;
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{WireError, native as codec};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, RngExt, SeedableRng};

/// Largest payload of a UDP datagram over IPv4.
pub const MAX_DATAGRAM: usize = 65_507;

/// Maximum total allocation for one datagram and its messages, in bytes.
pub const DATAGRAM_BUDGET: u64 = 256 << 10;

/// Two labels that differ at every byte position.
pub const LABEL: &str = "our town";
pub const OTHER_LABEL: &str = "elsewhere";

/// The usual seed of a [`Fuzzer`].
pub const FUZZER_SEEDS: Range<u64> = 20_260..20_261;

/// A test's random number generator and its last input. A failing test prints the input.
pub struct Fuzzer {
    pub seed: u64,
    pub rng: Xoshiro256PlusPlus,
    pub case: Vec<u8>,
}

impl Fuzzer {
    pub fn new(seed: u64) -> Self {
        Self { seed, rng: Xoshiro256PlusPlus::seed_from_u64(seed), case: Vec::new() }
    }

    /// Records the next input for the failure message.
    pub fn note(&mut self, case: &[u8]) {
        self.case.clear();
        self.case.extend_from_slice(case);
    }

    pub fn below(&mut self, n: usize) -> usize {
        self.rng.random_range(0..n)
    }

    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.rng.fill_bytes(&mut bytes);
        bytes
    }

    /// Changes one to `max_changes` bytes: a bit flipped, a random byte, or a value that is common in lengths.
    pub fn corrupted(&mut self, bytes: &[u8], max_changes: usize) -> Vec<u8> {
        let mut bytes = bytes.to_vec();
        for _ in 0..=self.below(max_changes) {
            let index = self.below(bytes.len());
            bytes[index] = match self.below(3) {
                0 => bytes[index] ^ (1 << self.below(8)),
                1 => self.rng.random(),
                _ => [0, 1, 127, 128, 250, 251, 252, 253, 254, 255][self.below(10)],
            };
        }
        bytes
    }
}

impl Drop for Fuzzer {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let shown = &self.case[..self.case.len().min(200)];
            eprintln!("the last input has {} bytes: {shown:02x?}", self.case.len());
        }
    }
}

/// Replacements for a byte: the extreme values of every integer width on the wire.
pub const EXTREMES: [&[u8]; 9] = [
    &[0],
    &[127],
    &[250],
    &[255],
    &[251, 255, 255],
    &[252, 255, 255, 255, 127],
    &[252, 255, 255, 255, 255],
    &[253, 255, 255, 255, 255, 255, 255, 255, 255],
    &[254, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255],
];

/// Returns copies of `bytes` with each byte in turn replaced by each of [`EXTREMES`].
pub fn extremes(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    (0..bytes.len())
        .flat_map(move |at| EXTREMES.map(|number| [&bytes[..at], number, &bytes[at + 1..]].concat()))
}

/// The members that a generated message refers to.
#[derive(Clone)]
pub struct Cast {
    pub about: NodeId,
    pub from: NodeId,
    pub addr: SocketAddr,
}

impl Cast {
    pub fn of(about: &str, from: &str) -> Self {
        let addr = "127.0.0.1:9".parse().unwrap();
        Self { about: NodeId::new(about, 0x1122_3344_5566_7788), from: NodeId::new(from, 7), addr }
    }

    pub fn alive(&self) -> Alive {
        Alive {
            id: self.about.clone(),
            incarnation: 3,
            addr: self.addr,
            tags: PackedTags::pack(&Tags::from([("rack".into(), "7".into())])),
            meta: Bytes::from_static(b"meta"),
            versions: Versions::CURRENT,
        }
    }

    pub fn suspect(&self, incarnation: u32) -> Message {
        let id = self.about.clone();
        let from = self.from.shared_name().clone();
        Message::Suspect(Suspect { id, incarnation, from, evidence: Evidence::Refused })
    }

    pub fn dead(&self, incarnation: u32) -> Message {
        let from = self.from.shared_name();
        Message::Dead(Dead {
            id: self.about.clone(),
            incarnation,
            from: from.clone(),
            by: from.clone(),
            confirmed_by: vec![from.clone(), self.about.shared_name().clone()],
            evidence: Evidence::NoAnswer { direct: true, helpers: 3, nacks: 2, healthy: true },
        })
    }

    pub fn ping(&self, seq: u32) -> Message {
        Message::Ping(Ping { seq, target: self.about.clone(), from: self.from.clone() })
    }

    pub fn indirect_ping(&self, seq: u32) -> Message {
        let target = self.about.clone();
        let from = self.from.clone();
        Message::IndirectPing(IndirectPing { seq, target, addr: self.addr, from })
    }

    pub fn user(&self, id: u64, bytes: impl Into<Bytes>) -> Message {
        Message::User(UserBroadcast { origin: self.from.clone(), id, kind: "".into(), bytes: bytes.into() })
    }

    /// Returns one message of each kind.
    pub fn each_kind(&self) -> Vec<Message> {
        let messages = vec![
            self.ping(300),
            self.indirect_ping(70_000),
            Message::Ack(Ack { seq: u32::MAX, payload: Bytes::from_static(b"payload"), digest: None }),
            Message::Nack(Nack { seq: 7 }),
            self.suspect(3),
            Message::Alive(self.alive()),
            self.dead(3),
            self.user(9, "news"),
            Message::Direct(Direct {
                from: self.from.clone(),
                to: Some(self.about.clone()),
                parts: Bundle::of("kind", b"hello"),
            }),
            Message::Wait(Wait { from: self.from.clone(), to: self.about.clone(), millis: 200 }),
        ];
        let kinds: BTreeSet<_> = messages.iter().map(Message::kind).collect();
        assert_eq!(kinds.len(), Message::KINDS, "a message kind is not covered");
        messages
    }

    /// Returns one message of each kind at its maximum size.
    pub fn each_kind_at_its_longest() -> Vec<Message> {
        let mut cast = Self::of(&"a".repeat(MAX_NAME), &"b".repeat(MAX_NAME));
        cast.addr = "[2001:db8::1]:65535".parse().unwrap();

        let mut messages = cast.each_kind();
        for message in &mut messages {
            match message {
                Message::Ack(ack) => ack.payload = vec![1; MAX_META].into(),
                Message::Alive(alive) => {
                    alive.meta = vec![1; MAX_META - alive.tags.as_bytes().len()].into();
                }
                Message::User(user) => user.bytes = vec![1; 2000].into(),
                Message::Direct(direct) => direct.parts = Bundle::of("kind", &[1; 2000]),
                _ => {}
            }
        }
        messages
    }
}

pub fn written(message: &Message) -> Bytes {
    codec::encoded(message, usize::MAX).unwrap()
}

/// Builds a packet from arbitrary parts.
pub fn packet_of(label: &str, parts: &[impl AsRef<[u8]>]) -> Vec<u8> {
    // A packet begins like a stream, without the last byte, which is the stream's kind.
    let stream_head = Envelope::new(label).unwrap().open_stream(StreamKind::Ping);
    let mut packet = stream_head[..stream_head.len() - 1].to_vec();

    packet.push(u8::try_from(parts.len()).unwrap());
    for part in parts {
        packet.extend_from_slice(&u16::try_from(part.as_ref().len()).unwrap().to_le_bytes());
        packet.extend_from_slice(part.as_ref());
    }
    packet
}

pub fn packet(label: &str, messages: &[Message]) -> Vec<u8> {
    packet_of(label, &messages.iter().map(written).collect::<Vec<_>>())
}

/// Nests a packet in other packets: as user bytes, as an ack payload, as metadata and as a part.
pub fn nested(cast: &Cast, label: &str, inner: &[u8]) -> Vec<Vec<u8>> {
    let mut alive = cast.alive();
    alive.tags = PackedTags::default();
    alive.meta = Bytes::copy_from_slice(&inner[..inner.len().min(MAX_META)]);
    let ack = Ack { seq: 1, payload: alive.meta.clone(), digest: None };
    vec![
        packet(label, &[cast.user(1 << 40, inner.to_vec())]),
        packet(label, &[Message::Ack(ack)]),
        packet(label, &[Message::Alive(alive)]),
        packet_of(label, &[inner, inner]),
    ]
}

/// Decodes a datagram as a node does, and collects its messages.
pub fn read(envelope: &Envelope, datagram: &[u8]) -> (Vec<Message>, Option<WireError>) {
    let mut messages = Vec::new();
    let mut decode_all = || {
        for part in envelope.parts(datagram)? {
            messages.push(codec::decode(part?)?);
        }
        Ok(())
    };
    let error = decode_all().err();
    (messages, error)
}

pub fn header_of(from: NodeId) -> StateHeader {
    StateHeader { from, versions: Versions::CURRENT, join: true, tentative: false, members: 0, user_len: 0 }
}

pub fn addr(node: &Cluster) -> SocketAddr {
    node.view().local().addr
}

/// Builds a stream from the envelope, the kind, a length prefix and a body.
pub fn stream_of(label: &str, kind: StreamKind, len: usize, body: &[u8]) -> Vec<u8> {
    let head = Envelope::new(label).unwrap().open_stream(kind);
    [&head[..], &u32::try_from(len).unwrap().to_le_bytes(), body].concat()
}
