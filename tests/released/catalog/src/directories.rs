//! The directories with the fixtures of each release.

use std::path::PathBuf;
use std::{env, fs};

const FIXTURES: &str = "tests/released/fixtures";

/// Returns the clone in which the test runs. A cached build may come from another clone.
pub(crate) fn repository() -> PathBuf {
    let package = env::current_dir().expect("the test has no working directory");
    let root = package.ancestors().find(|directory| directory.join(FIXTURES).is_dir());
    root.expect("the test must run inside the repository").to_owned()
}

/// Returns the directory of the release that is being recorded, if `RECORD_FIXTURES` is set.
pub fn recording() -> Option<PathBuf> {
    let directory = PathBuf::from(env::var_os("RECORD_FIXTURES")?);
    // Cargo runs the tests of each package in another directory.
    assert!(directory.is_absolute(), "RECORD_FIXTURES must be an absolute path");
    Some(directory)
}

/// Returns the directories of the releases that have a fixture, such as `messages/node.txt`.
///
/// # Panics
/// Panics if no release has the fixture, because its check would then pass without comparing anything.
pub fn releases_with(fixture: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(repository().join(FIXTURES)).expect("failed to list the releases");
    let mut releases: Vec<_> =
        entries.map(|entry| entry.expect("failed to list the releases").path()).collect();
    releases.retain(|release| release.join(fixture).exists());
    releases.sort();

    assert!(!releases.is_empty() || recording().is_some(), "no release has the fixture {fixture}");
    releases
}
