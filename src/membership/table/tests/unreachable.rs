use super::*;

const SILENT: Evidence = Evidence::Silent { helpers: 3 };

/// Formats each event as its kind and evidence.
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

fn found_silent_by_another(fixture: &mut Fixture) -> Outcome {
    let message =
        Suspect { id: NodeId::new("x", RUN), incarnation: 5, from: "other1".into(), evidence: SILENT };
    fixture.decide(|table, now, rng| table.suspect(&message, now, rng))
}

/// Returns the times at which `x` is reminded and declared dead, in milliseconds from now.
fn reminders_and_verdict(fixture: &mut Fixture) -> (Vec<u128>, u128) {
    let start = fixture.now;
    let mut reminders = Vec::new();
    while fixture.state("x") == Some((S, 5)) {
        fixture.now = fixture.table.due().max(fixture.now);
        let decision = fixture.table.on_time(fixture.now, &mut fixture.rng).unwrap();
        let effects = fixture.table.apply(decision, fixture.now);
        if let Some((_, RUN, Message::Suspect(_))) = effects.tell {
            reminders.push((fixture.now - start).as_millis());
        }
    }
    (reminders, (fixture.now - start).as_millis())
}

fn is_unreachable(fixture: &Fixture) -> bool {
    let view = fixture.table.view();
    assert_eq!(view.unreachable().any(|name| &**name == "x"), view.is_unreachable("x"));
    view.is_unreachable("x")
}

#[test]
fn silent_member_is_unreachable_until_it_refutes() {
    let mut fixture = Fixture::with_x();
    assert_eq!(effects(fixture.accuse(SILENT)), ["suspected no_answer", "suspected silent"]);
    assert!(is_unreachable(&fixture));
    assert_eq!(effects(fixture.alive(alive("x", RUN, 6, 2))), ["refuted"]);
    assert!(!is_unreachable(&fixture));
}

#[test]
fn unreachable_member_is_dead_after_the_frozen_limit() {
    for (limit, time) in [(None, 3000), (Some(1500), 1500), (Some(10_000), 10_000)] {
        let frozen_host_limit = limit.map(Duration::from_millis);
        let mut fixture = Fixture::with_x_and(Config { frozen_host_limit, ..trusting_config() });
        fixture.accuse(SILENT).unwrap();
        let start = fixture.now;
        assert!(fixture.wait(Duration::from_millis(time - 1)).is_empty());
        assert_eq!(events(fixture.wait(Duration::from_millis(1))), ["dead silent"]);
        assert_eq!(fixture.now - start, Duration::from_millis(time));
        assert!(!is_unreachable(&fixture));
    }
}

#[test]
fn suspect_becomes_unreachable_once_an_accuser_finds_it_silent() {
    let mut fixture = Fixture::with_x();
    assert_eq!(effects(fixture.accuse(FULL)), ["suspected no_answer"]);
    assert!(!is_unreachable(&fixture));
    assert_eq!(effects(found_silent_by_another(&mut fixture)), ["suspected silent"]);
    assert!(is_unreachable(&fixture));
}

#[test]
fn unreachable_host_is_an_ordinary_suspect_without_early_verdicts() {
    let mut fixture = Fixture::with_x_and(Config { early_verdicts: false, ..trusting_config() });
    assert_eq!(effects(fixture.accuse(SILENT)), ["suspected no_answer"]);
    assert!(!is_unreachable(&fixture));
}

#[test]
fn silent_host_is_reminded_by_its_accusers_and_then_by_all_others() {
    let mut accuser = Fixture::with_x();
    accuser.accuse(SILENT).unwrap();
    assert_eq!(reminders_and_verdict(&mut accuser), (vec![2600, 2800, 2900], 3000));
    let mut other = Fixture::with_x();
    found_silent_by_another(&mut other).unwrap();
    assert_eq!(reminders_and_verdict(&mut other), (vec![2800, 2900], 3000));
}

#[test]
fn stalled_node_reminds_an_unreachable_host_before_declaring_it_dead() {
    for stall in [2999, 3300] {
        let mut fixture = Fixture::with_x();
        found_silent_by_another(&mut fixture).unwrap();
        fixture.now += Duration::from_millis(stall);
        assert_eq!(reminders_and_verdict(&mut fixture), (vec![0, 100], 200), "after {stall} ms");
    }
}

#[test]
fn frozen_limit_starts_when_the_host_becomes_unreachable() {
    let mut fixture = Fixture::with_x();
    fixture.accuse(FULL).unwrap();
    fixture.wait(Duration::from_secs(4));
    found_silent_by_another(&mut fixture).unwrap();
    assert_eq!(reminders_and_verdict(&mut fixture).1, 3000);
}

#[test]
fn question_finds_a_missed_refutation_and_causes_none() {
    let mut fixture = Fixture::with_x();
    found_silent_by_another(&mut fixture).unwrap();
    let question = fixture.next_due().tell;
    assert!(matches!(question, Some((.., Message::Suspect(Suspect { incarnation: 4, .. })))), "{question:?}");
    assert_eq!(fixture.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(effects(fixture.alive(alive("x", RUN, 6, 2))), ["refuted"]);
}
