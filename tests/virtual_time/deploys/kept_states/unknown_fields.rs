//! A release writes back the fields that it does not know.

use std::collections::BTreeSet;

use actix_memberlist::internal::{UnknownFields, decode_value, encode_payload};
use memberlist_tests::cluster_test;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::RawValue;

use super::*;

/// Has a field that `Counter` lacks, and takes its value from `text`.
#[derive(Serialize, Deserialize)]
struct WithCoupon {
    #[serde(default)]
    coupon: u32,
    #[serde(flatten)]
    counter: Counter,
}

/// A release whose count is 1,000 more after a restore, if the state has kept its coupon.
const WITH_COUPON: Configure = |counters| {
    counters.keep_state_with(
        |counter| WithCoupon {
            coupon: 1000,
            counter: Counter { count: counter.count % 1000, ..Counter::default() },
        },
        |counter, saved| counter.count = saved.counter.count + saved.coupon,
    )
};

#[test]
fn new_field_survives_the_changes_of_a_rollback_and_a_crash() {
    in_both_modes(async |cluster, lease_store| {
        start_counted(&cluster, 3, app_with(&lease_store, WITH_COUPON)).await;
        cluster.rolling_deploy(app(&lease_store)).await;
        for count in [2, 3] {
            assert_eq!(all(&cluster, 0, Step::Add(1)).await, [count; KEYS]);
        }
        cluster.kill(2).await;
        sleep(secs(20)).await;
        assert_eq!(all(&cluster, 0, Step::Add(1)).await, [4; KEYS]);

        cluster.rolling_deploy(app_with(&lease_store, WITH_COUPON)).await;
        assert_eq!(all(&cluster, 0, READ).await, [1004; KEYS]);
    });
}

#[cluster_test]
async fn change_that_would_erase_a_field_fails_and_is_counted(cluster: TestCluster) {
    let in_list: Configure = |counters| {
        counters.keep_state_with(
            |counter| {
                [WithCoupon { coupon: 1, counter: Counter { count: counter.count, ..Counter::default() } }]
            },
            |_, _| {},
        )
    };
    let older: Configure = |counters| {
        counters.keep_state_with(
            |counter| [Counter { count: counter.count, ..Counter::default() }],
            |counter, [saved]| *counter = saved,
        )
    };
    start_counted(&cluster, 1, app_with(&None, in_list)).await;
    cluster.rolling_deploy(app_with(&None, older)).await;

    for result in try_all(&cluster.app(0), KEYS, Step::Add(1)).await {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("`coupon`") && error.contains("skip_serializing"), "{error}");
    }
    assert_eq!(all(&cluster, 0, READ).await, [1; KEYS]);
    sleep(secs(1)).await;
    assert_eq!(total(&cluster, |stats| stats.erased_fields as usize), KEYS);
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Cart {
    #[serde(alias = "user", skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lines: Vec<Line>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    by_name: BTreeMap<String, Line>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payment: Option<Payment>,
    #[serde(skip_serializing)]
    removed: IgnoredAny,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Line {
    n: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum Payment {
    Card { cents: u32 },
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode_payload(&Json(value), &mut encoded).unwrap();
    encoded
}

/// Restores a state from `stored`, saves it after each change, and returns the last text.
fn changed<S: Serialize + DeserializeOwned>(stored: &str, changes: &[fn(&mut S)]) -> Result<String, String> {
    let mut saved = encode(&RawValue::from_string(stored.into()).unwrap());
    let Json::<S>(mut state) = decode_value(&saved).unwrap();
    let mut unknown = UnknownFields::of::<S>(&saved);
    for change in changes {
        change(&mut state);
        saved = encode(&state);
        if let Some(unknown) = &mut unknown {
            saved = unknown.add_to(&saved)?;
        }
        decode_value::<Json<S>>(&saved).unwrap();
    }
    Ok(decode_value::<(char, String)>(&saved).unwrap().1)
}

fn cart(stored: &str, change: fn(&mut Cart)) -> Result<String, String> {
    changed(stored, &[change])
}

#[test]
fn unknown_fields_stay_in_structs_maps_and_tagged_enums_with_their_exact_values() {
    let stored = r#"{"by_name":{"a":{"n":1,"tax":7},"b":{"tax":8,"n":2}},"id":340282366920938463463374607431768211455,"payment":{"type":"Card","cents":1,"fee":2},"q\"":[]}"#;
    let change: fn(&mut Cart) = |cart| {
        cart.by_name.remove("a");
        cart.by_name.extend([("b".into(), Line { n: 3 }), ("c".into(), Line { n: 4 })]);
        cart.payment = Some(Payment::Card { cents: 5 });
    };
    let expected = r#"{"by_name":{"b":{"n":3,"tax":8},"c":{"n":4}},"payment":{"type":"Card","cents":5,"fee":2},"id":340282366920938463463374607431768211455,"q\"":[]}"#;
    assert_eq!(cart(stored, change).unwrap(), expected);
    assert_eq!(cart(r#"{"owner":"a","tip":1}"#, |cart| cart.owner = None).unwrap(), r#"{"tip":1}"#);
}

#[test]
fn fields_of_a_removed_value_do_not_return_with_the_next_value() {
    let changes: [fn(&mut Cart); 2] =
        [|cart| cart.by_name.clear(), |cart| _ = cart.by_name.insert("a".into(), Line { n: 1 })];
    let text = changed(r#"{"by_name":{"a":{"n":1,"tax":7}},"tip":1}"#, &changes).unwrap();
    assert_eq!(text, r#"{"by_name":{"a":{"n":1}},"tip":1}"#);
}

#[test]
fn aliases_and_fields_that_are_removed_on_purpose_are_not_written_back() {
    let stored = r#"{"user":"ada","removed":{"a":1},"tip":1}"#;
    assert_eq!(cart(stored, |cart| cart.owner = Some("bo".into())).unwrap(), r#"{"owner":"bo","tip":1}"#);
    assert_eq!(cart(stored, |cart| cart.owner = None).unwrap(), r#"{"tip":1}"#);
    assert_eq!(cart(r#"{"user":null}"#, |cart| cart.owner = Some("bo".into())).unwrap(), r#"{"owner":"bo"}"#);
}

#[test]
fn unchanged_elements_keep_their_fields_when_others_are_added_removed_or_reordered() {
    let lines = |change| cart(r#"{"lines":[{"n":1,"tax":7},{"n":2,"tax":8}]}"#, change).unwrap();
    assert_eq!(
        lines(|cart| cart.lines.insert(0, Line { n: 3 })),
        r#"{"lines":[{"n":3},{"n":1,"tax":7},{"n":2,"tax":8}]}"#
    );
    assert_eq!(lines(|cart| _ = cart.lines.remove(0)), r#"{"lines":[{"n":2,"tax":8}]}"#);
    assert_eq!(lines(|cart| cart.lines.reverse()), r#"{"lines":[{"n":2,"tax":8},{"n":1,"tax":7}]}"#);
    assert_eq!(lines(|cart| cart.lines.clear()), "{}");
}

#[test]
fn change_is_refused_if_an_element_with_an_unknown_value_cannot_be_recognized() {
    assert!(cart(r#"{"lines":[{"n":1,"tax":7}]}"#, |cart| cart.lines[0].n = 2).is_err());
    assert!(cart(r#"{"lines":[{"n":1,"tax":7},{"n":1,"tax":8}]}"#, |cart| _ = cart.lines.pop()).is_err());
    assert_eq!(
        cart(r#"{"lines":[{"n":1,"tax":null}]}"#, |cart| cart.lines[0].n = 2).unwrap(),
        r#"{"lines":[{"n":2}]}"#
    );
}

#[test]
fn elements_of_a_set_keep_their_fields_although_the_set_reorders_them() {
    let insert: fn(&mut BTreeSet<Line>) = |lines| _ = lines.insert(Line { n: 3 });
    let text = changed(r#"[{"n":2,"tax":8},{"n":1,"tax":7}]"#, &[insert]).unwrap();
    assert_eq!(text, r#"[{"n":1,"tax":7},{"n":2,"tax":8},{"n":3}]"#);
}

#[test]
fn release_finds_no_unknown_field_in_its_own_reordered_variants() {
    #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Member {
        User { name: String },
        Group { id: u32 },
    }

    let text = changed::<BTreeSet<Member>>(r#"[{"id":1},{"name":"a"}]"#, &[|_| {}]).unwrap();
    assert_eq!(text, r#"[{"name":"a"},{"id":1}]"#);
}

#[test]
fn elements_that_differ_only_in_large_numbers_are_told_apart() {
    #[derive(Serialize, Deserialize)]
    struct Order {
        id: u128,
    }

    let first = r#"{"id":100000000000000000001,"tax":7}"#;
    let second = r#"{"id":100000000000000000002,"tax":8}"#;
    let text = changed::<Vec<Order>>(&format!("[{first},{second}]"), &[|orders| orders.reverse()]).unwrap();
    assert_eq!(text, format!("[{second},{first}]"));
}

#[derive(Serialize, Deserialize)]
struct Address {
    #[serde(alias = "zip")]
    postcode: String,
}

#[test]
fn alias_is_known_even_where_serde_hides_its_errors() {
    #[derive(Serialize, Deserialize)]
    struct Profile {
        #[serde(flatten)]
        address: Option<Address>,
    }

    let profile = |change: fn(&mut Profile)| changed(r#"{"zip":"1","tip":1}"#, &[change]).unwrap();
    assert_eq!(profile(|_| {}), r#"{"postcode":"1","tip":1}"#);
    assert_eq!(profile(|profile| profile.address = None), r#"{"tip":1}"#);
}

#[test]
fn rollback_of_a_rename_writes_only_the_new_name() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        n: u32,
        user: Option<String>,
    }

    let text = changed::<Old>(r#"{"n":1,"owner":"ada"}"#, &[|old| old.n = 2, |old| old.n = 3]).unwrap();
    assert_eq!(text, r#"{"n":3,"owner":"ada"}"#);
    let text = changed::<Old>(r#"{"n":1,"tip":1}"#, &[|old| old.user = Some("bo".into())]).unwrap();
    assert_eq!(text, r#"{"n":1,"user":"bo","tip":1}"#);
}

#[test]
fn name_can_be_an_alias_in_one_struct_and_unknown_in_another() {
    let text = changed::<(Address, Line)>(r#"[{"zip":"1"},{"n":1,"zip":"2"}]"#, &[|_| {}]).unwrap();
    assert_eq!(text, r#"[{"postcode":"1"},{"n":1,"zip":"2"}]"#);
}

#[test]
fn change_is_refused_if_the_type_omits_the_struct_that_has_an_unknown_value() {
    #[derive(Serialize, Deserialize)]
    struct Settings {
        #[serde(skip_serializing_if = "is_zero")]
        line: Line,
    }

    fn is_zero(line: &Line) -> bool {
        line.n == 0
    }

    assert!(changed::<Settings>(r#"{"line":{"n":0,"tax":7}}"#, &[|settings| settings.line.n = 1]).is_err());
    assert!(changed::<Settings>(r#"{"line":{"n":2,"tax":7}}"#, &[|settings| settings.line.n = 1]).is_ok());
}
