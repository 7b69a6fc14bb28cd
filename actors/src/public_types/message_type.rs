//! Descriptions of message types. The two ends of a link compare descriptions to detect incompatible types
//! with the same `KIND`.
//!
//! A [`Description`] has a [`Shape`] for the message and one for its result. `sent` is the sender's description, and
//! `served` is that of the receiver's handler. An *envelope* is a message of this library that carries an encoded
//! application message, its *payload*.

use std::any::{TypeId, type_name};
use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use memberlist_protocol::internal::lock;
use memberlist_protocol::wire::schema::compare::{Difference, Mismatch, compare as compare_shapes};
use memberlist_protocol::wire::schema::description::Description;
use memberlist_protocol::wire::schema::trace::{Mode, trace};
use memberlist_protocol::wire::schema::{Schema, Shape};
use memberlist_protocol::wire::tagged_kind;

use crate::public_types::json::Json;
use crate::public_types::json::fields::unknown_fields;
use crate::public_types::peer_message::PeerMessage;

/// The remedy for any incompatible change of a message type.
pub(crate) const REMEDY: &str = "restore the type, or give the changed type a new version";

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
/// | An enum gets a new last variant, or a variant at the end of a message without recursion gets a new last field. | Accepted, except for messages that use the new variant or field |
/// | A field or a variant is renamed or replaced. | Rejected, unless `#[serde(rename)]` or `#[serde(alias)]` keeps its earlier name |
/// | An integer of 16 bits or more changes its width, or a string becomes bytes. | Accepted with a warning, except for values that do not fit |
/// | The type is renamed, or a newtype around a field is added or removed. | Accepted |
///
/// A description has at most 8 KiB, which is about 500 fields. Of a larger type, the deepest parts must not change. A
/// connection refuses further types once their descriptions exceed 4 MiB.
///
/// A [JSON](PeerMessage::IS_JSON) type may gain fields or lose them, but not both in one struct, because the receiver
/// could not tell that from a rename. It rejects each message that has a value for such a field. An `alias` helps only
/// the release that has it, so keep the earlier name with `#[serde(rename)]`. With `tag`, `untagged` or `flatten`, only
/// the receiver of a value can see such a change, and [`differs_from`](Self::differs_from) cannot.
///
/// A rejected message fails with `NotSent::Never(Undecodable)`. The sender and the receiver both log the two
/// types and the field that differs, and `memberlist doctor` reports them. If a change is accepted with a
/// warning, the receiver logs the warning.
///
/// The same check covers topics and shared values. The receiver counts each value that it drops in
/// `memberlist_dropped{reason="undecodable"}`.
///
/// For `ask`, the result type is also compared before the handler runs. Any added or removed field in a bincode
/// result is rejected, even inside a `Result`, an `Option` or another enum. A new last variant or a wider
/// integer is accepted. Upgrade all callers before a handler returns such a value, because an older caller
/// fails with `AskError::Reply` after the handler has run. For one-way messages, the result type is ignored.
///
/// # Changes that no check can detect
/// - `Serialize` and `Deserialize` give the same bytes different meanings, as hand-written code, a one-sided `rename`
///   or two untagged variants that look alike can.
/// - Two unnamed fields of one type exchange their meaning, or anything changes in a tuple after an element that
///   validates a format of its own, as in `(Sku, Line)`. A struct with named fields is safe from both.
/// - A new JSON field matters to a release that ignores it. Inside `tag`, `untagged` or `flatten`, a renamed field
///   looks like a new one if the receiver has `skip_serializing_if` on it, or wraps the type in `Json` itself.
#[derive(Clone)]
#[doc(alias = "schema")]
pub struct MessageType(Arc<TypeDescription>);

struct TypeDescription {
    id: TypeId,
    kind: &'static str,
    name: &'static str,
    description: Description,
    current: Form,
    baseline: Form,
    /// See [`PeerMessage::IS_ENVELOPE`].
    is_envelope: bool,
    is_json: bool,
    derived_in: Option<&'static str>,
    /// Returns the fields of a JSON message that this type ignores.
    unknown_fields: fn(&[u8]) -> Vec<String>,
}

/// How a type is described to peers of one version.
pub(crate) struct Form {
    pub(crate) encoded: Vec<u8>,
    /// The `KIND`, followed by a fingerprint of the type's fields.
    pub(crate) tagged_kind: String,
}

impl Form {
    /// Also returns the description as a peer decodes it.
    fn new(kind: &str, traced: Description) -> (Self, Description) {
        let encoded = traced.to_bytes();
        let decoded = Description::read(&encoded).unwrap_or(traced);
        (Self { encoded, tagged_kind: tagged_kind::tag(kind, &decoded.schema().message) }, decoded)
    }
}

impl TypeDescription {
    fn of<M: PeerMessage>() -> Self {
        let name = type_name::<M>();
        let traced = if M::IS_JSON {
            Description::of::<Json<M>, Json<M::Result>>(name)
        } else {
            Description::of::<M, M::Result>(name)
        };
        let (baseline, in_baseline) = Form::new(M::KIND, traced.in_baseline());
        let (current, mut description) = Form::new(M::KIND, traced);
        // The current form may have had no room for all of the baseline schema.
        description.baseline = in_baseline.baseline;

        Self {
            id: TypeId::of::<M>(),
            kind: M::KIND,
            name,
            description,
            current,
            baseline,
            is_envelope: M::IS_ENVELOPE,
            is_json: M::IS_JSON,
            derived_in: M::DERIVED_IN,
            unknown_fields: if M::IS_JSON { unknown_fields::<Json<M>> } else { |_| Vec::new() },
        }
    }
}

/// A process-wide cache of the message type descriptions that have been created so far. It is `None` until the first
/// insertion, because `HashMap::new` is not `const`.
static CACHE: Mutex<Option<HashMap<TypeId, MessageType>>> = Mutex::new(None);

fn lock_cache() -> MutexGuard<'static, Option<HashMap<TypeId, MessageType>>> {
    lock(&CACHE)
}

/// [`MessageType::of`] for some message type.
pub(crate) type FindType = fn() -> MessageType;

impl MessageType {
    /// Returns the description of `M`.
    ///
    /// The fields are discovered by running the type's `Deserialize` on sample values.
    pub fn of<M: PeerMessage>() -> Self {
        if let Some(cached) = lock_cache().as_ref().and_then(|cache| cache.get(&TypeId::of::<M>())) {
            return cached.clone();
        }

        let described = Self(Arc::new(TypeDescription::of::<M>()));

        // Another thread may have described the type in the meantime.
        let mut cache = lock_cache();
        let entry = cache.get_or_insert_default().entry(described.id());
        entry.or_insert(described).clone()
    }

    /// Looks up a previously described type by one of its [tagged KINDs](Form::tagged_kind).
    pub(crate) fn with_tagged_kind(tagged: &[u8]) -> Option<Self> {
        let cache = lock_cache();
        let find = |is_baseline| {
            cache.as_ref()?.values().find(|cached| cached.form(is_baseline).tagged_kind.as_bytes() == tagged)
        };
        find(false).or_else(|| find(true)).cloned()
    }

    /// Returns how the type is described to 0.1.7 if `is_baseline` is true, and otherwise to this version.
    pub(crate) fn form(&self, is_baseline: bool) -> &Form {
        if is_baseline { &self.0.baseline } else { &self.0.current }
    }

    /// Fails if this process has described another type with the same derived `KIND`. The derive macro cannot see a
    /// type in another crate of the package.
    pub(crate) fn check_kind_is_unique(&self) -> Result<(), String> {
        let Some(own_crate) = self.0.derived_in else { return Ok(()) };
        let is_twin = |other: &&Self| {
            other.kind() == self.kind()
                && other.0.derived_in.is_some_and(|other_crate| other_crate != own_crate)
        };
        let cache = lock_cache();
        let Some(twin) = cache.iter().flat_map(HashMap::values).find(is_twin) else { return Ok(()) };
        Err(format!(
            "{} and {} have the same derived KIND {:?}; rename one, or set `#[peer_message(kind = \"..\")]`",
            self.name(),
            twin.name(),
            self.kind()
        ))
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
    /// messages, or those that have a value for a replaced JSON field.
    ///
    /// A difference in the result type affects only requests. The `KIND`s are not compared.
    pub fn differs_from(&self, served: &Self) -> Option<String> {
        refusal_reason(&served.compare(self.parsed(), served.parsed()))
    }

    /// Returns the encoded description of the type's fields.
    ///
    /// Store or send the description with encoded values, so that a later release can
    /// [check](Self::check_written_as) compatibility before decoding.
    pub fn description(&self) -> &[u8] {
        &self.0.current.encoded
    }

    /// Checks that values encoded from another type can be safely decoded as this type. Pass the other type's
    /// [`description`](Self::description) as the argument.
    ///
    /// Result types are not compared, and neither are the fields inside JSON.
    ///
    /// # Errors
    /// Fails if a difference between the types would cause a value to be decoded incorrectly. The error
    /// describes the first such difference, and names the affected field. Also fails if the description is malformed.
    pub fn check_written_as(&self, description: &[u8]) -> Result<(), String> {
        self.replaced_fields(description).map(drop)
    }

    /// Works like [`check_written_as`](Self::check_written_as), and returns the [replaced](Mismatch::replaced) fields.
    pub(crate) fn replaced_fields(&self, description: &[u8]) -> Result<Vec<Difference>, String> {
        if description == self.description() || description == self.0.baseline.encoded {
            return Ok(Vec::new());
        }
        let written =
            Description::read(description).map_err(|_| "the description of its type is malformed")?;

        let mismatch = self.compare(&written, self.parsed());
        match mismatch.message {
            Some(difference) => Err(difference.to_string()),
            None => Ok(mismatch.replaced),
        }
    }

    /// Returns whether a cast or a broadcast is safe to decode, although its sender has not described its type.
    pub(crate) fn needs_no_description(&self, wire_kind: &str, bytes: &[u8]) -> bool {
        self.0.baseline.tagged_kind == wire_kind
            || (self.0.is_json && (self.0.unknown_fields)(bytes).is_empty())
    }

    /// Returns whether both types have the same fields and result, regardless of the type names. A
    /// [JSON message](PeerMessage::IS_JSON) is like no other type.
    pub fn is_like(&self, other: &Self) -> bool {
        if self.id() == other.id() {
            return true;
        }
        if self.0.is_json || other.0.is_json {
            return false;
        }
        self.parsed().compare(other.parsed(), Schema::against) == Mismatch::default()
    }

    /// Compares the sender's description of this message type (`sent`) with the receiver's (`served`), and
    /// returns the differences. One of the two must describe this type.
    pub(crate) fn compare(&self, sent: &Description, served: &Description) -> Mismatch {
        sent.compare(served, |sent, served| self.compare_schemas(sent, served))
    }

    fn compare_schemas(&self, sent: &Schema, served: &Schema) -> Mismatch {
        let outer = sent.against(served);
        let Some((sent_payload, served_payload)) = self.payload_schemas(sent, served) else { return outer };

        // Compare the payloads on their own, and prefer that result. In the envelope, the payload is an `Option`,
        // so `outer` tolerates a missing last field that in fact breaks every message. The field paths in `inner`
        // also omit the envelope, which the application does not know.
        let inner = sent_payload.against(&served_payload);
        Mismatch { message: inner.message.or(outer.message), result: inner.result.or(outer.result), ..inner }
    }

    /// Describes the differences that can make the receiver refuse all or only some messages. Returns `None`
    /// if there are none. The arguments are those of [`compare`](Self::compare).
    pub(crate) fn why_messages_may_fail(&self, sent: &Description, served: &Description) -> Option<String> {
        if let Some(reason) = refusal_reason(&self.compare(sent, served)) {
            return Some(reason);
        }

        // The messages are compared again, because the first comparison also lists the differences in the result.
        let changes = sent.compare(served, |sent, served| {
            let payloads = self.payload_schemas(sent, served);
            let (sent, served) = payloads.as_ref().map_or((sent, served), |(sent, served)| (sent, served));
            Mismatch {
                harmless: compare_shapes(&sent.message, &served.message).harmless,
                ..Mismatch::default()
            }
        });
        if changes.harmless.is_empty() { None } else { Some(list_changes(&changes.harmless)) }
    }

    /// Returns whether this type is JSON or an envelope for JSON, and `sent` has another Rust path. Two JSON types may
    /// have no other difference.
    pub(crate) fn is_json_with_other_path(&self, sent: &Schema) -> bool {
        let local = &self.parsed().baseline;
        if !self.0.is_envelope {
            return self.0.is_json && sent.name != local.name;
        }

        // Compare only the type arguments, because the envelope's own path differs between versions of this library.
        if type_arguments(&sent.name) == type_arguments(&local.name) {
            return false;
        }
        payload_schema(local).is_some_and(|payload| is_json(&payload.message))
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

    pub(crate) fn parsed(&self) -> &Description {
        &self.0.description
    }
}

impl fmt::Debug for MessageType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MessageType").field("name", &self.0.name).field("kind", &self.0.kind).finish()
    }
}

/// Describes the difference that makes the receiver refuse all messages, all requests, or the messages with a replaced
/// field.
pub(crate) fn refusal_reason(mismatch: &Mismatch) -> Option<String> {
    let in_message = mismatch.message.as_ref().or(mismatch.replaced.first()).map(ToString::to_string);
    in_message.or_else(|| Some(format!("in the result {}", mismatch.result.as_ref()?)))
}

/// Returns what [`refusal_reason`] applies to.
pub(crate) fn refused_calls(mismatch: &Mismatch) -> &'static str {
    if mismatch.message.is_some() || !mismatch.replaced.is_empty() { "messages" } else { "requests" }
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

/// Returns whether a baseline shape is that of a JSON text.
fn is_json(shape: &Shape) -> bool {
    *shape == trace::<Json<()>>(Mode::Baseline)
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
        assert!(add.differs_from(&MessageType::of::<Other>()).unwrap().starts_with("`a` is read as `x`; "));
        assert_eq!(
            add.differs_from(&MessageType::of::<Responses>()).as_deref(),
            Some("in the result `it` is written as text and read as u64")
        );
    }

    #[test]
    fn description_of_swapped_fields_and_a_missing_one_are_refused() {
        let add = MessageType::of::<Add>();
        assert_eq!(add.check_written_as(MessageType::of::<Responses>().description()), Ok(()));
        assert_eq!(add.check_written_as(&[]).unwrap_err(), "the description of its type is malformed");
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
