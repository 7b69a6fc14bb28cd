//! The errors and unknown fields of a state that another release has written.

#![expect(dead_code, reason = "the types are only decoded")]

use std::collections::BTreeMap;

use actix_memberlist::Json;
use actix_memberlist::internal::{decode_value, encode_payload, unknown_fields};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Cart {
    #[serde(alias = "user")]
    owner: String,
    total: u128,
    items: BTreeMap<String, Item>,
    by_number: BTreeMap<u32, Item>,
    steps: Vec<Step>,
    open: Option<Open>,
    parent: Option<Box<Cart>>,
    #[serde(deserialize_with = "panic_with_value")]
    fragile: (),
}

#[derive(Debug, Deserialize)]
struct Item {
    price: u32,
}

#[derive(Debug, Deserialize)]
enum Step {
    Added(Item),
    Paid { amount: u32 },
}

#[derive(Debug, Deserialize)]
struct Open {
    count: u32,
    #[serde(flatten)]
    rest: BTreeMap<String, u32>,
}

fn panic_with_value<'de, D: Deserializer<'de>>(value: D) -> Result<(), D::Error> {
    panic!("{}", Value::deserialize(value)?)
}

fn encode(value: impl Serialize) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode_payload(&Json(value), &mut encoded).unwrap();
    encoded
}

fn unknown(value: impl Serialize) -> Vec<String> {
    unknown_fields::<Cart>(&encode(value))
}

#[test]
fn decoding_error_names_the_field_and_the_cause_but_no_value() {
    for (state, expected) in [
        (json!("secret"), "invalid type: string, expected struct Cart"),
        (json!({ "items": { "secret": {} } }), "field `items.*`: missing field `price`"),
        (json!({ "items": { "secret": { "price": "secret" } } }), "field `items.*.price`: invalid type"),
        (json!({ "by_number": { "7": { "price": -1 } } }), "field `by_number.*.price`: invalid value"),
        (json!({ "by_number": { "secret": {} } }), "field `by_number`: "),
        (
            json!({ "owner": "secret", "steps": ["secret"] }),
            "field `steps`: unknown variant, expected `Added`",
        ),
        (json!({ "steps": [{ "Paid": { "amount": [] } }] }), "field `steps.amount`: invalid type"),
        (json!({ "open": { "count": "secret" } }), "field `open.count`: invalid type"),
        (json!({ "open": { "count": 1, "secret": "secret" } }), "field `open`: invalid type"),
        (json!({ "fragile": "secret" }), "the type's `Deserialize` panicked"),
    ] {
        let error = decode_value::<Json<Cart>>(&encode(state)).unwrap_err();
        assert!(error.starts_with(expected) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn unknown_fields_are_named_once_and_without_map_keys() {
    let item = json!({ "price": 1, "tax": "secret" });
    let state = json!({
        "coupon": { "secret": 1 },
        "items": { "secret": item, "tea": item },
        "steps": [{ "Added": item }],
    });
    assert_eq!(unknown(state), ["coupon", "items.*.tax", "steps.tax"]);
    assert_eq!(unknown(BTreeMap::from([("total", u128::MAX), ("tip", 1)])), ["tip"]);
}

#[test]
fn aliased_and_flattened_fields_are_known() {
    let state = json!({ "user": "ada", "open": { "count": 1, "added": 2 }, "tip": 1 });
    assert_eq!(unknown(state), ["tip"]);
}

#[test]
fn undecodable_state_has_no_unknown_fields() {
    assert!(unknown(json!({ "coupon": 1, "owner": 1 })).is_empty());
    assert!(unknown(json!({ "coupon": 1, "fragile": 1 })).is_empty());
    for bytes in [&b""[..], b"J\xff", b"K\x07{\"a\":1}", b"J\x08{\"a\":1}}"] {
        assert!(unknown_fields::<Cart>(bytes).is_empty(), "{bytes:?}");
    }
}

#[test]
fn unknown_fields_are_few_and_short() {
    let many: BTreeMap<_, _> = (0..9).map(|number| (format!("field{number}"), 0)).collect();
    assert_eq!(unknown(many).len(), 8);

    assert_eq!(unknown(json!({ "a".repeat(48): 0 })), ["a".repeat(48)]);
    for name in [&*"a".repeat(49), "ada@example.com", "4242", "é", ""] {
        assert_eq!(unknown(json!({ name: 0 })), ["*"]);
    }

    let deep = (0..30).fold(json!({ "x": 1 }), |cart, _| json!({ "parent": cart }));
    assert_eq!(unknown(deep), [format!("...{}x", "parent.".repeat(17))]);
}
