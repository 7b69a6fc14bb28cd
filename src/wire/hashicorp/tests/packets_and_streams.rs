//! Tests of the packets and streams that carry the messages: labels, encryption, checksums and size limits.

use super::*;
use crate::config::Config;
use crate::keyring::{EncryptionMode, Key};
use crate::wire::packet::packing::{Packer, PacketMessages};
use crate::wire::packet::{Labels, PacketCodec};

/// Creates a codec with one key for each of `key_bytes`.
fn codec(config: &Config, label: &str, key_bytes: &[u8], mode: EncryptionMode) -> PacketCodec {
    let keys: Vec<Key> = key_bytes.iter().map(|byte| Key::from_bytes(&[*byte; 32]).unwrap()).collect();
    let keyring = if keys.is_empty() { None } else { Some(&keys[..]) };
    let salt = keys.len() as u64 + 7;
    PacketCodec::new(config, Labels::new(label), keyring, mode).unwrap().salted(salt)
}

/// Sends `messages` in one packet, and returns the messages that the receiver decodes.
fn transmit(
    sender: &mut PacketCodec,
    receiver: &mut PacketCodec,
    messages: &[Message],
) -> Result<Vec<Message>, WireError> {
    let mut body = vec![0; 1400];
    let mut packer = Packer::body(&mut body).speaking(Wire::HashiCorp);
    for message in messages {
        assert!(packer.push(message));
    }

    let mut packet = Vec::new();
    sender.wrap(1, None, packer.written().unwrap(), &mut packet).unwrap();

    let unwrapped = receiver.unwrap(2, &mut packet, |_| {})?;
    let parts = PacketMessages::of(unwrapped.body)?;
    parts.map(|part| decode(part?)).collect()
}

#[test]
fn packets_pass_with_each_label_key_and_version() {
    let messages: Vec<Message> = golden().into_iter().map(|(message, _)| message).collect();
    for (protocol, compress_packets) in [(1, false), (2, true), (5, false), (5, true)] {
        let config =
            Config { wire: Wire::HashiCorp, hashicorp_protocol: protocol, compress_packets, ..Config::lan() };
        for (label, keys) in [("", &[][..]), ("town", &[]), ("", &[1]), ("town", &[1, 2])] {
            let of = |keys: &[u8]| codec(&config, label, keys, EncryptionMode::Required);
            for some in [&messages[..1], &messages[..]] {
                assert_eq!(transmit(&mut of(keys), &mut of(keys), some).as_deref(), Ok(some));
            }
            let mut elsewhere = codec(&config, "village", keys, EncryptionMode::Required);
            assert_eq!(transmit(&mut of(keys), &mut elsewhere, &messages), Err(WireError::Label));
            if !keys.is_empty() {
                assert_eq!(transmit(&mut of(keys), &mut of(&[9]), &messages), Err(WireError::Sealed));
                let mut open = codec(&config, label, keys, EncryptionMode::Outgoing);
                assert_eq!(transmit(&mut of(&[]), &mut open, &messages).as_deref(), Ok(&messages[..]));
                assert!(transmit(&mut of(&[]), &mut of(keys), &messages).is_err());
            }
        }
    }
}

#[test]
fn messages_before_a_damaged_part_of_a_packet_are_kept() {
    let config = Config { wire: Wire::HashiCorp, ..Config::lan() };
    let mut receiver = codec(&config, "", &[], EncryptionMode::Off);
    let mut receive = |mut packet: Vec<u8>| {
        let unwrapped = receiver.unwrap(2, &mut packet, |_| {})?;
        let parts = PacketMessages::of(unwrapped.body)?;
        Ok::<Vec<_>, WireError>(parts.map(|part| decode(part?)).collect())
    };

    // A compound message announces two nacks, and ends inside the second.
    let parts = receive(bytes("0702000900090b81a55365714e6f010b81")).unwrap();
    assert!(matches!(parts[..], [Ok(Message::Nack(Nack { seq: 1 })), Err(_)]), "{parts:?}");
    assert_eq!(receive(bytes("0702000900090b81")), Err(WireError::Truncated));

    // Nested compound messages can hold more messages than this node reads from one packet.
    let nack = bytes("0b81a55365714e6f01");
    let mut full = Vec::new();
    framing::put_compound(&[&nack[..]; 255], &mut full).unwrap();
    let mut nested = Vec::new();
    framing::put_compound(&[&full, &nack], &mut nested).unwrap();
    let is_read = Vec::from_iter(receive(nested).unwrap().iter().map(Result::is_ok));
    assert_eq!(is_read, [vec![true; 255], vec![false]].concat());
}

#[test]
fn replayed_packet_is_dropped_even_where_plaintext_is_accepted() {
    let config = Config { wire: Wire::HashiCorp, ..Config::lan() };
    let [mut sender, mut receiver] =
        [1, 2].map(|salt| codec(&config, "", &[1], EncryptionMode::Outgoing).salted(salt));
    let mut body = vec![0; 100];
    let mut packer = Packer::body(&mut body).speaking(Wire::HashiCorp);
    assert!(packer.push(&Message::Nack(Nack { seq: 1 })));
    let mut packet = Vec::new();
    sender.wrap(1, None, packer.written().unwrap(), &mut packet).unwrap();

    assert!(receiver.unwrap(2, &mut packet.clone(), |_| {}).is_ok());
    assert_eq!(receiver.unwrap(2, &mut packet, |_| {}).err(), Some(WireError::Replayed));
}

#[test]
fn checksum_depends_on_the_highest_version_of_the_receiver() {
    let receiver = |max| Some(crate::membership::Versions::from_bytes([1, max, 2, 0, 0, 0]));
    let cases = [
        (true, 2, receiver(5), true),
        (true, 2, receiver(4), false),
        (true, 2, None, false),
        (true, 5, None, true),
        (false, 5, receiver(5), false),
    ];
    for (packet_checksum, hashicorp_protocol, receiver, has_checksum) in cases {
        let config = Config { wire: Wire::HashiCorp, hashicorp_protocol, packet_checksum, ..Config::lan() };
        let mut body = vec![0; 1400];
        let mut packer = Packer::body(&mut body).speaking(Wire::HashiCorp);
        assert!(packer.push(&golden()[0].0));

        let mut packet = Vec::new();
        let mut codec = codec(&config, "", &[], EncryptionMode::Required);
        codec.wrap_for(1, None, receiver, packer.written().unwrap(), &mut packet).unwrap();
        assert_eq!(
            packet[0] == messages::kind::HAS_CRC,
            has_checksum,
            "{hashicorp_protocol} to {receiver:?}"
        );
    }
}

#[test]
fn full_packet_with_overhead_fits_size_limit() {
    for protocol in [1, 5] {
        let config = Config { wire: Wire::HashiCorp, hashicorp_protocol: protocol, ..Config::lan() };
        let mut codec = codec(&config, &"l".repeat(255), &[1], EncryptionMode::Required);
        let mut gossip = crate::gossip::Gossip::<u32>::new(&config, codec.overhead(), 7, Instant::now());
        for n in 0..200_u32 {
            let news = crate::gossip::MembershipUpdate::Written(vec![messages::kind::USER; 13].into());
            gossip.news(&NodeId::new(n.to_string(), 1), news, Instant::now()).unwrap();
        }
        let mut packet = Vec::new();
        codec.wrap(1, None, gossip.packet(4, |_, _| {}).unwrap(), &mut packet).unwrap();
        assert!((1160..=1200).contains(&packet.len()), "{}", packet.len());
    }
}

#[test]
fn stream_messages_authenticate_the_stream_label() {
    let config = Config { wire: Wire::HashiCorp, ..Config::lan() };
    let text = b"\x08all the same all the same".repeat(20);
    for compress in [false, true] {
        let (mut one, mut other) = (
            codec(&config, "town", &[1], EncryptionMode::Required),
            codec(&config, "town", &[1], EncryptionMode::Required),
        );
        let written = one.wrap_message(b"town", compress, text.clone()).unwrap();
        assert_eq!(stream::Extent::default().look(&written), Ok(stream::Arrived::Whole(written.len())));
        assert_eq!(other.unwrap_message(b"", written.clone(), 1000), Err(WireError::Sealed));
        assert_eq!(other.unwrap_message(b"town", written, 1000), Ok((text.clone(), true)));
        let mut plain = codec(&config, "town", &[], EncryptionMode::Off);
        let encrypted = one.wrap_message(b"town", compress, text.clone()).unwrap();
        assert_eq!(plain.unwrap_message(b"town", encrypted, 1000), Err(WireError::Sealed));
        let written = plain.wrap_message(b"town", compress, text.clone()).unwrap();
        assert_eq!(other.unwrap_message(b"town", written.clone(), 1000), Err(WireError::Unsealed));
        let mut lenient = codec(&config, "town", &[1], EncryptionMode::Outgoing);
        assert_eq!(lenient.unwrap_message(b"town", written.clone(), 1000), Ok((text.clone(), false)));
        assert_eq!(plain.unwrap_message(b"town", written, 1000), Ok((text.clone(), false)));
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn largest_encrypted_message_matches_memberlist_limit() {
    for protocol in [1, 2] {
        let config = Config { wire: Wire::HashiCorp, hashicorp_protocol: protocol, ..Config::lan() };
        let mut codec = codec(&config, "town", &[1], EncryptionMode::Required);
        let longest = packet::max_message(protocol, true);
        let mut sealed = |len| {
            let mut message = Vec::new();
            push_pull::UserMessage { bytes: &vec![7; len], old: false }.write(&mut message);
            // The kind and length are excluded from the limit.
            codec.wrap_message(b"town", false, message).unwrap().len() - 5
        };
        assert!(
            sealed(longest) <= packet::MAX_TAKEN && sealed(longest + 1) > packet::MAX_TAKEN,
            "{protocol}"
        );
    }
    assert_eq!(packet::max_message(2, false), packet::MAX_TAKEN);
}

#[test]
fn the_end_of_a_message_on_a_stream_is_found_however_it_trickles_in() {
    let mut state = encode_state_header(2, 3, false);
    for name in ["a", "b"] {
        let alive = Alive { id: node(name), ..alive_message() };
        append_remembered(&Remembered { alive, state: MemberState::Alive }, &mut state);
    }
    state.extend_from_slice(b"xyz");
    let mut user = Vec::new();
    push_pull::UserMessage { bytes: &[7; 300], old: false }.write(&mut user);
    let mut packed = Vec::new();
    assert!(framing::put_compressed(&[8; 1000], &mut packed));
    for message in [state, user, packed, bytes("0a000000050102030405"), bytes("0d81a54572726f72a178")] {
        let (mut extent, whole) = (stream::Extent::default(), message.len());
        for len in 0..whole {
            let look = extent.look(&message[..len]);
            assert!(
                matches!(look, Ok(stream::Arrived::Missing(n)) if (1..=whole - len).contains(&n)),
                "{look:?}"
            );
        }
        assert_eq!(extent.look(&[&message[..], b"more"].concat()), Ok(stream::Arrived::Whole(whole)));
    }
    assert_eq!(stream::Extent::default().look(&[4]), Err(WireError::Kind));
}
