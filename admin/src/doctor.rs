//! The findings of `doctor`: each node looks for trouble in itself, and the node that is asked
//! compares them all.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};

use crate::reports;
use crate::reports::{NoReport, Report, Reports};
use crate::state::AdminState;

mod causes;
pub(crate) mod finding;
mod gone;
mod jobs;
pub(crate) mod lately;
mod maps;
pub(crate) mod own;
mod paths;
pub(crate) mod reach;

use self::finding::{Finding, finding, named};
pub(crate) use self::gone::probation;

/// How far two clocks may differ without a finding.
const CLOCKS: Duration = Duration::from_secs(5);

/// For how many nodes with another view the difference is looked up.
const COMPARED: usize = 5;

/// All findings, of each node about itself and of the comparison: the worst first, and each cause
/// once.
pub(crate) async fn all(admin: &AdminState) -> Vec<Value> {
    let reports = reports::all(admin).await;
    let (view, mut found) = (admin.node.view(), Vec::new());
    let own = view.local().name();
    let known: BTreeMap<_, _> =
        reports.iter().filter_map(|(name, report)| Some((name, report.as_ref().ok()?))).collect();
    found.extend(gone::of(&admin.node).into_iter().map(|found| (own.to_owned(), found)));
    found.extend(gone::unreachable(&admin.node, &view).map(|found| (own.to_owned(), found)));
    let reach = known.iter().map(|(name, report)| (name.as_str(), &report.reach)).collect();
    found.extend(reach::unreached(&reach).into_iter().map(|(at, about, text)| (at, finding(about, text))));
    found.extend(silent(&reports).map(|found| (own.to_owned(), found)));
    if let Some(mine) = reports.get(own).and_then(|report| report.as_ref().ok()) {
        compare(&known, mine, &mut found);
        let differ = known.iter().filter(|(_, report)| {
            mine.view.is_some() && report.view.is_some_and(|view| Some(view) != mine.view)
        });
        for (name, _) in differ.take(COMPARED) {
            if let Some(text) = reports::difference(admin, name).await {
                found.push(((*name).clone(), finding("views", text)));
            }
        }
    }
    let of_each =
        known.iter().flat_map(|(name, report)| report.findings.iter().map(|found| (name.as_str(), found)));
    found.extend(jobs::prefer_failures(causes::joined(of_each)));
    // A node that others answer is not alone. If it is alone, it reports all others as gone, which
    // means nothing.
    let is_heard = known.len() > 1;
    let is_alone = !is_heard && found.iter().any(|(_, found)| found.about == "alone");
    found.retain(|(_, found)| match &*found.about {
        "alone" => !is_heard,
        "cut" | "dead" | "unreachable" | "reach" | "silent" => !is_alone,
        _ => true,
    });
    let found = causes::sorted(found, view.all().map(|member| member.name()));
    found
        .iter()
        .map(|(node, Finding { about, text })| json!({ "at": node, "about": about, "text": text }))
        .collect()
}

/// A finding about the members that have sent no report.
fn silent(reports: &Reports) -> Option<Finding> {
    let silent = reports.iter().filter(|(_, report)| matches!(report, Err(NoReport::Silent)));
    let names: Vec<_> = silent.map(|(name, _)| name.as_str()).collect();
    (!names.is_empty()).then(|| finding("silent", format!("have not said how they are: {}", named(&names))))
}

/// Compares what should be the same on all nodes: keys, label and clock.
fn compare(known: &BTreeMap<&String, &Report>, mine: &Report, found: &mut Vec<(String, Finding)>) {
    for (name, report) in known {
        let mut tell = |about, text: String| found.push(((*name).clone(), finding(about, text)));
        if report.keys.first() != mine.keys.first() {
            let id = |report: &Report| report.keys.first().cloned().unwrap_or_else(|| "none".to_owned());
            tell("keys", format!("it encrypts with {}, this node with {}", id(report), id(mine)));
        } else if report.keys.iter().collect::<BTreeSet<_>>() != mine.keys.iter().collect() {
            let accepted = |report: &Report| report.keys.join(", ");
            let text = format!("it accepts {}, this node {}", accepted(report), accepted(mine));
            tell("keys", format!("{text}: a rotation has stopped, or goes on"));
        }
        if report.label != mine.label {
            tell("label", format!("it sends {:?}, this node {:?}", report.label, mine.label));
        }
        let apart = mine.time.abs_diff(report.time);
        if report.time != 0 && u128::from(apart) > CLOCKS.as_millis() {
            let way = if report.time < mine.time { "behind" } else { "ahead of" };
            tell("clock", format!("its clock is {} s {way} the one of this node", apart / 1000));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_names_nodes_with_another_key_label_or_clock() {
        let mine = Report { keys: vec!["a".into()], time: 1_000_000, ..Report::default() };
        let other = Report {
            keys: vec!["b".into(), "a".into()],
            label: "x".into(),
            time: 1_070_000,
            ..Report::default()
        };
        let (n1, n2, n3) = ("n1".to_owned(), "n2".to_owned(), "n3".to_owned());
        let mut found = Vec::new();
        compare(&BTreeMap::from([(&n1, &mine), (&n2, &other), (&n3, &mine)]), &mine, &mut found);
        let found: Vec<_> = found
            .iter()
            .map(|(node, found)| (node.as_str(), found.about.as_str(), found.text.as_str()))
            .collect();
        assert_eq!(
            found,
            [
                ("n2", "keys", "it encrypts with b, this node with a"),
                ("n2", "label", "it sends \"x\", this node \"\""),
                ("n2", "clock", "its clock is 70 s ahead of the one of this node"),
            ]
        );
    }
}
