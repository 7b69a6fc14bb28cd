//! A file of recorded figures, and the comparison with it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use serde::Deserialize;

use crate::Error;
use crate::figures::{Figures, Rounded};

/// The share of its budget by which a figure may differ.
pub(crate) const TOLERANCE: f64 = 0.03;

/// The difference that is always tolerated, because a few events in a whole run are a large share of a tiny figure.
const MIN_TOLERANCE: f64 = 0.005;

/// The figures by operation and role.
#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct Budgets(BTreeMap<String, BTreeMap<String, Figures>>);

/// A description of each figure that is not within the tolerance.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Differences {
    /// The figures that exceed their budgets, or have none.
    pub(crate) above: Vec<String>,
    pub(crate) below: Vec<String>,
}

impl Budgets {
    pub(crate) fn read(path: &Path) -> Result<Self, Error> {
        let read = || Ok::<_, Error>(toml::from_str(&std::fs::read_to_string(path)?)?);
        read().map_err(|error| format!("cannot read the budgets in {}: {error}", path.display()).into())
    }

    pub(crate) fn set(&mut self, operation: &str, role: &str, figures: Figures) {
        self.0.entry(operation.to_owned()).or_default().insert(role.to_owned(), figures);
    }

    /// Replaces the budgets of the operations in `measured`, and keeps all other budgets.
    pub(crate) fn update(&mut self, measured: Self) {
        self.0.extend(measured.0);
    }

    pub(crate) fn compare(&self, measured: &Self) -> Differences {
        let mut differences = Differences::default();
        for (operation, roles) in &measured.0 {
            for (role, figures) in roles {
                match self.0.get(operation).and_then(|roles| roles.get(role)) {
                    Some(budgets) => differences.add(&format!("{operation}, {role}"), figures, budgets),
                    None => differences.above.push(format!("{operation}, {role}: no budget is recorded")),
                }
            }
        }
        differences
    }
}

impl Differences {
    fn add(&mut self, subject: &str, figures: &Figures, budgets: &Figures) {
        for ((name, figure), (_, budget)) in figures.named().into_iter().zip(budgets.named()) {
            if (figure - budget).abs() <= (budget * TOLERANCE).max(MIN_TOLERANCE) {
                continue;
            }
            let list = if figure > budget { &mut self.above } else { &mut self.below };
            list.push(format!("{subject}: {} {name} (budget {})", Rounded(figure), Rounded(budget)));
        }
    }
}

/// Writes TOML with one line for each process, which keeps a diff readable.
impl fmt::Display for Budgets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# The costs of one call, written by `count --record`. See lab/RESULTS.md.")?;
        for (operation, roles) in &self.0 {
            writeln!(f, "\n[{operation}]")?;
            for (role, figures) in roles {
                let fields = figures.named().map(|(name, figure)| format!("{name} = {}", Rounded(figure)));
                writeln!(f, "{role} = {{ {} }}", fields.join(", "))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::Operation;

    fn of(operation: &str, instructions: f64, system_calls: f64) -> Budgets {
        let mut budgets = Budgets::default();
        budgets.set(operation, "caller", Figures { instructions, system_calls, ..Figures::default() });
        budgets
    }

    #[test]
    fn figure_differs_only_beyond_the_tolerance() {
        let compare = |instructions| of("send", 10_000.0, 0.0).compare(&of("send", instructions, 0.0));
        assert_eq!(compare(10_299.0), Differences::default());
        assert_eq!(compare(9_701.0), Differences::default());

        let above = vec!["send, caller: 10301 instructions (budget 10000)".to_owned()];
        assert_eq!(compare(10_301.0), Differences { above, below: Vec::new() });
        let below = vec!["send, caller: 9699 instructions (budget 10000)".to_owned()];
        assert_eq!(compare(9_699.0), Differences { above: Vec::new(), below });
    }

    #[test]
    fn budget_of_zero_tolerates_only_stray_events() {
        let above = |system_calls| of("send", 0.0, 0.0).compare(&of("send", 0.0, system_calls)).above;
        assert!(above(0.004).is_empty());
        assert_eq!(above(0.006), ["send, caller: 0.006 system_calls (budget 0.000)"]);
    }

    #[test]
    fn figure_without_a_budget_fails() {
        let differences = of("send", 1.0, 0.0).compare(&of("ask", 1.0, 0.0));
        assert_eq!(differences.above, ["ask, caller: no budget is recorded"]);
    }

    #[test]
    fn recording_keeps_the_other_operations() {
        let mut budgets = of("send", 3000.0, 0.125);
        budgets.update(of("ask", 6000.0, 0.5));
        budgets.update(of("ask", 5000.0, 0.25));

        let read: Budgets = toml::from_str(&budgets.to_string()).unwrap();
        assert_eq!(read.compare(&of("send", 3000.0, 0.125)), Differences::default());
        assert_eq!(read.compare(&of("ask", 5000.0, 0.25)), Differences::default());
    }

    #[test]
    fn committed_budgets_cover_every_counted_process() {
        let budgets: Budgets = toml::from_str(include_str!("../budgets.toml")).unwrap();
        for operation in Operation::ALL {
            for role in operation.counted_roles() {
                assert!(budgets.0[operation.name()].contains_key(*role), "{operation:?}, {role}");
            }
        }
    }
}
