//! Tests of the packet codec's layers: labels, encryption, checksums and compression.

use std::collections::BTreeSet;

use super::*;
use crate::wire::packet::packing::PacketMessages;

/// A packet body with one message of three bytes.
const BODY: &[u8] = &[1, 3, 0, 3, 7, 7];

/// The instance ID of the node that wraps a packet.
const SENDER: u64 = 1;
/// The instance ID of the node that unwraps a packet.
const RECEIVER: u64 = 2;

fn key(byte: u8) -> Key {
    Key::from_bytes(&[byte; 16]).unwrap()
}

/// Creates a codec. If `key_byte` is given, the codec has one key, which consists of that byte.
fn new_codec(
    config: &Config,
    label: &str,
    accepted_labels: &[&str],
    key_byte: Option<u8>,
    mode: EncryptionMode,
) -> PacketCodec {
    let accepted = accepted_labels.iter().map(|label| (*label).into()).collect();
    let labels = Labels { own: label.into(), accepted };
    let keyring = key_byte.map(|byte| vec![key(byte)]);
    PacketCodec::new(config, labels, keyring.as_deref(), mode).unwrap()
}

/// Creates a codec without a key.
fn plain(label: &str) -> PacketCodec {
    new_codec(&Config::lan(), label, &[], None, EncryptionMode::Required)
}

/// Creates a codec with a key and without a label.
fn sealed(mode: EncryptionMode) -> PacketCodec {
    new_codec(&Config::lan(), "", &[], Some(1), mode)
}

/// Returns the packet for `body`, and checks its size against the overhead that the codec declares.
fn wrap(codec: &mut PacketCodec, body: &[u8]) -> Vec<u8> {
    let mut packet = Vec::new();
    codec.wrap(SENDER, Some(RECEIVER), body, &mut packet).unwrap();
    assert!(packet.len() <= body.len() + codec.overhead());
    assert!(packet.len() >= codec.least_overhead());
    packet
}

/// Returns the body of `packet`.
fn unwrap(codec: &mut PacketCodec, packet: &[u8]) -> Result<Vec<u8>, WireError> {
    let mut packet = packet.to_vec();
    let unwrapped = codec.unwrap(RECEIVER, &mut packet, |_| {})?;
    Ok(unwrapped.body.to_vec())
}

#[test]
fn encryption_modes_of_neighbouring_steps_understand_each_other() {
    let steps = [EncryptionMode::Off, EncryptionMode::Outgoing, EncryptionMode::Required];
    for from in steps {
        for to in steps {
            let (mut a, mut b) = (sealed(from), sealed(to));
            let taken = unwrap(&mut b, &wrap(&mut a, BODY));
            let expected = if from == EncryptionMode::Off && to == EncryptionMode::Required {
                Err(WireError::Unsealed)
            } else {
                Ok(BODY.to_vec())
            };
            assert_eq!(taken, expected, "{from:?} to {to:?}");
            // Nodes in adjacent modes can always communicate.
            assert_eq!(sealed(from).seals_out(), from != EncryptionMode::Off);
        }
    }
}

#[test]
fn node_without_a_key_and_node_that_encrypts_reject_each_other() {
    assert_eq!(
        unwrap(&mut plain(""), &wrap(&mut sealed(EncryptionMode::Outgoing), BODY)),
        Err(WireError::Sealed)
    );
    assert_eq!(
        unwrap(&mut sealed(EncryptionMode::Required), &wrap(&mut plain(""), BODY)),
        Err(WireError::Unsealed)
    );
}

#[test]
fn verify_settings_select_the_encryption_mode() {
    let config = |outgoing, incoming| Config {
        gossip_verify_outgoing: outgoing,
        gossip_verify_incoming: incoming,
        ..Config::lan()
    };
    assert_eq!(config(false, false).sealing(), EncryptionMode::Off);
    assert_eq!(config(true, false).sealing(), EncryptionMode::Outgoing);
    assert_eq!(config(true, true).sealing(), EncryptionMode::Required);
    assert_eq!(config(false, true).validate().unwrap_err().field, "gossip_verify_incoming");
}

#[test]
fn label_is_accepted_if_it_is_the_nodes_own_or_listed() {
    let mut a = plain("old");
    let packet = wrap(&mut a, BODY);
    let hears = |own: &str, accepted: &[&str]| {
        unwrap(&mut new_codec(&Config::lan(), own, accepted, None, EncryptionMode::Off), &packet)
    };
    assert_eq!(hears("old", &[]), Ok(BODY.to_vec()));
    assert_eq!(hears("new", &["other", "old"]), Ok(BODY.to_vec()));
    for (own, accepted) in [("new", &[][..]), ("", &[]), ("ol", &["oldd", ""]), ("OLD", &[])] {
        assert_eq!(hears(own, accepted), Err(WireError::Label), "{own} {accepted:?}");
    }
}

#[test]
fn packet_without_a_label_is_accepted_only_if_the_empty_label_is_listed() {
    let unlabelled = wrap(&mut plain(""), BODY);
    let mut b = new_codec(&Config::lan(), "new", &[""], None, EncryptionMode::Off);
    assert_eq!(unwrap(&mut b, &unlabelled), Ok(BODY.to_vec()));
    assert_eq!(unwrap(&mut plain("new"), &unlabelled), Err(WireError::Label));
}

#[test]
fn clusters_with_one_key_and_different_labels_stay_apart() {
    let mut a = new_codec(&Config::lan(), "a", &[], Some(1), EncryptionMode::Required);
    let mut packet = wrap(&mut a, BODY);
    let mut b = new_codec(&Config::lan(), "b", &[], Some(1), EncryptionMode::Required);
    assert_eq!(unwrap(&mut b, &packet), Err(WireError::Label));
    packet[3] = b'b';
    assert_eq!(unwrap(&mut b, &packet), Err(WireError::Seal), "the label is authenticated");
}

#[test]
fn labels_and_keys_change_while_a_node_runs() {
    let ring = [key(1)];
    let mut a = new_codec(&Config::lan(), "old", &[], Some(1), EncryptionMode::Off);
    let room = a.overhead();
    a.change(Labels { own: "new".into(), accepted: vec!["old".into()] }, &ring, EncryptionMode::Outgoing)
        .unwrap();
    let mut b = new_codec(&Config::lan(), "new", &[], Some(1), EncryptionMode::Required);
    assert_eq!(unwrap(&mut b, &wrap(&mut a, BODY)), Ok(BODY.to_vec()));
    assert_eq!(a.overhead(), room);
    let long = Labels::new("l".repeat(256));
    assert_eq!(a.change(long, &ring, EncryptionMode::Off).unwrap_err().field, "label");
    assert_eq!(unwrap(&mut b, &wrap(&mut a, BODY)), Ok(BODY.to_vec()), "nothing has changed");
}

#[test]
fn a_damaged_packet_is_dropped_whether_sealed_or_with_a_checksum() {
    for ring in [None, Some(1)] {
        let make = || new_codec(&Config::lan(), "", &[], ring, EncryptionMode::Required);
        let packet = wrap(&mut make(), BODY);
        let mut reader = make();
        for at in 2 * 8..packet.len() * 8 {
            let mut damaged = packet.clone();
            damaged[at / 8] ^= 1 << (at % 8);
            assert!(unwrap(&mut reader, &damaged).is_err(), "bit {at}");
        }
        assert_eq!(unwrap(&mut reader, &packet), Ok(BODY.to_vec()));
    }
}

#[test]
fn packet_without_a_checksum_is_accepted() {
    let without = Config { packet_checksum: false, ..Config::lan() };
    let packet = wrap(&mut new_codec(&without, "", &[], None, EncryptionMode::Off), BODY);
    assert_eq!(packet.len(), 2 + BODY.len());
    assert_eq!(unwrap(&mut plain(""), &packet), Ok(BODY.to_vec()), "the checksum is optional");
}

#[test]
fn a_packet_is_compressed_where_that_makes_it_shorter() {
    let config = Config { compress_packets: true, ..Config::lan() };
    let text: Vec<u8> = b"one member, another member; ".repeat(40);
    for ring in [None, Some(1)] {
        let mut a = new_codec(&config, "", &[], ring, EncryptionMode::Required);
        let mut b = new_codec(&Config::lan(), "", &[], ring, EncryptionMode::Required);
        let (short, long) = (wrap(&mut a, &text), wrap(&mut a, BODY));
        assert!(short.len() < text.len() / 3 && long.len() > BODY.len());
        assert_eq!(unwrap(&mut b, &short), Ok(text.clone()));
        assert_eq!(unwrap(&mut b, &long), Ok(BODY.to_vec()));
    }
}

#[test]
fn nested_packet_is_rejected() {
    let config = Config { compress_packets: true, packet_checksum: false, ..Config::lan() };
    let mut a = new_codec(&config, "", &[], None, EncryptionMode::Off);
    // Nest a valid compressed packet where a message is expected.
    let inner = wrap(&mut a, &b"\x28\x02\x00\x03\x07".repeat(100));
    let mut body = vec![1];
    body.extend_from_slice(&(inner.len() as u16).to_le_bytes());
    body.extend_from_slice(&inner);
    let packet = wrap(&mut a, &body);
    let taken = unwrap(&mut plain(""), &packet).unwrap();
    let parts: Vec<_> =
        PacketMessages::of(&taken).unwrap().map(|part| crate::wire::native::decode(part.unwrap())).collect();
    assert_eq!(parts, [Err(WireError::Kind)], "a nested packet is not a valid message");
}

#[test]
fn encrypted_streams_and_packets_never_begin_alike() {
    let (mut a, mut seen) = (sealed(EncryptionMode::Required), BTreeSet::new());
    for _ in 0..100 {
        let StreamPreamble::Sealed(head, opening) = a.open_stream(1) else {
            panic!("expected an encrypted stream")
        };
        assert!(head.ends_with(&opening.to_bytes()) && seen.insert(opening.half.number));
        assert!(a.admit_stream(PacketHeader::of(&head).unwrap()).unwrap());
    }
}

#[test]
fn plaintext_stream_is_admitted_according_to_mode_and_label() {
    let StreamPreamble::Plain(head) = sealed(EncryptionMode::Off).open_stream(1) else {
        panic!("expected a plaintext stream")
    };
    let head = PacketHeader::of(&head).unwrap();
    assert_eq!(sealed(EncryptionMode::Required).admit_stream(head), Err(WireError::Unsealed));
    assert_eq!(sealed(EncryptionMode::Outgoing).admit_stream(head), Ok(false));
    assert_eq!(plain("x").admit_stream(head), Err(WireError::Label));
}

#[test]
fn bad_labels_are_named() {
    let labels = |own: usize, accepted: &[usize]| Labels {
        own: "l".repeat(own),
        accepted: accepted.iter().map(|len| "l".repeat(*len)).collect(),
    };
    assert_eq!(labels(255, &[0, 255]).check(), Ok(()));
    assert_eq!(labels(256, &[]).check().unwrap_err().field, "label");
    assert_eq!(labels(1, &[256]).check().unwrap_err().field, "accept_labels");
    assert_eq!(labels(1, &[1; MAX_LABELS + 1]).check().unwrap_err().field, "accept_labels");
}

#[test]
fn packet_stays_within_its_size_when_the_label_changes() {
    let config = Config::lan();
    for first in ["", "shop"] {
        let mut codec =
            PacketCodec::new(&config, Labels::new(first), None, EncryptionMode::Required).unwrap();
        let (room, mut out) = (config.udp_buffer_size - codec.overhead(), Vec::new());
        codec.change(Labels::new("x".repeat(SPARE_LABEL)), &[], EncryptionMode::Required).unwrap();
        codec.wrap(1, None, &vec![7; room], &mut out).unwrap();
        assert!(out.len() <= config.udp_buffer_size, "{} bytes after {first:?}", out.len());
    }
}
