//! Traces the shape of a type without a value of that type.
//!
//! A [`Tracer`] is a deserializer. It records each call from the type's `Deserialize`, and responds with a
//! sample value. Each pass covers one variant of each enum, and passes repeat until all variants are covered.
//! If the type rejects a sample, such as 0 for a non-zero integer, the next pass tries another sample.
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
const TEXTS: [&str; 10] = [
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
const LENGTHS: [usize; 9] = [0, 16, 32, 4, 8, 12, 20, 24, 64];

const NUMBERS: [u8; 5] = [0, 1, 2, 10, 100];

/// The tracer's record of one position (such as a field) in the type being traced. It stores the deserializer
/// method that the type called at that position. It also stores the next sample value to supply.
#[derive(Default)]
struct Position {
    /// The number of the last tracing pass that reached this position.
    visited: u32,
    /// Whether different tracing passes made different deserializer calls at this position.
    varies: bool,
    /// Whether tracing stopped at an opaque value inside this field. The flag reflects the last pass that
    /// read the field.
    stopped: bool,
    /// For a struct, the index of the field at which later tracing passes resume. The fields before it have
    /// already been traced. They are skipped because one of them holds an opaque value, which would end the
    /// pass early.
    resume_at: usize,
    what: Recorded,
}

#[derive(Default)]
enum Recorded {
    /// No deserializer call has been recorded at this position yet.
    #[default]
    Unvisited,
    /// A scalar type, with the index of the sample value to try next.
    Scalar(Scalar, usize),
    /// The fields of a value, with the names that serde reported.
    Fields(&'static [&'static str], Vec<Position>),
    /// An option, list or enum, with its branches and the index of the next branch to take.
    Choice(Choice, Vec<Branch>, usize),
    /// A recursive occurrence of a type, meaning a value that is nested in another value of the same type.
    Recursion(Box<Position>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    Optional,
    List,
    Variants,
}

/// One alternative of an option, list or enum, such as an enum variant.
struct Branch {
    name: &'static str,
    /// Whether the traced type is known to have this branch.
    exists: bool,
    state: BranchState,
    then: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BranchState {
    /// The branch has not been tried yet.
    Open,
    /// The branch would reveal nothing new about the traced type. The tracer takes this branch only if the
    /// type rejects all other branches.
    Spare,
    Good,
    Refused,
}

/// Traces the shape of one type.
pub struct Tracer {
    root: Position,
    pass: u32,
    refusals: u32,
    calls_left: Cell<u32>,
}

impl Default for Tracer {
    fn default() -> Self {
        Self { root: Position::default(), pass: 0, refusals: 0, calls_left: Cell::new(MAX_CALLS) }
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
        let types = RefCell::new(Vec::new());
        let pass = Pass {
            number: self.pass,
            calls_left: &self.calls_left,
            types: &types,
            stopped: Cell::new(false),
        };
        let within = Nesting { pass: &pass, depth: 0, is_recursion: false };
        let read = T::deserialize(within.deserializer(&mut self.root));
        if self.calls_left.get() == 0 {
            return false;
        }
        if read.is_ok() || pass.stopped.get() {
            self.refusals = 0;
            self.root.accept(self.pass);
            self.root.explore()
        } else {
            self.refusals += 1;
            self.refusals < MAX_REJECTED_PASSES && self.root.revise(self.pass)
        }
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
    fn accept(&mut self, pass: u32) {
        if self.visited != pass {
            return;
        }
        match &mut self.what {
            Recorded::Unvisited | Recorded::Scalar(..) => {}
            Recorded::Fields(_, parts) => parts.iter_mut().for_each(|part| part.accept(pass)),
            Recorded::Choice(_, branches, at) => {
                branches[*at].state = BranchState::Good;
                branches[*at].then.accept(pass);
            }
            Recorded::Recursion(inner) => inner.accept(pass),
        }
    }

    /// Selects an untried branch of an option, list or enum for the next tracing pass. Returns whether there
    /// was such a branch. If there was none, falls back to branches that the traced type has already
    /// accepted.
    fn explore(&mut self) -> bool {
        match &mut self.what {
            Recorded::Unvisited | Recorded::Scalar(..) | Recorded::Recursion(_) => false,
            Recorded::Fields(names, parts) => {
                for (at, part) in parts.iter_mut().enumerate().skip(self.resume_at) {
                    if part.explore() {
                        return true;
                    }
                    if part.stopped {
                        let has_more = at + 1 < names.len();
                        self.resume_at = if has_more { at + 1 } else { usize::MAX };
                        return has_more;
                    }
                }
                false
            }
            Recorded::Choice(_, branches, at) => {
                if branches[*at].state == BranchState::Good && branches[*at].then.explore() {
                    return true;
                }
                let with = |state| branches.iter().position(|branch| branch.state == state);
                let open = with(BranchState::Open);
                *at = open.or_else(|| with(BranchState::Good)).unwrap_or(*at);
                open.is_some()
            }
        }
    }

    /// Prepares another tracing pass after the traced type has rejected a sample value. Finds the last
    /// position that still has an untried sample, and switches to that sample. Returns `false` if there is no
    /// such position.
    fn revise(&mut self, pass: u32) -> bool {
        if self.visited != pass {
            return false;
        }
        match &mut self.what {
            Recorded::Unvisited => false,
            Recorded::Scalar(scalar, sample) => {
                *sample = if *sample + 1 < scalar.sample_count() { *sample + 1 } else { 0 };
                *sample > 0
            }
            Recorded::Fields(_, parts) => parts.iter_mut().rev().any(|part| part.revise(pass)),
            Recorded::Choice(_, branches, at) => {
                if branches[*at].then.revise(pass) {
                    return true;
                }
                if branches[*at].state == BranchState::Good {
                    return false;
                }
                branches[*at].state = BranchState::Refused;
                let with = |state| branches.iter().position(|branch| branch.state == state);
                let next = with(BranchState::Open).or_else(|| with(BranchState::Good));
                let next = next.or_else(|| with(BranchState::Spare));
                *at = next.unwrap_or(*at);
                next.is_some()
            }
            Recorded::Recursion(inner) => inner.revise(pass),
        }
    }

    fn shape(&self) -> Shape {
        if self.varies {
            return Shape::Unknown;
        }
        match &self.what {
            Recorded::Unvisited | Recorded::Recursion(_) => Shape::Unknown,
            Recorded::Scalar(scalar, _) => Shape::Scalar(*scalar),
            Recorded::Fields(names, parts) => {
                // If serde's list of field names has extra entries, such as aliases, the names cannot be
                // matched to fields.
                let name = |at: usize| names.get(at).filter(|_| names.len() == parts.len());
                let name = |at| Label::from(name(at).copied().unwrap_or_default());
                Shape::Fields(parts.iter().enumerate().map(|(at, part)| (name(at), part.shape())).collect())
            }
            Recorded::Choice(Choice::Variants, branches, _) => {
                let named = branches.iter().all(|branch| branch.exists);
                let there = branches.iter().filter(|branch| branch.exists);
                let name = |branch: &Branch| Label::from(if named { branch.name } else { "" });
                Shape::Variants(there.map(|branch| (name(branch), branch.then.shape())).collect())
            }
            Recorded::Choice(choice, branches, _) => {
                let inner = branches
                    .iter()
                    .find(|branch| branch.exists)
                    .map_or(Shape::Unknown, |branch| branch.then.shape());
                let of = if *choice == Choice::List { Shape::List } else { Shape::Optional };
                of(Box::new(inner))
            }
        }
    }
}

impl Scalar {
    /// Returns the number of sample values that the tracer can try for this scalar type.
    fn sample_count(self) -> usize {
        match self {
            Self::Bool | Self::Char | Self::F32 | Self::F64 => 2,
            Self::Text => TEXTS.len(),
            Self::Bytes => LENGTHS.len(),
            _ => NUMBERS.len(),
        }
    }
}
