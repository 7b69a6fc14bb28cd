//! Golden-byte tests for streams in wire format 1. The tests for single messages are with the packet tests.
//! Changing these bytes breaks compatibility with released versions.
//!
//! The expected bytes are written in hexadecimal. Underscores separate the fields, and `RUN` stands for the
//! instance ID that all nodes in these tests have.

use bytes::Bytes;
use data_encoding::HEXLOWER;

use super::message::{Alive, Message, PayloadAddress, Receipt, Remembered, Suspect, UserBroadcast};
use super::native;
use super::packet::header::Envelope;
use super::relay::{BroadcastId, BroadcastIds, Relay, RelayMessage};
use super::state::{Refusal, State, StateHeader};
use super::stream::{OTHER_WIRE, StreamKind};
use crate::gossip::ring::Segment;
use crate::link::{Carrier, Hello, Limits, ReceivedRange, SentRange, Welcome};
use crate::membership::{Evidence, MemberState, NodeId, PackedTags, Tags, Versions};

/// The encoding of the instance ID that [`id`] assigns.
const RUN: &str = "0807060504030201";

fn id(name: &str) -> NodeId {
    NodeId::new(name, 0x0102_0304_0506_0708)
}

/// Builds the expected hex string from the template `text`. Replaces `RUN` with the instance ID and removes
/// the underscores.
fn golden(text: &str) -> String {
    text.replace("RUN", RUN).replace('_', "")
}

fn remembered(addr: &str, state: MemberState) -> Remembered {
    let alive = Alive {
        id: id("b"),
        incarnation: 300,
        addr: addr.parse().unwrap(),
        tags: PackedTags::pack(&Tags::from([("k".into(), "v".into())])),
        meta: Bytes::from_static(b"m"),
        versions: Versions::from_bytes([1, 1, 1, 2, 4, 3]),
    };
    Remembered { alive, state }
}

#[test]
fn golden_bytes_of_a_full_state() {
    let header = StateHeader {
        from: id("a"),
        versions: Versions::from_bytes([1, 1, 1, 0, 0, 0]),
        join: true,
        tentative: false,
        members: 0,
        user_len: 0,
    };
    let states = [MemberState::Alive, MemberState::Suspect, MemberState::Dead, MemberState::Left];
    let members: Vec<_> = states
        .into_iter()
        .map(|state| remembered("127.0.0.1:7946", state))
        .chain([remembered("[::1]:7946", MemberState::Alive)])
        .collect();

    let bytes = State::encode(header, members.clone().into_iter(), b"user");
    let rest = "_0162RUN_fb2c01_007f000001fb0a1f_0601006b010076_016d_010101020403";
    let last = "00_0162RUN_fb2c01_0100000000000000000000000000000001fb0a1f_0601006b010076_016d_010101020403";
    let expected =
        format!("00_0161RUN_010101000000_01_05_04_00{rest}_01{rest}_02{rest}_03{rest}_{last}_75736572");
    assert_eq!(HEXLOWER.encode(&bytes), golden(&expected));

    let mut state = State::decode(bytes, "me").unwrap().unwrap();
    assert!(members.iter().all(|member| state.next_member().as_ref() == Some(member)));
}

#[test]
fn golden_bytes_of_each_refusal() {
    let all = [
        (Refusal::Label, "01_00_00"),
        (Refusal::Wire, "01_01_00"),
        (Refusal::Version, "01_02_00"),
        (Refusal::Key, "01_03_00"),
        (Refusal::NameTaken, "01_04_00"),
        (Refusal::Removed, "01_05_00"),
        (Refusal::Vetoed("no".into()), "01_06_026e6f"),
        (Refusal::Address, "01_07_00"),
    ];

    for (refusal, expected) in all {
        let bytes = State::refuse(refusal.clone());
        assert_eq!(HEXLOWER.encode(&bytes), golden(expected), "{refusal:?}");
        assert_eq!(State::decode(bytes, "me"), Ok(Err(refusal)));
    }
}

#[test]
fn unknown_refusal_code_is_read_as_a_veto() {
    let later = State::decode(Bytes::from_static(&[1, 99, 0]), "me");
    assert_eq!(later, Ok(Err(Refusal::Vetoed("refusal 99".into()))), "a code from a future version");
}

#[test]
fn golden_bytes_of_each_evidence() {
    let all = [
        (Evidence::NoAnswer { direct: true, helpers: 3, nacks: 2, healthy: true }, "00_030302"),
        (Evidence::Silent { helpers: 3 }, "00_070303"),
        (Evidence::Refused, "01_000000"),
        (Evidence::PushPull, "02_000000"),
        (Evidence::Hearsay, "03_000000"),
        (Evidence::ForceLeave, "04_000000"),
        (Evidence::Announced, "05_000000"),
        (Evidence::Replaced, "06_000000"),
        (Evidence::Probation, "07_000000"),
    ];

    for (evidence, expected) in all {
        let message = Message::Suspect(Suspect { id: id("b"), incarnation: 3, from: "a".into(), evidence });
        let bytes = native::encoded(&message, 1400).unwrap();
        assert_eq!(
            HEXLOWER.encode(&bytes),
            golden(&format!("04_0162RUN_03_0161_{expected}")),
            "{evidence:?}"
        );
        assert_eq!(native::decode(&bytes), Ok(message));
    }
}

#[test]
fn golden_bytes_that_open_a_stream_and_that_refuse_its_wire() {
    let open = |label, kind| HEXLOWER.encode(&Envelope::new(label).unwrap().open_stream(kind));
    assert_eq!(open("", StreamKind::PushPull), golden("b1_00_01"));
    assert_eq!(open("", StreamKind::Ping), golden("b1_00_02"));
    assert_eq!(open("x", StreamKind::PushPull), golden("b1_f40178_00_01"));
    assert_eq!(HEXLOWER.encode(&OTHER_WIRE), golden("ffffffff_b1_b1"));
}

#[test]
fn golden_bytes_of_join_flags() {
    let versions = Versions::from_bytes([1, 1, 1, 0, 0, 0]);
    for (join, tentative, byte) in
        [(false, false, "00"), (true, false, "01"), (true, true, "02"), (false, true, "03")]
    {
        let header = StateHeader { from: id("a"), versions, join, tentative, members: 3, user_len: 0 };
        assert_eq!(
            HEXLOWER.encode(&State::head(&header, 4)),
            golden(&format!("00_0161RUN_010101000000_{byte}_03_04"))
        );
    }
}

#[test]
fn golden_bytes_of_application_streams() {
    let direct = native::encode_address(&PayloadAddress::Direct { from: id("a"), to: id("b") });
    assert_eq!(HEXLOWER.encode(&direct), golden("00_0161RUN_0162RUN"));
    let broadcast =
        native::encode_address(&PayloadAddress::Broadcast { origin: id("a"), id: 9, kind: "".into() });
    assert_eq!(HEXLOWER.encode(&broadcast), golden("01_0161RUN_09_00"));
    let typed =
        native::encode_address(&PayloadAddress::Broadcast { origin: id("a"), id: 9, kind: "k/1".into() });
    assert_eq!(HEXLOWER.encode(&typed), golden("01_0161RUN_09_036b2f31"));
    let receipts = [Receipt::Taken, Receipt::NoHandler, Receipt::Busy, Receipt::NotMe, Receipt::Undecodable];
    assert_eq!(receipts.map(native::encode_receipt), [0, 1, 2, 3, 4]);
    let open = Envelope::new("").unwrap().open_stream(StreamKind::Link);
    assert_eq!(HEXLOWER.encode(&open), "b10003");
}

#[test]
fn golden_bytes_of_link_handshake() {
    let hello = Hello {
        from: id("a"),
        to: id("b"),
        link: 7,
        carrier: Carrier::Main,
        connection: 9,
        welcomed: 8,
        lanes: vec![SentRange { first: 1, next: 2 }, SentRange { first: 3, next: 300 }],
        answers: 4,
        longest_answer: 70_000,
    };

    let bytes = native::encode_hello(&hello);
    assert_eq!(HEXLOWER.encode(&bytes), golden("0161RUN_0162RUN_07_00_09_08_020102_03fb2c01_04_fc70110100"));
    assert_eq!(native::decode_hello(&bytes), Ok(hello));
}

#[test]
fn golden_bytes_of_link_welcome() {
    let unknown = ReceivedRange { next: None, refused: vec![] };
    let received = ReceivedRange { next: Some(5), refused: vec![(3, Receipt::Busy)] };
    let limits = Limits { ordered: 5, message: 300 };
    let welcome = Ok(Welcome { lanes: vec![unknown, received], limits });

    let bytes = native::encode_welcome(&welcome);
    assert_eq!(HEXLOWER.encode(&bytes), "00020000010509030000000000000002_05_fb2c01".replace('_', ""));
    assert_eq!(native::decode_welcome(&bytes), Ok(welcome));
}

#[test]
fn golden_bytes_of_link_refusal() {
    let refused = Err(Refusal::NotMe);
    assert_eq!(HEXLOWER.encode(&native::encode_welcome(&refused)), "010800");
    assert_eq!(native::decode_welcome(&[1, 8, 0]), Ok(refused));
}

#[test]
fn golden_bytes_of_relayed_broadcasts() {
    let broadcast =
        UserBroadcast { origin: id("a"), id: 9, kind: "k".into(), bytes: Bytes::from_static(b"hi") };
    let relay = Relay { seq: 3, segment: Segment { first: 1, last: 2 }, broadcast };
    let bytes = native::encode_relay(relay.seq, relay.segment, &relay.broadcast).unwrap();
    assert_eq!(
        HEXLOWER.encode(&bytes),
        golden("0b_03000000_0100000000000000_0200000000000000_07_0161RUN_09_016b_026869")
    );
    assert_eq!(native::decode_relay(&bytes), Some(Ok(RelayMessage::Relay(relay))));
}

#[test]
fn golden_bytes_of_broadcast_ids() {
    let ids = [("a", 9), ("a", 10), ("b", 9)].map(|(name, number)| BroadcastId { origin: id(name), number });
    let message = BroadcastIds { from: id("c"), ids: ids.to_vec() };
    let expected = "_0163RUN_0161RUN_0900000000000000_00_0a00000000000000_0162RUN_0900000000000000";

    let (bytes, count) = native::encode_i_have(&id("c"), &ids, 1000);
    assert_eq!((HEXLOWER.encode(&bytes), count), (golden(&format!("0c{expected}")), 3));
    assert_eq!(native::decode_relay(&bytes), Some(Ok(RelayMessage::IHave(message.clone()))));

    let (bytes, _) = native::encode_graft(&id("c"), &ids, 1000);
    assert_eq!(HEXLOWER.encode(&bytes), golden(&format!("0d{expected}")));
    assert_eq!(native::decode_relay(&bytes), Some(Ok(RelayMessage::Graft(message))));

    // Only the IDs that fit are encoded.
    let (bytes, count) = native::encode_graft(&id("c"), &ids, 40);
    assert_eq!((bytes.len(), count), (38, 2));
}
