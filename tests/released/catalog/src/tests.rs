use std::ops::Bound;

use serde::Deserialize;

use super::*;

fn catalog<T: Serialize + DeserializeOwned>() -> Catalog {
    let mut catalog = Catalog::default();
    catalog.entry("a").value::<T>("value");
    catalog
}

fn problems<Old: Serialize + DeserializeOwned, New: Serialize + DeserializeOwned>() -> Vec<String> {
    catalog::<New>().problems(&catalog::<Old>().to_text(|_| true), "")
}

#[derive(Serialize, Deserialize)]
struct Pair {
    first: u64,
    second: u64,
}

#[test]
fn swapped_and_added_fields_are_reported() {
    #[derive(Serialize, Deserialize)]
    struct Swapped {
        second: u64,
        first: u64,
    }
    assert_eq!(problems::<Pair, Pair>(), [""; 0]);
    assert_eq!(problems::<Pair, Swapped>().len(), 1);
    assert_eq!(problems::<(u8, u8), (u8, u8, u8)>().len(), 2);
}

#[test]
fn only_a_last_variant_may_be_added() {
    #[derive(Serialize, Deserialize)]
    enum Shorter {
        Unbounded,
        Included(u8),
    }
    #[derive(Serialize, Deserialize)]
    enum WithoutFirst {
        Included(u8),
        Excluded(u8),
    }
    assert_eq!(problems::<Shorter, Bound<u8>>(), [""; 0]);
    assert!(!problems::<Bound<u8>, Shorter>().is_empty());
    assert!(!problems::<WithoutFirst, Bound<u8>>().is_empty());
}

#[test]
fn removed_entry_is_reported_unless_it_is_retired() {
    let recorded = catalog::<u8>().to_text(|_| true);
    assert_eq!(Catalog::default().problems(&recorded, "[b]"), ["[a] no longer exists"]);
    assert_eq!(Catalog::default().problems(&recorded, "[b]\n[a]"), [""; 0]);
}

#[test]
fn json_may_gain_fields_but_not_lose_them() {
    let check = |sample| Part::json::<Pair>("value", &[]).check(sample);
    assert!(check(r#"{"first":1,"second":2}"#).is_ok());
    assert!(check(r#"{"first":1,"second":2,"third":3}"#).is_err());

    #[derive(Serialize, Deserialize)]
    struct Longer {
        #[serde(default)]
        added: u64,
    }
    assert!(Part::json::<Longer>("value", &[]).check("{}").is_ok());
}

#[test]
fn kinds_are_found_outside_of_comments_and_tests() {
    let source = "// \"raft.a/1\"\nconst KIND: &str = \"raft.b-c/2\";\nmod tests {\n\"raft.d/1\"";
    assert_eq!(kinds::in_source(source), ["raft.b-c/2"]);
}

#[test]
#[should_panic(expected = "add these KINDs")]
fn unlisted_kind_is_reported() {
    Catalog::default().assert_lists_all_kinds("raft/src");
}
