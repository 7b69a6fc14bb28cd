//! Replicas of different releases share sessions, so these formats must not change.

use actix_memberlist::Json;
use actix_memberlist::internal::encode_value;

use super::id::{Id, hash};
use super::key::KeyPrefix;
use super::record::{Record, SLOTS, UNUSED_SUFFIX, entry_key};

#[test]
fn keys_and_their_hashes_have_the_released_format() {
    let (lineage, created) = ("m1ABCDEFGHIJKLMNOPQR", "0665f0c2a1b3c4");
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
    let record = Record { is_unused: true, ..Record::new(id, Default::default(), 2, 9).expiring(3, 0) };
    let text = serde_json::to_string(&record).unwrap();
    let added =
        r#""keep_until":9,"id":"AAAAAAAAAAAAAAAAAAAAAP////////////////////8BAAAAAAAAAA","unused":true"#;
    assert_eq!(text, format!(r#"{{"state":{{}},"changed":2,"written":3,"expires":3,{added}}}"#));
    assert_eq!(serde_json::from_str::<Record>(&text).unwrap().id, Some(id));
}

#[test]
fn entry_keys_are_what_the_map_encodes() {
    for slot in SLOTS {
        let mut encoded = Vec::new();
        encode_value(&(hash("key"), slot), &mut |bytes| encoded = bytes.to_vec()).unwrap();
        assert_eq!(encoded, entry_key(hash("key"), slot));
    }
}

#[test]
fn only_an_unused_record_has_the_suffix() {
    let state = serde_json::from_str(r#"{"a":1,"unused":true}"#).unwrap();
    let record = Record::new(Id::first([0; 16], 1), state, 2, 9);
    for is_unused in [false, true] {
        let record = Record { is_unused, stamp: Some("AQAA".into()), ..record.clone() };
        let mut encoded = Vec::new();
        encode_value(&Json(record), &mut |bytes| encoded = bytes.to_vec()).unwrap();
        assert_eq!(encoded.ends_with(UNUSED_SUFFIX), is_unused);
    }
}
