//! The runner of seeded tests, as a developer uses it. Child processes run the samples with other variables.

use std::env;
use std::process::Command;

/// Seeded tests that fail for the seeds 3 and 5.
mod samples {
    use actix_memberlist::testing::TestCluster;
    use memberlist_tests::campaign::{Findings, Rng, Script, by_tier, narrate, seeds};
    use memberlist_tests::cluster_test;
    use rand::SeedableRng;

    fn check(seed: u64) {
        println!("ran: {seed}");
        narrate(|| "an event".into());
        assert!(seed != 3 && seed != 5, "a bad seed");
    }

    #[test]
    #[ignore = "fails on purpose"]
    fn in_a_loop() {
        for seed in seeds(1..1 + by_tier(1, 2, 9)) {
            check(seed);
        }
    }

    #[test]
    #[ignore = "fails on purpose"]
    fn on_threads() {
        seeds(0..9).run(check);
    }

    #[cluster_test(seeds = 9)]
    #[ignore = "fails on purpose"]
    async fn panicking_cluster(cluster: TestCluster) {
        check(cluster.seed());
    }

    #[cluster_test(seeds = 9)]
    #[ignore = "fails on purpose"]
    async fn fallible_cluster(cluster: TestCluster) -> Result<(), &'static str> {
        if [3, 5].contains(&cluster.seed()) { Err("a bad seed") } else { Ok(()) }
    }

    #[test]
    #[ignore = "fails on purpose"]
    fn with_scripts() {
        let draw = |seed| Script {
            seed,
            plan: "a plan",
            steps: ('a'..='z').collect(),
            rng: Rng::seed_from_u64(seed),
        };
        let totals = seeds(0..9).run_scripts(draw, |script| {
            let has = |step| script.steps.contains(&step);
            let mut findings = Findings::default();
            findings.count("rare case", 0);

            // The runner must not take this other failure for a smaller form of the first.
            assert!(has('c'), "a step is missing");
            // The step `x` can be dropped only after the step `w`.
            if [3, 5].contains(&script.seed) && has('q') && (has('x') || !has('w')) {
                findings.fail("Order", || format!("{} steps", script.steps.len()));
            }
            findings
        });
        totals.assert_covered(3, ["rare case"]);
    }
}

struct Run {
    has_passed: bool,
    output: String,
}

impl Run {
    fn of(sample: &str, variables: &str) -> Self {
        let test = format!("campaign_runner::samples::{sample}");
        Self::with(variables, &format!("--exact {test} --ignored --nocapture --quiet --test-threads 1"))
    }

    fn with(variables: &str, arguments: &str) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        for name in ["SEED", "SEEDS", "STEPS", "TIER", "MEMBERLIST_TEST_SEED", "RUST_BACKTRACE"] {
            command.env_remove(name);
        }
        command.envs(variables.split_whitespace().map(|pair| pair.split_once('=').unwrap()));

        let result = command.args(arguments.split(' ')).output().unwrap();
        let output = String::from_utf8([result.stdout, result.stderr].concat()).unwrap();
        println!("{variables} {arguments}\n{output}");
        Self { has_passed: result.status.success(), output }
    }

    /// Follows a printed command, but without cargo.
    fn replay(command: &str) -> Self {
        let (variables, rest) = command.split_once(" cargo test ").unwrap();
        let (profile, arguments) = rest.split_once("--workspace --test virtual_time -- ").unwrap();
        assert!(["", "--profile optimized ", "--profile release "].contains(&profile), "{command}");
        Self::with(variables, arguments)
    }

    fn lines_after(&self, prefix: &str) -> Vec<&str> {
        self.output.lines().filter_map(|line| line.trim().strip_prefix(prefix)).collect()
    }
}

#[test]
fn variables_select_the_seeds() {
    for (variables, seeds) in [
        ("", "1 2"),
        ("SEED= SEEDS= TIER=", "1 2"),
        ("TIER=quick", "1"),
        ("TIER=nightly", "1 2 3"),
        ("TIER=nightly SEEDS=1", "1"),
        ("SEED=17 SEEDS=2", "17"),
        ("MEMBERLIST_TEST_SEED=17", "17"),
    ] {
        let run = Run::of("in_a_loop", variables);
        assert_eq!(run.lines_after("ran: ").join(" "), seeds);
        assert_eq!(run.output.contains("an event"), seeds == "17");
    }
}

#[test]
fn invalid_variable_fails_the_test_and_is_named() {
    for (variables, error) in [
        ("SEED=x", "SEED must be a number"),
        ("SEEDS=0", "SEEDS must be a number above 0"),
        ("TIER=long", "TIER must be quick, full or nightly"),
        ("STEPS=1", "requires SEED"),
        ("SEED=1 STEPS=2,2", "in ascending order"),
        ("SEED=1 STEPS=1-3", "STEPS must be a list"),
        ("SEED=1 STEPS=2,26", "there is no step 26"),
    ] {
        let run = Run::of("with_scripts", variables);
        assert!(!run.has_passed && run.output.contains(error));
    }
    assert!(Run::of("with_scripts", "SEED=1 STEPS=2,25").has_passed);
}

#[test]
fn every_failure_prints_a_command_that_repeats_it() {
    for sample in ["in_a_loop", "on_threads", "panicking_cluster", "fallible_cluster", "with_scripts"] {
        let run = Run::of(sample, "TIER=nightly");
        let command = run.lines_after("replay: ")[0];
        assert!(!run.has_passed && command.starts_with("TIER=nightly SEED=3 cargo"));

        let replay = Run::replay(command);
        assert!(!replay.has_passed && replay.lines_after("replay: ")[0] == command);

        let passing = Run::of(sample, "SEEDS=2");
        assert!(passing.has_passed && passing.lines_after("replay: ").is_empty());
    }
}

#[test]
fn campaign_continues_after_a_failed_seed() {
    let run = Run::of("on_threads", "");
    assert_eq!(run.lines_after("ran: ").len(), 9);
    assert_eq!(run.lines_after("NoPanic fails for the seeds "), ["[3, 5]"]);
}

#[test]
fn failure_shrinks_to_the_steps_that_violate_the_same_check() {
    let run = Run::of("with_scripts", "");
    assert_eq!(run.lines_after("step "), ["2: 'c'", "16: 'q'"]);

    let replay = Run::replay(run.lines_after("replay: ").pop().unwrap());
    assert_eq!(replay.lines_after("seed 3: "), ["2 steps"]);
}

#[test]
fn coverage_is_required_only_with_enough_seeds() {
    assert!(Run::of("with_scripts", "SEEDS=2").has_passed);

    let run = Run::of("with_scripts", "SEEDS=3");
    assert!(!run.has_passed && run.output.contains("no run has covered this situation: rare case"));
}
