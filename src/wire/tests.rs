//! Tests both sides of the wire's limits. A receiver must accept exactly what a sender may write, because a
//! message at a limit would otherwise be lost without an error for its sender.

use bytes::Bytes;

use super::bundle::{Bundle, Bundler, part_len};
use super::hashicorp::framing::{self, MAX_EXPANDED};
use super::hashicorp::messages::kind;
use super::key_rotation::{AddressedCommand, RotationCommand};
use super::link::{DeliveryMode, MAX_AROUND, MessageFrame};
use super::message::{Ack, MAX_KIND, Message};
use super::packet::header::MAX_LABEL;
use super::packet::packing::MAX_PARTS;
use super::{DoesNotFit, Wire, WireError, native, shared_state};
use crate::link::Lane;
use crate::membership::{NodeId, Versions};

#[test]
fn message_may_have_exactly_the_maximum_size() {
    let message = Message::Ack(Ack::empty(1));
    for wire in [Wire::Native, Wire::HashiCorp] {
        let bytes = wire.encoded(&message, usize::MAX).unwrap();
        assert_eq!(wire.encoded(&message, bytes.len()), Ok(bytes.clone()));
        assert_eq!(wire.encoded(&message, bytes.len() - 1), Err(DoesNotFit));
    }
}

#[test]
fn largest_headers_need_exactly_their_reserved_space() {
    let id = NodeId::new("n".repeat(255), u64::MAX);
    let parts = [0; 1000];
    let len = native::encode_direct(&id, Some(&id), &parts, &mut [0; 2000]).unwrap();
    assert_eq!(len, native::around_direct(255, 255) + parts.len());

    let kind = "k".repeat(MAX_KIND);
    let mode = DeliveryMode::Request(u64::MAX);
    let request =
        MessageFrame { lane: Lane::Ordered, number: u64::MAX, mode, name: kind.as_bytes(), payload: &[] };
    let mut header = Vec::new();
    request.begin(0, &mut header);
    assert_eq!(header.len(), MAX_AROUND);
}

#[test]
fn each_feature_begins_with_its_protocol_version() {
    type Feature = fn(Wire, Versions) -> bool;
    // Each feature, with its first version on the native wire and on HashiCorp's wire.
    let features: [(Feature, _, _); 2] = [(Wire::pings_streams, 1, 3), (Wire::sends_nacks, 1, 4)];

    for (row, (has_feature, native, hashicorp)) in features.into_iter().enumerate() {
        for (wire, first) in [(Wire::Native, native), (Wire::HashiCorp, hashicorp)] {
            for max in 1..=6 {
                let versions = Versions::from_bytes([1, max, 1, 0, 0, 0]);
                let is_expected = first <= max;
                assert_eq!(has_feature(wire, versions), is_expected, "row {row}, {wire:?}, version {max}");
            }
        }
    }
}

#[test]
fn only_native_nodes_below_version_5_are_too_old() {
    let versions = |max| Versions::from_bytes([1, max, 1, 0, 0, 0]);
    assert_eq!([4, 5, 6].map(|max| Wire::Native.is_too_old(versions(max))), [true, false, false]);
    assert!(!Wire::HashiCorp.is_too_old(versions(1)));
}

#[test]
fn bundle_carries_the_longest_kind_and_the_largest_payload() {
    let kind = "k".repeat(MAX_KIND);
    let payload = Bytes::from(vec![7; usize::from(u16::MAX)]);
    let size = part_len(kind.len(), payload.len());

    let mut bundler = Bundler::default();
    assert!(!bundler.push(&kind, &payload, size - 1));
    assert!(bundler.push(&kind, &payload, size));

    let bundle = Bundle::read(&bundler.into_bytes()).unwrap();
    assert_eq!(Vec::from_iter(bundle.parts()), [(kind.as_str(), payload)]);
}

#[test]
fn rotation_command_carries_the_longest_label() {
    let command = |len| AddressedCommand {
        from: NodeId::new("a", 1),
        to: NodeId::new("b", 2),
        order: RotationCommand::Say("l".repeat(len)),
    };
    let transmit = |len| native::decode_order(&native::encode_order(&command(len)));

    assert_eq!(transmit(MAX_LABEL), Ok(command(MAX_LABEL)));
    assert_eq!(transmit(MAX_LABEL + 1), Err(WireError::Label));
}

#[test]
fn shared_states_may_fill_their_room_and_their_number_of_keys() {
    let state = [("key", Bytes::from_static(b"state"))];
    let size = shared_state::OVERHEAD + "key".len() + "state".len();
    assert!(shared_state::encode(&state, size).1.is_empty());
    assert_eq!(shared_state::encode(&state, size - 1).1, ["key"]);

    let mut states = vec![("key", Bytes::new()); shared_state::MAX_KEYS];
    states.push(("one too many", Bytes::new()));
    let (bytes, omitted_keys) = shared_state::encode(&states, usize::MAX);
    assert_eq!(omitted_keys, ["one too many"]);
    assert_eq!(shared_state::decode(bytes).unwrap().len(), shared_state::MAX_KEYS);
}

/// Returns the length of each message in the content of a HashiCorp packet.
fn message_lengths(content: &[u8]) -> Result<Vec<usize>, WireError> {
    let mut lengths = Vec::new();
    framing::each_message(content, |message| lengths.push(message.len()))?;
    Ok(lengths)
}

#[test]
fn hashicorp_packet_may_have_the_most_messages_and_the_largest_expansion() {
    let mut compound = Vec::new();
    framing::put_compound(&[&[kind::USER][..]; MAX_PARTS], &mut compound).unwrap();
    assert_eq!(message_lengths(&compound), Ok(vec![1; MAX_PARTS]));

    let mut compressed = Vec::new();
    assert!(framing::put_compressed(&vec![kind::USER; MAX_EXPANDED], &mut compressed));
    assert_eq!(message_lengths(&compressed), Ok(vec![MAX_EXPANDED]));
}

#[test]
fn hashicorp_user_message_in_a_packet_may_have_65535_bytes() {
    let decode = |payload_len: usize| Wire::HashiCorp.decode(&vec![kind::USER; 1 + payload_len]);

    let Ok(Message::Direct(direct)) = decode(65_535) else { panic!("the message was refused") };
    assert_eq!(Vec::from_iter(direct.parts.parts().map(|(_, payload)| payload.len())), [65_535]);
    assert_eq!(decode(65_536), Err(WireError::TooLong));
}
