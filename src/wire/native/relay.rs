//! The codec for relayed broadcasts. Their wire codes continue after those of [`Message`]. A relay message is
//! a short header followed by the broadcast in its gossip encoding.
//!
//! ```text
//! relay:         11  seq (4)  segment first (8)  segment last (8)  broadcast
//! IHAVE, GRAFT:  12 or 13  sender  (origin  number (8))*
//! ```

use super::{DoesNotFit, WireId, append, decode, decode_prefix, encoded};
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
    let message = Message::User(broadcast.clone());
    let broadcast = encoded(&message, usize::MAX)?;

    let mut out = Vec::with_capacity(RELAY_OVERHEAD + broadcast.len());
    out.push(RELAY);
    out.extend(seq.to_le_bytes());
    out.extend(segment.first.to_le_bytes());
    out.extend(segment.last.to_le_bytes());
    out.extend(&broadcast);
    Ok(out)
}

/// Encodes an IHAVE message, which announces the broadcasts that this node has. Includes as many `ids` as fit
/// in `max_size` bytes. Returns the message and the number of IDs included.
pub fn encode_i_have(from: &NodeId, ids: &[BroadcastId], max_size: usize) -> (Vec<u8>, usize) {
    encode_ids(I_HAVE, from, ids, max_size)
}

/// Encodes a GRAFT message, which requests broadcasts that this node is missing. Includes as many `ids` as
/// fit in `max_size` bytes. Returns the message and the number of IDs included.
pub fn encode_graft(from: &NodeId, ids: &[BroadcastId], max_size: usize) -> (Vec<u8>, usize) {
    encode_ids(GRAFT, from, ids, max_size)
}

/// Encodes a list of broadcast IDs. If an ID has the same origin as the previous ID, its origin is encoded as
/// an empty name.
fn encode_ids(kind: u8, from: &NodeId, ids: &[BroadcastId], max_size: usize) -> (Vec<u8>, usize) {
    let mut out = vec![kind];
    append(WireId::from(from), &mut out);

    let mut count = 0;
    let mut previous_origin = None;
    for BroadcastId { origin, number } in ids.iter().take(BroadcastIds::MAX) {
        let id_start = out.len();
        if previous_origin == Some(origin) {
            append("", &mut out);
        } else {
            append(WireId::from(origin), &mut out);
        }
        out.extend(number.to_le_bytes());

        if out.len() > max_size {
            out.truncate(id_start);
            break;
        }
        count += 1;
        previous_origin = Some(origin);
    }
    (out, count)
}

/// Decodes a relay message that occupies all of `bytes`. Returns `None` for other kinds, such as a
/// [`Message`].
pub fn decode_relay(bytes: &[u8]) -> Option<Result<RelayMessage, WireError>> {
    let (&kind, rest) = bytes.split_first()?;
    match kind {
        RELAY => Some(decode_relayed_broadcast(rest).map(RelayMessage::Relay)),
        I_HAVE => Some(decode_ids(rest).map(RelayMessage::IHave)),
        GRAFT => Some(decode_ids(rest).map(RelayMessage::Graft)),
        _ => None,
    }
}

fn decode_relayed_broadcast(bytes: &[u8]) -> Result<Relay, WireError> {
    let (seq, rest) = bytes.split_first_chunk().ok_or(WireError::Truncated)?;
    let (first, rest) = rest.split_first_chunk().ok_or(WireError::Truncated)?;
    let (last, rest) = rest.split_first_chunk().ok_or(WireError::Truncated)?;
    let segment = Segment { first: u64::from_le_bytes(*first), last: u64::from_le_bytes(*last) };

    match decode(rest)? {
        Message::User(broadcast) => Ok(Relay { seq: u32::from_le_bytes(*seq), segment, broadcast }),
        _ => Err(WireError::Kind),
    }
}

/// Minimum size of an encoded broadcast ID, in bytes: an empty origin name and a sequence number.
const MIN_ID_LEN: usize = 1 + 8;

/// Decodes the output of [`encode_ids`], without its kind byte.
fn decode_ids(bytes: &[u8]) -> Result<BroadcastIds, WireError> {
    let (from, from_len) = decode_prefix::<WireId<'_>>(bytes)?;
    let mut rest = &bytes[from_len..];

    let max_count = (rest.len() / MIN_ID_LEN).min(BroadcastIds::MAX);
    let mut ids = Vec::with_capacity(max_count);
    let mut current_origin = None;
    while !rest.is_empty() {
        if ids.len() == BroadcastIds::MAX {
            return Err(WireError::Claim);
        }

        // An empty name repeats the previous origin. Any other name is the start of a new origin.
        let (name, name_len) = decode_prefix::<&str>(rest)?;
        if name.is_empty() {
            rest = &rest[name_len..];
        } else {
            // A `WireId` begins with its name, so decode again from the same position.
            let (origin, origin_len) = decode_prefix::<WireId<'_>>(rest)?;
            current_origin = Some(origin.validate()?);
            rest = &rest[origin_len..];
        }

        let (number, after_number) = rest.split_first_chunk().ok_or(WireError::Truncated)?;
        rest = after_number;
        let origin = current_origin.clone().ok_or(WireError::Name)?;
        ids.push(BroadcastId { origin, number: u64::from_le_bytes(*number) });
    }
    Ok(BroadcastIds { from: from.validate()?, ids })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn id(number: u64) -> BroadcastId {
        let origin = NodeId::new(format!("n{}", number / 3), number);
        BroadcastId { origin, number }
    }

    fn encode_again(message: &RelayMessage) -> Vec<u8> {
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
                let written = encode_again(&message);
                assert!(written.len() <= bytes.len());
                assert_eq!(decode_relay(&written), Some(Ok(message)));
                read += 1;
            }
        }
        assert!(read > 5000, "{read}");
    }

    #[test]
    fn number_of_ids_is_bounded() {
        let many: Vec<_> = (0..2000).map(|n| BroadcastId { number: n, ..id(0) }).collect();
        let (mut bytes, count) = encode_i_have(&id(0).origin, &many, usize::MAX);
        assert_eq!(count, BroadcastIds::MAX);
        assert!(matches!(decode_relay(&bytes), Some(Ok(_))));
        bytes.extend([0; MIN_ID_LEN]);
        assert_eq!(decode_relay(&bytes), Some(Err(WireError::Claim)));
    }

    #[test]
    fn other_messages_are_not_decoded_as_relay_messages() {
        // An ack has two kinds on the wire.
        assert!((0..=Message::KINDS as u8).all(|kind| decode_relay(&[kind]).is_none()));
        assert_eq!(decode_relay(&[]), None);
    }
}
