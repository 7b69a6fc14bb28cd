//! A run is a function of its seed, in this process and in any other.

use std::process::Command;

use memberlist_tests::campaign::{by_tier, seeds};

/// Runs the `story` binary in a separate process and returns its trace hash.
fn hash(seed: u64, nodes: usize, plant: bool) -> String {
    let mut story = Command::new(env!("CARGO_BIN_EXE_story"));
    story.args([seed.to_string(), nodes.to_string()]);
    if plant {
        story.arg("plant");
    }
    let output = story.output().expect("`story` should start");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "seed {seed}: {said}");
    String::from_utf8(output.stdout).expect("a hash").trim().to_owned()
}

#[test]
fn seed_gives_the_same_trace_in_two_processes_and_another_seed_another() {
    let first = hash(7, 100, false);
    assert_eq!(first, hash(7, 100, false));
    assert_ne!(first, hash(8, 100, false));
}

#[test]
fn hash_map_order_in_a_run_changes_its_trace() {
    assert_ne!(hash(7, 20, true), hash(7, 20, true));
}

/// A release build requires each seed to finish within five seconds.
#[test]
fn story_ends_well_and_soon_from_each_seed() {
    for seed in seeds(1..1 + by_tier(3, 3, 30)) {
        let start = std::time::Instant::now();
        hash(seed, 100, false);
        let took = start.elapsed();
        assert!(cfg!(debug_assertions) || took.as_secs() < 5, "seed {seed} took {took:?}");
    }
}
