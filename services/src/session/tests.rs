//! Replicas of different releases share sessions, so these formats must not change.

use actix_memberlist::Json;
use actix_memberlist::internal::encode_payload;
use serde::Serialize;
use serde_json::json;

use super::id::{Id, hash};
use super::key::KeyPrefix;
use super::layout::RawRecord;
use super::record::{Record, SLOTS, entry_key};
use super::revocations::Revocation;

/// Encodes a key or a value as a shared map does.
fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode_payload(value, &mut encoded).unwrap();
    encoded
}

#[test]
fn keys_and_their_hashes_have_the_released_format() {
    let lineage = "m1ABCDEFGHIJKLMNOPQR";
    let created = "0665f0c2a1b3c4";
    let id = KeyPrefix::of(&format!("{lineage}{created}{}", "s".repeat(30))).unwrap().id();
    assert_eq!(id.created, 0x0006_65f0_c2a1_b3c4);
    assert_eq!((id.lineage, id.session), (hash(lineage), hash(format!("{lineage}{created}"))));
    // The first half of the SHA-256 test vector.
    assert_eq!(u128::from_be_bytes(hash("abc")), 0xba78_16bf_8f01_cfea_4141_40de_5dae_2223);
}

#[test]
fn record_has_the_released_fields() {
    let released = r#"{"state":{"user":"ann"},"changed":1,"written":2,"expires":3}"#;
    let record: Record = serde_json::from_str(released).unwrap();
    assert_eq!((record.changed, record.written, record.expires), (1, 2, 3));
    assert_eq!(serde_json::to_string(&record).unwrap(), released);
}

#[test]
fn record_has_the_added_fields_only_if_they_are_set() {
    let id = Id { session: [0; 16], lineage: [255; 16], created: 1 };
    let record =
        Record { is_unprotected: true, ..Record::new(id, Default::default(), 2, 9).with_expiry(3, 0) };
    let text = serde_json::to_string(&record).unwrap();
    let added =
        r#""keep_until":9,"id":"AAAAAAAAAAAAAAAAAAAAAP////////////////////8BAAAAAAAAAA","unused":true"#;
    assert_eq!(text, format!(r#"{{"state":{{}},"changed":2,"written":3,"expires":3,{added}}}"#));
    assert_eq!(serde_json::from_str::<Record>(&text).unwrap().id, Some(id));
}

#[test]
fn entry_keys_are_what_the_map_encodes() {
    for slot in SLOTS {
        let encoded = encode(&(hash("key"), slot));
        assert_eq!(encoded, entry_key(hash("key"), slot));
    }
}

#[test]
fn revocation_keys_are_what_the_set_encodes() {
    let id = Id { session: [1; 16], lineage: [2; 16], created: 1 };
    for (revocation, variant, hash) in [
        (Revocation::Key([3; 16]), 0, [3; 16]),
        (Revocation::Renewal(id), 0, id.session),
        (Revocation::NewKey(id), 0, hash(id.session)),
        (Revocation::Logout(id.lineage), 1, id.lineage),
    ] {
        assert_eq!(encode(&revocation.element()), revocation.encode());
        assert_eq!(revocation.encode().split_first(), Some((&variant, &hash[..])));
    }
}

#[test]
fn raw_record_reads_every_combination_of_fields_at_every_size() {
    for len in (0..260).chain([70_000]) {
        // The state imitates the fields that follow it.
        let state = json!({ "a": {}, "changed": 7, "text": "}".repeat(len), "unused": true, "é": "\"" });
        for fields in 0..16 {
            let record: Record = Record {
                state: state.as_object().unwrap().clone(),
                changed: 0,
                written: 1_800_000_000_000_000,
                expires: u64::MAX,
                keep_until: fields & 1,
                id: (fields & 2 != 0).then(|| Id::first([255; 16], 1)),
                stamp: (fields & 4 != 0).then(|| "AQ/+".to_owned()),
                is_unprotected: fields & 8 != 0,
            };
            let encoded = encode(&Json(record));
            let parsed = RawRecord::of(&encoded).unwrap().parse().unwrap();
            assert_eq!(encode(&Json(parsed)), encoded);
        }
    }
}

#[test]
fn raw_record_leaves_other_layouts_to_serde() {
    let is_read = |rest: &str| {
        let text = format!(r#"{{"state":{{}},"changed":1,"written":2,"expires":3{rest}}}"#);
        RawRecord::of(&encode(&('J', text))).is_some()
    };
    assert!(is_read(""));

    for rest in [
        r#","new":1,"unused":true"#,
        r#","unused":true,"keep_until":9"#,
        r#","new":{"a":{},"changed":4,"written":5,"expires":6}"#,
        r#","new":"}""#,
        r#","id":null"#,
        r#","keep_until":18446744073709551616"#,
        r#","keep_until":"#,
        ".5",
    ] {
        assert!(!is_read(rest), "{rest}");
    }
}
