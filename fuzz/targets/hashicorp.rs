//! Fuzzes HashiCorp's wire format.
//!
//! Arbitrary bytes are decoded as a datagram, as stream messages, as a full state and as message fields.
//! Valid messages are wrapped in a label, checksum, compression and encryption, and optionally corrupted in
//! transit. Decoded messages must round-trip through encoding.

#![no_main]

use std::sync::{LazyLock, Mutex, MutexGuard};

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use memberlist_protocol::config::Config;
use memberlist_protocol::internal::lock;
use memberlist_protocol::keyring::{EncryptionMode, Key};
use memberlist_protocol::membership::{MemberState, canonical};
use memberlist_protocol::wire::hashicorp::encryption::{EncryptionVersion, HashiCorpEncryption};
use memberlist_protocol::wire::hashicorp::framing::{MAX_EXPANDED, each_message, expanded, put_compressed};
use memberlist_protocol::wire::hashicorp::messages::{PingSource, RawMessage, kind};
use memberlist_protocol::wire::hashicorp::push_pull::{PushPullHeader, StateMember, UserMessage};
use memberlist_protocol::wire::hashicorp::stream::{Arrived, Extent};
use memberlist_protocol::wire::message::{Message, Remembered};
use memberlist_protocol::wire::packet::header::LABEL;
use memberlist_protocol::wire::packet::packing::{Packer, PacketMessages};
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use memberlist_protocol::wire::state::{Refusal, State, StateHeader};
use memberlist_protocol::wire::{Wire, WireError, hashicorp};

#[path = "shared/memory.rs"]
mod memory;

const WIRE: Wire = Wire::HashiCorp;

/// One key of each supported length.
static KEYS: LazyLock<[Key; 3]> = LazyLock::new(|| {
    [16, 24, 32].map(|len| Key::from_bytes(&vec![len as u8; len]).expect("a valid AES key length"))
});

fn codec(protocol: u8, compress: bool, label: &str, keys: &[Key], sealing: EncryptionMode) -> PacketCodec {
    let config =
        Config { wire: WIRE, hashicorp_protocol: protocol, compress_packets: compress, ..Config::lan() };
    let labels = Labels { own: label.into(), accepted: vec!["old".into()] };
    let ring = (!keys.is_empty()).then_some(keys);
    PacketCodec::new(&config, labels, ring, sealing).expect("valid settings")
}

/// Returns three codecs without a label and three with a label. In each group, the first has no keys, the
/// second has keys but accepts plaintext, and the third requires encryption.
fn nodes() -> MutexGuard<'static, [PacketCodec; 6]> {
    static NODES: LazyLock<Mutex<[PacketCodec; 6]>> = LazyLock::new(|| {
        let node = |label, keys, sealing| codec(5, false, label, keys, sealing);
        let three = |label| {
            let [open, closed] =
                [EncryptionMode::Outgoing, EncryptionMode::Required].map(|how| node(label, &KEYS[..], how));
            [node(label, &[], EncryptionMode::Required), open, closed]
        };
        let ([a, b, c], [d, e, f]) = (three(""), three("shop"));
        Mutex::new([a, b, c, d, e, f])
    });
    lock(&NODES)
}

/// Unwraps a packet, and returns its body and whether it was encrypted.
fn taken(node: &mut PacketCodec, packet: &[u8]) -> Result<(Vec<u8>, bool), WireError> {
    let mut packet = packet.to_vec();
    let unwrapped = node.unwrap(0, &mut packet, |_| {})?;
    Ok((unwrapped.body.to_vec(), unwrapped.sealed.is_some()))
}

/// Delivers bytes as a datagram from an unknown sender, then encrypted by a sender that has a key.
fn arrive(packet: &[u8]) {
    for [bare, open, closed] in nodes().as_chunks_mut().0 {
        let found = taken(bare, packet);
        assert_eq!(taken(open, packet), found, "keys must not affect plaintext packets");
        assert!(taken(closed, packet).is_err(), "accepted a forged encrypted packet");
        let Ok((found, sealed)) = found else { continue };
        assert!(!sealed);
        body(&found);
        if packet[0] == LABEL {
            continue;
        }
        for version in [EncryptionVersion::Padded, EncryptionVersion::Bare] {
            let mut packet = packet.to_vec();
            HashiCorpEncryption::new(&KEYS[1..], 1)
                .seal(version, b"", 0, &mut packet)
                .expect("a key is installed");
            let mut closed = codec(2, false, "", &KEYS[..], EncryptionMode::Required);
            assert_eq!(taken(&mut closed, &packet), Ok((found.clone(), true)));
        }
    }
}

/// Returns a sender's codec and a factory for the receiver's codec. The receiver has the same keys in reverse
/// order, and may accept plaintext.
fn pair(how: u8) -> (PacketCodec, impl Fn() -> PacketCodec) {
    let bit = move |n: u8| how >> n & 1 != 0;
    let label = if bit(0) { "shop" } else { "" };
    let protocol = [1, 2, 4, 5][usize::from(how >> 2 & 3)];
    let keys = &KEYS[..usize::from(how >> 4 & 3)];
    let sealing = if bit(6) { EncryptionMode::Outgoing } else { EncryptionMode::Required };
    let other = move || {
        let keys: Vec<Key> = keys.iter().rev().cloned().collect();
        codec(protocol, !bit(1), label, &keys, sealing)
    };
    (codec(protocol, bit(1), label, keys, EncryptionMode::Required).salted(how.into()), other)
}

/// Sends valid messages from one node to another.
fn travel(how: u8, at: u16, by: u8, inside: &[u8]) {
    let mut room = [0; 1400];
    let mut packer = Packer::body(&mut room).speaking(WIRE);
    // Trailing messages that cannot be parsed are skipped.
    let _ = each_message(inside, |bytes| {
        if let Ok(message) = hashicorp::decode(bytes) {
            packer.push(&message);
        }
    });
    let Some(inside) = packer.written() else { return };
    let (mut from, to) = pair(how);
    let mut packet = Vec::new();
    from.wrap(1, None, inside, &mut packet).expect("a key is installed");
    assert!(packet.len() <= inside.len() + from.overhead(), "the packet exceeds the declared overhead");
    let (sealed, mut receiver) = (from.seals_out(), to());
    assert_eq!(taken(&mut receiver, &packet), Ok((inside.to_vec(), sealed)));
    if sealed {
        assert_eq!(taken(&mut receiver, &packet), Err(WireError::Replayed));
    }
    body(inside);
    let first = if from.label().is_empty() { 0 } else { 2 + from.label().len() };
    if let Some(changed) = changed(&packet, at, by)
        && let Ok((found, opened)) = taken(&mut to(), &changed)
    {
        let protected = if sealed { opened } else { packet[first] == kind::HAS_CRC };
        assert!(!protected || usize::from(at) == first, "a corrupted packet was accepted");
        body(&found);
    }
}

/// Returns a copy of `bytes` with one byte corrupted.
///
/// Encryption protects every byte except the encryption version. With a different version, padding is read as
/// content, or trailing content as padding. A checksum protects every byte except the checksum's marker byte.
fn changed(bytes: &[u8], at: u16, by: u8) -> Option<Vec<u8>> {
    let mut changed = bytes.to_vec();
    *changed.get_mut(usize::from(at)).filter(|_| by != 0)? ^= by;
    Some(changed)
}

/// Sends a message from one node to another over a stream.
fn talk(how: u8, at: u16, by: u8, message: &[u8]) {
    let mut packed = Vec::new();
    let shorter = put_compressed(message, &mut packed);
    assert_eq!(shorter, packed.len() < message.len());
    assert_eq!(expanded(&packed, message.len()).as_deref(), Ok(message));
    if let Some(less) = message.len().checked_sub(1) {
        assert_eq!(expanded(&packed, less), Err(WireError::Compressed));
    }
    // Skip inputs that are already compressed or encrypted, because a node never wraps such messages.
    let Some(..kind::COMPRESS | kind::NACK..) = message.first() else { return };
    let (mut from, to) = pair(how);
    let (mut receiver, label, compress) = (to(), from.label().to_owned(), how >> 7 != 0);
    let written =
        from.wrap_message(label.as_bytes(), compress, message.to_vec()).expect("a key is installed");
    let (sealed, honest) = (from.seals_out(), Ok((message.to_vec(), from.seals_out())));
    if written != message {
        assert_eq!(Extent::default().look(&written), Ok(Arrived::Whole(written.len())));
    }
    if sealed {
        let elsewhere = receiver.unwrap_message(b"town", written.clone(), MAX_EXPANDED);
        assert_eq!(elsewhere, Err(WireError::Sealed));
    }
    assert_eq!(receiver.unwrap_message(label.as_bytes(), written.clone(), MAX_EXPANDED), honest);
    if sealed {
        let again = receiver.unwrap_message(label.as_bytes(), written.clone(), MAX_EXPANDED);
        assert_eq!(again, Err(WireError::Replayed));
    }
    // The encryption version follows the kind and the length, at offset 5.
    if let Some(changed) = changed(&written, at, by)
        && let Ok((_, opened)) = to().unwrap_message(label.as_bytes(), changed, MAX_EXPANDED)
    {
        assert!(!opened || at == 5, "a corrupted message was decrypted");
    }
}

/// Parses a packet body returned by a codec, which consists of a count and the messages.
fn body(bytes: &[u8]) {
    let mut parts = PacketMessages::of(bytes).expect("there is a message").peekable();
    while let Some(part) = parts.next() {
        match part {
            Ok(part) => message(part),
            Err(error) => assert!(error == WireError::Trailing && parts.peek().is_none(), "{error}"),
        }
    }
}

/// Checks that a message round-trips through encoding.
fn message(bytes: &[u8]) {
    fields(bytes);
    let Ok(message) = hashicorp::decode(bytes) else { return };
    let written = hashicorp::encoded(&message).expect("a decoded message can be encoded");
    assert_eq!(hashicorp::decode(&written).as_ref(), Ok(&message));
    let mut room = vec![0; written.len()];
    assert_eq!(WIRE.encode(&message, &mut room), Ok(written.len()));
    assert!(WIRE.encode(&message, &mut room[1..]).is_err(), "encoding into a short buffer succeeded");
    if let Message::Alive(alive) = &message {
        let tags = alive.tags.unpack();
        assert_eq!(hashicorp::tags_of_meta(&hashicorp::tags_as_meta(&tags)), tags);
    }
}

/// Returns the length of the structured message at the start of the input. Returns `None` for user messages,
/// which are not self-delimiting.
fn extent(message: &[u8]) -> Option<usize> {
    let (&kind, value) = message.split_first()?;
    // Streams accept only a few kinds. All kinds are delimited in the same way, so substitute an accepted
    // kind.
    match Extent::default().look(&[&[kind::ERROR], value].concat()) {
        Ok(Arrived::Whole(len)) if kind != kind::USER => Some(len),
        _ => None,
    }
}

/// Reads a message field by field.
fn fields(bytes: &[u8]) {
    let Ok(read) = RawMessage::read(bytes) else { return };
    let mut written = Vec::new();
    read.write(&mut written);
    assert_eq!(RawMessage::read(&written), Ok(said(read)));
    if matches!(read, RawMessage::User { .. }) {
        return;
    }
    let len = extent(bytes).expect("the message was parsed");
    assert_eq!(RawMessage::read(&bytes[..len]), Ok(read), "trailing bytes must be ignored");
    for cut in (0..len.min(2048)).step_by(1 + len / 64) {
        assert!(
            RawMessage::read(&bytes[..cut]).is_err(),
            "a truncated message ({cut} of {len} bytes) was parsed"
        );
    }
}

/// Normalizes a message as encoding does, by omitting an empty source address.
fn said(mut body: RawMessage<'_>) -> RawMessage<'_> {
    if let RawMessage::Ping { source, .. } | RawMessage::IndirectPing { source, .. } = &mut body {
        source.addr = source.addr.filter(|addr| !addr.is_empty());
    }
    body
}

/// Concatenates the fields of two messages of one kind, with an unknown key in between. The last value of
/// each key must win.
fn twice(bytes: &[u8]) {
    let Some((first, rest)) = extent(bytes).map(|len| bytes.split_at(len)) else { return };
    let Some((second, rest)) = extent(rest).map(|len| rest.split_at(len)) else { return };
    let second = [&first[..1], &second[1..]].concat();
    let (Ok(one), Ok(other)) = (RawMessage::read(first), RawMessage::read(&second)) else { return };
    let unknown = extent(rest).map_or(&[0xc0][..], |len| &rest[1..len]);
    let [mut first, mut second] = [Vec::new(), Vec::new()];
    one.write(&mut first);
    other.write(&mut second);
    // A message has a kind and fewer than 16 fields.
    let (&[kind, some], first) = first.split_first_chunk().expect("a map");
    let (&[_, more], second) = second.split_first_chunk().expect("a map");
    let count = (some & 15) + 1 + (more & 15);
    let both = [&[kind, 0xde, 0, count], first, b"\xa4else", unknown, second].concat();
    let mut expected = said(other);
    if let RawMessage::Ping { source, .. } | RawMessage::IndirectPing { source, .. } = &mut expected
        && let RawMessage::Ping { source: before, .. } | RawMessage::IndirectPing { source: before, .. } =
            said(one)
    {
        // Empty values are not encoded, so they do not overwrite earlier values.
        *source = PingSource {
            addr: source.addr.or(before.addr),
            port: if source.port == 0 { before.port } else { source.port },
            node: if source.node.is_empty() { before.node } else { source.node },
        };
    }
    assert_eq!(RawMessage::read(&both), Ok(expected));
}

/// Reads a message from a stream. The message must end at the same offset however the bytes are split.
fn trickle(first: u16, bytes: &[u8]) {
    let end = Extent::default().look(bytes);
    let mut in_two = Extent::default();
    let _ = in_two.look(&bytes[..bytes.len().min(first.into())]);
    assert_eq!(in_two.look(bytes), end);
    let mut slow = Extent::default();
    for len in 0..=bytes.len() {
        match slow.look(&bytes[..len]) {
            Ok(Arrived::Missing(missing)) if len < bytes.len() => match end {
                Ok(Arrived::Whole(whole)) => {
                    assert!((1..=whole - len).contains(&missing), "{missing} at {len}")
                }
                _ => assert!(missing > 0),
            },
            found => {
                assert_eq!(found, end, "at {len}");
                break;
            }
        }
    }
    let Ok(Arrived::Whole(len)) = end else { return };
    let whole = &bytes[..len];
    assert_eq!(Extent::default().look(whole), end, "trailing bytes must be ignored");
    let [found, open, closed] = {
        let [bare, open, closed, ..] = &mut *nodes();
        [bare, open, closed].map(|node| node.unwrap_message(b"", whole.to_vec(), MAX_EXPANDED))
    };
    assert!(closed.is_err(), "accepted a forged encrypted message");
    assert_eq!(open.ok(), found.clone().ok(), "keys must not affect plaintext messages");
    let Ok((message, sealed)) = found else { return };
    assert!(!sealed && message.len() <= MAX_EXPANDED);
    match whole {
        [kind::COMPRESS, ..] => {}
        [kind::USER, rest @ ..] => {
            let told = UserMessage::read(rest).expect("the message is complete");
            assert!(rest.ends_with(told.bytes));
            let mut written = Vec::new();
            told.write(&mut written);
            assert_eq!(Extent::default().look(&written), Ok(Arrived::Whole(written.len())));
            assert_eq!(UserMessage::read(&written[1..]).map(|told| told.bytes), Ok(told.bytes));
        }
        _ => fields(whole),
    }
}

/// Returns the members at the start of a full state, up to the first one that cannot be parsed.
fn listed(bytes: &[u8]) -> Vec<Remembered> {
    let [kind::PUSH_PULL, rest @ ..] = bytes else { return Vec::new() };
    let mut rest = rest;
    let Ok(head) = PushPullHeader::read(&mut rest) else { return Vec::new() };
    let mut written = Vec::new();
    head.write(&mut written);
    // Small numbers are encoded identically by old and new library versions, so `old` may not round-trip.
    assert_eq!(
        PushPullHeader::read(&mut &written[1..]).map(|again| PushPullHeader { old: head.old, ..again }),
        Ok(head)
    );
    let next = |_| {
        if let Ok(listed) = StateMember::read(&mut &*rest) {
            written.clear();
            listed.write(&mut written);
            assert_eq!(StateMember::read(&mut &written[..]), Ok(listed));
        }
        let (member, used) = hashicorp::decode_remembered(rest).ok()?;
        rest = &rest[used..];
        Some(member)
    };
    (0..head.nodes).map_while(next).flatten().collect()
}

/// Parses a full state both in one pass and incrementally. The sender's address is either a listed member's
/// or an unrelated address.
fn state(step: u8, who: u8, bytes: &[u8]) {
    const OWN: &str = "node-0";
    let members = listed(bytes);
    let mut at = members.get(usize::from(who & 7)).map_or(([10, 0, 0, 9], 1).into(), |m| m.alive.addr);
    if who >> 7 != 0 {
        at.set_port(0);
    }
    let check = |bytes: Bytes, step| {
        let mut unchecked = match State::begin_on(WIRE, bytes, at)? {
            Ok(unchecked) => unchecked,
            Err(refusal) => return Ok(Err(refusal)),
        };
        loop {
            match unchecked.check(step, OWN)? {
                Ok(state) => return Ok(Ok(state)),
                Err(rest) => unchecked = rest,
            }
        }
    };
    let all = Bytes::copy_from_slice(bytes);
    let read = check(all.clone(), usize::MAX);
    assert_eq!(check(all, usize::from(step) + 1), read);
    let whole = Extent::default().look(bytes) == Ok(Arrived::Whole(bytes.len()));
    let state = match read {
        Ok(Ok(state)) => state,
        Ok(Err(refusal)) => return refused(refusal),
        Err(error) => {
            let short = matches!(error, WireError::Truncated | WireError::Trailing);
            return assert!(!(whole && short), "the state was complete: {error}");
        }
    };
    assert!(whole, "accepted a state that a stream would not deliver as one message");
    let at = canonical(at);
    let is_there = |member: &&Remembered| {
        let addr = canonical(member.alive.addr);
        member.state == MemberState::Alive && (addr == at || at.port() == 0 && addr.ip() == at.ip())
    };
    let mut there = members.iter().filter(is_there);
    let sender = there.next().filter(|_| there.next().is_none());
    assert_eq!(state.sender(), Ok(sender.cloned()));
    assert_eq!(state.header.from.name(), sender.map_or("", |sender| sender.alive.id.name()));
    let mut namesakes = members.iter().filter(|member| member.alive.id.name() == OWN);
    assert!(state.namesakes().iter().all(|member| namesakes.next() == Some(member)));
    assert!(namesakes.next().is_none() || !state.namesakes().is_empty());
    let header = StateHeader { members: members.len() as u32, ..state.header.clone() };
    let mut written = State::head_on(WIRE, &header, state.user.len());
    members.iter().for_each(|member| WIRE.append_remembered(member, &mut written));
    written.extend_from_slice(&state.user);
    let again = check(written.into(), usize::MAX).expect("a state").expect("no refusal");
    assert_eq!((&again.header, &again.user), (&header, &state.user));
    for mut state in [state, again] {
        assert!(std::iter::from_fn(|| state.next_member()).eq(members.iter().cloned()) && state.is_empty());
    }
}

fn refused(refusal: Refusal) {
    let written = State::refuse_on(WIRE, refusal.clone());
    let at = ([10, 0, 0, 9], 1).into();
    let read = State::begin_on(WIRE, written, at).expect("a refusal").expect_err("no state");
    for refusal in [refusal, read] {
        let Refusal::Vetoed(why) = refusal else {
            panic!("{refusal:?} does not exist in HashiCorp's wire format")
        };
        assert!(why.chars().count() <= 200 && !why.contains(char::is_control));
    }
}

/// Returns the maximum size of a single allocation for this input, in bytes.
fn most(data: &[u8]) -> usize {
    match data {
        // The decompressed bytes and the rest of a packet, in a buffer that doubles as it grows.
        [0..=3, ..] => 2 * (MAX_EXPANDED + 4096),
        _ => 4096 + 16 * data.len(),
    }
}

fn any(data: &[u8]) {
    let short = |low: &u8, high: &u8| u16::from_le_bytes([*low, *high]);
    match data {
        [0, packet @ ..] => arrive(packet),
        [1, how, low, high, by, inside @ ..] => travel(*how, short(low, high), *by, inside),
        [2, how, low, high, by, message @ ..] => talk(*how, short(low, high), *by, message),
        [3, low, high, bytes @ ..] => trickle(short(low, high), bytes),
        [4, step, who, bytes @ ..] => state(*step, *who, bytes),
        [5, bytes @ ..] => twice(bytes),
        [_, bytes @ ..] => message(bytes),
        [] => {}
    }
}

fuzz_target!(|data: &[u8]| memory::within(most(data), || any(data)));
