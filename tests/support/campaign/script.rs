//! A run that is drawn in advance, and the search for the steps that make it fail.

use std::fmt::Debug;

use super::Rng;

/// Everything that a seed determines. The run must be valid with any subset of the steps.
#[derive(Clone)]
pub struct Script<Plan, Step> {
    pub seed: u64,
    /// The settings that hold for the whole run.
    pub plan: Plan,
    pub steps: Vec<Step>,
    /// The generator for the choices that depend on the course of the run.
    pub rng: Rng,
}

impl<Plan: Clone + Debug, Step: Clone + Debug> Script<Plan, Step> {
    /// Returns a copy with only the steps that have these numbers.
    pub(super) fn select(&self, numbers: &[usize]) -> Self {
        let count = self.steps.len();
        let step = |&number: &usize| {
            assert!(number < count, "there is no step {number}: seed {} has {count} steps", self.seed);
            self.steps[number].clone()
        };
        Self { steps: numbers.iter().map(step).collect(), ..self.clone() }
    }

    /// Drops steps for as long as the rest still fails. Returns the numbers of the remaining steps, of which no single
    /// one can be dropped.
    pub(super) fn shrink(&self, fails: impl Fn(Self) -> bool) -> Vec<usize> {
        let mut kept: Vec<_> = (0..self.steps.len()).collect();
        let mut group_size = kept.len().max(1);
        loop {
            let count_before = kept.len();

            // Later steps go first, because dropping them does not change what happens earlier.
            for group in kept.clone().rchunks(group_size) {
                let rest: Vec<_> = kept.iter().copied().filter(|number| !group.contains(number)).collect();
                if fails(self.select(&rest)) {
                    kept = rest;
                }
            }

            if group_size == 1 && kept.len() == count_before {
                return kept;
            }
            group_size = group_size.div_ceil(2);
        }
    }

    pub(super) fn print(&self, numbers: &[usize]) {
        println!("  {:?}", self.plan);
        for &number in numbers {
            println!("  step {number}: {:?}", self.steps[number]);
        }
    }
}
