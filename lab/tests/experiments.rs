//! Each experiment of the simulator, with few nodes: it runs, and its figures are plausible.

use memberlist_lab::experiments::{ALL, Figure, Options, Policy, Row, run};

fn options(nodes: usize) -> Options {
    Options { nodes: Some(nodes), loss: None, policy: None, repeats: 1, seed: 1, threads: 2, set: Vec::new() }
}

/// The figures of a column.
fn column<'a>(rows: &'a [Row], name: &str) -> Vec<&'a Figure> {
    let of = |row: &'a Row| row.iter().find(|(column, _)| *column == name).map(|(_, figure)| figure);
    rows.iter().map(|row| of(row).unwrap_or_else(|| panic!("{name} is not in {row:?}"))).collect()
}

fn are_zero(rows: &[Row], name: &str) -> bool {
    column(rows, name).iter().all(|figure| matches!(figure, Figure::Count(0)))
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes half a minute when it is not built for speed")]
fn experiments_print_a_row_for_each_policy() {
    for (name, ..) in ALL {
        let rows = run(name, &options(8)).expect("it is there");
        let policies = column(&rows, "policy");
        for policy in Policy::ALL {
            let own =
                policies.iter().filter(|text| matches!(text, Figure::Text(text) if text == policy.name()));
            assert_eq!(own.count() * 2, rows.len(), "{name}, {}", policy.name());
        }
        let names = |row: &Row| row.iter().map(|(name, _)| *name).collect::<Vec<_>>();
        assert!(rows.iter().all(|row| names(row) == names(&rows[0])), "{name}");
        // The experiment about costs has no faults.
        let told = if *name == "scale" { &[][..] } else { &["false_dead", "views_seen", "sizes_seen"] };
        for column in told.iter().chain(&["packets_node_s", "bytes_node_s"]) {
            assert!(names(&rows[0]).contains(column), "{name} does not tell {column}");
        }
        // The time until all nodes agree has other names in some experiments.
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
fn crashed_member_is_detected_and_no_other_one_is_declared_dead() {
    for name in ["swim", "rapid-crash"] {
        let rows = run(name, &options(12)).expect("it is there");
        assert!(are_zero(&rows, "false_dead"), "{name}: {rows:?}");
        let known = column(&rows, "all_know_s");
        assert!(known.iter().all(|figure| matches!(figure, Figure::Number(_))), "{rows:?}");
    }
}

#[test]
fn member_that_stood_still_is_back_and_no_other_one_was_declared_dead() {
    for name in ["frozen-hosts", "stopped"] {
        let rows = run(name, &options(12)).expect("it is there");
        assert!(are_zero(&rows, "others_dead"), "{name}: {rows:?}");
        let agreed = column(&rows, "agreed_s");
        assert!(agreed.iter().all(|figure| matches!(figure, Figure::Number(_))), "{name}: {rows:?}");
    }
}

#[test]
fn member_that_reaches_only_one_other_is_soon_declared_dead() {
    let rows = run("I2", &Options { policy: Some(Policy::Ours), ..options(40) }).expect("it is there");
    assert!(are_zero(&rows, "false_suspected"), "{rows:?}");
    // Through that one it refutes each suspicion, until it has done so too often.
    let found = column(&rows, "found_s");
    assert!(found.iter().all(|figure| matches!(figure, Figure::Number(s) if *s < 15.0)), "{rows:?}");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes half a minute when it is not built for speed")]
fn host_that_stands_still_within_the_limit_is_never_declared_dead() {
    let options = Options { policy: Some(Policy::Ours), repeats: 200, seed: 200, ..options(16) };
    let rows = run("frozen-hosts", &options).expect("it is there");
    // 2, 2.5 and 3 s.
    let (within, beyond) = rows.split_at(3);
    assert!(are_zero(within, "still_dead") && !are_zero(beyond, "still_dead"), "{rows:?}");
}

#[test]
fn address_that_is_used_again_merges_no_clusters() {
    let rows = run("I5", &Options { policy: Some(Policy::Ours), ..options(8) }).expect("it is there");
    assert_eq!(rows.len(), 2);
    assert!(are_zero(&rows, "strangers_taken_in"), "{rows:?}");
}

#[test]
fn cluster_that_is_started_anew_without_its_records_agrees() {
    let rows = run("I1", &options(12)).expect("it is there");
    assert!(are_zero(&rows, "never_agreed"), "{rows:?}");
}

#[test]
fn nodes_that_restart_at_once_are_known_again_and_nobody_is_held_for_dead() {
    let rows = run("restart-at-once", &options(12)).expect("it is there");
    assert!(are_zero(&rows, "false_dead") && are_zero(&rows, "held_for_dead"), "{rows:?}");
}
