//! Findings about messages that are refused because two nodes have different versions of their type.
//!
//! Both the sender and the receiver report a mismatch, because either node may lack the admin routes.

use std::collections::{BTreeMap, BTreeSet};

use actix_memberlist::Cluster;
use actix_memberlist::internal::{Direction, type_mismatches};

use super::finding::{Finding, Kind, Located, RefusedType, finding, list_names};
use super::recent::RECENT_WINDOW;

/// Maximum number of differences that one node reports. The log has the remaining differences.
const MAX_DIFFERENCES: usize = 20;

/// One way in which two versions of a message type differ.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Difference {
    /// The `KIND` of the message.
    kind: String,
    /// Names the field that differs.
    why: String,
}

/// The senders and receivers that each difference affects.
#[derive(Default)]
struct AffectedNodes {
    by_difference: BTreeMap<Difference, RefusedType>,
}

impl AffectedNodes {
    fn entry(&mut self, kind: &str, why: &str) -> &mut RefusedType {
        let difference = Difference { kind: kind.to_owned(), why: why.to_owned() };
        self.by_difference.entry(difference).or_insert_with(|| RefusedType {
            kind: kind.to_owned(),
            why: why.to_owned(),
            ..RefusedType::default()
        })
    }
}

/// Returns one finding for each difference that has recently made messages from or to this node fail.
pub(super) fn findings(node: &Cluster, local_name: &str) -> Vec<Finding> {
    let mut affected = AffectedNodes::default();
    for mismatch in type_mismatches(node, RECENT_WINDOW) {
        let (sender, receiver) = match mismatch.direction {
            Direction::Incoming => (mismatch.peer.name(), local_name),
            Direction::Outgoing => (local_name, mismatch.peer.name()),
        };
        let refused = affected.entry(mismatch.kind, &mismatch.why);
        refused.senders.insert(sender.to_owned());
        refused.receivers.insert(receiver.to_owned());
    }

    affected.by_difference.into_values().take(MAX_DIFFERENCES).map(to_finding).collect()
}

fn to_finding(refused: RefusedType) -> Finding {
    // No member is blamed, because only the operator knows which of the two versions is the intended one.
    let mut finding = finding(Kind::MessageTypes, describe(&refused)).blaming(&[]);
    finding.refused_type = Some(refused);
    finding
}

/// Gives all findings about one difference the same text, so that they merge into one cause.
pub(super) fn combine_nodes(findings: &mut [Located]) {
    let mut affected = AffectedNodes::default();
    for refused in findings.iter().filter_map(|located| located.finding.refused_type.as_ref()) {
        let combined = affected.entry(&refused.kind, &refused.why);
        combined.senders.extend(refused.senders.iter().cloned());
        combined.receivers.extend(refused.receivers.iter().cloned());
    }

    for Located { finding, .. } in findings {
        if let Some(refused) = &finding.refused_type {
            let combined = affected.entry(&refused.kind, &refused.why);
            finding.text = describe(combined);
        }
    }
}

fn describe(RefusedType { kind, why, senders, receivers }: &RefusedType) -> String {
    format!("{kind:?} messages from {} are refused by {}: {why}", list_set(senders), list_set(receivers))
}

fn list_set(names: &BTreeSet<String>) -> String {
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    list_names(&names)
}
