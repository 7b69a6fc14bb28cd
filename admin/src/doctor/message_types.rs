//! Findings about messages that are refused because two nodes have different versions of their type.
//!
//! Both the sender and the receiver report a mismatch, because either node may lack the admin routes or run
//! an older version of this library.

use std::collections::{BTreeMap, BTreeSet};

use actix_memberlist::Cluster;
use actix_memberlist::internal::{Direction, type_mismatches};

use super::causes::Located;
use super::finding::{Finding, Kind, RefusedType, finding, list_names};
use super::recent::RECENT_WINDOW;

/// Maximum number of differences that one node reports. The log has the remaining differences.
const MAX_DIFFERENCES: usize = 20;

/// The affected nodes, by `KIND` and difference.
#[derive(Default)]
struct Differences(BTreeMap<(String, String), RefusedType>);

impl Differences {
    fn entry(&mut self, kind: &str, why: &str) -> &mut RefusedType {
        let new = || RefusedType { kind: kind.to_owned(), why: why.to_owned(), ..RefusedType::default() };
        self.0.entry((kind.to_owned(), why.to_owned())).or_insert_with(new)
    }
}

/// Returns one finding for each difference that has recently made messages from or to this node fail.
pub(super) fn findings(node: &Cluster, own: &str) -> Vec<Finding> {
    let mut differences = Differences::default();
    for mismatch in type_mismatches(node, RECENT_WINDOW) {
        let (sender, receiver) = match mismatch.direction {
            Direction::Incoming => (mismatch.peer.name(), own),
            Direction::Outgoing => (own, mismatch.peer.name()),
        };
        let refused = differences.entry(mismatch.kind, &mismatch.why);
        refused.senders.insert(sender.to_owned());
        refused.receivers.insert(receiver.to_owned());
    }

    let found = differences.0.into_values().map(|refused| {
        // Only the operator knows which of the two versions is the intended one.
        let found = finding(Kind::MessageTypes, describe(&refused)).blaming(&[]);
        Finding { refused_type: Some(refused), ..found }
    });
    found.take(MAX_DIFFERENCES).collect()
}

/// Gives all findings about one difference the same text, so that they merge into one cause.
pub(super) fn combine_nodes(found: &mut [Located]) {
    let mut differences = Differences::default();
    for refused in found.iter().filter_map(|(_, found)| found.refused_type.as_ref()) {
        let combined = differences.entry(&refused.kind, &refused.why);
        combined.senders.extend(refused.senders.iter().cloned());
        combined.receivers.extend(refused.receivers.iter().cloned());
    }

    for (_, found) in found {
        if let Some(refused) = &found.refused_type {
            found.text = describe(differences.entry(&refused.kind, &refused.why));
        }
    }
}

fn describe(RefusedType { kind, why, senders, receivers }: &RefusedType) -> String {
    let list = |names: &BTreeSet<String>| list_names(&names.iter().map(String::as_str).collect::<Vec<_>>());
    format!("{kind:?} messages from {} are refused by {}: {why}", list(senders), list(receivers))
}
