//! Completes a reported finding with what only its text reveals. Nodes up to version 0.1.2 report nothing but a category
//! and a text.

use super::finding::{Finding, Kind};
use crate::warnings::{PEER_FIELDS, without_instance};

/// Adds whether a finding only warns about the future, and which members a finding of version 0.1.2 concerns.
pub(super) fn upgrade(mut finding: Finding) -> Finding {
    finding.is_harmless = match finding.about {
        // All releases use these words for a certificate that is invalid now.
        Kind::Certificate => !finding.text.contains("peers reject it"),
        Kind::NoSeeds | Kind::MapTtl => true,
        _ => false,
    };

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
