//! Findings about a node's keyed actors (virtual actors). A kept state is the state of such an actor, which
//! `keep_state` backs up on another replica.

use std::collections::BTreeMap;

use actix_memberlist::member_info::Name;
use actix_memberlist::metrics::KeyedMetrics;

use super::finding::{Finding, Kind, check_each, finding};
use super::maps::NEARLY_FULL_PERCENT;
use super::recent::Counters;

/// Returns the findings about kept states that have no backup.
pub(super) fn unprotected(metrics_by_name: &BTreeMap<Name, KeyedMetrics>) -> Vec<Finding> {
    check_each(Kind::UnprotectedStates, metrics_by_name, |metrics| {
        let count = metrics.unprotected_states;
        if count == 0 {
            return None;
        }
        let noun = if count == 1 { "state" } else { "states" };
        Some(format!("has {count} {noun} without a backup"))
    })
}

/// Returns the findings about hosts that will soon refuse new keys.
pub(super) fn nearly_full(metrics_by_name: &BTreeMap<Name, KeyedMetrics>) -> Vec<Finding> {
    check_each(Kind::StatesFull, metrics_by_name, |&KeyedMetrics { percent_full, .. }| {
        (percent_full >= NEARLY_FULL_PERCENT)
            .then(|| format!("uses {percent_full} % of the limit for kept states"))
    })
}

/// Returns the findings about states that another release has written.
pub(super) fn recent_findings(increase: &Counters) -> Vec<Finding> {
    let mut findings = Vec::new();
    if increase.unreadable_states > 0 {
        let text = "kept states could not be read in the last minute";
        findings.push(finding(Kind::UnreadableStates, text));
    }
    if increase.erased_fields > 0 {
        let text =
            "changes were refused in the last minute, because they would erase unknown fields of kept states";
        findings.push(finding(Kind::ErasedFields, text));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_without_a_backup_are_reported() {
        let texts = |states| {
            let mut carts = KeyedMetrics::default();
            carts.unprotected_states = states;
            let found = unprotected(&[("cart".into(), carts)].into());
            found.into_iter().map(|finding| finding.text).collect::<Vec<_>>()
        };
        assert_eq!(texts(7), ["\"cart\" has 7 states without a backup"]);
        assert!(texts(0).is_empty());
    }
}
