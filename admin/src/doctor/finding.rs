//! A finding of `doctor`.

use std::collections::BTreeMap;

use actix_memberlist::Name;
use serde::{Deserialize, Serialize};

/// How many names are listed in one finding.
pub(super) const NAMED: usize = 5;

/// One thing that somebody should look at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finding {
    /// A word for its kind.
    pub(crate) about: String,
    pub(crate) text: String,
}

pub(super) fn finding(about: &str, text: impl Into<String>) -> Finding {
    Finding { about: about.to_owned(), text: text.into() }
}

/// Returns a finding for each of the first maps or jobs in which `check` finds a problem, and one finding that
/// counts the rest. The number is limited because one cause often affects many of them.
pub(super) fn for_each_name<T>(
    about: &str,
    all: &BTreeMap<Name, T>,
    check: impl Fn(&T) -> Option<String>,
) -> Vec<Finding> {
    let mut problems = all.iter().filter_map(|(name, item)| Some(format!("{name:?} {}", check(item)?)));
    let mut found: Vec<_> = problems.by_ref().take(NAMED).map(|text| finding(about, text)).collect();
    let more = problems.count();
    if more > 0 {
        found.push(finding(about, format!("the same applies to {more} more; see `memberlist metrics`")));
    }
    found
}

/// The first names of a list, and the number of the others.
pub(super) fn named(names: &[&str]) -> String {
    let more = names.len().saturating_sub(NAMED);
    let first = names[..names.len() - more].join(", ");
    if more == 0 { first } else { format!("{first} and {more} more") }
}
