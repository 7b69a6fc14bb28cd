//! Tests of the encoding, the errors and the schema of [`Json`].

use std::collections::BTreeMap;
use std::num::NonZeroU8;

use memberlist_protocol::wire::native::decode_payload;
use memberlist_protocol::wire::schema::Shape;
use memberlist_protocol::wire::schema::compare::compare;
use memberlist_protocol::wire::schema::trace::{Mode, trace};
use serde_json::{Value, json};

use super::*;
use crate::public_types::readable;

/// Encodes a value the way a sending node does, including the check that the result can be decoded.
fn encode<T: Serialize + DeserializeOwned + 'static>(value: T) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    readable::write_faithfully::<Json<T>>(&Json(value), &mut bytes)?;
    Ok(bytes)
}

/// Traces a type as 0.1.7 does, which sees no fields inside JSON.
fn shape<T: DeserializeOwned>() -> Shape {
    trace::<T>(Mode::Baseline)
}

/// Decodes a value, or returns the explanation that a receiving node would log.
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match decode_payload(bytes) {
        Ok(Json(value)) => Ok(value),
        Err(_) => Err(readable::why_not::<Json<T>>(bytes).unwrap()),
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Id {
    Number(u64),
    Name(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: Id,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    #[serde(flatten)]
    unknown: BTreeMap<String, Value>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Plan {
    Free,
    Paid { rate: f64 },
}

#[test]
fn encoding_is_a_marker_a_length_and_the_text() {
    assert_eq!(encode(json!({ "a": [1] })).unwrap(), b"J\x09{\"a\":[1]}");
}

#[test]
fn self_describing_serde_attributes_work() {
    let written = json!({ "id": "a7", "gift": { "wrap": true } });
    let order: Order = decode(&encode(written.clone()).unwrap()).unwrap();
    assert_eq!((&order.id, order.notes.len()), (&Id::Name("a7".into()), 0));
    assert_eq!(decode(&encode(order).unwrap()), Ok(written));
}

#[test]
fn numbers_and_integer_keys_are_read_back_exactly() {
    let integers = BTreeMap::from([(-1_i64, (u128::MAX, i128::MIN))]);
    assert_eq!(decode(&encode(integers.clone()).unwrap()), Ok(integers));
    // serde_json's default parser is off by one bit for many of these.
    let bits = (1..2000_u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let floats = bits.map(|bits| (f64::from_bits(bits), f32::from_bits(bits as u32)));
    let floats: Vec<_> = floats.filter(|(a, b)| a.is_finite() && b.is_finite()).collect();
    assert!(decode(&encode(floats.clone()).unwrap()) == Ok(floats));
}

#[test]
fn values_that_json_cannot_carry_fail_at_the_sender() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Wide {
        Number(u128),
    }

    for (result, cause) in [
        (encode(Some(f32::NAN)), "NaN or infinite"),
        (encode(vec![Json(Plan::Paid { rate: f64::INFINITY })]), "NaN or infinite"),
        (encode(BTreeMap::from([((1, 2), 3)])), "key must be a string"),
        (encode(Wide::Number(u128::MAX)), "did not match any variant of untagged enum Wide"),
    ] {
        let error = result.unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn sender_accepts_exactly_the_depth_that_the_receiver_parses() {
    let nested = |levels| {
        (0..levels).fold(json!(1), |inner, n| if n % 2 == 0 { json!([inner]) } else { json!({ "a": inner }) })
    };
    assert_eq!(decode(&encode(nested(127)).unwrap()), Ok(nested(127)));
    assert!(encode(nested(128)).unwrap_err().contains("nested too deeply (max 127 levels)"));
    assert!(encode(vec![json!([{}]); 200]).is_ok(), "siblings do not add depth");
}

#[test]
fn decoding_errors_name_the_cause_and_quote_no_value() {
    #[derive(Debug, Deserialize)]
    #[serde(try_from = "String")]
    struct Token;

    impl TryFrom<String> for Token {
        type Error = String;

        fn try_from(text: String) -> Result<Self, String> {
            Err(format!("{text} has expired"))
        }
    }

    let secret = encode(json!("hunter2, expected hunter2")).unwrap();
    for (error, cause) in [
        (
            decode::<Order>(&encode(json!({ "key": "hunter2" })).unwrap()).unwrap_err(),
            "Order: missing field `id`",
        ),
        (decode::<u64>(&secret).unwrap_err(), "invalid type: string, expected u64 at line 1"),
        (decode::<u64>(&encode(json!(-4242)).unwrap()).unwrap_err(), "invalid value: integer, expected u64"),
        (decode::<Plan>(&secret).unwrap_err(), "unknown variant, expected `Free` or `Paid`"),
        (decode::<Token>(&secret).unwrap_err(), "`Deserialize` rejected a value"),
        (decode::<u64>(b"K\x011").unwrap_err(), "not written as `Json`"),
    ] {
        assert!(error.contains(cause) && !error.contains("hunter2") && !error.contains("4242"), "{error}");
    }
}

#[test]
fn wrapper_is_transparent_in_a_human_readable_format() {
    assert_eq!(serde_json::to_string(&Json(Plan::Free)).unwrap(), "\"Free\"");
    assert_eq!(serde_json::from_str::<Json<Plan>>("\"Free\"").unwrap(), Json(Plan::Free));
    assert_eq!(encode(Json(7)), encode(7));
}

#[test]
fn baseline_schema_is_the_same_for_every_content_and_differs_from_a_string() {
    let json = shape::<Json<Order>>();
    assert_eq!([shape::<Json<u8>>(), shape::<Json<Value>>()], [json.clone(), json.clone()]);
    for other in [shape::<String>(), shape::<(String, String)>(), shape::<Vec<u8>>()] {
        assert!(compare(&json, &other).refused.is_some() && compare(&other, &json).refused.is_some());
    }
}

#[test]
#[expect(dead_code, reason = "the types are only traced")]
fn fields_after_a_json_field_are_traced() {
    #[derive(Deserialize)]
    struct Outer<J> {
        first: J,
        plan: Plan,
        inner: Inner<J>,
        step: Step<J>,
        list: Vec<J>,
        children: Vec<Self>,
        optional: Option<J>,
        last: Plan,
    }

    #[derive(Deserialize)]
    struct Inner<J> {
        json: J,
        #[serde(alias = "amount")]
        count: NonZeroU8,
    }

    #[derive(Deserialize)]
    enum Step<J> {
        Plain(u8),
        Named { json: J, after: i64 },
        Last(J),
    }

    /// A struct with the same serialized fields as `Json`. Unlike `Json`, it can be deserialized from the
    /// sample values that are used to discover a type's schema.
    #[derive(Deserialize)]
    struct Traceable {
        json_marker: char,
        json_text: bytes::Bytes,
    }

    let Shape::Fields(fields) = shape::<Outer<Json<Order>>>() else { panic!("not a struct") };
    assert_eq!(fields.len(), 8);
    assert_eq!(Shape::Fields(fields), shape::<Outer<Traceable>>());
}

/// Sends a value as JSON, and returns what a receiver with the type `R` makes of it.
fn receive<R: Serialize + DeserializeOwned + 'static>(sent: Value) -> Result<(), String> {
    #[derive(actix::Message, Serialize, Deserialize)]
    #[rtype(result = "()")]
    struct AsJson;

    impl crate::PeerMessage for AsJson {
        const KIND: &'static str = "json/1";
        const IS_JSON: bool = true;
    }

    crate::public_types::peer_message::decode_received::<AsJson, R>(&encode(sent)?).map(drop)
}

#[test]
fn receiver_of_a_tagged_type_takes_no_alias_and_no_converted_key_for_a_rename() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Event {
        Created {
            #[serde(alias = "user")]
            id: f64,
            note: Option<String>,
        },
        Deleted {
            id: f64,
        },
        Headers {
            #[serde(deserialize_with = "normalize")]
            all: BTreeMap<String, String>,
        },
    }

    fn normalize<'de, D: Deserializer<'de>>(headers: D) -> Result<BTreeMap<String, String>, D::Error> {
        let headers = BTreeMap::<String, String>::deserialize(headers)?;
        Ok(headers.iter().map(|(name, value)| (name.to_lowercase(), value.trim().to_owned())).collect())
    }

    let events = json!([{ "type": "Created", "user": 1 }, { "type": "Deleted", "id": 2 }]);
    assert_eq!(receive::<Vec<Event>>(events), Ok(()));
    assert_eq!(receive::<Event>(json!({ "type": "Headers", "all": { "Token": " a " } })), Ok(()));

    let renamed = receive::<Event>(json!({ "type": "Created", "id": 1.5, "comment": "secret" })).unwrap_err();
    assert!(
        renamed.contains("`comment` is ignored and `note` is missing") && !renamed.contains("secret"),
        "{renamed}"
    );
}

#[test]
fn field_that_is_never_read_is_no_loss_and_excuses_no_other_loss() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct Lease {
        #[serde(skip_deserializing)]
        last_plan: Option<Plan>,
        #[serde(default = "some_seconds", skip_serializing_if = "Option::is_none")]
        ttl: Option<u8>,
    }

    fn some_seconds() -> Option<u8> {
        Some(30)
    }

    let lease = |ttl| encode(Lease { last_plan: Some(Plan::Paid { rate: 1.0 }), ttl });
    assert!(lease(Some(5)).is_ok());
    assert!(lease(None).unwrap_err().contains("the omitted field `ttl` is not read back as it was"));
}
