//! Replicas of different releases share sessions, so these formats must not change.

use actix_session::storage::SessionKey;

use super::key::{SessionId, hash};
use super::record::Record;

#[test]
fn keys_and_their_hashes_have_the_released_format() {
    let (lineage, created) = ("m1ABCDEFGHIJKLMNOPQR", "0665f0c2a1b3c4");
    let key = SessionKey::try_from(format!("{lineage}{created}{}", "s".repeat(30))).unwrap();
    let id = SessionId::of(&key).unwrap();
    assert_eq!(id.created, 0x0006_65f0_c2a1_b3c4);
    assert_eq!((id.lineage_hash(), id.hash()), (hash(lineage), hash(format!("{lineage}{created}"))));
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
