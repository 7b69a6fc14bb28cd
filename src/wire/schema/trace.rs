//! The shape of a type, found without any value of it.
//!
//! A [`Tracer`] is a deserializer that answers each question of the type with a small value, and
//! notes the question. One pass sees one variant of each enum, so there are as many passes as it
//! takes to see all. If the type refuses a value, such as 0 for a number that is never 0, the next
//! pass tries another one. Parts that no pass has seen are [unknown](Shape::Unknown): the inside of
//! a recursive type, and everything behind a value that is always refused.
//!
//! No value can be made of an [`OPAQUE`] struct, so a pass stops there. Later passes resume the structs
//! around it at the next field, by presenting them as maps. A tuple cannot be resumed.

use std::cell::{Cell, RefCell};
use std::fmt;

use serde::de::DeserializeOwned;

use self::question::{Pass, Within};
use super::{Label, Scalar, Shape};

mod question;

/// The serde name of a struct that wraps a value in another encoding. The tracer records the struct's own fields,
/// and does not expect the struct to accept them.
pub const OPAQUE: &str = "$memberlist::Opaque";

/// Most questions of one type that are answered.
const QUESTIONS: u32 = 100_000;

/// Most passes in a row that the type may refuse.
const REFUSALS: u32 = 200;

/// Texts for types that read one, such as an address, a date or a name.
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

/// Numbers of bytes for types that read a fixed number.
const LENGTHS: [usize; 9] = [0, 16, 32, 4, 8, 12, 20, 24, 64];

const NUMBERS: [u8; 5] = [0, 1, 2, 10, 100];

/// A place in a type: the question that was asked there, and the next answer.
#[derive(Default)]
struct Place {
    /// The last pass in which a question was asked there.
    asked: u32,
    /// Whether another question was asked there in another pass.
    varies: bool,
    /// Whether the last pass that read this field stopped inside it, at an opaque value.
    stopped: bool,
    /// For a struct, the first field that passes still read. Earlier fields are traced, and would stop the pass.
    resume_at: usize,
    what: What,
}

#[derive(Default)]
enum What {
    /// Nothing was asked yet.
    #[default]
    Unasked,
    /// A value, with the number of its next answer.
    Scalar(Scalar, usize),
    /// The parts of a value, with their names, if those belong to them.
    Fields(&'static [&'static str], Vec<Place>),
    /// A choice between several answers, with the number of the next one.
    Choice(Choice, Vec<Way>, usize),
    /// A value within another one of its type.
    Recursion(Box<Place>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    Optional,
    List,
    Variants,
}

/// One way to answer a choice.
struct Way {
    name: &'static str,
    /// Whether the type has it.
    exists: bool,
    state: WayState,
    then: Place,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WayState {
    /// It is still to be tried.
    Open,
    /// It shows nothing new, and is used only if no other one works.
    Spare,
    Good,
    Refused,
}

/// The tracer of one type.
pub struct Tracer {
    root: Place,
    pass: u32,
    refusals: u32,
    questions: Cell<u32>,
}

impl Default for Tracer {
    fn default() -> Self {
        Self { root: Place::default(), pass: 0, refusals: 0, questions: Cell::new(QUESTIONS) }
    }
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracer").field("pass", &self.pass).finish_non_exhaustive()
    }
}

impl Tracer {
    /// Reads one value of the type, which must be the same type in each call. Returns whether there
    /// is more to see. The type's `Deserialize` may panic; then there is no more.
    pub fn pass<T: DeserializeOwned>(&mut self) -> bool {
        self.pass += 1;
        let types = RefCell::new(Vec::new());
        let pass =
            Pass { number: self.pass, questions: &self.questions, types: &types, stopped: Cell::new(false) };
        let within = Within { pass: &pass, depth: 0, is_recursion: false };
        let read = T::deserialize(within.question(&mut self.root));
        if self.questions.get() == 0 {
            return false;
        }
        if read.is_ok() || pass.stopped.get() {
            self.refusals = 0;
            self.root.accept(self.pass);
            self.root.explore()
        } else {
            self.refusals += 1;
            self.refusals < REFUSALS && self.root.revise(self.pass)
        }
    }

    /// The shape as far as it was seen.
    pub fn shape(&self) -> Shape {
        self.root.shape()
    }
}

impl Shape {
    /// The shape of a type, whose `Deserialize` does not panic.
    pub fn of<T: DeserializeOwned>() -> Self {
        let mut tracer = Tracer::default();
        while tracer.pass::<T>() {}
        tracer.shape()
    }
}

impl Place {
    /// Notes that the answers of this pass have made a value.
    fn accept(&mut self, pass: u32) {
        if self.asked != pass {
            return;
        }
        match &mut self.what {
            What::Unasked | What::Scalar(..) => {}
            What::Fields(_, parts) => parts.iter_mut().for_each(|part| part.accept(pass)),
            What::Choice(_, ways, at) => {
                ways[*at].state = WayState::Good;
                ways[*at].then.accept(pass);
            }
            What::Recursion(inner) => inner.accept(pass),
        }
    }

    /// Chooses an answer that was not tried yet. Returns false if there is none; then the chosen
    /// answers are good ones.
    fn explore(&mut self) -> bool {
        match &mut self.what {
            What::Unasked | What::Scalar(..) | What::Recursion(_) => false,
            What::Fields(names, parts) => {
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
            What::Choice(_, ways, at) => {
                if ways[*at].state == WayState::Good && ways[*at].then.explore() {
                    return true;
                }
                let with = |state| ways.iter().position(|way| way.state == state);
                let open = with(WayState::Open);
                *at = open.or_else(|| with(WayState::Good)).unwrap_or(*at);
                open.is_some()
            }
        }
    }

    /// Changes the last answer of a refused pass that can be changed. Returns false if there is none.
    fn revise(&mut self, pass: u32) -> bool {
        if self.asked != pass {
            return false;
        }
        match &mut self.what {
            What::Unasked => false,
            What::Scalar(scalar, answer) => {
                *answer = if *answer + 1 < scalar.answers() { *answer + 1 } else { 0 };
                *answer > 0
            }
            What::Fields(_, parts) => parts.iter_mut().rev().any(|part| part.revise(pass)),
            What::Choice(_, ways, at) => {
                if ways[*at].then.revise(pass) {
                    return true;
                }
                if ways[*at].state == WayState::Good {
                    return false;
                }
                ways[*at].state = WayState::Refused;
                let with = |state| ways.iter().position(|way| way.state == state);
                let next = with(WayState::Open).or_else(|| with(WayState::Good));
                let next = next.or_else(|| with(WayState::Spare));
                *at = next.unwrap_or(*at);
                next.is_some()
            }
            What::Recursion(inner) => inner.revise(pass),
        }
    }

    fn shape(&self) -> Shape {
        if self.varies {
            return Shape::Unknown;
        }
        match &self.what {
            What::Unasked | What::Recursion(_) => Shape::Unknown,
            What::Scalar(scalar, _) => Shape::Scalar(*scalar),
            What::Fields(names, parts) => {
                // If there are other names among them, such as aliases, the names cannot be
                // assigned to fields.
                let name = |at: usize| names.get(at).filter(|_| names.len() == parts.len());
                let name = |at| Label::from(name(at).copied().unwrap_or_default());
                Shape::Fields(parts.iter().enumerate().map(|(at, part)| (name(at), part.shape())).collect())
            }
            What::Choice(Choice::Variants, ways, _) => {
                let named = ways.iter().all(|way| way.exists);
                let there = ways.iter().filter(|way| way.exists);
                let name = |way: &Way| Label::from(if named { way.name } else { "" });
                Shape::Variants(there.map(|way| (name(way), way.then.shape())).collect())
            }
            What::Choice(choice, ways, _) => {
                let inner = ways.iter().find(|way| way.exists).map_or(Shape::Unknown, |way| way.then.shape());
                let of = if *choice == Choice::List { Shape::List } else { Shape::Optional };
                of(Box::new(inner))
            }
        }
    }
}

impl Scalar {
    /// The number of different answers.
    fn answers(self) -> usize {
        match self {
            Self::Bool | Self::Char | Self::F32 | Self::F64 => 2,
            Self::Text => TEXTS.len(),
            Self::Bytes => LENGTHS.len(),
            _ => NUMBERS.len(),
        }
    }
}
