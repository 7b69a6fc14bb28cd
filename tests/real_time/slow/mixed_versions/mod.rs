//! Clusters that mix released versions with the current code. `tests/released/run` builds the released
//! programs and runs these tests. It selects the tests of a release by their module, such as `v0_1_6`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use memberlist_tests::agents::{NEWS, name};
use memberlist_tests::directory::Directory;
use memberlist_tests::programs::Executable;

/// Declares a module with one test for each function, which gets the version of a release.
macro_rules! tests_against {
    ($module:ident, $release:literal, $($test:ident,)+) => {
        mod $module {
            $(
                #[test]
                #[ignore = "requires the released programs, which tests/released/run builds"]
                fn $test() {
                    super::$test($release);
                }
            )+
        }
    };
}

// Each macro runs its tests against one release, and passes them on to the macro of the next release.
macro_rules! since_0_1_1 {
    ($($tests:tt)+) => { tests_against!(v0_1_1, "0.1.1", $($tests)+); since_0_1_2!($($tests)+); };
}
macro_rules! since_0_1_2 {
    ($($tests:tt)+) => { tests_against!(v0_1_2, "0.1.2", $($tests)+); since_0_1_3!($($tests)+); };
}
macro_rules! since_0_1_3 {
    ($($tests:tt)+) => { tests_against!(v0_1_3, "0.1.3", $($tests)+); since_0_1_4!($($tests)+); };
}
macro_rules! since_0_1_4 {
    ($($tests:tt)+) => { tests_against!(v0_1_4, "0.1.4", $($tests)+); since_0_1_5!($($tests)+); };
}
macro_rules! since_0_1_5 {
    ($($tests:tt)+) => { tests_against!(v0_1_5, "0.1.5", $($tests)+); since_0_1_6!($($tests)+); };
}
macro_rules! since_0_1_6 {
    ($($tests:tt)+) => { tests_against!(v0_1_6, "0.1.6", $($tests)+); };
}

mod addresses;
mod agents;
mod backups;
mod job_commands;
mod kept_states;
mod keyed_actors;
mod raft;
mod registers;
mod registries;
mod replicas;
mod shared_values;
mod shops;
mod singletons;
mod state_lifetimes;
mod workers;

/// Returns the agent, or an application of the helper, that `tests/released/run` has built against a release.
fn released(program: &'static str, version: &str) -> Executable {
    let dir = env::var_os("RELEASED_PROGRAMS")
        .expect("RELEASED_PROGRAMS is not set: run tests/released/run latest");
    let dir = Path::new(&dir).join(version);
    match program {
        "agent" => dir.join(program).into(),
        _ => Executable { path: dir.join("helper"), subcommand: Some(program) },
    }
}

/// Returns the path of a node's file in the test's directory.
fn file(dir: &Directory, number: usize, what: &str) -> PathBuf {
    dir.file(&format!("{}.{what}", name(number)))
}

/// Waits until a rejoin file lists these nodes, so that the file's owner can rejoin after being killed.
fn wait_for_rejoin_file(file: &Path, nodes: impl IntoIterator<Item = usize>) {
    let lines: Vec<_> = nodes.into_iter().map(|number| format!(" {}\n", name(number))).collect();
    let deadline = Instant::now() + NEWS;
    loop {
        let text = fs::read_to_string(file).unwrap_or_default();
        if lines.iter().all(|line| text.contains(line)) {
            return;
        }
        assert!(Instant::now() < deadline, "{}: {text}", file.display());
        thread::sleep(Duration::from_millis(50));
    }
}
