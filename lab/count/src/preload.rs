//! Builds and controls `preload.c`, the library that makes the counts independent of timing.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Error;

/// Compiles the library in `dir`, and returns its path. A build script would make every build of the workspace
/// depend on Valgrind's headers.
pub(crate) fn build(dir: &Path) -> Result<PathBuf, Error> {
    let source = dir.join("preload.c");
    let library = dir.join("preload.so");
    std::fs::write(&source, include_str!("preload.c"))?;

    let mut compiler = Command::new("cc");
    compiler.args(["-O2", "-shared", "-fPIC", "-pthread", "-o"]).arg(&library).arg(&source).arg("-ldl");
    let status =
        compiler.status().map_err(|error| format!("cannot run cc: {error}; install a C compiler"))?;
    if !status.success() {
        return Err("cannot compile preload.c, which requires Linux, glibc and Valgrind's headers".into());
    }
    Ok(library)
}

/// Stops the clocks of all measured processes, whose threads then take turns.
pub(crate) fn stop_clocks() -> Result<(), Error> {
    command("/count/stop-clocks")
}

/// Moves the stopped clocks forward by a millisecond. This wakes no thread.
pub(crate) fn advance_clocks() -> Result<(), Error> {
    command("/count/advance-clocks")
}

/// Writes a profile of this process's work since the previous dump. Callgrind's command to reset the counts is no
/// alternative, because it resets neither the system calls nor the calls in progress on other threads.
pub(crate) fn dump_profile() -> Result<(), Error> {
    command("/count/dump")
}

/// The library intercepts these paths, so the directory does not change.
fn command(path: &str) -> Result<(), Error> {
    std::env::set_current_dir(path).map_err(|error| format!("preload.c is not loaded: {error}").into())
}
