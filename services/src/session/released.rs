//! Checks that the entries of the session store's shared values are compatible with those of each release,
//! because their files outlive an upgrade. A `Catalog` collects the current formats and constants.

use memberlist_catalog::Catalog;
use serde_json::json;

use super::allow_lists::{Part, token};
use super::id::{Hash, hash};
use super::record::{Record, Slot};
use super::revocations::Element;
use super::rules::{ANY_FIELD, ANY_VALUE, Rule, hash_of};
use super::stamp::{AFTER_0_1_5, Stamp};

/// A record in which every field is set.
const RECORD: &str = r#"{"state":{"user":"ann"},"changed":1,"written":2,"expires":3,"keep_until":4,
    "id":"AAAAAAAAAAAAAAAAAAAAAP////////////////////8BAAAAAAAAAA","stamp":"AQAA","unused":true}"#;

#[test]
fn session_entries_are_compatible_with_each_release() {
    let mut catalog = Catalog::default();
    catalog.entry("session").stored().value::<(Hash, Slot)>("key").json::<Record>("value", &[RECORD]);
    catalog.entry("revocation").stored().value::<Element>("key");
    catalog
        .entry("allow list")
        .stored()
        .constant("token of the key abc", token(hash("abc")))
        .value::<Part>("value");

    let string_hash = u128::from_le_bytes(hash_of(&json!("ann")));
    let number_hash = u128::from_le_bytes(hash_of(&json!(7)));
    catalog
        .entry("rule")
        .stored()
        .constant("hash of ann", string_hash)
        .constant("hash of 7", number_hash)
        .value::<Rule>("key");
    catalog.entry("stamp").stored().value::<Stamp>("value");
    catalog
        .entry("rule for all sessions")
        .stored()
        .constant("length of the field", ANY_FIELD.len())
        .constant("value", u128::from_le_bytes(ANY_VALUE));
    catalog
        .entry("mark of a stamp")
        .stored()
        .constant("id", AFTER_0_1_5.id)
        .constant("time", AFTER_0_1_5.time);

    catalog.assert_compatible("sessions");
}
