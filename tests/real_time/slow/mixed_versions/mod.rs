//! Clusters that mix the latest release with the current code. `tests/released/run` builds the released
//! programs and runs these tests.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use memberlist_tests::agents::{NEWS, name};
use memberlist_tests::directory::Directory;
use memberlist_tests::programs::Executable;

mod addresses;
mod agents;
mod backups;
mod kept_states;
mod keyed_actors;
mod order;
mod raft;
mod registers;
mod registries;
mod replicas;
mod shared_values;
mod shops;
mod singletons;
mod workers;

/// Returns the agent, or an application of the helper, that `tests/released/run` has built against the release.
fn released(program: &'static str) -> Executable {
    let dir = env::var_os("RELEASED_PROGRAMS")
        .expect("RELEASED_PROGRAMS is not set: run tests/released/run clusters");
    let dir = Path::new(&dir);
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
