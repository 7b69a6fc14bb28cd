//! A wrapper that encodes a value as JSON, so that its type can change between releases.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};

use actix::dev::{MessageResponse, OneshotSender};
use actix::{Actor, Message};
use memberlist_protocol::wire::schema::trace::OPAQUE;
use serde::de::{self, DeserializeOwned, DeserializeSeed, SeqAccess, Visitor};
use serde::ser::{self, SerializeStruct};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(crate) mod errors;
pub(crate) mod fields;
mod position;
mod renames;
mod tracker;
mod tree;
pub(crate) mod unknown;
mod writer;

#[cfg(test)]
mod tests;

/// A value that is encoded as JSON, with the names of its fields. Use it for data that outlives a deploy.
///
/// The default encoding, bincode, is positional, so nodes refuse a type whose fields were added, removed or
/// reordered. Inside `Json`, those changes follow serde's rules: `#[serde(default)]`, `alias`, `flatten`,
/// `tag`, `untagged`, `skip_serializing_if` and `serde_json::Value` all work.
///
/// `Json<T>` can be a field of a message, a result, or a value of a [`SharedMap`](crate::SharedMap) or a
/// [`SharedCell`](crate::SharedCell). If `T` is a [`PeerMessage`](trait@crate::PeerMessage), then `Json<T>` is a
/// message with the same `KIND`, lane and result. The wrapper does not change the encoding of that result. To
/// encode both as JSON without wrappers, use [`#[peer_message(json)]`](crate::PeerMessage::IS_JSON).
///
/// ```
/// use actix::Message;
/// use actix_memberlist::{Json, PeerMessage, from_bytes, to_bytes};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Message, PeerMessage, Serialize, Deserialize)]
/// #[rtype(result = "()")]
/// #[peer_message(kind = "shop.Cart/1")]
/// struct OldCart {
///     items: Vec<String>,
/// }
///
/// #[derive(Message, PeerMessage, Serialize, Deserialize)]
/// #[rtype(result = "()")]
/// #[peer_message(kind = "shop.Cart/1")]
/// struct Cart {
///     #[serde(default)]
///     discount: u32,
///     items: Vec<String>,
/// }
///
/// let bytes = to_bytes(&Json(OldCart { items: vec!["tea".into()] }))?;
/// let Json(cart) = from_bytes::<Json<Cart>>(&bytes)?;
/// assert_eq!((cart.discount, cart.items.len()), (0, 1));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Changing the type
///
/// - A reader ignores fields that it does not know. If an older release reads a value and writes it again,
///   those fields are lost, unless the type keeps them in a `#[serde(flatten)]` map.
/// - A value that the reader cannot decode, for example because a required field is missing, is refused. The
///   error explains why decoding failed, and never quotes the value.
/// - A message is also refused if the receiver ignores one of its fields and misses another, as after a rename; see
///   [`MessageType`](crate::MessageType). This does not apply to stored values, so rename their fields with `alias`.
/// - `T` and `Json<T>` are different types on the wire. Switching between them requires a new `KIND` or map
///   name.
///
/// # Limits
///
/// Encoding fails with [`SendError::Encode`](crate::SendError::Encode) for:
///
/// - a float that is NaN or infinite (finite floats and 128-bit integers are read back exactly);
/// - a map key that is not a string, a number, a `bool` or a unit variant;
/// - more than 127 levels of arrays and objects;
/// - a value that its own type would not read back as it is. Examples are `Some(None)` without a `deserialize_with`
///   function, `skip_serializing_if` without a matching default, and a `u128` inside `flatten` or `untagged`.
///
/// Bytes become an array of numbers, so keep large binary fields outside the wrapper. Do not use `Json` for map keys
/// or set elements, because keys are compared by their bytes, which change when a field is added.
///
/// In a human-readable format, including another `Json`, the wrapper is transparent: it is written as `T`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[doc(alias = "schema evolution", alias = "self-describing")]
pub struct Json<T>(pub T);

impl<T> Json<T> {
    /// Returns the wrapped value.
    pub fn into_inner(self) -> T {
        self.0
    }
}

impl<T> From<T> for Json<T> {
    fn from(value: T) -> Self {
        Self(value)
    }
}

impl<T> Deref for Json<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Json<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: Message> Message for Json<T> {
    type Result = T::Result;
}

impl<A: Actor, M: Message<Result = Self>, T: 'static> MessageResponse<A, M> for Json<T> {
    fn handle(self, _: &mut A::Context, responder: Option<OneshotSender<Self>>) {
        if let Some(responder) = responder {
            // The caller may have stopped waiting.
            let _ = responder.send(self);
        }
    }
}

/// A marker that is written before the JSON text in binary formats.
///
/// `Json<T>` and `T` have the same `KIND`. If `T` has a single string field, their schemas would also match
/// without the marker. A handler for `T` would then receive the JSON text in that field.
const MARKER: char = 'J';

// In a binary format, `Json` is a struct with these two fields. The struct's name, `OPAQUE`, tells the schema tracer
// that the content has an encoding of its own.
const MARKER_FIELD: &str = "json_marker";
const TEXT_FIELD: &str = "json_text";
const FIELDS: &[&str] = &[MARKER_FIELD, TEXT_FIELD];

impl<T: Serialize> Serialize for Json<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(value) = self;
        if serializer.is_human_readable() {
            return value.serialize(serializer);
        }

        // The length precedes the text, so the text needs a buffer of its own.
        let text =
            writer::to_vec(value).map_err(|error| ser::Error::custom(errors::encoding::<T>(&error)))?;

        let mut fields = serializer.serialize_struct(OPAQUE, FIELDS.len())?;
        fields.serialize_field(MARKER_FIELD, &MARKER)?;
        fields.serialize_field(TEXT_FIELD, &Text(&text))?;
        fields.end()
    }
}

/// A wrapper that serializes a byte slice as a single byte string. A plain slice would be serialized one byte
/// at a time.
struct Text<'a>(&'a [u8]);

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        read(deserializer, |_, _| Ok(()))
    }
}

/// Reads a `Json` that a peer has just sent, which unlike a stored one must not have [renamed](renames) fields.
pub(super) fn read_received<'de, T: Serialize + DeserializeOwned + 'static, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Json<T>, D::Error> {
    read(deserializer, renames::check)
}

/// Checks a value against the text from which it was read.
type Check<T> = fn(&T, &[u8]) -> serde_json::Result<()>;

fn read<'de, T: DeserializeOwned, D: Deserializer<'de>>(
    deserializer: D,
    check: Check<T>,
) -> Result<Json<T>, D::Error> {
    if deserializer.is_human_readable() {
        return T::deserialize(deserializer).map(Json);
    }
    deserializer.deserialize_struct(OPAQUE, FIELDS, FieldsVisitor(check))
}

/// Reads the marker and the text of a `Json` in a binary format.
struct FieldsVisitor<T>(Check<T>);

impl<'de, T: DeserializeOwned> Visitor<'de> for FieldsVisitor<T> {
    type Value = Json<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a value that was written as `Json`")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Json<T>, A::Error> {
        // Both fields are read before the marker is checked, so that the schema tracer sees both.
        let marker = fields.next_element()?;
        let parsed = fields.next_element_seed(TextVisitor(self.0))?;
        from_fields(marker, parsed)
    }

    // The schema tracer offers the content itself.
    fn visit_newtype_struct<D: Deserializer<'de>>(self, content: D) -> Result<Json<T>, D::Error> {
        T::deserialize(content).map(Json)
    }

    // CBOR and some other binary formats write a struct as a map.
    fn visit_map<A: de::MapAccess<'de>>(self, mut fields: A) -> Result<Json<T>, A::Error> {
        let marker = fields.next_entry::<de::IgnoredAny, _>()?.map(|(_, marker)| marker);
        let parsed = fields
            .next_entry_seed(PhantomData::<de::IgnoredAny>, TextVisitor(self.0))?
            .map(|(_, parsed)| parsed);
        from_fields(marker, parsed)
    }
}

fn from_fields<T, E: de::Error>(
    marker: Option<char>,
    parsed: Option<serde_json::Result<T>>,
) -> Result<Json<T>, E> {
    match (marker, parsed) {
        (Some(MARKER), Some(Ok(value))) => Ok(Json(value)),
        (Some(MARKER), Some(Err(error))) => Err(E::custom(errors::decoding::<T>(&error))),
        _ => Err(E::custom(errors::not_json::<T>())),
    }
}

/// Parses the JSON text directly from the outer deserializer's buffer, without copying the text.
struct TextVisitor<T>(Check<T>);

impl<'de, T: DeserializeOwned> DeserializeSeed<'de> for TextVisitor<T> {
    type Value = serde_json::Result<T>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_byte_buf(self)
    }
}

impl<T: DeserializeOwned> Visitor<'_> for TextVisitor<T> {
    type Value = serde_json::Result<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the bytes of a JSON text")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
        // One UTF-8 check of the whole text is quicker than a check of each string.
        let result = match str::from_utf8(bytes) {
            Ok(text) => serde_json::from_str(text),
            // Leave it to serde_json to find the invalid bytes, and to describe the error.
            Err(_) => serde_json::from_slice(bytes),
        };
        let Self(check) = self;
        Ok(result.and_then(|value| check(&value, bytes).map(|()| value)))
    }
}
