use super::*;

const SILENT: Evidence = Evidence::Silent { helpers: 3 };

/// The events as text: what happened to `x`, on what evidence.
fn events(changes: impl IntoIterator<Item = Change>) -> Vec<String> {
    let line = |change| match change {
        Change::Suspected { why, .. } => format!("suspected {}", why.evidence.kind()),
        Change::Dead { why, .. } => format!("dead {}", why.evidence.kind()),
        Change::Refuted(_) => "refuted".to_owned(),
        other => panic!("{other:?}"),
    };
    changes.into_iter().map(line).collect()
}

fn effects(outcome: Outcome) -> Vec<String> {
    events(outcome.unwrap().changes.into_iter().map(|(_, change)| change))
}

fn found_silent_by_another(bench: &mut Bench) -> Outcome {
    let m = Suspect { id: NodeId::new("x", RUN), incarnation: 5, from: "other1".into(), evidence: SILENT };
    bench.decide(|table, now, rng| table.suspect(&m, now, rng))
}

/// The milliseconds from now at which `x` is reminded, and at which it is declared dead.
fn reminders_and_verdict(bench: &mut Bench) -> (Vec<u128>, u128) {
    let start = bench.now;
    let mut reminders = Vec::new();
    while bench.state("x") == Some((S, 5)) {
        bench.now = bench.table.due().max(bench.now);
        let decision = bench.table.on_time(bench.now, &mut bench.rng).unwrap();
        if let Some((_, RUN, Message::Suspect(_))) = bench.table.apply(decision, bench.now).tell {
            reminders.push((bench.now - start).as_millis());
        }
    }
    (reminders, (bench.now - start).as_millis())
}

fn is_unreachable(bench: &Bench) -> bool {
    let view = bench.table.view();
    assert_eq!(view.unreachable().any(|name| &**name == "x"), view.is_unreachable("x"));
    view.is_unreachable("x")
}

#[test]
fn silent_member_is_unreachable_until_it_refutes() {
    let mut bench = Bench::with_x();
    assert_eq!(effects(bench.accuse(SILENT)), ["suspected no_answer", "suspected silent"]);
    assert!(is_unreachable(&bench));
    assert_eq!(effects(bench.alive(alive("x", RUN, 6, 2))), ["refuted"]);
    assert!(!is_unreachable(&bench));
}

#[test]
fn silent_member_is_dead_after_the_time_for_which_hosts_may_stand_still() {
    for (limit, time) in [(None, 3000), (Some(1500), 1500), (Some(10_000), 10_000)] {
        let frozen_host_limit = limit.map(Duration::from_millis);
        let mut bench = Bench::with_x_and(Config { frozen_host_limit, ..believing() });
        bench.accuse(SILENT).unwrap();
        let start = bench.now;
        assert!(bench.wait(Duration::from_millis(time - 1)).is_empty());
        assert_eq!(events(bench.wait(Duration::from_millis(1))), ["dead silent"]);
        assert_eq!(bench.now - start, Duration::from_millis(time));
        assert!(!is_unreachable(&bench));
    }
}

#[test]
fn suspect_becomes_unreachable_once_an_accuser_finds_it_silent() {
    let mut bench = Bench::with_x();
    assert_eq!(effects(bench.accuse(FULL)), ["suspected no_answer"]);
    assert!(!is_unreachable(&bench));
    assert_eq!(effects(found_silent_by_another(&mut bench)), ["suspected silent"]);
    assert!(is_unreachable(&bench));
    // Where witnesses end no suspicion sooner, it is a suspect like others.
    let mut bench = Bench::with_x_and(Config { early_verdicts: false, ..believing() });
    assert_eq!(effects(bench.accuse(SILENT)), ["suspected no_answer"]);
    assert!(!is_unreachable(&bench));
}

#[test]
fn silent_host_is_reminded_by_its_accusers_and_then_by_all_others() {
    let mut accuser = Bench::with_x();
    accuser.accuse(SILENT).unwrap();
    assert_eq!(reminders_and_verdict(&mut accuser), (vec![2600, 2800, 2900], 3000));
    let mut other = Bench::with_x();
    found_silent_by_another(&mut other).unwrap();
    assert_eq!(reminders_and_verdict(&mut other), (vec![2800, 2900], 3000));
}

#[test]
fn node_that_stood_still_reminds_a_silent_host_before_its_verdict() {
    for stood in [2999, 3300] {
        let mut bench = Bench::with_x();
        found_silent_by_another(&mut bench).unwrap();
        bench.now += Duration::from_millis(stood);
        assert_eq!(reminders_and_verdict(&mut bench), (vec![0, 100], 200), "after {stood} ms");
    }
}

#[test]
fn suspect_whose_host_falls_silent_later_has_the_limit_from_then_on() {
    let mut bench = Bench::with_x();
    bench.accuse(FULL).unwrap();
    bench.wait(Duration::from_secs(4));
    found_silent_by_another(&mut bench).unwrap();
    assert_eq!(reminders_and_verdict(&mut bench).1, 3000);
}

#[test]
fn question_finds_a_missed_refutation_and_causes_none() {
    let mut bench = Bench::with_x();
    found_silent_by_another(&mut bench).unwrap();
    let question = bench.next_due().tell;
    assert!(matches!(question, Some((.., Message::Suspect(Suspect { incarnation: 4, .. })))), "{question:?}");
    assert_eq!(bench.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(effects(bench.alive(alive("x", RUN, 6, 2))), ["refuted"]);
}
