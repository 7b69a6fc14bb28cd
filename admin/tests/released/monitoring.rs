//! The names that dashboards and alerts use: metrics, alerts and the kinds of findings.

use actix_memberlist::metrics::TABLE;

use crate::application;
use crate::cli::{Cli, wait_for};
use crate::fixtures::{self, Facts};

/// Lists every metric of the library, including those that have no series until something fails.
fn declared_metrics() -> impl Iterator<Item = String> {
    TABLE.iter().flat_map(|metric| {
        let kind = format!("{:?}", metric.kind).to_lowercase();
        let labels = metric.labels.iter().map(|label| format!("declared {}: label {label}", metric.name));
        labels.chain([format!("declared {}: {kind}", metric.name)])
    })
}

/// Lists the metrics of a scrape. The exporter appends suffixes to some names, and has metrics of its own.
fn exported_metrics(scrape: &str) -> Facts {
    let types = scrape.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    types.map(|(name, kind)| format!("exported {name}: {kind}")).collect()
}

#[test]
fn metrics_keep_their_names_types_and_labels() {
    let cli = Cli::new();
    // The node has no peers, so the same series exist in every run.
    let node = application::start(cli.directory.path());
    let scrape = wait_for(|| {
        let output = cli.run(&format!("metrics --url {}", node.http));
        if output.status == 0 { Ok(output.stdout) } else { Err(output.stderr) }
    });

    let mut facts = exported_metrics(&scrape);
    facts.extend(declared_metrics());
    fixtures::check(&[("metrics.txt", &facts)]);
}

#[test]
fn alerts_and_findings_keep_their_names() {
    let rules = Cli::new().print("rules");
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    let mut facts: Facts = alerts.map(|name| format!("alert {name}")).collect();

    // The kinds are private. A unit test in this file compares each of them with a row such as `(Kind::Cut, "cut")`.
    let rows =
        include_str!("../../src/doctor/kind.rs").lines().filter(|line| line.trim().starts_with("(Kind::"));
    facts.extend(rows.filter_map(|row| row.split('"').nth(1)).map(|name| format!("finding {name}")));

    fixtures::check(&[("problems.txt", &facts)]);
}
