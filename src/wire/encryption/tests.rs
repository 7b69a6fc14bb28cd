//! Tests of packet encryption, the replay window and stream encryption. Instance IDs are small numbers:
//! usually 1 for the sender and 2 for the receiver.

use super::*;

/// The plaintext header of the packets in these tests.
const HEAD: [u8; 3] = [0xB1, 1, 2];

fn key(byte: u8) -> Key {
    Key::from_bytes(&[byte; 32]).unwrap()
}

/// Returns one key for each of `bytes`.
fn keys(bytes: &[u8]) -> Vec<Key> {
    bytes.iter().map(|byte| key(*byte)).collect()
}

/// Returns the encrypted packet that the instance `sender` sends to the instance `receiver`.
fn seal(encryption: &mut Encryption, sender: u64, receiver: Option<u64>, body: &[u8]) -> Vec<u8> {
    let mut packet = [&HEAD[..], body].concat();
    encryption.seal(sender, receiver, HEAD.len(), &mut packet).unwrap();
    packet
}

/// Decrypts a copy of `packet` as the instance `receiver`, and returns its origin and body.
fn open(
    encryption: &mut Encryption,
    receiver: u64,
    is_addressed: bool,
    packet: &[u8],
) -> Result<(PacketOrigin, Vec<u8>), WireError> {
    let mut packet = packet.to_vec();
    let origin = encryption.open(receiver, is_addressed, HEAD.len(), &mut packet, |_| {})?;
    let body = &packet[HEAD.len() + SEAL_HEAD..packet.len() - TAG];
    Ok((origin, body.to_vec()))
}

#[test]
fn encrypted_packet_opens_at_its_receiver_with_each_key_size() {
    for len in [16, 24, 32] {
        let ring = [Key::from_bytes(&vec![len; len.into()]).unwrap()];
        let [mut a, mut b] = [&ring, &ring].map(|ring| Encryption::new(ring));
        for body in [&b""[..], b"x", &[7; 1400]] {
            let packet = seal(&mut a, 1, Some(2), body);
            assert_eq!(packet.len(), HEAD.len() + SEAL_HEAD + body.len() + TAG);
            if body.len() > 16 {
                assert!(!packet.windows(16).any(|part| body.starts_with(part)), "plaintext is visible");
            }
            let (sealed, opened) = open(&mut b, 2, true, &packet).unwrap();
            assert_eq!((sealed.by, opened.as_slice()), (1, body));
        }
    }
}

#[test]
fn packet_decrypts_once_and_only_at_its_receiver_instance() {
    let ring = keys(&[1]);
    let (mut a, mut b, mut c) = (Encryption::new(&ring), Encryption::new(&ring), Encryption::new(&ring));
    let packet = seal(&mut a, 1, Some(2), b"body");
    assert!(open(&mut b, 2, true, &packet).is_ok());
    assert_eq!(open(&mut b, 2, true, &packet).unwrap_err(), WireError::Replayed);
    assert_eq!(open(&mut c, 3, true, &packet).unwrap_err(), WireError::Seal);
    assert_eq!(open(&mut c, 3, false, &packet).unwrap_err(), WireError::Seal);
    let mut restarted = Encryption::new(&ring);
    assert_eq!(open(&mut restarted, 4, true, &packet).unwrap_err(), WireError::Seal);
    assert_eq!(open(&mut a, 1, true, &packet).unwrap_err(), WireError::Reflected);
}

#[test]
fn packet_for_former_instance_is_distinguished_from_forgery() {
    let ring = keys(&[1]);
    let (mut a, mut b) = (Encryption::new(&ring), Encryption::new(&ring));
    let packet = seal(&mut a, 1, Some(2), b"body");
    assert_eq!(open(&mut b, 3, true, &packet).unwrap_err(), WireError::Seal);
    let is_for = |encryption: &Encryption, run, packet: &[u8]| {
        encryption.is_for(run, HEAD.len(), &mut packet.to_vec())
    };
    assert!(is_for(&b, 2, &packet) && !is_for(&b, 3, &packet));
    let mut forged = packet.clone();
    forged[HEAD.len() + SEAL_HEAD] ^= 1;
    assert!(!is_for(&b, 2, &forged));
    assert!((0..packet.len()).all(|len| !is_for(&b, 2, &packet[..len])));
    assert!(!is_for(&Encryption::new(&keys(&[2])), 2, &packet), "cannot be checked without the key");
}

#[test]
fn encrypted_packet_opens_only_with_every_byte_unchanged() {
    let ring = keys(&[1]);
    let (mut a, mut b) = (Encryption::new(&ring), Encryption::new(&ring));
    let packet = seal(&mut a, 1, Some(2), b"a body of some bytes");
    for place in 0..packet.len() {
        for bit in 0..8 {
            let mut changed = packet.clone();
            changed[place] ^= 1 << bit;
            assert!(open(&mut b, 2, true, &changed).is_err(), "bit {bit} of byte {place}");
        }
        assert!(open(&mut b, 2, true, &packet[..place]).is_err(), "truncated to {place} bytes");
    }
    assert!(open(&mut b, 2, true, &[&packet[..], &[0]].concat()).is_err());
    assert_eq!(b.senders(), 0, "invalid packets leave no state");
    assert!(open(&mut b, 2, true, &packet).is_ok(), "the original is not treated as a replay");
}

#[test]
fn key_rotation_loses_no_packets() {
    let (mut a, mut b) = (Encryption::new(&keys(&[1])), Encryption::new(&keys(&[1])));
    assert!(open(&mut b, 2, true, &seal(&mut a, 1, Some(2), b"old")).is_ok());
    a.set_keys(&keys(&[2, 1]));
    let packet = seal(&mut a, 1, Some(2), b"new");
    assert_eq!(open(&mut b, 2, true, &packet).unwrap_err(), WireError::Sealed);
    b.set_keys(&keys(&[1, 2]));
    assert_eq!(open(&mut b, 2, true, &packet).unwrap().1, b"new");
    assert_eq!(open(&mut a, 1, true, &seal(&mut b, 2, Some(1), b"old")).unwrap().1, b"old");
    a.set_keys(&keys(&[2]));
    assert_eq!(open(&mut a, 1, true, &seal(&mut b, 2, Some(1), b"old")).unwrap_err(), WireError::Sealed);
    b.set_keys(&keys(&[2]));
    assert_eq!(
        open(&mut b, 2, true, &packet).unwrap_err(),
        WireError::Replayed,
        "the replay window survives a key change"
    );
}

#[test]
fn nonces_never_repeat_even_when_old_keys_come_back() {
    let mut a = Encryption::new(&keys(&[1]));
    let mut seen = std::collections::BTreeSet::new();
    for round in 0..100_u8 {
        a.set_keys(&keys(&[round % 3]));
        let packet = seal(&mut a, 1, Some(2), b"body");
        assert!(seen.insert(packet[HEAD.len()..HEAD.len() + SEAL_HEAD].to_vec()));
    }
}

#[test]
fn window_accepts_each_counter_once_in_any_order() {
    let mut window = ReplayWindow::default();
    let mut take = |counter| {
        let new = window.is_new(counter);
        if new {
            window.note(counter);
        }
        new
    };
    assert!(take(5) && !take(5) && take(0) && !take(0) && take(4));
    assert!(take(5000) && take(5000 - WINDOW + 1) && !take(5000 - WINDOW) && !take(6));
    assert!(take(4999) && !take(4999));
    for counter in 5001..5001 + 3 * WINDOW {
        assert!(take(counter) && !take(counter), "{counter}");
    }
    assert!(!take(u64::MAX), "the maximum counter is rejected");
    assert!(take(u64::MAX - 1) && !take(u64::MAX - 1) && take(u64::MAX - 2));
}

#[test]
fn a_window_agrees_with_a_set() {
    let (mut window, mut seen, mut highest) =
        (ReplayWindow::default(), std::collections::BTreeSet::new(), 0_u64);
    let mut state = 1_u64;
    for _ in 0..50_000 {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        // Occasionally simulate a large gap, caused by packets to other receivers.
        let step = if state >> 60 == 0 { 3000 } else { 200 };
        let counter = (highest + (state >> 33) % step).saturating_sub((state >> 50) % 1500);
        let expected = !seen.contains(&counter) && (counter > highest || highest - counter < WINDOW);
        assert_eq!(window.is_new(counter), expected, "{counter} with {highest}");
        if expected {
            window.note(counter);
            seen.insert(counter);
            highest = highest.max(counter);
        }
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn windows_of_members_outlive_any_number_of_other_runs() {
    let ring = keys(&[1]);
    let mut b = Encryption::new(&ring);
    let mut member = Encryption::new(&ring);
    let first = seal(&mut member, 7, Some(2), b"first");
    assert!(open(&mut b, 2, true, &first).is_ok());
    for run in 1000..5000 {
        let mut unknown = Encryption::new(&ring);
        let mut packet = seal(&mut unknown, run, Some(2), b"x");
        assert!(b.open(2, true, HEAD.len(), &mut packet, |known| known(7)).is_ok());
        assert!(b.senders() <= MAX_UNKNOWN_SENDERS + 1);
    }
    assert_eq!(open(&mut b, 2, true, &first).unwrap_err(), WireError::Replayed);
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn members_are_rarely_enumerated() {
    let (ring, mut listed) = (keys(&[1]), 0);
    let (mut b, mut sender) = (Encryption::new(&ring), Encryption::new(&ring));
    // Every fourth sender is not a member.
    let members = || (1000..9000).filter(|run| run % 4 != 0);
    for run in 1000..9000 {
        let list = |known: &mut dyn FnMut(u64)| {
            listed += 1;
            members().for_each(known);
        };
        b.open(2, true, HEAD.len(), &mut seal(&mut sender, run, Some(2), b"x"), list).unwrap();
    }
    assert!(listed <= 8000 / (MAX_UNKNOWN_SENDERS / 2), "{listed}");
    assert!((6000..=6000 + MAX_UNKNOWN_SENDERS).contains(&b.senders()), "{}", b.senders());
}

fn key_share([instance, counter]: [u64; 2]) -> KeyShare {
    KeyShare { run: instance, number: counter }
}

fn opening(key_byte: u8, dialler_share: [u64; 2]) -> Opening {
    Opening { key: key(key_byte).id(), half: key_share(dialler_share) }
}

/// Returns the dialler's and the acceptor's end of one stream.
fn stream_ends() -> (StreamEncryption, StreamEncryption) {
    let encryption = Encryption::new(&keys(&[1]));
    let derive = |end| encryption.stream(b"", opening(1, [1, 10]), key_share([2, 20]), end).unwrap();
    (derive(StreamEnd::Dialled), derive(StreamEnd::Accepted))
}

/// Encrypts one record, checks its length prefix, and returns the record without the prefix.
fn record(encryption: &mut StreamEncryption, body: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    let consumed = encryption.seal(body, &mut prefix);
    assert_eq!(consumed, Ok(body.len().min(MAX_RECORD)));

    let record = prefix.split_off(2);
    let declared_len = u16::from_le_bytes([prefix[0], prefix[1]]);
    assert_eq!(usize::from(declared_len), record.len());
    record
}

#[test]
fn records_of_a_stream_open_in_their_order_and_direction_only() {
    let (mut there, mut back) = stream_ends();
    let [first, second] = [b"first", b"secnd"].map(|body| record(&mut there, body));
    assert_eq!(back.open(&mut second.clone()), Err(WireError::Seal), "out of order");
    assert_eq!(there.open(&mut first.clone()), Err(WireError::Seal), "first record reflected");
    let mut body = first.clone();
    back.open(&mut body).unwrap();
    assert_eq!(body, b"first");
    assert_eq!(back.open(&mut first.clone()), Err(WireError::Seal), "replayed");
    assert_eq!(there.open(&mut second.clone()), Err(WireError::Seal), "second record reflected");
    back.open(&mut second.clone()).unwrap();
    let mut large = record(&mut back, &vec![7; 3 * MAX_RECORD]);
    there.open(&mut large).unwrap();
    assert_eq!(large, [7; MAX_RECORD]);
}

#[test]
fn records_do_not_decrypt_in_another_stream() {
    let encryption = Encryption::new(&keys(&[1]));
    let (mut there, _) = stream_ends();
    let recorded = record(&mut there, b"state");
    for (dialled, accepted) in
        [([1, 10], [2, 21]), ([1, 11], [2, 20]), ([1, 10], [3, 20]), ([2, 20], [1, 10])]
    {
        let mut other =
            encryption.stream(b"", opening(1, dialled), key_share(accepted), StreamEnd::Accepted).unwrap();
        assert_eq!(other.open(&mut recorded.clone()), Err(WireError::Seal));
    }
    assert!(encryption.stream(b"", opening(2, [1, 10]), key_share([2, 20]), StreamEnd::Dialled).is_none());
}

#[test]
fn stream_with_modified_label_fails_to_decrypt() {
    let encryption = Encryption::new(&keys(&[1]));
    let end =
        |label: &[u8], end| encryption.stream(label, opening(1, [1, 10]), key_share([2, 20]), end).unwrap();
    let mut there = end(b"ours", StreamEnd::Dialled);
    let recorded = record(&mut there, b"state");
    for (label, opens) in [(&b"ours"[..], true), (b"", false), (b"other", false), (b"our", false)] {
        let opened = end(label, StreamEnd::Accepted).open(&mut recorded.clone());
        assert_eq!(opened.is_ok(), opens, "{label:?}");
    }
}

#[test]
fn an_empty_or_short_record_is_an_error_and_no_panic() {
    let (mut there, mut back) = stream_ends();
    for len in 0..TAG {
        assert_eq!(back.open(&mut vec![0; len]), Err(WireError::Truncated));
    }
    let mut empty = record(&mut there, b"");
    back.open(&mut empty).unwrap();
    assert_eq!(empty, b"");
}

#[test]
fn stream_opening_round_trips() {
    let begun = opening(1, [0x0102030405060708, u64::MAX]);
    assert_eq!(Opening::read(begun.to_bytes()), begun);
    assert_eq!(KeyShare::read(begun.half.to_bytes()), begun.half);
}
