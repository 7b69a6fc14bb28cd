//! The cargo profile that has built the running program.

use std::path::PathBuf;

/// Returns the profile's directory, such as `target/optimized`.
///
/// # Panics
///
/// If the path of the executable is unknown, or too short for a directory of cargo.
pub fn directory() -> PathBuf {
    let program = std::env::current_exe().expect("this program should have a path");
    let parent = program.parent().expect("a directory");

    // A test is in `PROFILE/build/PACKAGE/HASH/out`, and a binary is in `PROFILE`.
    let levels = if parent.ends_with("out") { 4 } else { 0 };
    parent.ancestors().nth(levels).expect("the directory of a profile").to_owned()
}
