//! A short simulator campaign that checks the invariants under generated fault schedules.
//!
//! For long campaigns and shrinking, use `cargo run --release -p memberlist-lab --bin simulate`.

use std::collections::BTreeSet;
use std::process::{Command, Output};

use memberlist_lab::simulator::{Campaign, Fault, Plan, Report, guarded, hush, run};
use memberlist_tests::campaign::{by_tier, seeds};
use serde::Deserialize;

/// Runs a plan, and measures its memory.
fn run_measuring_memory(plan: &Plan) -> Report {
    let mut report = Report::default();
    let info = allocation_counter::measure(|| report = run(plan));
    report.weigh(plan.nodes, info.bytes_max, info.bytes_current);
    report
}

/// The number of seeds that cover every kind of fault and message.
const SEEDS: u64 = 20;

#[test]
fn simulated_faults_break_no_rule_and_all_agree_again() {
    hush();
    let reports = seeds(0..by_tier(SEEDS, SEEDS, 60)).run(|seed| {
        let nodes = [5, 8, 12, 16][(seed % 4) as usize];
        let report = guarded(run_measuring_memory, &Plan::of(seed, nodes));
        assert_eq!(report.broken, None, "{nodes} nodes");
        (seed, report)
    });

    let mut all = Campaign::default();
    for (seed, report) in reports {
        all.add(seed, report);
    }
    if all.runs < SEEDS {
        return;
    }

    // Every kind of fault and message must occur.
    assert_eq!(all.missing(), Vec::<&str>::new());
    all.kinds.sort_unstable();
    assert!(all.kinds[all.kinds.len() / 2] >= 3, "{:?}", all.kinds);
    for kind in ["alive", "suspect", "dead", "left", "told-alive", "told-suspect", "told-dead", "told-left"] {
        let met = |state| all.met.get(&(state, kind)).copied().unwrap_or_default();
        assert!(met("alive") + met("suspect") + met("dead") + met("left") > 10, "{kind}: {:?}", all.met);
    }
    let kinds = ["joined", "updated", "suspected", "refuted", "left", "dead"];
    assert!(kinds.iter().all(|kind| all.heard.get(kind).is_some_and(|n| *n > 100)), "{:?}", all.heard);
}

#[test]
fn simulated_run_that_panics_is_a_failure_and_the_others_go_on() {
    hush();
    let run = |plan: &Plan| if plan.seed == 2 { panic!("struck: by this test") } else { Report::default() };
    let all = Campaign::go(0..5, |_| 5, run, 2, 10, |_, _| {});
    assert_eq!((all.runs, all.failed.len(), all.failed[0].0), (5, 1, 2));
}

#[test]
fn simulated_run_is_a_function_of_its_seed() {
    let plan = Plan::of(3, 8);
    let (one, other) = (run(&plan), run(&plan));
    assert_eq!(format!("{one:?}"), format!("{other:?}"));
    assert!(one.broken.is_none() && one.agreed.is_some(), "{one:?}");
}

/// A regression schedule and the bug that it found. Schedules with more than 64 nodes run only in the release
/// build.
#[derive(Deserialize)]
struct Kept {
    why: String,
    #[serde(flatten)]
    plan: Plan,
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes a minute: the stage `simulate` of .ci/run runs it")]
fn kept_schedules_break_no_rule() {
    hush();
    let kept = include_str!("../kept.jsonl").lines().map(|line| serde_json::from_str(line).expect(line));
    let small: Vec<Kept> = kept.filter(|kept: &Kept| kept.plan.nodes <= 64).collect();
    assert!(small.len() >= 11, "{}", small.len());
    for Kept { why, plan } in small {
        assert_eq!(run(&plan).broken, None, "{} with {} nodes, regression: {why}", plan.seed, plan.nodes);
    }
}

fn simulate(args: &str) -> Output {
    let program = env!("CARGO_BIN_EXE_simulate");
    Command::new(program).args(args.split(' ')).output().expect("`simulate` should start")
}

/// Runs a seed in a separate process and returns its trace hash.
fn hash(seed: u64, nodes: usize) -> String {
    let output = simulate(&format!("run {seed} --nodes {nodes} --hash"));
    assert!(output.status.success(), "seed {seed}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("a hash").trim().to_owned()
}

#[test]
fn simulate_refuses_options_that_would_do_nothing() {
    let refused = |args: &str, why: &str| {
        let output = simulate(args);
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), told.lines().next()), (Some(2), Some(why)), "{args}");
    };
    refused("hunt", "unknown subcommand hunt");
    refused("campaign --seeds 0..2 --hash", "--hash is for `run`, not for `campaign`");
    refused(
        "again --hash",
        "unexpected argument --hash: `again` reads schedules from stdin and has no options",
    );
    refused(
        "experiment I2 --nodes 8 --policy memberlist --set early_verdicts=false",
        "--set applies only to `ours` and cannot be used with `--policy memberlist`",
    );
}

#[test]
fn simulated_run_is_the_same_in_two_processes_and_differs_by_seed() {
    // The first six seeds cover all faults. If tasks wake in random order, half of these runs diverge.
    let seeds = 8936..if cfg!(debug_assertions) { 8942 } else { 8956 };
    let mut faults: BTreeSet<_> = Fault::NAMES.into_iter().collect();
    let mut hashes = BTreeSet::new();
    for seed in seeds.clone() {
        for event in Plan::of(seed, 8).events {
            faults.remove(event.fault.name());
        }
        let first = hash(seed, 8);
        assert_eq!(first, hash(seed, 8), "seed {seed}");
        assert_eq!(first.len(), 16);
        hashes.insert(first);
    }
    assert!(faults.is_empty(), "faults not covered: {faults:?}");
    assert_eq!(hashes.len(), seeds.count());
    // This run ends with open streams. Closing them takes real time and is not part of the trace.
    assert_eq!(hash(500_022, 22), hash(500_022, 22));
}
