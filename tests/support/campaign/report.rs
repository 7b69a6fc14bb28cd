//! The report of failed seeds, and the commands that replay them.

use std::collections::BTreeMap;
use std::{env, thread};

use super::variables::{NO_STEPS, by_tier, replayed_steps};

/// Maximum number of seeds for which the violation of one check is printed in full.
const MAX_EXAMPLES: usize = 5;

/// The violations of each check, by seed.
#[derive(Default)]
pub(super) struct Report(BTreeMap<String, BTreeMap<u64, String>>);

impl Report {
    pub(super) fn add(&mut self, seed: u64, check: String, violation: String) {
        self.0.entry(check).or_default().insert(seed, violation);
    }

    /// Returns each check that has failed, with its lowest seed.
    pub(super) fn first_failures(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().filter_map(|(check, seeds)| Some((check.as_str(), *seeds.keys().next()?)))
    }

    pub(super) fn print(&self) {
        let steps = replayed_steps();
        for (check, violations) in &self.0 {
            println!("\n{check} fails for the seeds {:?}", violations.keys());
            for (seed, violation) in violations.iter().take(MAX_EXAMPLES) {
                println!("  seed {seed}: {violation}");
                print_replay(*seed, steps.as_deref());
            }
        }
    }

    #[track_caller]
    pub(super) fn assert_passed(&self) {
        assert!(self.0.is_empty(), "these checks have failed: {:?}", self.0.keys());
    }
}

/// Prints the command that runs one seed of the current test. Call this on the test's own thread, which has its name.
pub(super) fn print_replay(seed: u64, steps: Option<&[usize]>) {
    let tier = by_tier("TIER=quick ", "", "TIER=nightly ");
    let steps = match steps {
        None => String::new(),
        Some([]) => format!(" STEPS={NO_STEPS}"),
        Some(steps) => format!(" STEPS={}", steps.iter().map(usize::to_string).collect::<Vec<_>>().join(",")),
    };

    let thread = thread::current();
    let test = thread.name().unwrap_or_default();
    let cargo = cargo_command().unwrap_or_else(|| "cargo test --workspace".to_owned());
    println!("  replay: {tier}SEED={seed}{steps} {cargo} -- --exact {test} --include-ignored --nocapture");
}

/// Derives the command from the path of the test program, whose file name is `NAME-HASH`.
fn cargo_command() -> Option<String> {
    let path = env::current_exe().ok()?;
    let (program, _hash) = path.file_name()?.to_str()?.rsplit_once('-')?;
    let profile = match crate::profile::directory().file_name()?.to_str()? {
        "debug" => String::new(),
        name => format!(" --profile {name}"),
    };

    let is_first_tier = program == "virtual_time" && !cfg!(feature = "full");
    let packages = if is_first_tier { "" } else { " --workspace" };
    Some(format!("cargo test{profile}{packages} --test {program}"))
}
