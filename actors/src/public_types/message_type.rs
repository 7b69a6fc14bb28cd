//! Descriptions of message types. The two ends of a link compare descriptions to detect incompatible types
//! with the same `KIND`.
//!
//! A description holds the type's [`Schema`], which has a [`Shape`] for the message and one for its result. `sent` is
//! the sender's schema, and `served` is the schema of the receiver's handler. An *envelope* is a message of this
//! library that carries an encoded application message, its *payload*.

use std::any::{TypeId, type_name};
use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use memberlist_protocol::internal::lock;
use memberlist_protocol::wire::schema::compare::{Difference, Mismatch, compare as compare_shapes};
use memberlist_protocol::wire::schema::trace::Tracer;
use memberlist_protocol::wire::schema::{Schema, Shape};
use memberlist_protocol::wire::tagged_kind;
use serde::de::DeserializeOwned;

use crate::public_types::json::Json;
use crate::public_types::peer_message::PeerMessage;
use crate::supervisor::catch;

/// Maximum number of differences that one log line lists.
const MAX_LISTED_CHANGES: usize = 5;

/// A description (schema) of a message type: its name, its `KIND`, and the encoded fields of the message and
/// its result.
///
/// Use it in a test to check that a changed type is compatible with the previous release:
///
/// ```
/// # use actix::Message;
/// # use actix_memberlist::{MessageType, PeerMessage};
/// # use serde::{Deserialize, Serialize};
/// #[derive(Message, Serialize, Deserialize)]
/// #[rtype(result = "()")]
/// struct Pay { from: u64, to: u64 }
/// # impl PeerMessage for Pay { const KIND: &'static str = "pay/1"; }
///
/// #[derive(Message, Serialize, Deserialize)]
/// #[rtype(result = "()")]
/// struct NewPay { to: u64, from: u64 }
/// # impl PeerMessage for NewPay { const KIND: &'static str = "pay/1"; }
///
/// let differs = MessageType::of::<Pay>().differs_from(&MessageType::of::<NewPay>());
/// assert_eq!(differs.as_deref(), Some("`from` is written as number 1 and read as number 2"));
/// ```
///
/// # Compatible and incompatible changes
/// If you change a bincode type without changing its version, a type check protects the handler from
/// incorrectly decoded values. Before sending the first message of a type, the sender transmits a description
/// of that type's fields. The receiver compares the description with its own definition of the type.
///
/// | Change | Result |
/// |---|---|
/// | Fields or variants are reordered. | Rejected |
/// | A field is added or removed, becomes optional or required, or changes its type. | Rejected |
/// | An enum gets a new last variant, or a variant at the end of the message gets a new last field. | Accepted, except for messages that use the new variant or field |
/// | A field or a variant is renamed. | Accepted with a warning |
/// | An integer of 16 bits or more changes its width. | Accepted with a warning, except for values that do not fit |
/// | The type is renamed, or a newtype around a field is added or removed. | Accepted |
///
/// A rejected message fails with `NotSent::Never(Undecodable)`. The sender and the receiver both log the two
/// types and the field that differs, and `memberlist doctor` reports them. If a change is accepted with a
/// warning, the receiver logs the warning.
///
/// The same check covers topics and shared values. The receiver counts each value that it drops in
/// `memberlist_dropped{reason="undecodable"}`.
///
/// For `ask`, the result type is also compared before the handler runs. Any added or removed field in the
/// result is rejected, even inside a `Result`, an `Option` or another enum. A new last variant or a wider
/// integer is accepted. Upgrade all callers before a handler returns such a value, because an older caller
/// fails with `AskError::Reply` after the handler has run. For one-way messages, the result type is ignored.
///
/// # Data that is not checked
/// Some data is not covered by the type check, and can be decoded incorrectly if its type changes. Use a new
/// `KIND` or JSON when you change the type of any of the following:
///
/// - `Shared<T>` with the HashiCorp wire protocol;
/// - casts, broadcasts and `Shared<T>` updates whose `KIND` or `KEY` is longer than 58 bytes;
/// - data that you encode to bytes yourself;
/// - a tuple, if you swap two elements that have the same type;
/// - tuple elements that follow a `Json` element;
/// - the nested levels of a recursive type;
/// - fields that follow a field that the library cannot inspect (inspection deserializes sample values, and a
///   custom `Deserialize` implementation may reject all of them);
/// - the most deeply nested parts of a type whose description exceeds 8 KiB.
#[derive(Clone)]
#[doc(alias = "schema")]
pub struct MessageType(Arc<TypeDescription>);

struct TypeDescription {
    id: TypeId,
    kind: &'static str,
    name: &'static str,
    schema: Schema,
    /// See [`PeerMessage::IS_ENVELOPE`].
    is_envelope: bool,
    is_json: bool,
    encoded_schema: Vec<u8>,
    /// See [`MessageType::tagged_kind`].
    tagged_kind: Option<String>,
}

impl TypeDescription {
    fn of<M: PeerMessage>() -> Self {
        let name = type_name::<M>();
        let message = if M::IS_JSON { json_shape() } else { shape::<M>() };
        // The result of a JSON message is JSON too, and all JSON values have the same shape.
        let result = if M::IS_JSON { message.clone() } else { shape::<M::Result>() };
        let traced_schema = Schema { name: name.into(), message, result };

        // Decode the schema again, so that it is identical to what a peer sees.
        let encoded_schema = traced_schema.to_bytes();
        let schema = Schema::read(&encoded_schema).unwrap_or(traced_schema);

        let tagged_kind = tagged_kind::tag(M::KIND, &schema.message);
        Self {
            id: TypeId::of::<M>(),
            kind: M::KIND,
            name,
            schema,
            is_envelope: M::IS_ENVELOPE,
            is_json: M::IS_JSON,
            encoded_schema,
            tagged_kind,
        }
    }
}

/// A process-wide cache of the message type descriptions that have been created so far. It is `None` until the first
/// insertion, because `HashMap::new` is not `const`.
static CACHE: Mutex<Option<HashMap<TypeId, MessageType>>> = Mutex::new(None);

fn lock_cache() -> MutexGuard<'static, Option<HashMap<TypeId, MessageType>>> {
    lock(&CACHE)
}

/// A function that looks up the cached [description](MessageType::of) of a message type.
pub(crate) type FindType = fn() -> Option<MessageType>;

impl MessageType {
    /// Returns the description of `M`.
    ///
    /// The fields are discovered by running the type's `Deserialize` on sample values. Fields that cannot be
    /// discovered this way are unknown, and match any type. The fields inside
    /// [JSON](PeerMessage::IS_JSON) are not described, so they are not compared either.
    pub fn of<M: PeerMessage>() -> Self {
        if let Some(cached) = Self::find::<M>() {
            return cached;
        }

        let described = Self(Arc::new(TypeDescription::of::<M>()));

        // Another thread may have described the type in the meantime.
        let mut cache = lock_cache();
        let entry = cache.get_or_insert_default().entry(described.id());
        entry.or_insert(described).clone()
    }

    /// Returns the description of `M` if it has already been created.
    pub(crate) fn find<M: PeerMessage>() -> Option<Self> {
        lock_cache().as_ref()?.get(&TypeId::of::<M>()).cloned()
    }

    /// Looks up a previously described type by its [tagged KIND](Self::tagged_kind), which is its `KIND`
    /// followed by a fingerprint of its fields.
    pub(crate) fn with_tagged_kind(tagged: &[u8]) -> Option<Self> {
        let cache = lock_cache();
        let mut types = cache.as_ref()?.values();
        types.find(|cached| cached.tagged_kind().map(str::as_bytes) == Some(tagged)).cloned()
    }

    /// Returns the type's `KIND` followed by a fingerprint of the type's fields. Returns `None` if the `KIND`
    /// is too long to leave space for the fingerprint.
    pub(crate) fn tagged_kind(&self) -> Option<&str> {
        self.0.tagged_kind.as_deref()
    }

    /// Returns the Rust name of the type, including its module path.
    pub fn name(&self) -> &'static str {
        self.0.name
    }

    /// Returns the [`KIND`](PeerMessage::KIND) of the type.
    pub fn kind(&self) -> &'static str {
        self.0.kind
    }

    /// Checks whether a handler for the type `served` can receive messages of this type. Returns `None` if
    /// the types are compatible. Otherwise, returns the reason why the receiving node would reject the
    /// messages.
    ///
    /// A difference in the result type affects only requests. The `KIND`s are not compared.
    pub fn differs_from(&self, served: &Self) -> Option<String> {
        let mismatch = self.schema().against(served.schema());
        refusal_reason(&mismatch)
    }

    /// Returns the encoded description of the type's fields.
    ///
    /// Store or send the description with encoded values, so that a later release can
    /// [check](Self::check_written_as) compatibility before decoding.
    pub fn description(&self) -> &[u8] {
        &self.0.encoded_schema
    }

    /// Checks that values encoded from another type can be safely decoded as this type. Pass the other type's
    /// [`description`](Self::description) as the argument.
    ///
    /// Result types are not compared. An empty or unreadable description matches any type, because it may
    /// come from an earlier or a later release.
    ///
    /// # Errors
    /// Fails if a difference between the types would cause a value to be decoded incorrectly. The error
    /// describes the first such difference, and names the affected field.
    pub fn check_written_as(&self, description: &[u8]) -> Result<(), String> {
        if description == self.description() {
            return Ok(());
        }
        let Ok(written) = Schema::read(description) else { return Ok(()) };

        match written.against(self.schema()).message {
            Some(difference) => Err(difference.to_string()),
            None => Ok(()),
        }
    }

    /// Returns whether both types have the same fields and result, regardless of the type names. A
    /// [JSON message](PeerMessage::IS_JSON) is like no other type, because its fields are not described.
    pub fn is_like(&self, other: &Self) -> bool {
        if self.id() == other.id() {
            return true;
        }
        if self.0.is_json || other.0.is_json {
            return false;
        }
        self.schema().against(other.schema()) == Mismatch::default()
    }

    /// Compares the sender's schema for this message type (`sent`) with the receiver's schema (`served`), and
    /// returns the differences. Either `sent` or `served` must be this node's own schema for the type.
    pub(crate) fn compare(&self, sent: &Schema, served: &Schema) -> Mismatch {
        let outer = sent.against(served);
        let Some((sent_payload, served_payload)) = self.payload_schemas(sent, served) else { return outer };

        // Compare the payloads on their own, and prefer that result. In the envelope, the payload is an `Option`,
        // so `outer` tolerates a missing last field that in fact breaks every message. The field paths in `inner`
        // also omit the envelope, which the application does not know.
        let inner = sent_payload.against(&served_payload);
        Mismatch {
            message: inner.message.or(outer.message),
            result: inner.result.or(outer.result),
            harmless: inner.harmless,
        }
    }

    /// Describes the differences that can make the receiver refuse all or only some messages. Returns `None`
    /// if there are none. The arguments are those of [`compare`](Self::compare).
    pub(crate) fn why_messages_may_fail(&self, sent: &Schema, served: &Schema) -> Option<String> {
        let mismatch = self.compare(sent, served);
        if let Some(reason) = refusal_reason(&mismatch) {
            return Some(reason);
        }

        // Of the accepted differences in the message, all but renames can make individual messages fail. The
        // messages are compared again, because `mismatch.harmless` also lists the differences in the result.
        let comparison = match self.payload_schemas(sent, served) {
            Some((sent_payload, served_payload)) => {
                compare_shapes(&sent_payload.message, &served_payload.message)
            }
            None => compare_shapes(&sent.message, &served.message),
        };
        let mut changes = comparison.harmless;
        changes.retain(|change| !matches!(change, Difference::Renamed { .. }));
        if changes.is_empty() { None } else { Some(list_changes(&changes)) }
    }

    /// Returns whether this type is JSON or an envelope for JSON, and `sent` has another Rust path. No other difference
    /// between two JSON types is visible.
    pub(crate) fn is_json_with_other_path(&self, sent: &Schema) -> bool {
        let local = self.schema();
        if !self.0.is_envelope {
            return self.0.is_json && sent.name != local.name;
        }

        // Compare only the type arguments, because the envelope's own path differs between versions of this library.
        if type_arguments(&sent.name) == type_arguments(&local.name) {
            return false;
        }
        payload_schema(local).is_some_and(|payload| payload.message == json_shape())
    }

    /// If this type is an envelope, returns the schemas of the payloads in `sent` and `served`.
    fn payload_schemas(&self, sent: &Schema, served: &Schema) -> Option<(Schema, Schema)> {
        if !self.0.is_envelope {
            return None;
        }
        payload_schema(sent).zip(payload_schema(served))
    }

    pub(crate) fn id(&self) -> TypeId {
        self.0.id
    }

    pub(crate) fn schema(&self) -> &Schema {
        &self.0.schema
    }
}

impl fmt::Debug for MessageType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MessageType").field("name", &self.0.name).field("kind", &self.0.kind).finish()
    }
}

/// Describes the difference that makes the receiver refuse all messages or all requests, if there is one.
pub(crate) fn refusal_reason(mismatch: &Mismatch) -> Option<String> {
    if let Some(difference) = &mismatch.message {
        return Some(difference.to_string());
    }
    let difference = mismatch.result.as_ref()?;
    Some(format!("in the result {difference}"))
}

/// Formats the first few differences for a log line.
pub(crate) fn list_changes(changes: &[Difference]) -> String {
    let changes: Vec<_> = changes.iter().take(MAX_LISTED_CHANGES).map(ToString::to_string).collect();
    changes.join("; ")
}

/// Returns the schema of the payloads inside an [envelope](PeerMessage::IS_ENVELOPE). The schema describes
/// both the wrapped message and the wrapped result.
fn payload_schema(envelope: &Schema) -> Option<Schema> {
    Some(Schema {
        name: envelope.name.clone(),
        message: payload_shape(&envelope.message)?,
        result: payload_shape(&envelope.result)?,
    })
}

/// Returns the shape of the payload, which an envelope declares as an `Option` in its last field.
fn payload_shape(envelope: &Shape) -> Option<Shape> {
    let Shape::Fields(fields) = envelope else { return None };
    let (_, Shape::Optional(payload)) = fields.last()? else { return None };
    Some(Shape::clone(payload))
}

/// Returns the part of a generic type's name that follows the first `<`.
fn type_arguments(name: &str) -> Option<&str> {
    let (_path, arguments) = name.split_once('<')?;
    Some(arguments)
}

/// Returns the shape that all JSON values have in common.
fn json_shape() -> Shape {
    shape::<Json<()>>()
}

/// Discovers the serialized structure of `T` by running its `Deserialize` implementation on sample values.
/// Parts that cannot be discovered this way are marked as unknown.
pub(crate) fn shape<T: DeserializeOwned>() -> Shape {
    let mut tracer = Tracer::default();
    let mut needs_pass = true;
    while needs_pass {
        // If the type's `Deserialize` panics, the rest of the shape stays unknown.
        needs_pass = catch(|| tracer.pass::<T>()).unwrap_or(false);
    }
    tracer.shape()
}

#[cfg(test)]
mod tests {
    use actix::Message;
    use serde::{Deserialize, Serialize};

    use super::*;

    macro_rules! messages {
        ($($name:ident $fields:tt -> $result:literal;)*) => {
            $(
                #[derive(Message, Serialize, Deserialize)]
                #[rtype(result = $result)]
                struct $name $fields
                impl PeerMessage for $name { const KIND: &'static str = "a/1"; }
            )*
        };
    }

    messages! {
        Add { a: u64, b: u64 } -> "u64";
        Copied { a: u64, b: u64 } -> "u64";
        Swapped { b: u64, a: u64 } -> "u64";
        Other { x: u64, y: u64 } -> "u64";
        Responses { a: u64, b: u64 } -> "String";
        Panics { a: u64, b: Fragile } -> "()";
    }

    #[derive(Serialize)]
    struct Fragile;

    impl<'de> Deserialize<'de> for Fragile {
        fn deserialize<D: serde::Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
            panic!("it breaks")
        }
    }

    #[test]
    fn message_types_are_alike_if_their_fields_and_results_are() {
        let add = MessageType::of::<Add>();
        assert_eq!((add.kind(), add.name().ends_with("::Add")), ("a/1", true));
        assert!(add.is_like(&add) && add.is_like(&MessageType::of::<Copied>()));
        assert!(!add.is_like(&MessageType::of::<Other>()) && !add.is_like(&MessageType::of::<Responses>()));
        assert_eq!(
            add.differs_from(&MessageType::of::<Other>()),
            None,
            "renamed fields are not provably incompatible"
        );
        assert_eq!(
            add.differs_from(&MessageType::of::<Responses>()).as_deref(),
            Some("in the result `it` is written as text and read as u64")
        );
    }

    #[test]
    fn description_of_swapped_fields_is_refused_and_a_missing_one_is_accepted() {
        let add = MessageType::of::<Add>();
        assert_eq!(add.check_written_as(MessageType::of::<Responses>().description()), Ok(()));
        assert_eq!(add.check_written_as(&[]), Ok(()));
        assert_eq!(
            add.check_written_as(MessageType::of::<Swapped>().description()).unwrap_err(),
            "`b` is written as number 1 and read as number 2"
        );
    }

    #[test]
    fn message_type_is_known_up_to_a_panic_of_its_deserialize() {
        let panics = MessageType::of::<Panics>();
        assert!(panics.differs_from(&MessageType::of::<Add>()).is_some_and(|why| why.contains("result")));
        assert!(Panics { a: 1, b: Fragile }.a == 1);
    }
}
