//! The costs of one call in one process.

use std::fmt;

use serde::Deserialize;

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Figures {
    pub(crate) instructions: f64,
    pub(crate) allocations: f64,
    pub(crate) system_calls: f64,
    pub(crate) atomics: f64,
    pub(crate) clock_reads: f64,
}

impl Figures {
    /// Returns each figure with its name in a file of budgets.
    pub(crate) fn named(&self) -> [(&'static str, f64); 5] {
        [
            ("instructions", self.instructions),
            ("allocations", self.allocations),
            ("system_calls", self.system_calls),
            ("atomics", self.atomics),
            ("clock_reads", self.clock_reads),
        ]
    }
}

/// Prints a figure with the precision that it deserves.
pub(crate) struct Rounded(pub(crate) f64);

impl fmt::Display for Rounded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals = if self.0 >= 1000.0 { 0 } else { 3 };
        f.pad(&format!("{:.decimals$}", self.0))
    }
}
