//! The runner of all seeded tests. `tests/README.md` describes its variables.
//!
//! A test takes its seeds from [`seeds`], and runs them in one of three ways. Each failure prints its replay command.
//!
//! - A `for` loop, or [`cluster_test`](crate::cluster_test), stops at the first seed that fails.
//! - [`Seeds::run`] uses all cores, and reports every seed that fails.
//! - [`Seeds::run_scripts`] also shrinks a failure to the steps that cause it. A [`Campaign`] uses it.

use rand::seq::IndexedRandom;
use tokio::task::JoinHandle;

mod buffers;
mod contents;
mod findings;
mod ledger;
mod report;
mod runner;
mod script;
mod skeleton;
mod story;
mod variables;

pub use buffers::{BufferSize, Connections};
pub use contents::Part;
pub use findings::{Findings, Totals};
pub use ledger::{Ledger, Outcome};
pub use runner::{Seeds, run_cluster_test, seeds};
pub use script::Script;
pub use skeleton::{Arena, Campaign};
pub use story::narrate;
pub use variables::by_tier;

/// A generator whose algorithm does not change between versions of `rand`.
pub type Rng = rand::rngs::Xoshiro256PlusPlus;

/// Draws one of the choices.
pub fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    *choices.choose(rng).expect("there should be a choice")
}

/// Replaces item `i`, or appends the item if `i` is out of range.
pub fn put<T>(all: &mut Vec<T>, i: usize, item: T) {
    match all.get_mut(i) {
        Some(old) => *old = item,
        None => all.push(item),
    }
}

/// Spawns a task on the test's thread.
#[allow(clippy::disallowed_methods, reason = "test tasks have no supervisor to bypass")]
pub fn spawn<T: 'static>(task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    actix_rt::spawn(task)
}
