//! Fuzzes stream decoding with arbitrary bytes: headers, link frames, full states and differences, addresses,
//! key-rotation commands, compressed blocks, encrypted records, schemas and application payloads. Decoded
//! values must round-trip through encoding.

#![no_main]

use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, LazyLock, Mutex},
    time::Instant,
};

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use memberlist_protocol::config::Config;
use memberlist_protocol::internal::lock;
use memberlist_protocol::keyring::{EncryptionMode, Key};
use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::{Member, MemberMap, MemberState, NodeId, View};
use memberlist_protocol::sync::differences;
use memberlist_protocol::wire::encryption::{Encryption, KeyShare, MAX_RECORD, Opening, StreamEnd, TAG};
use memberlist_protocol::wire::key_rotation::{MAX_ORDER, MAX_STANDING};
use memberlist_protocol::wire::link::{DeliveryMode, Frame, MessageFrame, TypeFrame};
use memberlist_protocol::wire::message::Remembered;
use memberlist_protocol::wire::packet::header::{Envelope, MAX_LABEL, PacketHeader, check_wire};
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use memberlist_protocol::wire::schema::description::Description;
use memberlist_protocol::wire::schema::{MAX_SCHEMA, Schema};
use memberlist_protocol::wire::state::{Question, Refusal, State};
use memberlist_protocol::wire::stream::{StreamKind, StreamRejection};
use memberlist_protocol::wire::{WireError, compression, link, native, shared_state};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[path = "shared/memory.rs"]
mod memory;

/// Checks that a value round-trips, and that its encoding is not longer than the input. The length check
/// allows 16 bytes, because a refusal code from a later version is stored as a short string.
fn again<T: Debug + PartialEq>(
    bytes: &[u8],
    read: impl Fn(&[u8]) -> Result<T, WireError>,
    write: impl Fn(&T) -> Vec<u8>,
) -> Option<T> {
    let value = read(bytes).ok()?;
    let written = write(&value);
    assert!(written.len() <= bytes.len().max(16), "{} bytes are written as {}", bytes.len(), written.len());
    assert_eq!(read(&written).as_ref(), Ok(&value));
    Some(value)
}

/// Reads the header of a stream.
fn head(bytes: &[u8]) {
    static NODES: LazyLock<Mutex<[PacketCodec; 2]>> = LazyLock::new(|| {
        let labels = || Labels { own: "shop".into(), accepted: vec!["old".into()] };
        let codec =
            |ring: Option<&[Key]>| PacketCodec::new(&Config::lan(), labels(), ring, EncryptionMode::Required);
        Mutex::new([codec(None), codec(Some(&[key()]))].map(|codec| codec.expect("valid settings")))
    });
    let read = PacketHeader::of(bytes);
    match bytes.first() {
        Some(first) if read.is_ok() => assert_eq!(check_wire(*first), Ok(())),
        _ => {}
    }
    if let Err(error) = read
        && let Some(rejection) = StreamRejection::of(error)
    {
        assert_eq!(StreamRejection::read(rejection.answer()[4]), Ok(rejection));
    }
    let Ok(head) = read else { return };
    assert!(head.len <= bytes.len() && head.label.len() <= MAX_LABEL);
    let nodes = lock(&NODES);
    for node in nodes.iter() {
        if let Ok(sealed) = node.admit_stream(head) {
            assert!(matches!(head.label, b"shop" | b"old"));
            assert_eq!(
                sealed,
                node.requires_seals(),
                "streams must be encrypted exactly if the node has keys"
            );
        }
    }
    if let Some(kind) = bytes.get(head.len).and_then(|kind| StreamKind::of(*kind).ok())
        && let Ok(label) = std::str::from_utf8(head.label)
        && head.flags == 0
    {
        let opened = Envelope::new(label).expect("the label was within the limit").open_stream(kind);
        assert_eq!(&opened[..], &bytes[..=head.len]);
    }
}

/// Parses consecutive link frames.
fn frames(mut bytes: &[u8]) {
    while let Some((len, rest)) = bytes.split_first_chunk::<{ link::LENGTH }>() {
        // Clamp the length to the available bytes, so that a wrong length still reaches the frame parser.
        let len = (u32::from_le_bytes(*len) as usize).min(rest.len());
        let (body, rest) = rest.split_at(len);
        if let Ok(frame) = link::read(body) {
            one(frame, body);
        }
        if let Some(Ok(of)) = TypeFrame::read(body) {
            let mut written = Vec::new();
            of.write(&mut written);
            assert_eq!(written[link::LENGTH..], *body);
        }
        if let Some(Ok(frame)) = MessageFrame::read(body) {
            let payload = frame.payload;
            if frame.mode == DeliveryMode::Broadcast {
                address(payload);
            }
            let mut out = Vec::new();
            frame.begin(payload.len(), &mut out);
            assert!(out.len() <= link::MAX_AROUND);
            assert_eq!([&out[link::LENGTH..], payload].concat(), body);
        }
        if let Some(Ok(frame)) = link::ActorFrame::read(body) {
            let mut written = Vec::new();
            frame.write(&mut written);
            assert_eq!(&written[link::LENGTH..], body);
        }
        if let Some(Ok(frame)) = link::TraceFrame::read(body) {
            let mut written = Vec::new();
            frame.write(&mut written);
            assert_eq!(link::TraceFrame::read(&written[link::LENGTH..]), Some(Ok(frame)));
            // The last byte may differ, because the reader clears unknown flags.
            assert!(body.starts_with(&written[link::LENGTH..written.len() - 1]));
            assert_eq!(frame.0.to_string().parse(), Ok(frame.0));
        }
        bytes = rest;
    }
}

fn one(frame: Frame<'_>, body: &[u8]) {
    let payload = match frame {
        Frame::Answer { payload, .. } => payload,
        Frame::Ack { refused, .. } => {
            again(refused, link::refused, |list| {
                let mut out = Vec::new();
                link::append_refused(list, &mut out);
                out
            });
            &[]
        }
        _ => &[],
    };
    let mut out = Vec::new();
    link::begin(&frame, payload.len(), &mut out);
    if !matches!(frame, Frame::Ack { .. }) {
        assert!(out.len() <= link::MAX_AROUND);
    }
    out.extend_from_slice(payload);
    let (len, written) = out.split_first_chunk::<{ link::LENGTH }>().expect("a length");
    assert_eq!((u32::from_le_bytes(*len) as usize, written), (written.len(), body));
}

fn address(bytes: &[u8]) {
    let Ok((address, used)) = native::decode_address(bytes) else { return };
    let written = native::encode_address(&address);
    assert!(used <= bytes.len() && written.len() <= used);
    assert_eq!(native::decode_address(&written), Ok((address, written.len())));
}

/// Parses a full state both in one pass and incrementally.
fn state(step: u8, bytes: &[u8]) {
    const OWN: &str = "me";
    let all = Bytes::copy_from_slice(bytes);
    let read = State::decode(all.clone(), OWN);
    let mut in_steps = State::begin(all);
    let stepped = loop {
        match in_steps {
            Ok(Ok(unchecked)) => match unchecked.check(usize::from(step) + 1, OWN) {
                Ok(Ok(state)) => break Ok(Ok(state)),
                Ok(Err(unchecked)) => in_steps = Ok(Ok(unchecked)),
                Err(error) => break Err(error),
            },
            Ok(Err(refusal)) => break Ok(Err(refusal)),
            Err(error) => break Err(error),
        }
    };
    assert_eq!(read, stepped);
    let mut state = match read {
        Ok(Ok(state)) => state,
        Ok(Err(refusal)) => return refused(refusal),
        Err(_) => return,
    };
    if let Ok(sender) = state.sender() {
        assert_eq!(sender.map(|sender| sender.alive.id).as_ref(), Some(&state.header.from));
    }
    let (whole, mut members) = (state.clone(), Vec::new());
    while let Some(member) = state.next_member() {
        members.push(member);
    }
    assert!(state.is_empty() && members.len() == state.header.members as usize);
    let mut namesakes = members.iter().filter(|member: &&Remembered| member.alive.id.name() == OWN);
    assert!(whole.namesakes().iter().all(|member| namesakes.next() == Some(member)));
    let written = State::encode(state.header.clone(), members.iter().cloned(), &state.user);
    assert!(written.len() <= bytes.len());
    let mut reread = State::decode(written, OWN).expect("a state").expect("no refusal");
    assert_eq!((&reread.header, &reread.user), (&whole.header, &whole.user));
    assert!(std::iter::from_fn(|| reread.next_member()).eq(members));
    users(&state.user);
    match whole.question() {
        Some(Question::Known(list) | Question::Summary(list) | Question::Wanted(list)) => differences(list),
        None => differences(&state.user),
    }
}

/// Parses the bytes as each step of a differential push/pull. The output of one step is fed into the next
/// step.
fn differences(bytes: &[u8]) {
    static VIEW: LazyLock<View> = LazyLock::new(|| {
        let (mut members, now) = (MemberMap::new(1), Instant::now());
        for i in 0..8 {
            let mut member = Member::new(NodeId::new(format!("n{i}"), 1), ([127, 0, 0, 1], 1).into(), 1, now);
            member.state = if i < 6 { MemberState::Alive } else { MemberState::Dead };
            members.put(Arc::new(member));
        }
        View::new(1, members.get("n0").expect("n0 was just added").clone(), members)
    });
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    if let Ok(comparison) = differences::compare(VIEW.members(), bytes) {
        let (own, _) = differences::find(&VIEW, &comparison, &mut rng).expect("a comparison");
        assert_eq!(own.header.members, 1, "a table does not differ from itself");
    }
    let found = differences::find(&VIEW, bytes, &mut rng).map(|(own, _)| own);
    for own in found.into_iter().chain([differences::wanted(&VIEW, bytes)]) {
        let written = State::asking(own, Question::Wanted(Bytes::new()), &[]).concat();
        State::decode(written.into(), "me").expect("a state").expect("no refusal");
    }
}

fn refused(refusal: Refusal) {
    let written = State::refuse(refusal.clone());
    let read = State::decode(written, "me").expect("a refusal").expect_err("no state");
    assert_eq!(read, refusal);
    assert_eq!(read.to_string().chars().filter(|c| c.is_control()).count(), 0);
}

/// Reads the application's shared states.
fn users(bytes: &Bytes) {
    let Ok(states) = shared_state::decode(bytes.clone()) else { return };
    assert!(states.len() <= shared_state::MAX_KEYS);
    let borrowed: Vec<(&str, Bytes)> = states.iter().map(|(key, state)| (&**key, state.clone())).collect();
    let (written, left) = shared_state::encode(&borrowed, bytes.len());
    assert_eq!((&written, left.len()), (bytes, 0));
}

fn blocks(mut bytes: &[u8]) {
    let (all, mut out, mut left) = (bytes, Vec::new(), 1 << 20);
    while let Some((head, rest)) = bytes.split_first_chunk()
        && let Ok(head) = compression::BlockHead::read(*head, left)
        && let Some((block, rest)) = rest.split_at_checked(head.packed)
    {
        let before = out.len();
        if head.unpack(block, &mut out).is_err() {
            break;
        }
        assert_eq!(out.len() - before, head.len);
        (bytes, left) = (rest, left - head.len);
    }
    let mut packed = Vec::new();
    compression::pack_block(all, &mut packed);
    if let Some((head, rest)) = packed.split_first_chunk().filter(|_| !all.is_empty()) {
        let head = compression::BlockHead::read(*head, all.len()).expect("a block that was just packed");
        let mut whole = Vec::new();
        head.unpack(rest, &mut whole).expect("a block that was just packed");
        assert_eq!(whole, &all[..all.len().min(compression::BLOCK)]);
    }
}

fn key() -> Key {
    Key::from_bytes(&[7; 16]).expect("a valid AES key length")
}

/// Sends records over an encrypted stream. Each record must decrypt exactly once, in order, and only if
/// unmodified.
fn records(at: u16, by: u8, mut body: &[u8]) {
    let seals = Encryption::new(&[key()]);
    let opening = Opening { key: key().id(), half: KeyShare { run: 1, number: 2 } };
    assert_eq!(Opening::read(opening.to_bytes()), opening);
    let end = |end| {
        seals.stream(b"shop", opening, KeyShare { run: 3, number: 4 }, end).expect("a key is installed")
    };
    let (mut there, mut here) = (end(StreamEnd::Dialled), end(StreamEnd::Accepted));
    while !body.is_empty() {
        let mut record = Vec::new();
        let sealed =
            there.seal(&body[..body.len().min(1 + usize::from(by) * 97)], &mut record).expect("sealed");
        assert!((1..=MAX_RECORD).contains(&sealed) && record.len() == 2 + sealed + TAG);
        let mut record = record.split_off(2);
        if by != 0 && usize::from(at) < record.len() {
            let mut changed = record.clone();
            changed[usize::from(at)] ^= by;
            assert_eq!(here.open(&mut changed), Err(WireError::Seal));
        }
        assert!(there.open(&mut record.clone()).is_err(), "a reflected record was decrypted");
        here.open(&mut record).expect("an unmodified record");
        assert_eq!(record, &body[..sealed]);
        assert!(here.open(&mut record).is_err());
        body = &body[sealed..];
    }
}

#[derive(Serialize, Deserialize, Debug)]
enum Tree {
    Leaf,
    Branch(Vec<Tree>),
    Named { name: String, next: Option<Box<Tree>> },
    Pair(Box<Tree>, Box<Tree>),
}

#[derive(Serialize, Deserialize, Debug)]
struct Mixed {
    lists: Vec<Vec<(u64, Option<i32>)>>,
    map: BTreeMap<String, (u128, char, bool)>,
    bytes: [u8; 3],
    nothing: Vec<()>,
    number: Result<i8, f64>,
}

/// Decodes payloads of typical application types.
fn payload(shape: u8, bytes: &[u8]) {
    fn of<T: DeserializeOwned + Serialize>(bytes: &[u8]) {
        let Ok(value) = native::decode_payload::<T>(bytes) else { return };
        let mut written = Vec::new();
        native::encode_payload(&value, &mut written).expect("plain values");
        assert!(written.len() <= bytes.len());
        let value: T = native::decode_payload(&written).expect("a payload that was just encoded");
        let mut again = Vec::new();
        native::encode_payload(&value, &mut again).expect("plain values");
        assert_eq!(again, written);
    }
    match shape % 6 {
        0 => of::<Tree>(bytes),
        1 => of::<Mixed>(bytes),
        2 => of::<Vec<String>>(bytes),
        3 => of::<Vec<u64>>(bytes),
        4 => of::<BTreeMap<Vec<u8>, Option<Box<Tree>>>>(bytes),
        _ => of::<(Vec<()>, String)>(bytes),
    }
}

fn stream(data: &[u8]) {
    match data {
        [0, bytes @ ..] => head(bytes),
        [1, bytes @ ..] => frames(bytes),
        [2, step, bytes @ ..] => state(*step, bytes),
        [3, bytes @ ..] => {
            let hello = again(bytes, native::decode_hello, native::encode_hello);
            assert!(hello.is_none_or(|hello| hello.place().connection == hello.connection));
        }
        [4, bytes @ ..] => _ = again(bytes, native::decode_welcome, native::encode_welcome),
        [5, bytes @ ..] => {
            let bytes = &bytes[..bytes.len().min(MAX_ORDER)];
            again(bytes, native::decode_order, |order| native::encode_order(order).to_vec());
        }
        [6, bytes @ ..] => {
            let bytes = &bytes[..bytes.len().min(MAX_STANDING)];
            again(bytes, native::decode_standing, native::encode_standing);
        }
        [7, bytes @ ..] => address(bytes),
        [8, bytes @ ..] => users(&Bytes::copy_from_slice(bytes)),
        [9, bytes @ ..] => blocks(bytes),
        [10, low, high, by, bytes @ ..] => records(u16::from_le_bytes([*low, *high]), *by, bytes),
        [11, shape, bytes @ ..] => payload(*shape, bytes),
        [12, bytes @ ..] => {
            _ = again(bytes, |b| one_byte(b, native::decode_receipt), |r| vec![native::encode_receipt(*r)])
        }
        [13, bytes @ ..] => {
            again(
                bytes,
                |b| one_byte(b, |byte| Lane::of(byte).ok_or(WireError::Kind)),
                |lane| vec![lane.byte()],
            );
        }
        [14, at, bytes @ ..] => schemas(bytes.split_at(usize::from(*at).min(bytes.len()))),
        _ => {}
    }
}

/// Checks that each schema matches itself, and that any two schemas can be compared.
fn schemas((one, other): (&[u8], &[u8])) {
    let (one, other) = (Description::read(one).ok(), Description::read(other).ok());
    for description in one.iter().chain(&other) {
        assert_eq!(description.compare(description, Schema::against).message, None);
        assert!(description.to_bytes().len() <= MAX_SCHEMA);
    }
    if let (Some(one), Some(other)) = (one, other) {
        let (there, back) = (one.compare(&other, Schema::against), other.compare(&one, Schema::against));
        assert_eq!(there.message.is_none(), back.message.is_none());
    }
}

fn one_byte<T>(bytes: &[u8], read: impl Fn(u8) -> Result<T, WireError>) -> Result<T, WireError> {
    if let [byte] = bytes { read(*byte) } else { Err(WireError::Trailing) }
}

/// Returns the maximum size of a single allocation for this input, in bytes.
fn most(data: &[u8]) -> usize {
    /// Maximum memory that one message may reserve, in bytes.
    const SPARE: usize = 256 * 1024;
    let len = data.len();
    match data {
        // The output buffer grows with each block.
        [9, ..] => SPARE + 2 * compression::MAX_RATIO * len,
        // The limits of `decode_payload`, doubled for a list that grows.
        [11, ..] => 2 * [64 << 10, 1 << 20].into_iter().find(|step| len * 16 <= *step).unwrap_or(16 << 20),
        _ => SPARE + 16 * len,
    }
}

fuzz_target!(|data: &[u8]| memory::within(most(data), || stream(data)));
