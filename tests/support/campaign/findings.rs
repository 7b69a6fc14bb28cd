//! What the checks of a campaign have found.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};

/// The result of one run.
#[derive(Default)]
pub struct Findings {
    /// The first violation of each check, by the name of the check.
    pub(super) violations: BTreeMap<String, String>,
    counts: BTreeMap<String, usize>,
}

impl Findings {
    /// Records a violation of `check`, unless the run has violated that check before.
    pub fn fail(&mut self, check: impl Debug, describe: impl FnOnce() -> String) {
        self.violations.entry(format!("{check:?}")).or_insert_with(describe);
    }

    pub fn has_failed(&self) -> bool {
        !self.violations.is_empty()
    }

    /// Counts occurrences of a situation that the campaign is meant to cover.
    pub fn count(&mut self, situation: impl Display, count: usize) {
        *self.counts.entry(situation.to_string()).or_default() += count;
    }
}

/// How often each situation has occurred in all runs.
#[derive(Debug, Default)]
pub struct Totals {
    seeds: u64,
    counts: BTreeMap<String, usize>,
}

impl Totals {
    pub(super) fn add(&mut self, findings: &Findings) {
        self.seeds += 1;
        for (situation, count) in &findings.counts {
            *self.counts.entry(situation.clone()).or_default() += count;
        }
    }

    /// Asserts that each situation has occurred, provided that at least `min_seeds` seeds have run.
    #[track_caller]
    pub fn assert_covered(&self, min_seeds: u64, situations: impl IntoIterator<Item = impl Display>) {
        if self.seeds < min_seeds {
            return;
        }

        for situation in situations {
            let count = self.counts.get(&situation.to_string()).copied().unwrap_or(0);
            assert!(count > 0, "no run has covered this situation: {situation}");
        }
    }
}
