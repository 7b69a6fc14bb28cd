//! Completes the findings of nodes up to version 0.1.2, which report only a category and a text.

use super::finding::{Finding, Kind};
use crate::warnings::{PEER_FIELDS, without_instance};

/// Adds what the text reveals about the members concerned. The findings of newer nodes are returned unchanged.
pub(super) fn upgrade(finding: Finding) -> Finding {
    // Newer nodes give every finding an age.
    if finding.seconds.is_some() {
        return finding;
    }
    match finding.about {
        // The text starts with the address of the refused peer. The reporting node is not at fault.
        Kind::Refused => finding.blaming(&[]),
        Kind::Log => Finding { involves: peers_in_log_line(&finding.text), ..finding },
        _ => finding,
    }
}

/// Returns the peers that a log line names in fields such as `member=n1`.
fn peers_in_log_line(line: &str) -> Vec<String> {
    line.split(' ')
        .filter_map(|word| word.split_once('='))
        .filter(|(field, _)| PEER_FIELDS.contains(field))
        .map(|(_, peer)| without_instance(peer).to_owned())
        .collect()
}
