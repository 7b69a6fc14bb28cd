//! Findings about a node's keyed actors.

use std::collections::BTreeMap;

use actix_memberlist::Name;
use actix_memberlist::metrics::KeyedMetrics;

use super::finding::{Finding, Kind, finding, for_each_name};
use super::recent::Counters;

/// A cluster of one member cannot have backups, so it has no findings.
pub(super) fn findings(keyed: &BTreeMap<Name, KeyedMetrics>, members: usize) -> Vec<Finding> {
    for_each_name(Kind::UnprotectedStates, keyed, |keyed| {
        let states = Some(keyed.unprotected_states).filter(|states| *states > 0 && members > 1)?;
        Some(format!("has {states} {} without a backup", if states == 1 { "state" } else { "states" }))
    })
}

/// Returns the findings about states that another release has written.
pub(super) fn recent_findings(increase: &Counters) -> Vec<Finding> {
    let mut found = Vec::new();
    if increase.unreadable_states > 0 {
        found.push(finding(Kind::UnreadableStates, "kept states could not be read in the last minute"));
    }
    if increase.erased_fields > 0 {
        found.push(finding(
            Kind::ErasedFields,
            "unknown fields of kept states were erased in the last minute",
        ));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_without_a_backup_are_reported_except_in_a_cluster_of_one() {
        let texts = |states, members| {
            let mut carts = KeyedMetrics::default();
            carts.unprotected_states = states;
            let found = findings(&[("cart".into(), carts)].into(), members);
            found.into_iter().map(|finding| finding.text).collect::<Vec<_>>()
        };
        assert_eq!(texts(7, 2), ["\"cart\" has 7 states without a backup"]);
        assert!(texts(7, 1).is_empty() && texts(0, 2).is_empty());
    }
}
