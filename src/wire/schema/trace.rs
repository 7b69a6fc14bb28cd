//! Traces the shape of a type without a value of that type.
//!
//! A [`Tracer`] is a deserializer. It records each call from the type's `Deserialize`, and responds with a
//! sample value. Each pass covers one variant of each enum, and passes repeat until all variants are covered.
//! If the type rejects a sample, such as 0 for a non-zero integer, the next pass tries another sample.
//!
//! The record is a tree with one node for each position in the type. The submodule `deserializer` extends the
//! tree during a pass. This file chooses the samples and branches between passes, and converts the tree to a
//! [`Shape`].
//!
//! If no pass reaches a part of the type, that part is [unknown](Shape::Unknown). This applies to the inside
//! of a recursive type. It also applies to everything after a value for which the type rejects all samples.
//!
//! An [`OPAQUE`] struct cannot be constructed, so a pass stops there. Later passes continue with the next
//! field of each enclosing struct. To skip the earlier fields, they present the struct as a map. Tracing
//! cannot resume inside a tuple.

use std::cell::{Cell, RefCell};
use std::fmt;

use serde::de::DeserializeOwned;

use self::deserializer::{Nesting, Pass};
use super::{Label, Scalar, Shape};

mod deserializer;

/// The serde struct name that marks a struct as opaque. An opaque struct wraps a value that uses another
/// encoding. The tracer records the struct's fields. It does not expect the struct's `Deserialize`
/// implementation to accept the sample values.
pub const OPAQUE: &str = "$memberlist::Opaque";

/// Maximum number of deserializer calls while tracing one type.
const MAX_CALLS: u32 = 100_000;

/// Maximum number of consecutive tracing passes in which the traced type may reject a sample value. Tracing
/// stops when this limit is reached.
const MAX_REJECTED_PASSES: u32 = 200;

/// Sample strings that the schema tracer offers to types that deserialize from a string, such as addresses,
/// dates and names.
const SAMPLE_TEXTS: [&str; 10] = [
    "",
    "a",
    "0",
    "1",
    "127.0.0.1",
    "127.0.0.1:1",
    "00000000-0000-4000-8000-000000000001",
    "2000-01-01T00:00:00Z",
    "2000-01-01",
    "http://a/",
];

/// Lengths of the sample byte strings. The tracer tries several lengths, because some types require a fixed
/// number of bytes.
const SAMPLE_LENGTHS: [usize; 9] = [0, 16, 32, 4, 8, 12, 20, 24, 64];

/// Sample values for all integer types.
const SAMPLE_NUMBERS: [u8; 5] = [0, 1, 2, 10, 100];

/// The value of [`Position::resume_at`] for a struct whose fields have all been traced.
const NO_MORE_FIELDS: usize = usize::MAX;

/// The tracer's record of one position (such as a field) in the type being traced. It stores the deserializer
/// method that the type called at that position. It also stores the next sample value to supply.
#[derive(Default)]
struct Position {
    /// The number of the last tracing pass that reached this position.
    last_pass: u32,
    /// Whether different tracing passes made different deserializer calls at this position.
    has_varied: bool,
    /// Whether tracing stopped at an opaque value inside this field. The flag reflects the last pass that
    /// read the field.
    holds_opaque: bool,
    /// For a struct, the index of the field at which later tracing passes resume. The fields before it have
    /// already been traced. They are skipped because one of them holds an opaque value, which would end the
    /// pass early.
    resume_at: usize,
    recorded: Recorded,
}

/// The kind of value that the traced type requested at one position.
#[derive(Default)]
enum Recorded {
    /// No deserializer call has been recorded at this position yet.
    #[default]
    Unvisited,
    /// A scalar type, with the index of the sample value to try next.
    Scalar { scalar: Scalar, sample: usize },
    /// The fields that passes have reached, with all names that serde reported. A tuple has no names.
    Fields { names: &'static [&'static str], fields: Vec<Position> },
    /// An option, list or enum.
    Choice(Choice),
    /// A recursive occurrence of a type, meaning a value that is nested in another value of the same type.
    Recursion(Box<Position>),
}

/// A value that has several alternatives, of which each pass can take only one.
struct Choice {
    kind: ChoiceKind,
    /// For an enum, one branch for each variant. For an option or list, [`FILLED_BRANCH`] and
    /// [`EMPTY_BRANCH`].
    branches: Vec<Branch>,
    /// The index of the branch that the next pass takes.
    selected: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChoiceKind {
    Optional,
    List,
    Variants,
}

/// The index of the branch in which an option or list has one element.
const FILLED_BRANCH: usize = 0;
/// The index of the branch in which an option or list is empty.
const EMPTY_BRANCH: usize = 1;

/// One alternative of an option, list or enum, such as an enum variant.
struct Branch {
    name: &'static str,
    /// Whether this branch is part of the traced shape. A variant is, once the type has accepted its index.
    exists: bool,
    state: BranchState,
    content: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BranchState {
    Untried,
    /// The branch would reveal nothing new about the traced type. The tracer takes this branch only if the
    /// type rejects all other branches.
    Fallback,
    /// The type accepted a pass that took this branch.
    Accepted,
    /// The type rejected all samples in this branch.
    Rejected,
}

/// Traces the shape of one type.
pub struct Tracer {
    root: Position,
    /// The number of the current pass, starting at 1.
    pass: u32,
    /// The number of consecutive passes in which the type rejected a sample.
    rejected_passes: u32,
    calls_left: Cell<u32>,
}

impl Default for Tracer {
    fn default() -> Self {
        Self { root: Position::default(), pass: 0, rejected_passes: 0, calls_left: Cell::new(MAX_CALLS) }
    }
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracer").field("pass", &self.pass).finish_non_exhaustive()
    }
}

impl Tracer {
    /// Runs one tracing pass, and returns whether another pass is needed. `T` must be the same in every call.
    /// If the type's `Deserialize` panics, do not run further passes.
    pub fn pass<T: DeserializeOwned>(&mut self) -> bool {
        self.pass += 1;
        let enclosing_types = RefCell::new(Vec::new());
        let pass = Pass {
            number: self.pass,
            calls_left: &self.calls_left,
            enclosing_types: &enclosing_types,
            has_reached_opaque: Cell::new(false),
        };
        let nesting = Nesting { pass: &pass, depth: 0, is_recursion: false };
        let result = T::deserialize(nesting.deserializer(&mut self.root));
        if self.calls_left.get() == 0 {
            return false;
        }

        // A pass that stops at an opaque struct ends with an error, although no sample was rejected.
        let is_accepted = result.is_ok() || pass.has_reached_opaque.get();
        if is_accepted {
            self.rejected_passes = 0;
            self.root.mark_accepted(self.pass);
            return self.root.select_untried_branch();
        }

        self.rejected_passes += 1;
        if self.rejected_passes >= MAX_REJECTED_PASSES {
            return false;
        }
        self.root.select_next_sample(self.pass)
    }

    /// Returns the shape traced so far.
    pub fn shape(&self) -> Shape {
        self.root.shape()
    }
}

impl Shape {
    /// Traces the shape of `T`. A panic in the type's `Deserialize` propagates to the caller.
    pub fn of<T: DeserializeOwned>() -> Self {
        let mut tracer = Tracer::default();
        while tracer.pass::<T>() {}
        tracer.shape()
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
            Recorded::Recursion(inner) => inner.mark_accepted(pass),
        }
    }

    /// Prepares another tracing pass after the traced type has accepted its samples. Selects an untried
    /// branch of an option, list or enum, or the fields after an opaque value. Returns `false` if nothing is
    /// left.
    fn select_untried_branch(&mut self) -> bool {
        match &mut self.recorded {
            Recorded::Unvisited | Recorded::Scalar { .. } | Recorded::Recursion(_) => false,
            Recorded::Fields { names, fields } => {
                for (index, field) in fields.iter_mut().enumerate().skip(self.resume_at) {
                    if field.select_untried_branch() {
                        return true;
                    }
                    // No pass gets beyond this field, so later passes must skip it. That is impossible in a
                    // tuple, whose `names` are empty.
                    if field.holds_opaque {
                        let has_more_fields = index + 1 < names.len();
                        self.resume_at = if has_more_fields { index + 1 } else { NO_MORE_FIELDS };
                        return has_more_fields;
                    }
                }
                false
            }
            Recorded::Choice(choice) => choice.select_untried_branch(),
        }
    }

    /// Prepares another tracing pass after the traced type has rejected a sample value. Finds the last
    /// position that still has an untried sample, and switches to that sample. Returns `false` if there is no
    /// such position.
    ///
    /// This works like an odometer: a scalar that has run out of samples starts again with its first sample.
    fn select_next_sample(&mut self, pass: u32) -> bool {
        if self.last_pass != pass {
            return false;
        }
        match &mut self.recorded {
            Recorded::Unvisited => false,
            Recorded::Scalar { scalar, sample } => {
                let has_next_sample = *sample + 1 < scalar.sample_count();
                *sample = if has_next_sample { *sample + 1 } else { 0 };
                has_next_sample
            }
            Recorded::Fields { fields, .. } => {
                for field in fields.iter_mut().rev() {
                    if field.select_next_sample(pass) {
                        return true;
                    }
                }
                false
            }
            Recorded::Choice(choice) => choice.select_next_sample(pass),
            Recorded::Recursion(inner) => inner.select_next_sample(pass),
        }
    }

    fn shape(&self) -> Shape {
        if self.has_varied {
            return Shape::Unknown;
        }
        match &self.recorded {
            Recorded::Unvisited | Recorded::Recursion(_) => Shape::Unknown,
            Recorded::Scalar { scalar, .. } => Shape::Scalar(*scalar),
            Recorded::Fields { names, fields } => shape_of_fields(names, fields),
            Recorded::Choice(choice) => choice.shape(),
        }
    }
}

fn shape_of_fields(names: &[&str], fields: &[Position]) -> Shape {
    // If serde's list of field names has extra entries, such as aliases, the names cannot be matched to
    // fields.
    let has_matching_names = names.len() == fields.len();
    let named_shapes = fields.iter().enumerate().map(|(index, field)| {
        let name = if has_matching_names { names[index] } else { "" };
        (Label::from(name), field.shape())
    });
    Shape::Fields(named_shapes.collect())
}

impl Choice {
    /// Creates a choice with one branch for each of `names`. `is_recursion` is whether the choice lies within
    /// a recursive occurrence of a type.
    fn new(kind: ChoiceKind, names: &[&'static str], is_recursion: bool) -> Self {
        let is_enum = kind == ChoiceKind::Variants;
        // The filled branch reveals the whole shape of an option or list. Within a recursion, the shape is
        // not needed, and the empty branch ends the recursion.
        let selected = if is_recursion && !is_enum { EMPTY_BRANCH } else { 0 };
        let needs_all_branches = is_enum && !is_recursion;

        let branches = names.iter().enumerate().map(|(index, name)| {
            let is_needed = needs_all_branches || index == selected;
            Branch {
                name,
                // `variant_seed` marks the variants that exist, because an enum with aliases has more names than
                // variants.
                exists: !is_enum && index == FILLED_BRANCH,
                state: if is_needed { BranchState::Untried } else { BranchState::Fallback },
                content: Position::default(),
            }
        });
        Self { kind, branches: branches.collect(), selected }
    }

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

    /// Selects the next sample within the current branch. If there is none and the branch has never been
    /// accepted, selects another branch. Returns whether anything new was selected.
    fn select_next_sample(&mut self, pass: u32) -> bool {
        let current = &mut self.branches[self.selected];
        if current.content.select_next_sample(pass) {
            return true;
        }
        // This branch has worked before, so the cause of the rejection must be at another position.
        if current.state == BranchState::Accepted {
            return false;
        }
        current.state = BranchState::Rejected;

        let preference = [BranchState::Untried, BranchState::Accepted, BranchState::Fallback];
        let Some(next) = preference.into_iter().find_map(|state| self.find_branch(state)) else {
            return false;
        };
        self.selected = next;
        true
    }

    fn find_branch(&self, state: BranchState) -> Option<usize> {
        self.branches.iter().position(|branch| branch.state == state)
    }

    fn shape(&self) -> Shape {
        match self.kind {
            ChoiceKind::Optional => Shape::Optional(Box::new(self.element_shape())),
            ChoiceKind::List => Shape::List(Box::new(self.element_shape())),
            ChoiceKind::Variants => Shape::Variants(self.variant_shapes()),
        }
    }

    fn element_shape(&self) -> Shape {
        self.branches[FILLED_BRANCH].content.shape()
    }

    fn variant_shapes(&self) -> Vec<(Label, Shape)> {
        // If serde's list of names has extra entries, such as aliases, the names cannot be matched to
        // variants.
        let has_matching_names = self.branches.iter().all(|branch| branch.exists);
        let variants = self.branches.iter().filter(|branch| branch.exists).map(|branch| {
            let name = if has_matching_names { branch.name } else { "" };
            (Label::from(name), branch.content.shape())
        });
        variants.collect()
    }
}

impl Scalar {
    /// Returns the number of sample values that the tracer can try for this scalar type.
    fn sample_count(self) -> usize {
        match self {
            Self::Bool | Self::Char | Self::F32 | Self::F64 => 2,
            Self::Text => SAMPLE_TEXTS.len(),
            Self::Bytes => SAMPLE_LENGTHS.len(),
            _ => SAMPLE_NUMBERS.len(),
        }
    }
}
