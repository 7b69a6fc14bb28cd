//! The encoding of the application's states in a push/pull, the state exchange between two nodes. Each state
//! is a byte string that is identified by a key.
//!
//! ```text
//! key length (1)  key  length (4)  state
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::WireError;

/// Maximum number of application states that one node may send. Each state has its own key.
pub const MAX_KEYS: usize = 64;

/// Maximum length of a key, in bytes.
pub const MAX_KEY: usize = 255;

/// Overhead per state in bytes, excluding the key.
pub const OVERHEAD: usize = 5;

/// Encodes as many application states as fit in `max_size` bytes. Returns the encoded bytes and the keys of
/// the states that were left out.
pub fn encode<'a>(states: &[(&'a str, Bytes)], max_size: usize) -> (Bytes, Vec<&'a str>) {
    let mut out = BytesMut::new();
    let mut omitted_keys = Vec::new();

    for (index, (key, state)) in states.iter().enumerate() {
        let fits = index < MAX_KEYS && out.len() + OVERHEAD + key.len() + state.len() <= max_size;
        if fits
            && let Ok(key_len) = u8::try_from(key.len())
            && let Ok(state_len) = u32::try_from(state.len())
        {
            out.put_u8(key_len);
            out.put_slice(key.as_bytes());
            out.put_u32_le(state_len);
            out.put_slice(state);
        } else {
            omitted_keys.push(*key);
        }
    }
    (out.freeze(), omitted_keys)
}

/// Encodes only the first application state, without its key, provided that it fits in `max_size` bytes.
/// Returns the encoded bytes and the keys of the states that were left out.
pub fn bare(mut states: Vec<(&str, Bytes)>, max_size: usize) -> (Bytes, Vec<&str>) {
    let first_fits = states.first().is_some_and(|(_, state)| state.len() <= max_size);
    let encoded = if first_fits {
        let (_key, state) = states.remove(0);
        state
    } else {
        Bytes::new()
    };

    let omitted_keys = states.into_iter().map(|(key, _)| key).collect();
    (encoded, omitted_keys)
}

/// Decodes states without copying their bytes.
///
/// # Errors
/// Returns [`WireError::Truncated`] for incomplete input, [`WireError::Name`] if a key is not UTF-8, or
/// [`WireError::Claim`] if there are more than [`MAX_KEYS`] keys.
pub fn decode(mut bytes: Bytes) -> Result<Vec<(String, Bytes)>, WireError> {
    let mut states = Vec::new();
    while bytes.has_remaining() {
        if states.len() == MAX_KEYS {
            return Err(WireError::Claim);
        }

        let key_len = usize::from(bytes.get_u8());
        // The state's length must be present too.
        if bytes.remaining() < key_len + size_of::<u32>() {
            return Err(WireError::Truncated);
        }
        let key = bytes.split_to(key_len).to_vec();
        let key = String::from_utf8(key).map_err(|_| WireError::Name)?;

        let state_len = bytes.get_u32_le() as usize;
        if bytes.remaining() < state_len {
            return Err(WireError::Truncated);
        }
        let state = bytes.split_to(state_len);
        states.push((key, state));
    }
    Ok(states)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Wire;

    #[test]
    fn states_survive_the_wire_each_under_its_key() {
        let states = [("a", Bytes::from_static(b"one")), ("b", Bytes::new()), ("", Bytes::from_static(b"x"))];
        let (bytes, left) = encode(&states, 1000);
        assert!(left.is_empty());
        let read = decode(bytes.clone()).unwrap();
        assert_eq!(read, states.map(|(key, state)| (key.to_owned(), state)));
        for cut in 1..bytes.len() {
            let cut = decode(bytes.slice(..cut));
            assert!(cut.is_err() || cut.unwrap().len() < 3);
        }
        assert_eq!(decode(Bytes::new()), Ok(Vec::new()));
    }

    #[test]
    fn a_state_that_has_no_room_is_left_out_and_named() {
        let states = [("big", Bytes::from(vec![0; 100])), ("small", Bytes::from_static(b"one"))];
        let (bytes, left) = encode(&states, 50);
        assert_eq!((decode(bytes).unwrap().len(), left), (1, vec!["big"]));
    }

    #[test]
    fn a_claimed_length_reserves_nothing_and_keys_are_bounded() {
        assert_eq!(decode(Bytes::from_static(b"\x01k\xff\xff\xff\xff")), Err(WireError::Truncated));
        assert_eq!(decode(Bytes::from(vec![0; 5 * (MAX_KEYS + 1)])), Err(WireError::Claim));
        assert_eq!(decode(Bytes::from_static(b"\x01\xff\0\0\0\0")), Err(WireError::Name));
    }

    #[test]
    fn hashicorp_wire_carries_only_the_first_state_and_only_if_it_fits() {
        let states = || vec![("a", Bytes::from_static(b"one")), ("b", Bytes::from_static(b"x"))];
        assert_eq!(Wire::HashiCorp.encode_shared(states(), 3), (Bytes::from_static(b"one"), vec!["b"]));
        assert_eq!(Wire::HashiCorp.encode_shared(states(), 2), (Bytes::new(), vec!["a", "b"]));
    }
}
