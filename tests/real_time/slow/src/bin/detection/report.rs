//! The benchmark's JSON output. Times are in seconds from the start of the fault.
//!
//! Each run has these keys, where they apply:
//!
//! - `unreachable`: until the first peer reports the victim as unreachable. Serf never reports this.
//! - `first`, `all`: until the first and the last peer report the death, the leave or the new tag.
//! - `detail`: the detail of the first report, such as the evidence for a death.
//! - `miss`: whether a peer made no report, or the views still differed, after a minute.
//! - `false_deaths`: the number of running members that any member declared dead.
//! - `false_unreachable`: the number of unaffected members that another unaffected member called unreachable.
//! - `lasted`, `affected`: the duration of a disturbance, and its rejected packets or reset connections.
//!
//! The summary has the totals, and the `median` and `worst` of each time. A miss counts as an infinite `all`
//! time, which is printed as `null`.

use std::collections::BTreeSet;
use std::time::Duration;

use memberlist_slow_tests::host_cluster::Report;
use memberlist_slow_tests::testbed::Outcome;
use serde_json::{Value, json};

use crate::options::{Fault, Options};

const TIMES: [&str; 4] = ["unreachable", "first", "all", "lasted"];

fn times(outcome: &Outcome) -> [Option<f64>; TIMES.len()] {
    let delay = |report: &Report| report.at.saturating_duration_since(outcome.start);
    let last = outcome.reports.last().filter(|_| outcome.is_complete);
    let [unreachable, first, all] =
        [outcome.unreachable.as_ref(), outcome.reports.first(), last].map(|report| report.map(delay));
    [unreachable, first, all, outcome.lasted].map(|time| time.as_ref().map(Duration::as_secs_f64))
}

fn rounded(seconds: f64) -> Value {
    json!((1000.0 * seconds).round() / 1000.0)
}

fn distinct_members(reports: &[Report]) -> usize {
    reports.iter().map(|report| &report.member).collect::<BTreeSet<_>>().len()
}

pub fn run(run: usize, victim: usize, outcome: &Outcome) -> Value {
    let mut line = json!({ "run": run, "victim": victim });
    for (key, time) in TIMES.iter().zip(times(outcome)) {
        if let Some(time) = time {
            line[key] = rounded(time);
        }
    }
    line["miss"] = json!(!outcome.is_complete);
    line["false_deaths"] = json!(distinct_members(&outcome.false_deaths));
    line["false_unreachable"] = json!(distinct_members(&outcome.false_unreachable));
    if let Some(affected) = outcome.affected {
        line["affected"] = json!(affected);
    }
    if let Some(first) = outcome.reports.first().or(outcome.false_deaths.first()) {
        line["detail"] = json!(first.detail);
    }
    line
}

pub fn summary(options: &Options, outcomes: &[Outcome]) -> Value {
    let total = |count: fn(&Outcome) -> usize| outcomes.iter().map(count).sum::<usize>();
    let misses = total(|outcome| usize::from(!outcome.is_complete));
    let mut summary = json!({
        "fault": options.fault.0,
        "network": options.network.0,
        "hosts": options.hosts,
        "runs": outcomes.len(),
        "misses": misses,
        "false_deaths": total(|outcome| distinct_members(&outcome.false_deaths)),
        "runs_with_false_deaths": total(|outcome| usize::from(!outcome.false_deaths.is_empty())),
        "false_unreachable": total(|outcome| distinct_members(&outcome.false_unreachable)),
        "runs_with_unreachable": total(|outcome| usize::from(outcome.unreachable.is_some())),
    });
    for (i, key) in TIMES.into_iter().enumerate() {
        let mut sorted: Vec<_> = outcomes.iter().filter_map(|outcome| times(outcome)[i]).collect();
        if key == "all" && matches!(options.fault.1, Fault::Event(_)) {
            sorted.extend(std::iter::repeat_n(f64::INFINITY, misses));
        }
        sorted.sort_by(f64::total_cmp);
        if let Some(worst) = sorted.last() {
            let median = f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
            summary["median"][key] = rounded(median);
            summary["worst"][key] = rounded(*worst);
        }
    }
    summary
}
