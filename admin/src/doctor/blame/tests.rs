use std::time::SystemTime;

use serde_json::{Value, json};

use super::super::causes::merge;
use super::super::refusals;
use super::*;

/// Returns the JSON of the causes in a cluster whose live members are `n1` to `n6`.
fn diagnose(findings: impl IntoIterator<Item = (&'static str, Finding)>) -> Vec<Value> {
    let mut findings = findings.into_iter().map(|(node, finding)| finding.located_at(node)).collect();
    refusals::prefer_names(&mut findings);
    let live = BTreeSet::from(["n1", "n2", "n3", "n4", "n5", "n6"]);
    merge(&assign(findings, &live), SystemTime::UNIX_EPOCH).iter().map(|cause| json!(cause)).collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

/// Returns the kind, the culprits and the number of symptoms of each cause.
fn verdicts(findings: impl IntoIterator<Item = (&'static str, Finding)>) -> Vec<String> {
    let describe = |cause: &Value| {
        let culprits: Vec<_> = cause["culprits"].as_array().unwrap().iter().map(text).collect();
        format!(
            "{} {} +{}",
            text(&cause["about"]),
            culprits.join(","),
            cause["symptoms"].as_array().unwrap().len()
        )
    };
    diagnose(findings).iter().map(describe).collect()
}

fn differs(node: &'static str, peers: &[&str]) -> (&'static str, Finding) {
    (node, finding(Kind::MapDiffers, format!("differs from {peers:?}")).involving(peers))
}

/// The symptoms of a copy on `n3` that differs from both others.
fn odd_copy() -> Vec<(&'static str, Finding)> {
    vec![differs("n1", &["n3"]), differs("n2", &["n3"]), differs("n3", &["n1", "n2"])]
}

#[test]
fn symptom_belongs_to_the_side_with_a_possible_cause() {
    for (kind, name) in [(Kind::MapFile, "map_file"), (Kind::Clock, "clock"), (Kind::OpenFiles, "open_files")]
    {
        let findings = odd_copy().into_iter().chain([("n3", finding(kind, ""))]);
        assert_eq!(verdicts(findings), [format!("{name} n3 +2")]);
    }
}

#[test]
fn failing_disk_is_one_problem_however_many_maps_it_has() {
    let unsaved = |node, map| (node, finding(Kind::MapFile, map));
    let findings = [unsaved("n3", "flags"), unsaved("n3", "logins"), unsaved("n1", "prices")];
    assert_eq!(verdicts(findings), ["map_file n3 +1", "map_file n1 +0"]);
}

#[test]
fn symptom_with_a_cause_no_longer_says_that_the_side_is_unknown() {
    let path = finding(Kind::Reach, "blocked").blaming_both(&["n1", "n3"]).involving(&["n3"]);
    let causes = diagnose([("n1", path), ("n3", finding(Kind::OpenFiles, ""))]);
    assert_eq!(causes[0]["symptoms"], json!([{ "about": "reach", "summary": "blocked" }]));
}

#[test]
fn finding_that_cannot_cause_the_symptom_is_reported_beside_it() {
    let findings = odd_copy().into_iter().chain([("n1", finding(Kind::MapTtl, ""))]);
    assert_eq!(verdicts(findings), ["map_differs n3 +2", "map_ttl n1 +0"]);
}

#[test]
fn certificate_is_a_cause_only_while_peers_reject_it() {
    let beside_odd_copy = |has_effect: Value| {
        let reported = json!({ "about": "certificate", "text": "", "has_effect": has_effect });
        verdicts(odd_copy().into_iter().chain([("n3", serde_json::from_value(reported).unwrap())]))
    };
    assert_eq!(beside_odd_copy(true.into()), ["certificate n3 +2"]);
    for has_effect in [false.into(), Value::Null] {
        assert_eq!(beside_odd_copy(has_effect), ["map_differs n3 +2", "certificate n3 +0"]);
    }
}

#[test]
fn symptom_of_a_symptom_belongs_to_the_first_cause() {
    let silent = ("n1", finding(Kind::Silent, "").blaming(&["n3"]));
    let lossy = ("n1", finding(Kind::Loss, "").blaming(&["n3"]));
    assert_eq!(verdicts([differs("n1", &["n3"]), silent.clone()]), ["silent n3 +1"]);
    assert_eq!(verdicts([differs("n1", &["n3"]), silent, lossy]), ["loss n3 +2"]);
}

#[test]
fn node_that_loses_packets_does_not_blame_a_peer_for_a_missing_report() {
    let lossy = || ("n1", finding(Kind::Loss, "").blaming(&["n1"]));
    let silent_at = |node| (node, finding(Kind::Silent, "").blaming(&["n3"]));
    assert_eq!(verdicts([lossy(), silent_at("n1")]), ["loss n1 +1"]);
    assert_eq!(verdicts([lossy(), silent_at("n2")]), ["loss n1 +0", "silent n3 +0"]);
}

#[test]
fn pause_of_a_flapping_member_is_a_symptom() {
    let paused = ("n3", finding(Kind::Paused, "").blaming(&["n3"]));
    assert_eq!(verdicts([paused, ("n1", finding(Kind::Flapping, "").blaming(&["n3"]))]), ["flapping n3 +1"]);
}

#[test]
fn shared_member_differs_from_the_others_and_keeps_its_data() {
    let [cause] = &diagnose(odd_copy())[..] else { panic!("not one cause") };
    assert_eq!(cause["summary"], "n3 differs from the others, as their shared maps show");
    assert_eq!(
        cause["symptoms"][0],
        json!({ "about": "map_differs", "summary": r#"n1, n2: differs from ["n3"]"# })
    );
    assert!(text(&cause["advice"]).contains("Do not restart"), "{cause}");
}

#[test]
fn lost_pings_belong_to_the_member_that_they_share() {
    let lost = |node, peers: &[&str]| (node, finding(Kind::Udp, "").involving(peers));
    assert_eq!(verdicts([lost("n2", &["n3"]), lost("n3", &["n1", "n2"])]), ["udp n3 +1"]);
}

#[test]
fn both_sides_are_named_if_nothing_decides() {
    let pair = || [differs("n1", &["n2"]), differs("n2", &["n1"])];
    assert!(text(&diagnose(pair())[0]["summary"]).ends_with("the side at fault is unknown"));
    assert_eq!(verdicts(pair()), ["map_differs n1,n2 +2"]);

    let triangle = [differs("n1", &["n2", "n3"]), differs("n2", &["n3"])];
    assert_eq!(verdicts(triangle), ["map_differs n1,n2,n3 +2"]);
}

#[test]
fn cause_does_not_hide_a_difference_between_two_other_members() {
    let findings =
        [differs("n1", &["n2", "n3"]), differs("n2", &["n1", "n3"]), ("n3", finding(Kind::MapFile, ""))];
    assert_eq!(verdicts(findings), ["map_differs n1,n2 +2", "map_file n3 +0"]);
}

#[test]
fn no_chain_of_causes_returns_to_its_start() {
    let mut kinds = super::super::kind::tests::NAMES.map(|(kind, _)| kind).to_vec();
    while !kinds.is_empty() {
        let before = kinds.clone();
        kinds.retain(|kind| before.iter().any(|symptom| kind != symptom && kind.can_cause(symptom)));
        assert!(kinds.len() < before.len(), "{kinds:?}");
    }
}

/// Returns the kind and the location of each finding that is not a symptom, most severe first.
fn remaining(findings: impl IntoIterator<Item = (&'static str, Finding)>) -> Vec<String> {
    diagnose(findings)
        .iter()
        .map(|cause| format!("{} {}", text(&cause["about"]), text(&cause["at"])))
        .collect()
}

#[test]
fn only_causes_and_unexplained_findings_remain() {
    let found = remaining([
        ("n2", finding(Kind::Log, "another trouble").involving(&["n11"])),
        ("n1", finding(Kind::Health, "")),
        ("n2", finding(Kind::Log, "no answer").involving(&["n1"])),
        ("n2", finding(Kind::Label, "")),
        ("n1", finding(Kind::Paused, "")),
        ("n1", finding(Kind::Loss, "").blaming(&["n1"])),
        ("n3", finding(Kind::Udp, "")),
        ("n2", finding(Kind::Dead, "").blaming(&["n7"])),
        ("n2", finding(Kind::Silent, "").blaming(&["n1"])),
        ("n3", finding(Kind::Views, "does not know n7").involving(&["n7"])),
        ("n4", finding(Kind::Views, "does not know n8").involving(&["n8"])),
    ]);
    assert_eq!(found, ["dead n2", "paused n1", "label n2", "views n4", "log n2"]);
}

#[test]
fn member_whose_name_is_a_common_word_explains_nothing_else() {
    let dead = finding(Kind::Dead, "disk is dead").blaming(&["disk"]);
    let warning = finding(Kind::Log, "the disk is full");
    assert_eq!(remaining([("n1", dead), ("n2", warning)]), ["dead n1", "log n2"]);
}

#[test]
fn blocked_path_is_a_symptom_if_one_of_its_ends_is_flapping() {
    let flapping = |name| ("n1", finding(Kind::Flapping, "").blaming(&[name]));
    let path = || ("n3", finding(Kind::Reach, "").blaming(&["n3", "n2"]).involving(&["n2"]));
    assert_eq!(remaining([path(), flapping("n2")]), ["flapping n1"]);
    assert_eq!(remaining([path(), flapping("n3")]), ["flapping n1"]);
    assert_eq!(remaining([path(), flapping("n4")]), ["reach n3", "flapping n1"]);
}

#[test]
fn refused_member_is_not_also_reported_as_dead() {
    let about = |kind, name| ("n1", finding(kind, "").blaming(&[name]));
    assert_eq!(remaining([about(Kind::Dead, "n4"), about(Kind::Refused, "n4")]), ["refused n1"]);
    assert_eq!(remaining([about(Kind::Dead, "n3"), about(Kind::Refused, "n4")]).len(), 2);
}

#[test]
fn view_of_a_node_is_reported_if_only_that_node_refuses_a_member() {
    let refusal = |at| (at, finding(Kind::Refused, "").blaming(&["n7"]).involving(&["10.0.0.7"]));
    let view = || ("n6", finding(Kind::Views, "").involving(&["n7"]).reported_by(&["n1"]));
    assert_eq!(remaining([refusal("n6"), view()]), ["refused n6", "views n6"]);
    assert_eq!(remaining([refusal("n6"), refusal("n1"), view()]), ["refused n6"]);
}

#[test]
fn refused_address_is_dropped_if_another_node_knows_its_name() {
    let named = finding(Kind::Refused, "").blaming(&["n4"]).involving(&["10.0.0.4"]);
    let address = |host| finding(Kind::Refused, "").blaming(&[host]);
    let found = [("n1", named), ("n2", address("10.0.0.4")), ("n3", address("10.0.0.9"))];
    assert_eq!(remaining(found), ["refused n1", "refused n3"]);
}

#[test]
fn kinds_are_sorted_by_severity_with_unknown_kinds_in_the_middle() {
    let order = "alone cut dead unreachable join reach loss probation disk_slow health clock log";
    let node = |about| match about {
        "health" | "log" => "n2",
        "probation" => "n3",
        "dead" | "unreachable" => "n4",
        _ => "n1",
    };
    let kind = |about: &str| serde_json::from_value(about.into()).unwrap();
    let reversed = order.rsplit(' ').map(|about| (node(about), finding(kind(about), "")));
    let expected: Vec<_> = order.split(' ').map(|about| format!("{about} {}", node(about))).collect();
    assert_eq!(remaining(reversed), expected);
}
