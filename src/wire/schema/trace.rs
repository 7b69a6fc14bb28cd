//! Traces the shape of a type without a value of that type.
//!
//! The tracer is a deserializer. It records each call from the type's `Deserialize`, and responds with a
//! sample value. Each pass covers one variant of each enum, and passes repeat until all variants are covered.
//! If the type rejects a sample, such as 0 for a non-zero integer, the next pass tries another sample.
//!
//! The record is a tree with one node for each position in the type. The submodule `deserializer` extends the
//! tree during a pass. This file chooses the samples and branches between passes, and the submodule `shapes` converts
//! the tree to a [`Shape`].
//!
//! If the type rejects all samples for a field, later passes continue with the next field of each enclosing struct.
//! To skip the earlier fields, they present the struct as a map. serde has no way to skip an element of a tuple, so
//! the elements after such an element stay [hidden](Shape::HIDDEN).

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::de::DeserializeOwned;

use self::deserializer::{Nesting, Pass, Rejected, TracingDeserializer};
use super::{Scalar, Shape};

mod baseline;
mod deserializer;
mod shapes;

/// The serde name of the struct that wraps a JSON text. Its visitor must accept the text's content as a newtype.
pub const OPAQUE: &str = "$memberlist::Opaque";

/// Maximum number of deserializer calls while tracing one type. Enums that contain each other need exponentially many.
const MAX_CALLS: u32 = 300_000;

/// The same limit for the second attempt, which spells out each type only once.
const MAX_CALLS_ONCE: u32 = 4_000_000;

/// Maximum number of combinations of samples for a struct or tuple that validates its fields as a whole.
const MAX_COMBINATIONS: u32 = 200;

/// Sample strings that the schema tracer offers to types that deserialize from a string, such as addresses,
/// dates and names.
const SAMPLE_TEXTS: [&str; 25] = [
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
    "ann@example.com",
    "example.com",
    "2000-01-01T00:00:00",
    "2000-01-01T00:00:00+00:00[UTC]",
    "00:00:00",
    "PT1S",
    "1s",
    "1.0.0",
    "127.0.0.0/8",
    "+12025550100",
    "USD",
    "UTC",
    "Mon",
    "Jan",
    "abcdefgh12345678",
];

/// Lengths of the sample byte strings. The tracer tries several lengths, because some types require a fixed
/// number of bytes.
const SAMPLE_LENGTHS: [usize; 9] = [0, 16, 32, 4, 8, 12, 20, 24, 64];

/// Sample values for all integer types. 1 comes first, because it is valid in every part of a date.
const SAMPLE_NUMBERS: [u8; 5] = [1, 0, 2, 10, 100];

/// How much of a type the tracer discovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Exactly as much as 0.1.7.
    Baseline,
    /// As much as possible.
    Complete,
}

/// The tracer's record of one position (such as a field) in the type being traced. It stores the deserializer
/// method that the type called at that position. It also stores the next sample value to supply.
#[derive(Default)]
struct Position {
    /// The number of the last tracing pass that reached this position.
    last_pass: u32,
    /// Whether different tracing passes made different deserializer calls at this position.
    has_varied: bool,
    /// For a field, whether the last pass that read it has failed inside it.
    has_failed: bool,
    /// Whether that failure was at an opaque struct. Only [`Mode::Baseline`] stops there.
    holds_opaque: bool,
    /// For a struct, the index of the field at which later tracing passes resume. The fields before it have
    /// already been traced. They are skipped because one of them would end the pass early.
    resume_at: usize,
    /// For a struct or tuple, the number of fields that need no further pass.
    explored: usize,
    /// For a struct or tuple, the number of combinations of samples that it has rejected as a whole.
    combinations: u32,
    /// For a struct with aliases, the number of fields whose names have been probed.
    probed: usize,
    /// Whether the next pass probes the names of the last of these fields.
    is_probing: bool,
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
    /// The fields that passes have reached, of at most `max_count`. A tuple has no names.
    Fields { names: Names, max_count: usize, fields: Vec<Position> },
    /// An option, list or enum.
    Choice(Choice),
    /// A recursive occurrence of a type, meaning a value that is nested in another value of the same type.
    /// `target` identifies that other value.
    Recursion { target: u32, inner: Box<Position> },
    /// An [`OPAQUE`] struct with these field names, and the type that its text encodes.
    Json { names: &'static [&'static str], inner: Box<Position> },
}

/// The names of a struct's fields or of an enum's variants.
#[derive(Default)]
struct Names {
    /// The list that serde reports, in which aliases look like further fields or variants.
    all: &'static [&'static str],
    /// The names of each field or variant. Empty until a derived `Deserialize` has revealed them.
    groups: Vec<Vec<&'static str>>,
}

/// A value that has several alternatives, of which each pass can take only one.
struct Choice {
    kind: ChoiceKind,
    names: Names,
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
    /// The type accepted a pass that took this branch. Only [`Mode::Baseline`] records that.
    Accepted,
    /// The type rejected all samples in this branch.
    Rejected,
}

/// Calls the `Deserialize` of the traced type.
type Read = fn(TracingDeserializer<'_>) -> Result<(), Rejected>;

/// Traces the shape of `T`.
pub fn trace<T: DeserializeOwned>(mode: Mode) -> Shape {
    Tracer::trace(mode, |deserializer| T::deserialize(deserializer).map(drop))
}

impl Shape {
    /// Traces the complete shape of `T`.
    pub fn of<T: DeserializeOwned>() -> Self {
        trace::<T>(Mode::Complete)
    }
}

struct Tracer {
    mode: Mode,
    read: Read,
    root: Position,
    /// The number of the current pass, starting at 1.
    pass: u32,
    calls_left: Cell<u32>,
    /// In the second attempt, the names of the types that have been spelled out.
    known_types: Option<RefCell<Vec<&'static str>>>,
}

impl Tracer {
    fn trace(mode: Mode, read: Read) -> Shape {
        let new = |max_calls, known_types| Self {
            mode,
            read,
            root: Position::default(),
            pass: 0,
            calls_left: Cell::new(max_calls),
            known_types,
        };

        let mut tracer = new(if mode == Mode::Baseline { baseline::MAX_CALLS } else { MAX_CALLS }, None);
        if mode == Mode::Baseline {
            baseline::run_passes(&mut tracer);
        } else if !tracer.explore() {
            tracer = new(MAX_CALLS_ONCE, Some(RefCell::default()));
            tracer.explore();
        }
        tracer.root.shape(mode)
    }

    /// Runs passes until nothing is left to explore. Returns `false` if the calls have run out before that.
    fn explore(&mut self) -> bool {
        // A panic counts as a rejected sample.
        self.run_pass();
        while self.calls_left.get() > 0 && self.root.explore(self.pass) {
            self.run_pass();
        }
        self.calls_left.get() > 0
    }

    /// Returns whether the type has accepted all samples of the pass, or `None` if its `Deserialize` has panicked.
    fn run_pass(&mut self) -> Option<bool> {
        self.pass += 1;
        let enclosing_types = RefCell::new(Vec::new());
        let pass = Pass {
            mode: self.mode,
            number: self.pass,
            calls_left: &self.calls_left,
            enclosing_types: &enclosing_types,
            known_types: self.known_types.as_ref(),
            has_reached_opaque: Cell::new(false),
        };
        let nesting = Nesting { pass: &pass, depth: 0, is_recursion: false, is_json: false };
        let result = catch_unwind(AssertUnwindSafe(|| (self.read)(nesting.deserializer(&mut self.root))));

        // A pass that stops at an opaque struct ends with an error, although no sample was rejected.
        Some(result.ok()?.is_ok() || pass.has_reached_opaque.get())
    }
}

impl Position {
    /// Prepares a pass that reveals more of this position than pass number `pass`, which has just ended. Returns
    /// `false` if nothing is left, and then keeps the samples and branches of that pass.
    fn explore(&mut self, pass: u32) -> bool {
        if self.last_pass != pass {
            return false;
        }
        match &mut self.recorded {
            Recorded::Unvisited | Recorded::Scalar { .. } | Recorded::Recursion { .. } => false,
            Recorded::Json { inner, .. } => inner.explore(pass),
            Recorded::Choice(choice) => choice.explore(pass),
            Recorded::Fields { names, fields, .. } => {
                while let Some(field) = fields.get_mut(self.explored) {
                    if field.explore(pass)
                        || (field.has_failed && field.select_next_sample(pass, Mode::Complete))
                    {
                        return true;
                    }
                    self.explored += 1;
                    // No pass gets beyond this field, so later passes must skip it. Only a struct allows that.
                    if field.has_failed && self.explored < names.all.len() {
                        self.resume_at = self.explored;
                        return true;
                    }
                }

                // Each field of a struct with aliases needs a probe. An ordinary pass follows, because probes fail.
                let was_probing = self.is_probing;
                self.is_probing = names.all.len() > fields.len() && self.probed < fields.len();
                self.probed += usize::from(self.is_probing);
                self.is_probing || was_probing
            }
        }
    }

    /// Prepares another tracing pass after the traced type has rejected a sample value. Finds the last
    /// position that still has an untried sample, and switches to that sample. Returns `false` if there is no
    /// such position.
    ///
    /// This works like an odometer: a scalar that has run out of samples starts again with its first sample.
    fn select_next_sample(&mut self, pass: u32, mode: Mode) -> bool {
        if self.last_pass != pass {
            return false;
        }
        match &mut self.recorded {
            Recorded::Unvisited => false,
            Recorded::Scalar { scalar, sample } => {
                let has_next_sample = *sample + 1 < scalar.sample_count(mode);
                *sample = if has_next_sample { *sample + 1 } else { 0 };
                has_next_sample
            }
            Recorded::Fields { fields, .. } => {
                if mode == Mode::Complete {
                    // The samples of the other fields do not matter to a field that fails.
                    if let Some(failed) = fields.iter_mut().find(|field| field.has_failed) {
                        return failed.select_next_sample(pass, mode);
                    }
                    self.combinations += 1;
                }
                self.combinations < MAX_COMBINATIONS
                    && fields.iter_mut().rev().any(|field| field.select_next_sample(pass, mode))
            }
            Recorded::Choice(choice) => choice.select_next_sample(pass, mode),
            Recorded::Recursion { inner, .. } | Recorded::Json { inner, .. } => {
                inner.select_next_sample(pass, mode)
            }
        }
    }
}

impl Choice {
    /// Creates a choice with one branch for each of `names`. `is_recursion` is whether the choice lies within
    /// a recursive occurrence of a type.
    fn new(kind: ChoiceKind, names: &'static [&'static str], is_recursion: bool) -> Self {
        let is_enum = kind == ChoiceKind::Variants;
        // The filled branch reveals the whole shape of an option or list. Within a recursion, the shape is
        // not needed, and the empty branch ends the recursion.
        let selected = if is_recursion && !is_enum { EMPTY_BRANCH } else { 0 };
        let needs_all_branches = is_enum && !is_recursion;

        let branches = (0..names.len()).map(|index| {
            let is_needed = needs_all_branches || index == selected;
            Branch {
                // `variant_seed` marks the variants that exist, because an enum with aliases has more names than
                // variants.
                exists: !is_enum && index == FILLED_BRANCH,
                state: if is_needed { BranchState::Untried } else { BranchState::Fallback },
                content: Position::default(),
            }
        });
        Self { kind, names: Names { all: names, groups: Vec::new() }, branches: branches.collect(), selected }
    }

    /// Explores the current branch, and then selects an untried one. Returns `false` if there is none.
    fn explore(&mut self, pass: u32) -> bool {
        let Some(current) = self.branches.get_mut(self.selected) else { return false };
        if current.content.explore(pass) {
            return true;
        }
        if current.state == BranchState::Untried {
            current.state = BranchState::Fallback;
        }

        let Some(untried) = self.find_branch(BranchState::Untried) else { return false };
        self.selected = untried;
        true
    }

    /// Selects the next sample within the current branch. If there is none and the branch has never been
    /// accepted, selects another branch. Returns whether anything new was selected.
    fn select_next_sample(&mut self, pass: u32, mode: Mode) -> bool {
        let Some(current) = self.branches.get_mut(self.selected) else { return false };
        if current.content.select_next_sample(pass, mode) {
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
}

impl Scalar {
    /// Returns the number of sample values that the tracer can try for this scalar type.
    fn sample_count(self, mode: Mode) -> usize {
        match self {
            Self::Bool | Self::Char | Self::F32 | Self::F64 => 2,
            Self::Text if mode == Mode::Baseline => baseline::TEXT_COUNT,
            Self::Text => SAMPLE_TEXTS.len(),
            Self::Bytes => SAMPLE_LENGTHS.len(),
            _ => SAMPLE_NUMBERS.len(),
        }
    }
}
