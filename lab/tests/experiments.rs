//! Runs each experiment with few nodes and checks that the results are plausible.

use memberlist_lab::experiments::{ALL, Figure, Options, Policy, Row, run};

fn options(nodes: usize) -> Options {
    Options { nodes: Some(nodes), loss: None, policy: None, repeats: 1, seed: 1, threads: 2, set: Vec::new() }
}

/// Returns the cells of a column.
fn column<'a>(rows: &'a [Row], name: &str) -> Vec<&'a Figure> {
    let of = |row: &'a Row| row.iter().find(|(column, _)| *column == name).map(|(_, figure)| figure);
    rows.iter().map(|row| of(row).unwrap_or_else(|| panic!("{name} is not in {row:?}"))).collect()
}

fn are_zero(rows: &[Row], name: &str) -> bool {
    column(rows, name).iter().all(|figure| matches!(figure, Figure::Count(0)))
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes half a minute in a debug build")]
fn experiments_print_a_row_for_each_policy() {
    for (name, ..) in ALL {
        let rows = run(name, &options(8)).expect("experiment should exist");
        let policies = column(&rows, "policy");
        for policy in Policy::ALL {
            let own =
                policies.iter().filter(|text| matches!(text, Figure::Text(text) if text == policy.name()));
            assert_eq!(own.count() * 2, rows.len(), "{name}, {}", policy.name());
        }
        let names = |row: &Row| row.iter().map(|(name, _)| *name).collect::<Vec<_>>();
        assert!(rows.iter().all(|row| names(row) == names(&rows[0])), "{name}");
        // The `scale` experiment has no faults.
        let told = if *name == "scale" { &[][..] } else { &["false_dead", "views_seen", "sizes_seen"] };
        for column in told.iter().chain(&["packets_node_s", "bytes_node_s"]) {
            assert!(names(&rows[0]).contains(column), "{name} lacks column {column}");
        }
        // The convergence time column has a different name in some experiments.
        let agreement = ["agreed_s", "all_know_s", "known_s", "together_s"];
        assert!(names(&rows[0]).iter().any(|column| agreement.contains(column)), "{name}");
    }
    assert!(run("I0", &options(8)).is_none());
}

#[test]
fn experiments_print_the_same_table_for_the_same_seed() {
    for name in ["rapid-loss80", "I6"] {
        let table = || format!("{:?}", run(name, &options(10)));
        assert_eq!(table(), table(), "{name}");
    }
}

#[test]
fn crash_is_detected_without_false_positives() {
    for name in ["swim", "rapid-crash"] {
        let rows = run(name, &options(12)).expect("experiment should exist");
        assert!(are_zero(&rows, "false_dead"), "{name}: {rows:?}");
        let known = column(&rows, "all_know_s");
        assert!(known.iter().all(|figure| matches!(figure, Figure::Number(_))), "{rows:?}");
    }
}

#[test]
fn paused_member_recovers_without_false_positives() {
    for name in ["frozen-hosts", "stopped"] {
        let rows = run(name, &options(12)).expect("experiment should exist");
        assert!(are_zero(&rows, "others_dead"), "{name}: {rows:?}");
        let agreed = column(&rows, "agreed_s");
        assert!(agreed.iter().all(|figure| matches!(figure, Figure::Number(_))), "{name}: {rows:?}");
    }
}

#[test]
fn member_that_reaches_only_one_other_is_soon_declared_dead() {
    let rows =
        run("I2", &Options { policy: Some(Policy::Ours), ..options(40) }).expect("experiment should exist");
    assert!(are_zero(&rows, "false_suspected"), "{rows:?}");
    // The member refutes each suspicion through its one peer, until it reaches the flap limit.
    let found = column(&rows, "found_s");
    assert!(found.iter().all(|figure| matches!(figure, Figure::Number(s) if *s < 15.0)), "{rows:?}");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes half a minute in a debug build")]
fn host_paused_within_the_limit_is_never_declared_dead() {
    let options = Options { policy: Some(Policy::Ours), repeats: 200, seed: 200, ..options(16) };
    let rows = run("frozen-hosts", &options).expect("experiment should exist");
    // 2, 2.5 and 3 s.
    let (within, beyond) = rows.split_at(3);
    assert!(are_zero(within, "still_dead") && !are_zero(beyond, "still_dead"), "{rows:?}");
}

#[test]
fn address_that_is_used_again_merges_no_clusters() {
    let rows =
        run("I5", &Options { policy: Some(Policy::Ours), ..options(8) }).expect("experiment should exist");
    assert_eq!(rows.len(), 2);
    assert!(are_zero(&rows, "strangers_taken_in"), "{rows:?}");
}

#[test]
fn cluster_converges_after_restart_without_rejoin_files() {
    let rows = run("I1", &options(12)).expect("experiment should exist");
    assert!(are_zero(&rows, "never_agreed"), "{rows:?}");
}

#[test]
fn simultaneous_restarts_cause_no_deaths() {
    let rows = run("restart-at-once", &options(12)).expect("experiment should exist");
    assert!(are_zero(&rows, "false_dead") && are_zero(&rows, "held_for_dead"), "{rows:?}");
}
