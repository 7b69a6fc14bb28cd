//! Decides whether a test may do without a program that it needs.

use std::io::Write;
use std::process::Command;

/// Runs `probe`, which should be a harmless use of a program, and returns whether it succeeded. If not, the
/// caller skips the checks that need the program.
///
/// # Panics
///
/// Panics instead of returning false if the variable `REQUIRE_TOOLS` is set.
pub fn works(probe: &mut Command) -> bool {
    let problem = match probe.output() {
        Ok(output) if output.status.success() => return true,
        Ok(output) => format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim()),
        Err(error) => error.to_string(),
    };
    let program = probe.get_program().display();
    let is_required =
        std::env::var("REQUIRE_TOOLS").is_ok_and(|value| !matches!(&*value, "" | "0" | "false"));
    assert!(!is_required, "{program} is missing or broken: {problem}");
    // The test harness would capture `eprintln!` and hide it for a passing test.
    let _ = writeln!(std::io::stderr(), "skipping the checks that need {program}: {problem}");
    false
}

/// Returns whether `PROGRAM --version` succeeds; see [`works`].
pub fn has(program: &str) -> bool {
    works(Command::new(program).arg("--version"))
}
