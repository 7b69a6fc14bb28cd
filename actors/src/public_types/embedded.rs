//! Embeds an application's message or result as a field of one of the library's own messages.
//!
//! A message type chooses between bincode and JSON for itself and for its result. [`Embedded`] applies that choice to
//! the field, so that the value has the same encoding as when it is sent directly.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::public_types::json::{Json, read_received};
use crate::public_types::peer_message::PeerMessage;

/// A message type, or a placeholder for one, that determines an encoding.
pub trait Encoding: Serialize + DeserializeOwned + Send + 'static {
    /// See [`PeerMessage::IS_JSON`].
    const USES_JSON: bool = false;
}

impl<M: PeerMessage> Encoding for M {
    const USES_JSON: bool = M::IS_JSON;
}

/// The message `M`, or its result `T`, with the bytes and the schema that it has when it is sent directly.
#[derive(Debug)]
pub struct Embedded<M, T = M>(pub T, PhantomData<fn() -> M>);

impl<M, T> Embedded<M, T> {
    /// Wraps a value.
    pub fn new(value: T) -> Self {
        Self(value, PhantomData)
    }
}

impl<M: Encoding, T: Serialize> Serialize for Embedded<M, T> {
    #[inline]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(value, _) = self;
        if M::USES_JSON { Json(value).serialize(serializer) } else { value.serialize(serializer) }
    }
}

impl<'de, M: Encoding, T: Serialize + DeserializeOwned + 'static> Deserialize<'de> for Embedded<M, T> {
    #[inline]
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if M::USES_JSON {
            read_received(deserializer).map(|Json(value)| Self::new(value))
        } else {
            T::deserialize(deserializer).map(Self::new)
        }
    }
}
