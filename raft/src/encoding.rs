//! Values as bytes, in the encoding of messages between nodes.

use bytes::Bytes;
use memberlist_protocol::wire::native::{decode_payload, encode_payload, unreadable};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The bytes of a value.
pub fn encode(value: &impl Serialize) -> Result<Bytes, String> {
    let mut bytes = Vec::new();
    encode_payload(value, &mut bytes)?;
    Ok(bytes.into())
}

/// The value of these bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    decode_payload(bytes).map_err(|_| {
        let of = std::any::type_name::<T>();
        match unreadable::<T>(bytes) {
            Some(why) => format!("it is no {of}: {why}"),
            None => format!("it is no {of}"),
        }
    })
}
