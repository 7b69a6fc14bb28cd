//! Encodes and decodes values in the format used for messages between nodes.

use bytes::Bytes;
use memberlist_protocol::wire::native::{decode_payload, encode_payload, unreadable};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Encodes a value.
pub fn encode(value: &impl Serialize) -> Result<Bytes, String> {
    let mut bytes = Vec::new();
    encode_payload(value, &mut bytes)?;
    Ok(bytes.into())
}

/// Decodes a value. The error names the expected type.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    decode_payload(bytes).map_err(|_| {
        let expected = std::any::type_name::<T>();
        match unreadable::<T>(bytes) {
            Some(why) => format!("not a valid {expected}: {why}"),
            None => format!("not a valid {expected}"),
        }
    })
}
