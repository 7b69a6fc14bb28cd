//! The workspace's examples and binaries, for tests that run them as processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::profile;
use crate::sources::root;

/// The output directory of this test's profile. The first use rebuilds the programs in it, because cargo does not
/// do that for a test of another package. `.ci/run` builds them beforehand, and sets `PROGRAMS_ARE_BUILT`.
static OUTPUT: LazyLock<PathBuf> = LazyLock::new(|| {
    let output = profile::directory();
    if std::env::var_os("PROGRAMS_ARE_BUILT").is_none() {
        build_all(&output);
    }
    output
});

fn build_all(output: &Path) {
    let profile = match output.file_name().and_then(|name| name.to_str()) {
        Some("debug") => "dev",
        Some(name) => name,
        None => panic!("{} is not the directory of a profile", output.display()),
    };

    let mut cargo = Command::new(env!("CARGO"));
    // Cargo sets these variables for a test. Passing them on would rebuild `ring` and all that depends on it.
    let describes_package =
        |name: &str| ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|start| name.starts_with(start));
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(describes_package) {
            cargo.env_remove(name);
        }
    }

    // `--workspace --examples` selects the same features as the tests, so that their libraries are reused.
    let status = cargo
        .args(["build", "--quiet", "--workspace", "--examples", "--bins", "--profile", profile])
        .arg("--target-dir")
        .arg(output.parent().expect("the target directory"))
        .current_dir(root())
        .status()
        .expect("cargo runs");
    assert!(status.success(), "the examples and binaries do not build");
}

/// Returns the path of the example `agent`.
///
/// # Panics
///
/// If the programs do not build.
pub fn agent() -> PathBuf {
    example("agent")
}

/// Returns the path of an example.
///
/// # Panics
///
/// If the programs do not build.
pub fn example(name: &str) -> PathBuf {
    OUTPUT.join("examples").join(name)
}

/// Returns the path of a binary of any package in the workspace.
///
/// # Panics
///
/// If the programs do not build.
pub fn binary(name: &str) -> PathBuf {
    OUTPUT.join(name)
}

/// Returns one of the applications in `tests/programs`.
///
/// # Panics
///
/// If the programs do not build.
pub fn helper(application: &'static str) -> Executable {
    Executable { path: binary("helper"), subcommand: Some(application) }
}

/// A program, or one of its subcommands.
#[derive(Clone, Debug)]
pub struct Executable {
    pub path: PathBuf,
    pub subcommand: Option<&'static str>,
}

impl Executable {
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.args(self.subcommand);
        command
    }
}

impl From<PathBuf> for Executable {
    fn from(path: PathBuf) -> Self {
        Self { path, subcommand: None }
    }
}
