//! The codec for relayed broadcasts. Their wire codes continue after those of [`Message`]. A relay message is
//! a short header followed by the broadcast in its gossip encoding.

use super::{DoesNotFit, WireId, append, decode, encoded, first};
use crate::gossip::ring::Segment;
use crate::membership::NodeId;
use crate::wire::WireError;
use crate::wire::message::{Message, UserBroadcast};
use crate::wire::relay::{BroadcastId, BroadcastIds, Relay, RelayMessage};

/// The wire code of a relayed broadcast. The relay protocol uses three consecutive codes, starting with this
/// value.
const RELAY: u8 = 11;
const I_HAVE: u8 = 12;
const GRAFT: u8 = 13;

/// Size of a relay header (kind, sequence number and segment), in bytes.
pub const RELAY_OVERHEAD: usize = 1 + 4 + 2 * 8;

/// Encodes a relay message, which asks its receiver to forward `broadcast` to the members in `segment`.
///
/// # Errors
/// Returns [`DoesNotFit`] if the broadcast cannot be encoded.
pub fn encode_relay(seq: u32, segment: Segment, broadcast: &UserBroadcast) -> Result<Vec<u8>, DoesNotFit> {
    let broadcast = encoded(&Message::User(broadcast.clone()), usize::MAX)?;
    let mut out = Vec::with_capacity(RELAY_OVERHEAD + broadcast.len());
    out.push(RELAY);
    out.extend(seq.to_le_bytes());
    out.extend(segment.first.to_le_bytes());
    out.extend(segment.last.to_le_bytes());
    out.extend(&broadcast);
    Ok(out)
}

/// Encodes an IHAVE message, which announces the broadcasts that this node has. Includes as many `ids` as fit
/// in `room` bytes. Returns the message and the number of IDs included.
pub fn encode_i_have(from: &NodeId, ids: &[BroadcastId], room: usize) -> (Vec<u8>, usize) {
    encode_ids(I_HAVE, from, ids, room)
}

/// Encodes a GRAFT message, which requests broadcasts that this node is missing. Includes as many `ids` as
/// fit in `room` bytes. Returns the message and the number of IDs included.
pub fn encode_graft(from: &NodeId, ids: &[BroadcastId], room: usize) -> (Vec<u8>, usize) {
    encode_ids(GRAFT, from, ids, room)
}

/// Encodes a list of broadcast IDs. If an ID has the same origin as the previous ID, its origin is encoded as
/// an empty name.
fn encode_ids(kind: u8, from: &NodeId, ids: &[BroadcastId], room: usize) -> (Vec<u8>, usize) {
    let (mut out, mut count, mut before) = (vec![kind], 0, None);
    append(WireId::from(from), &mut out);
    for BroadcastId { origin, number } in ids.iter().take(BroadcastIds::MAX) {
        let len = out.len();
        if before == Some(origin) {
            append("", &mut out);
        } else {
            append(WireId::from(origin), &mut out);
        }
        out.extend(number.to_le_bytes());
        if out.len() > room {
            out.truncate(len);
            break;
        }
        (count, before) = (count + 1, Some(origin));
    }
    (out, count)
}

/// Decodes a relay message that occupies all of `bytes`. Returns `None` for other kinds, such as a
/// [`Message`].
pub fn decode_relay(bytes: &[u8]) -> Option<Result<RelayMessage, WireError>> {
    let (&kind, rest) = bytes.split_first()?;
    match kind {
        RELAY => Some(relay(rest).map(RelayMessage::Relay)),
        I_HAVE => Some(ids(rest).map(RelayMessage::IHave)),
        GRAFT => Some(ids(rest).map(RelayMessage::Graft)),
        _ => None,
    }
}

fn relay(bytes: &[u8]) -> Result<Relay, WireError> {
    let (seq, bytes) = bytes.split_first_chunk().ok_or(WireError::Truncated)?;
    let (first, bytes) = bytes.split_first_chunk().ok_or(WireError::Truncated)?;
    let (last, bytes) = bytes.split_first_chunk().ok_or(WireError::Truncated)?;
    let segment = Segment { first: u64::from_le_bytes(*first), last: u64::from_le_bytes(*last) };
    match decode(bytes)? {
        Message::User(broadcast) => Ok(Relay { seq: u32::from_le_bytes(*seq), segment, broadcast }),
        _ => Err(WireError::Kind),
    }
}

/// Minimum size of an encoded broadcast ID, in bytes: an empty origin name and a sequence number.
const SHORTEST_ID: usize = 1 + 8;

fn ids(bytes: &[u8]) -> Result<BroadcastIds, WireError> {
    let (from, used): (WireId<'_>, _) = first(bytes)?;
    let (mut rest, mut origin) = (&bytes[used..], None);
    let mut ids = Vec::with_capacity((rest.len() / SHORTEST_ID).min(BroadcastIds::MAX));
    while !rest.is_empty() {
        if ids.len() == BroadcastIds::MAX {
            return Err(WireError::Claim);
        }
        let (name, used): (&str, _) = first(rest)?;
        if name.is_empty() {
            rest = &rest[used..];
        } else {
            let (id, used): (WireId<'_>, _) = first(rest)?;
            (origin, rest) = (Some(id.checked()?), &rest[used..]);
        }
        let (number, left) = rest.split_first_chunk().ok_or(WireError::Truncated)?;
        rest = left;
        let (origin, number) = (origin.clone().ok_or(WireError::Name)?, u64::from_le_bytes(*number));
        ids.push(BroadcastId { origin, number });
    }
    Ok(BroadcastIds { from: from.checked()?, ids })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn id(n: u64) -> BroadcastId {
        BroadcastId { origin: NodeId::new(format!("n{}", n / 3), n), number: n }
    }

    /// Re-encodes a decoded message.
    fn again(message: &RelayMessage) -> Vec<u8> {
        match message {
            RelayMessage::Relay(relay) => encode_relay(relay.seq, relay.segment, &relay.broadcast).unwrap(),
            RelayMessage::IHave(have) => encode_i_have(&have.from, &have.ids, usize::MAX).0,
            RelayMessage::Graft(graft) => encode_graft(&graft.from, &graft.ids, usize::MAX).0,
        }
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn relay_messages_mean_the_same_when_written_again() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let broadcast = UserBroadcast {
            origin: id(1).origin,
            id: 7,
            kind: "kind".into(),
            bytes: Bytes::from_static(&[9; 40]),
        };
        let ids: Vec<_> = (0..20).map(id).collect();
        let sound = [
            encode_relay(5, Segment { first: 3, last: 1 }, &broadcast).unwrap(),
            encode_i_have(&id(9).origin, &ids, 1200).0,
            encode_graft(&id(9).origin, &ids, 100).0,
        ];
        let mut read = 0;
        for _ in 0..20_000 {
            let mut bytes = sound[rng.random_range(0..3)].clone();
            for _ in 0..rng.random_range(0..3) {
                let at = rng.random_range(0..bytes.len());
                bytes[at] = rng.random();
            }
            if rng.random_bool(0.2) {
                bytes.truncate(rng.random_range(0..bytes.len()));
            }
            if let Some(Ok(message)) = decode_relay(&bytes) {
                let written = again(&message);
                assert!(written.len() <= bytes.len());
                assert_eq!(decode_relay(&written), Some(Ok(message)));
                read += 1;
            }
        }
        assert!(read > 5000, "{read}");
    }

    #[test]
    fn ids_are_bounded_and_no_message_is_taken_for_one_of_them() {
        let many: Vec<_> = (0..2000).map(|n| BroadcastId { number: n, ..id(0) }).collect();
        let (mut bytes, count) = encode_i_have(&id(0).origin, &many, usize::MAX);
        assert_eq!(count, BroadcastIds::MAX);
        assert!(matches!(decode_relay(&bytes), Some(Ok(_))));
        bytes.extend([0; SHORTEST_ID]);
        assert_eq!(decode_relay(&bytes), Some(Err(WireError::Claim)));
        // An ack has two kinds on the wire.
        assert!((0..=Message::KINDS as u8).all(|kind| decode_relay(&[kind]).is_none()));
        assert_eq!(decode_relay(&[]), None);
    }
}
