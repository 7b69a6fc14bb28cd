//! Tests against bytes written by Go's memberlist. Complete captures are in `tests/support/vectors`.

use std::time::Instant;

use data_encoding::HEXLOWER;

use super::*;
use crate::membership::Member;
use crate::wire::Wire;
use crate::wire::message::{UserBroadcast, Wait};
use crate::wire::state::State;

mod packets_and_streams;

fn bytes(hex: &str) -> Vec<u8> {
    HEXLOWER.decode(hex.as_bytes()).unwrap()
}

fn node(name: &str) -> NodeId {
    NodeId::new(name, NodeId::ANY_RUN)
}

/// Returns the alive message of a member named "b".
fn alive_message() -> Alive {
    let member = Member::new(node("b"), ([127, 0, 0, 1], 7946).into(), 1, Instant::now());
    Alive { versions: Versions::from_bytes([1, 5, 2, 0, 0, 0]), ..Alive::of(&member) }
}

/// Returns one message of each supported kind, with the bytes that Go writes for it.
fn golden() -> Vec<(Message, &'static str)> {
    let dead = |from: &str, evidence| Message::Dead(Dead::declared_by(&from.into(), &node("b"), 1, evidence));
    let suspect = Suspect { id: node("b"), incarnation: 1, from: "a".into(), evidence: Evidence::Hearsay };
    let user = Direct { from: NodeId::anybody(), to: None, parts: Bundle::of("", b"hi") };
    vec![
        (
            Message::Ping(Ping { seq: 1, target: node("b"), from: NodeId::anybody() }),
            "0082a44e6f6465a162a55365714e6f01",
        ),
        (
            Message::Ping(Ping { seq: 300, target: node("b"), from: node("a") }),
            "0083a44e6f6465a162a55365714e6fcd012caa536f757263654e6f6465a161",
        ),
        (
            Message::IndirectPing(IndirectPing {
                seq: 1,
                target: node("b"),
                addr: "127.0.0.1:7946".parse().unwrap(),
                from: NodeId::anybody(),
            }),
            "0185a44e61636bc3a44e6f6465a162a4506f7274cd1f0aa55365714e6f01a6546172676574a47f000001",
        ),
        (Message::Ack(Ack::empty(1)), "0282a75061796c6f6164c0a55365714e6f01"),
        (Message::Nack(Nack { seq: 1 }), "0b81a55365714e6f01"),
        (Message::Suspect(suspect), "0383a446726f6da161ab496e6361726e6174696f6e01a44e6f6465a162"),
        (dead("a", Evidence::Hearsay), "0583a446726f6da161ab496e6361726e6174696f6e01a44e6f6465a162"),
        (dead("b", Evidence::Announced), "0583a446726f6da162ab496e6361726e6174696f6e01a44e6f6465a162"),
        (
            Message::Alive(alive_message()),
            "0486a441646472a47f000001ab496e6361726e6174696f6e01a44d657461c0a44e6f6465a162a4506f7274cd1f0a\
             a356736ea6010502000000",
        ),
        (Message::Direct(user), "086869"),
    ]
}

#[test]
fn messages_are_written_as_go_writes_them_and_read_back() {
    for (message, hex) in golden() {
        assert_eq!(HEXLOWER.encode(&encoded(&message).unwrap()), hex, "{message:?}");
        assert_eq!(decode(&bytes(hex)), Ok(message));
    }
}

#[test]
fn source_of_a_ping_is_written_with_the_fields_that_are_not_empty() {
    let empty = PingSource::default();
    for (source, fields) in [
        (empty, &b""[..]),
        (PingSource { addr: Some(&[]), ..empty }, b""),
        (PingSource { addr: Some(&[127, 0, 0, 1]), ..empty }, b"\xaaSourceAddr\xa4\x7f\0\0\x01"),
        (PingSource { node: "a", ..empty }, b"\xaaSourceNode\xa1a"),
        (PingSource { port: 7946, ..empty }, b"\xaaSourcePort\xcd\x1f\x0a"),
    ] {
        let mut written = Vec::new();
        RawMessage::Ping { seq: 1, node: "b", source }.write(&mut written);

        let map_header = if fields.is_empty() { 0x82 } else { 0x83 };
        let expected = [&[kind::PING, map_header], &b"\xa4Node\xa1b\xa5SeqNo\x01"[..], fields].concat();
        assert_eq!(written, expected, "{source:?}");
    }
}

/// Adds a field that a later release of Go's memberlist might send, at the start of the map behind the kind byte.
fn with_unknown_field(message: &[u8]) -> Vec<u8> {
    [&[message[0], message[1] + 1], &b"\xa5Later\x92\x01\xa1x"[..], &message[2..]].concat()
}

#[test]
fn unknown_fields_are_ignored() {
    for (message, hex) in golden().into_iter().filter(|(message, _)| !matches!(message, Message::Direct(_))) {
        assert_eq!(decode(&with_unknown_field(&bytes(hex))), Ok(message));
    }

    let refusal = with_unknown_field(&error("no"));
    assert!(matches!(decode_state_header(&refusal), Ok(Err("no"))));

    let header = with_unknown_field(&encode_state_header(3, 4, true));
    let (read, consumed) = decode_state_header(&header).unwrap().unwrap();
    assert_eq!((read.nodes, read.user_state_len, read.join, consumed), (3, 4, true, header.len()));
}

#[test]
fn message_of_the_wrong_kind_is_refused() {
    assert_eq!(decode(&error("no")), Err(WireError::Kind));
    assert_eq!(decode(&[200, 0x80]), Err(WireError::Kind));
    assert!(matches!(decode_state_header(&bytes("0b81a55365714e6f01")), Err(WireError::Kind)));
}

#[test]
fn member_record_needs_an_address_three_versions_and_short_metadata() {
    let valid = || MemberRecord {
        node: "b",
        addr: Some(&[127, 0, 0, 1]),
        meta: Some(&[0; MAX_META]),
        vsn: Some(&[1, 5, 2]),
        ..MemberRecord::default()
    };
    assert_eq!(decode_alive(&valid()).unwrap().versions, Versions::from_bytes([1, 5, 2, 0, 0, 0]));

    for (record, error) in [
        (MemberRecord { addr: Some(&[127, 0, 0, 1, 0]), ..valid() }, WireError::Malformed),
        (MemberRecord { vsn: Some(&[1, 5]), ..valid() }, WireError::Malformed),
        (MemberRecord { meta: Some(&[0; MAX_META + 1]), ..valid() }, WireError::Meta),
    ] {
        assert_eq!(decode_alive(&record), Err(error));
    }
}

#[test]
fn member_whose_name_is_not_utf_8_is_skipped_as_a_whole() {
    let mut entry = Vec::new();
    let alive = Alive { id: node("~"), ..alive_message() };
    append_remembered(&Remembered { alive, state: MemberState::Alive }, &mut entry);
    let name = entry.iter().position(|byte| *byte == b'~').unwrap();
    entry[name] = 0xff;

    let followed = [&entry[..], b"next"].concat();
    assert_eq!(decode_remembered(&followed), Ok((None, entry.len())));
}

#[test]
fn indirect_ping_finds_its_target_in_either_form_of_address() {
    let addr: SocketAddr = "127.0.0.1:7946".parse().unwrap();
    for target in [&[127, 0, 0, 1][..], &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 127, 0, 0, 1]] {
        let (target, source, mut request) = (Some(target), PingSource::default(), Vec::new());
        RawMessage::IndirectPing { seq: 1, node: "b", target, port: 7946, nack: true, source }
            .write(&mut request);
        assert!(matches!(decode(&request), Ok(Message::IndirectPing(m)) if m.addr == addr), "{target:?}");
    }
}

#[test]
fn messages_that_the_wire_lacks_are_not_encoded() {
    let (from, to) = (node("a"), node("b"));
    let typed = Direct { from: from.clone(), to: None, parts: Bundle::of("kind/1", b"hi") };
    let broadcast = |kind: &'static str| {
        Message::User(UserBroadcast { origin: node("a"), id: 1, kind: kind.into(), bytes: "hi".into() })
    };
    for message in [Message::Direct(typed), broadcast("kind/1"), Message::Wait(Wait { from, to, millis: 1 })]
    {
        assert_eq!(encoded(&message), Err(DoesNotFit));
    }
    assert_eq!(encoded(&broadcast("")).unwrap(), b"\x08hi");
}

#[test]
fn member_keeps_the_form_of_its_address() {
    // In this format, the 4-byte and 16-byte forms of an address are different addresses.
    let mapped = Alive { addr: "[::ffff:127.0.0.1]:7946".parse().unwrap(), ..alive_message() };
    let written = encoded(&Message::Alive(mapped.clone())).unwrap();
    let Ok(Message::Alive(read)) = decode(&written) else { panic!() };
    let member = read.into_member(Instant::now());
    assert_eq!(member.addr, "127.0.0.1:7946".parse().unwrap());
    assert!(mapped.matches(&member) && alive_message().matches(&member));
    assert_eq!(encoded(&Message::Alive(Alive::of(&member))).unwrap(), written);
}

#[test]
fn member_keeps_the_bytes_of_its_metadata() {
    // Go writes tags in arbitrary order, and compares metadata byte by byte.
    let meta = bytes("ff82a4726f6c65a3776562a26463a178");
    let tagged = Alive { meta: meta.clone().into(), ..alive_message() };
    let Ok(Message::Alive(read)) = decode(&encoded(&Message::Alive(tagged)).unwrap()) else { panic!() };
    let member = read.into_member(Instant::now());
    assert_eq!((&member.tags["role"][..], &member.tags["dc"][..], &member.meta[..]), ("web", "x", &meta[..]));
    assert_eq!(Alive::of(&member).meta, meta);
}

#[test]
fn tags_use_serf_encoding() {
    let tags = Tags::from([("k".into(), "v".into())]);
    assert_eq!(tags_as_meta(&tags), bytes("ff81a16ba176"));
    assert_eq!(tags_of_meta(&bytes("ff81a16ba176")), tags);
    for meta in ["", "ff", "6d657461", "ff81a16b", "ff81a16ba17600", "ffdfffffffff"] {
        assert_eq!(tags_of_meta(&bytes(meta)), Tags::new(), "{meta}");
    }
}

#[test]
fn latest_change_of_tags_or_metadata_wins() {
    let tags = Tags::from([("k".into(), "v".into())]);
    let wire = Wire::HashiCorp;
    let said = wire.own_words(Some(tags.clone()), None);
    assert_eq!(said, (Some(tags.clone()), Some(bytes("ff81a16ba176").into())));
    assert_eq!(wire.own_words(None, said.1.clone()), said);
    let plain = Some(Bytes::from_static(b"meta"));
    assert_eq!(wire.own_words(None, plain.clone()), (Some(Tags::new()), plain));
    assert_eq!(Wire::Native.own_words(Some(tags.clone()), None), (Some(tags), None));
}

#[test]
fn state_sender_is_found_by_its_address() {
    let wire = Wire::HashiCorp;
    let alive = |name: &str, host: u8, port: u16| Remembered {
        alive: Alive { id: node(name), addr: ([10, 0, 0, host], port).into(), ..alive_message() },
        state: MemberState::Alive,
    };
    let predecessor = Remembered { state: MemberState::Dead, ..alive("d", 1, 1) };
    let members = [alive("a", 1, 1), alive("b", 2, 1), alive("c", 2, 2), predecessor];
    let mut written = encode_state_header(5, 4, true);
    for member in &members {
        append_remembered(member, &mut written);
    }
    // A member with an invalid name does not affect the other members.
    append_remembered(&alive("a\nb", 3, 1), &mut written);
    written.extend_from_slice(b"user");
    let read = |at: &str| {
        let begun = State::begin_on(wire, written.clone().into(), at.parse().unwrap()).unwrap().unwrap();
        begun.check(usize::MAX, "b").unwrap().unwrap()
    };
    for (at, who) in [
        ("10.0.0.1:1", "a"),
        ("10.0.0.2:2", "c"),
        ("10.0.0.1:0", "a"),
        ("10.0.0.2:0", ""),
        ("10.0.0.9:1", ""),
    ] {
        let mut state = read(at);
        assert_eq!((state.header.from.name(), state.header.join, &state.user[..]), (who, true, &b"user"[..]));
        assert_eq!(state.sender().unwrap().map_or_default(|m| m.alive.id.name().to_owned()), who);
        assert_eq!(state.namesakes(), &members[1..2]);
        assert!(std::iter::from_fn(|| state.next_member()).eq(members.iter().cloned()) && state.is_empty());
    }
    for cut in 0..written.len() {
        let state = State::begin_on(wire, written[..cut].to_vec().into(), "10.0.0.1:1".parse().unwrap());
        let Ok(Ok(begun)) = state else { continue };
        assert!(begun.check(usize::MAX, "b").is_err(), "{cut}");
    }
}

#[test]
fn refusal_arrives_as_a_veto_with_its_text() {
    let wire = Wire::HashiCorp;
    let refused = State::refuse_on(wire, crate::wire::state::Refusal::NameTaken);
    let state = State::begin_on(wire, refused, "10.0.0.1:1".parse().unwrap()).unwrap();
    assert_eq!(
        state.unwrap_err().to_string(),
        "vetoed: another member of that name is alive at another address"
    );
}
