//! Encodes and decodes values in the format used for messages between nodes.

use actix_memberlist::internal::write_faithfully;
use bytes::Bytes;
use memberlist_protocol::wire::native::{decode_payload, unreadable};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Encodes a value, unless it would be decoded as another value.
pub fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Bytes, String> {
    let mut bytes = Vec::new();
    write_faithfully::<T>(value, &mut bytes)?;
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
