//! Fuzzes datagram decoding with arbitrary bytes: raw, wrapped in a valid label, checksum, encryption and
//! compression, or corrupted in transit. Decoded messages must round-trip through encoding.

#![no_main]

use std::sync::{LazyLock, Mutex};

use libfuzzer_sys::fuzz_target;
use memberlist_protocol::config::Config;
use memberlist_protocol::internal::lock;
use memberlist_protocol::keyring::{EncryptionMode, Key};
use memberlist_protocol::wire::bundle::{Bundle, Bundler};
use memberlist_protocol::wire::message::Message;
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::packet::packing::{PART_OVERHEAD, Packer, PacketMessages};
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use memberlist_protocol::wire::relay::RelayMessage;
use memberlist_protocol::wire::{WireError, compression, native};

#[path = "shared/memory.rs"]
mod memory;

/// The instance numbers of the sender and the receiver.
const SENDER: u64 = 1;
const RECEIVER: u64 = 2;

/// Maximum size of a single allocation while handling a datagram, in bytes. Covers a full decompressed
/// datagram and the growing buffer for its parts.
const MAX_ALLOCATION: usize = 256 * 1024;

fn codec(checksum: bool, compress: bool, label: &str, keys: &[Key]) -> PacketCodec {
    let config = Config { packet_checksum: checksum, compress_packets: compress, ..Config::lan() };
    let labels = Labels { own: label.into(), accepted: vec!["old".into()] };
    let ring = (!keys.is_empty()).then_some(keys);
    PacketCodec::new(&config, labels, ring, EncryptionMode::Required).expect("valid settings")
}

/// One key of each supported length.
static KEYS: LazyLock<[Key; 3]> = LazyLock::new(|| {
    [16, 24, 32].map(|len| Key::from_bytes(&vec![len as u8; len]).expect("a valid AES key length"))
});

/// Delivers bytes from an unknown sender to nodes with and without keys.
fn arrive(packet: &[u8]) {
    static NODES: LazyLock<Mutex<[PacketCodec; 3]>> = LazyLock::new(|| {
        let keys = &KEYS[..];
        Mutex::new([
            codec(true, true, "", &[]),
            codec(true, true, "shop", &[]),
            codec(true, true, "shop", keys),
        ])
    });
    let mut nodes = lock(&NODES);
    for node in nodes.iter_mut() {
        let sealed_only = node.requires_seals();
        let mut packet = packet.to_vec();
        let unwrapped = node.unwrap(RECEIVER, &mut packet, |_| {});
        if let Ok(unwrapped) = unwrapped {
            assert!(!sealed_only, "accepted a forged encrypted packet");
            body(unwrapped.body);
        }
    }
    if let Ok(rest) = Envelope::new("shop").expect("short").strip(packet) {
        body(rest);
    }
}

/// Sends a packet body from one node to another, optionally corrupting one byte. The bits of `how` select the
/// label, checksum, compression and encryption.
fn travel(how: u8, at: u16, by: u8, inside: &[u8]) {
    let bit = |n: u8| how & 1 << n != 0;
    let keys = match how >> 5 & 3 {
        0 => &[][..],
        n => &KEYS[usize::from(n) - 1..],
    };
    let label = if bit(0) { "shop" } else { "" };
    let mut from = codec(bit(1), bit(2), label, keys);
    let mut to = codec(bit(1), !bit(2), label, keys);
    let mut packet = Vec::new();
    let receiver = bit(3).then_some(RECEIVER);
    from.wrap(SENDER, receiver, inside, &mut packet).expect("a key is installed");
    assert!(packet.len() <= inside.len() + from.overhead(), "the packet exceeds the declared overhead");
    let sealed = !keys.is_empty();
    let sound = packet.clone();
    if by != 0 && usize::from(at) < packet.len() {
        packet[usize::from(at)] ^= by;
        match to.unwrap(RECEIVER, &mut packet, |_| {}) {
            Ok(_) if sealed => panic!("a corrupted packet was decrypted"),
            Ok(unwrapped) => body(unwrapped.body),
            Err(_) => {}
        }
    }
    let mut again = sound.clone();
    let unwrapped = to.unwrap(RECEIVER, &mut again, |_| {}).expect("an unmodified packet");
    assert_eq!(unwrapped.body, inside);
    assert_eq!(unwrapped.sealed.map(|seal| (seal.by, seal.addressed)), sealed.then_some((SENDER, bit(3))));
    body(unwrapped.body);
    if sealed {
        let mut again = sound.clone();
        assert_eq!(to.unwrap(RECEIVER, &mut again, |_| {}), Err(WireError::Replayed));
        let mut other = codec(bit(1), bit(2), label, keys);
        let elsewhere = other.unwrap(RECEIVER + 1, &mut sound.clone(), |_| {}).is_ok();
        assert_eq!(elsewhere, !bit(3), "only an unaddressed packet may decrypt at another node");
        assert_eq!(from.unwrap(SENDER, &mut sound.clone(), |_| {}), Err(WireError::Reflected));
    }
}

/// Parses a packet body, which consists of a count and the messages.
fn body(bytes: &[u8]) {
    let Ok(parts) = PacketMessages::of(bytes) else { return };
    let mut read = Vec::new();
    let mut whole = true;
    for part in parts {
        match part {
            Ok(part) => read.push(part),
            Err(_) => whole = false,
        }
    }
    let mut buf = vec![0; bytes.len().max(1)];
    let mut packer = Packer::body(&mut buf);
    for part in &read {
        assert!(packer.push_encoded(part), "the parts of a packet must fit in a packet of the same size");
    }
    if let Some(packet) = packer.finish().filter(|_| whole) {
        assert_eq!(packet, bytes);
    }
    let messages: Vec<Message> = read.iter().filter_map(|part| message(part)).collect();
    pack(&messages, bytes.len());
}

/// Checks that a relay message round-trips through encoding.
fn relayed(bytes: &[u8]) {
    let Some(Ok(message)) = native::decode_relay(bytes) else { return };
    let written = match &message {
        RelayMessage::Relay(relay) => {
            native::encode_relay(relay.seq, relay.segment, &relay.broadcast).expect("the size is unlimited")
        }
        RelayMessage::IHave(have) => native::encode_i_have(&have.from, &have.ids, usize::MAX).0,
        RelayMessage::Graft(graft) => native::encode_graft(&graft.from, &graft.ids, usize::MAX).0,
    };
    assert!(written.len() <= bytes.len() && native::decode(bytes).is_err());
    assert_eq!(native::decode_relay(&written), Some(Ok(message)));
}

/// Checks that a message round-trips through encoding, and returns the message.
fn message(bytes: &[u8]) -> Option<Message> {
    relayed(bytes);
    let message = native::decode(bytes).ok()?;
    let written = native::encoded(&message, usize::MAX).expect("the size is unlimited");
    assert!(
        written.len() <= bytes.len(),
        "re-encoded to {} bytes, but the input had only {}",
        written.len(),
        bytes.len()
    );
    assert_eq!(native::decode(&written).as_ref(), Ok(&message));
    assert!(Message::NAMES.get(message.kind()).is_some());
    let mut room = vec![0; written.len()];
    assert_eq!(native::encode(&message, &mut room), Ok(written.len()));
    assert!(native::encode(&message, &mut room[1..]).is_err(), "encoding into a short buffer succeeded");
    assert!(native::encoded(&message, written.len() - 1).is_err());
    if let Message::Direct(direct) = &message {
        bundle(&direct.parts);
        let mut room = vec![0; written.len()];
        let len = native::encode_direct(&direct.from, direct.to.as_ref(), direct.parts.as_bytes(), &mut room);
        assert_eq!((len, &room[..]), (Ok(written.len()), &written[..]));
        let (from, to) = (direct.from.name().len(), direct.to.as_ref().map_or(0, |to| to.name().len()));
        assert!(written.len() <= direct.parts.as_bytes().len() + native::around_direct(from, to));
    }
    Some(message)
}

fn bundle(bundle: &Bundle) {
    let mut bundler = Bundler::default();
    for (kind, bytes) in bundle.parts() {
        assert!(bundler.push(kind, &bytes, usize::MAX));
    }
    assert_eq!((bundler.parts(), bundle.parts().count()), (bundle.count(), bundle.count()));
    assert!(bundler.as_bytes().len() <= bundle.as_bytes().len());
    let again = Bundle::read(bundler.as_bytes()).expect("parts");
    assert!(again.parts().eq(bundle.parts()) && bundle.kinds().count() <= bundle.count());
}

/// Packs as many messages as fit into one packet of `room` bytes.
fn pack(messages: &[Message], room: usize) {
    let mut buf = vec![0; room.max(1)];
    let mut packer = Packer::body(&mut buf);
    let mut packed = Vec::new();
    for message in messages {
        let (before, left) = (packer.len(), packer.room());
        let len = native::encoded(message, usize::MAX).expect("the size is unlimited").len();
        let fitted = packer.push(message);
        assert_eq!(fitted, left >= PART_OVERHEAD + len);
        assert_eq!(packer.len(), if fitted { before + PART_OVERHEAD + len } else { before });
        packed.extend(fitted.then_some(message));
        assert_eq!(packer.count(), packed.len());
    }
    let Some(packet) = packer.finish() else { return };
    let parts = PacketMessages::of(&packet).expect("a body");
    assert!(
        parts
            .map(|part| native::decode(part.expect("whole")).expect("a message"))
            .eq(packed.into_iter().cloned())
    );
}

fuzz_target!(|data: &[u8]| {
    memory::within(MAX_ALLOCATION, || match data {
        [0, packet @ ..] => arrive(packet),
        [1, how, low, high, by, inside @ ..] => travel(*how, u16::from_le_bytes([*low, *high]), *by, inside),
        [2, inside @ ..] => body(inside),
        [3, packed @ ..] => {
            let mut out = Vec::new();
            if compression::unpack(packed, &mut out).is_ok() {
                assert!(out.len() <= packed.len() * compression::MAX_RATIO);
                body(&out);
            }
        }
        [4, parts @ ..] => {
            if let Ok(parts) = Bundle::read(parts) {
                bundle(&parts);
            }
        }
        [_, bytes @ ..] => _ = message(bytes),
        [] => {}
    });
});
