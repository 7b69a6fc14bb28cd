//! The passes and samples of 0.1.7, which yield the baseline schema of a
//! [description](crate::wire::schema::description).
//!
//! Any change here makes 0.1.7 refuse unchanged types. Its trace ends at a value for which the type rejects all
//! samples, and resumes only after an [opaque](super::OPAQUE) struct.

use super::{BranchState, Choice, Mode, Position, Recorded, Tracer};

/// Maximum number of deserializer calls while tracing one type.
pub(super) const MAX_CALLS: u32 = 100_000;

pub(super) const MAX_DEPTH: usize = 48;

/// The number of sample texts that 0.1.7 has.
pub(super) const TEXT_COUNT: usize = 10;

pub(super) const SAMPLE_NUMBERS: [u8; 5] = [0, 1, 2, 10, 100];

/// Maximum number of consecutive passes in which the type may reject a sample.
const MAX_REJECTED_PASSES: u32 = 200;

/// The value of [`Position::resume_at`] for a struct whose fields have all been traced.
const NO_MORE_FIELDS: usize = usize::MAX;

pub(super) fn run_passes(tracer: &mut Tracer) {
    let mut rejected_passes = 0;
    // A panic ends the trace.
    while let Some(is_accepted) = tracer.run_pass() {
        rejected_passes = if is_accepted { 0 } else { rejected_passes + 1 };
        let needs_pass = if tracer.calls_left.get() == 0 {
            false
        } else if is_accepted {
            tracer.root.mark_accepted(tracer.pass);
            tracer.root.select_untried_branch()
        } else {
            rejected_passes < MAX_REJECTED_PASSES
                && tracer.root.select_next_sample(tracer.pass, Mode::Baseline)
        };
        if !needs_pass {
            return;
        }
    }
}

impl Position {
    /// Records that the type accepted the sample values of tracing pass number `pass`.
    /// Positions that the pass has not reached are left unchanged.
    fn mark_accepted(&mut self, pass: u32) {
        if self.last_pass != pass {
            return;
        }
        match &mut self.recorded {
            Recorded::Unvisited | Recorded::Scalar { .. } => {}
            Recorded::Fields { fields, .. } => {
                for field in fields {
                    field.mark_accepted(pass);
                }
            }
            Recorded::Choice(choice) => {
                let branch = &mut choice.branches[choice.selected];
                branch.state = BranchState::Accepted;
                branch.content.mark_accepted(pass);
            }
            Recorded::Recursion { inner, .. } | Recorded::Json { inner, .. } => inner.mark_accepted(pass),
        }
    }

    /// Prepares another tracing pass after the traced type has accepted its samples. Selects an untried
    /// branch of an option, list or enum, or the fields after an opaque value. Returns `false` if nothing is
    /// left.
    fn select_untried_branch(&mut self) -> bool {
        match &mut self.recorded {
            Recorded::Fields { names, fields, .. } => {
                for (index, field) in fields.iter_mut().enumerate().skip(self.resume_at) {
                    if field.select_untried_branch() {
                        return true;
                    }
                    // No pass gets beyond this field, so later passes must skip it. That is impossible in a
                    // tuple, whose `names` are empty.
                    if field.holds_opaque {
                        let has_more_fields = index + 1 < names.all.len();
                        self.resume_at = if has_more_fields { index + 1 } else { NO_MORE_FIELDS };
                        return has_more_fields;
                    }
                }
                false
            }
            Recorded::Choice(choice) => choice.select_untried_branch(),
            _ => false,
        }
    }
}

impl Choice {
    /// Selects an untried branch, first within the current branch and then beside it. If there is none,
    /// selects a branch that the traced type has already accepted, and returns `false`.
    fn select_untried_branch(&mut self) -> bool {
        let current = &mut self.branches[self.selected];
        if current.state == BranchState::Accepted && current.content.select_untried_branch() {
            return true;
        }

        if let Some(untried) = self.find_branch(BranchState::Untried) {
            self.selected = untried;
            return true;
        }
        if let Some(accepted) = self.find_branch(BranchState::Accepted) {
            self.selected = accepted;
        }
        false
    }
}
