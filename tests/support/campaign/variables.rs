//! The environment variables that select what a seeded test runs. An invalid value fails the test.

use std::env;
use std::num::NonZeroU64;
use std::str::FromStr;

/// The value of `STEPS` that selects no step. An empty variable counts as unset.
pub(super) const NO_STEPS: &str = "none";

/// Returns the value for the tier that `TIER` names. The default is `full`.
pub fn by_tier<T>(quick: T, full: T, nightly: T) -> T {
    match text("TIER").as_deref() {
        Some("quick") => quick,
        Some("full") | None => full,
        Some("nightly") => nightly,
        Some(other) => panic!("TIER must be quick, full or nightly, but is {other:?}"),
    }
}

pub(super) fn replayed_seed() -> Option<u64> {
    parse("SEED", "a number").or_else(|| parse("MEMBERLIST_TEST_SEED", "a number"))
}

pub(super) fn seed_count() -> Option<NonZeroU64> {
    parse("SEEDS", "a number above 0")
}

/// Returns the numbers of the steps to replay, or `None` for all steps.
pub(super) fn replayed_steps() -> Option<Vec<usize>> {
    let list = text("STEPS")?;
    assert!(replayed_seed().is_some(), "STEPS selects steps of one seed, so it requires SEED");
    if list == NO_STEPS {
        return Some(Vec::new());
    }

    let steps: Option<Vec<usize>> = list.split(',').map(|step| step.trim().parse().ok()).collect();
    match steps {
        Some(steps) if steps.is_sorted_by(|earlier, later| earlier < later) => Some(steps),
        _ => panic!("STEPS must be a list in ascending order, such as 0,4,7, but is {list:?}"),
    }
}

fn parse<T: FromStr>(name: &str, expected: &str) -> Option<T> {
    let text = text(name)?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be {expected}, but is {text:?}")))
}

fn text(name: &str) -> Option<String> {
    let text = env::var_os(name)?.to_string_lossy().trim().to_owned();
    (!text.is_empty()).then_some(text)
}
