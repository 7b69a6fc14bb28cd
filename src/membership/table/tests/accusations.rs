//! Tests whose accusations count, which of them are passed on, and when a suspect is reminded of them.

use super::*;

#[test]
fn accusations_by_dead_members_are_ignored() {
    let mut fixture = Fixture::with_x();
    fixture.dead("other1", RUN, 1, "a").unwrap();
    assert_eq!(accuse_x(&mut fixture, 5, 1).unwrap_err(), UpdateDropReason::Accuser);
    accuse_x(&mut fixture, 5, 2).unwrap();
    assert_eq!(accuse_x(&mut fixture, 5, 1).unwrap_err(), UpdateDropReason::Accuser);
    assert!(accuse_x(&mut fixture, 5, 3).unwrap().confirmed.is_some());
}

#[test]
fn accusations_by_dead_members_count_without_weigh_accusers() {
    let mut fixture = Fixture::with_x_and(Config { weigh_accusers: false, ..trusting_config() });
    fixture.dead("other1", RUN, 1, "a").unwrap();
    assert_eq!(names(&accuse_x(&mut fixture, 5, 1).unwrap()), ["suspected"]);
}

#[test]
fn accusation_without_any_nack_is_not_broadcast() {
    let mut fixture = Fixture::with_x();
    let effects = fixture.accuse(NO_NACKS).unwrap();
    assert_eq!((names(&effects), effects.broadcast.is_none()), (vec!["suspected"], true));
    // The suspect is still notified directly, because it may have recovered.
    let (to, run, sent) = effects.tell.expect("the suspect is notified");
    assert_eq!((to, run), (addr(2), RUN));
    assert!(matches!(sent, Message::Suspect(Suspect { incarnation: 5, .. })), "{sent:?}");
    // The notification may be lost, so it is repeated.
    let start = fixture.now;
    let mut sent = Vec::new();
    let effects = loop {
        let effects = fixture.next_due();
        let Some((to, _, message)) = &effects.tell else { break effects };
        assert!(*to == addr(2) && matches!(message, Message::Suspect(Suspect { incarnation: 5, .. })));
        sent.push((fixture.now - start).as_secs());
    };
    assert_eq!(sent, [1, 2, 4, 8, 16, 20, 22, 23]);
    // The dead message is not broadcast either.
    assert_eq!((names(&effects), effects.broadcast.is_none()), (vec!["dead"], true));
}

#[test]
fn accusation_without_any_nack_is_broadcast_without_early_nacks_or_weigh_accusers() {
    for config in [
        Config { early_nacks: false, ..trusting_config() },
        Config { weigh_accusers: false, ..trusting_config() },
    ] {
        assert!(Fixture::with_x_and(config).accuse(NO_NACKS).unwrap().broadcast.is_some());
    }
}

#[test]
fn one_nack_or_one_confirmation_is_enough_for_a_broadcast() {
    let heard = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 1, healthy: true };
    assert!(Fixture::with_x().accuse(heard).unwrap().broadcast.is_some());
    let mut fixture = Fixture::with_x();
    fixture.accuse(NO_NACKS).unwrap();
    accuse_x(&mut fixture, 5, 1).unwrap();
    assert!(fixture.next_due().broadcast.is_some());
}

/// Runs the table for ten seconds, and returns the times, in seconds, at which a suspect message is sent to
/// `x`.
fn sent(fixture: &mut Fixture) -> Vec<u64> {
    let start = fixture.now;
    let mut sent = Vec::new();
    while fixture.table.due() < start + Duration::from_secs(10) {
        fixture.now = fixture.table.due().max(fixture.now);
        while let Some(decision) = fixture.table.on_time(fixture.now, &mut fixture.rng) {
            let effects = fixture.table.apply(decision, fixture.now);
            assert!(matches!(effects.tell, Some((_, _, Message::Suspect(_)))), "{effects:?}");
            sent.push((fixture.now - start).as_secs());
        }
    }
    fixture.now = start + Duration::from_secs(10);
    sent
}

/// Creates a table in which the local node is the only accuser of `x`.
fn suspected() -> Fixture {
    let mut fixture = Fixture::with_x();
    fixture.suspect("x", RUN, 5, "self").unwrap();
    fixture
}

#[test]
fn suspect_is_reminded_by_its_only_accuser() {
    assert_eq!(sent(&mut suspected()), [1, 2, 4, 8]);
    let mut fixture = suspected();
    fixture.accuse(Evidence::Refused).unwrap();
    assert_eq!(sent(&mut fixture), [1, 2, 4, 8], "new evidence from the same accuser changes nothing");
    // The reminders restart after this node learns that it was declared dead.
    fixture.dead("self", SELF_RUN, 1, "other1").unwrap();
    assert_eq!(sent(&mut fixture)[0], 1);
}

#[test]
fn reminders_stop_when_another_node_accuses_the_suspect() {
    let mut fixture = suspected();
    accuse_x(&mut fixture, 5, 1).unwrap();
    assert!(sent(&mut fixture).is_empty());
}

#[test]
fn reminders_stop_when_this_node_leaves() {
    let mut fixture = suspected();
    fixture.leave().unwrap();
    assert!(sent(&mut fixture).is_empty());
}

#[test]
fn suspect_of_another_node_gets_no_early_reminders() {
    let mut fixture = Fixture::with_x();
    accuse_x(&mut fixture, 5, 1).unwrap();
    assert!(sent(&mut fixture).is_empty(), "another node raised the suspicion");
}

/// Runs the table until a member is declared dead. Returns each reminder and the final dead event, with their
/// times in seconds. Timers fire slightly late, as in a real node.
fn until_a_death(fixture: &mut Fixture) -> Vec<(u64, String)> {
    let start = fixture.now;
    let mut events = Vec::new();
    loop {
        fixture.now = fixture.table.due() + Duration::from_millis(1);
        while let Some(decision) = fixture.table.on_time(fixture.now, &mut fixture.rng) {
            let effects = fixture.table.apply(decision, fixture.now);
            let label = match &effects.tell {
                Some((_, _, Message::Suspect(reminder))) if reminder.incarnation == 4 => {
                    "question".to_owned()
                }
                Some((_, _, Message::Suspect(reminder))) => reminder.id.name().to_owned(),
                _ => names(&effects).concat(),
            };
            events.push(((fixture.now - start).as_secs(), label));
            if effects.tell.is_none() {
                return events;
            }
        }
    }
}

/// Converts the expected events to the type that [`until_a_death`] returns.
fn timeline(events: &[(u64, &str)]) -> Vec<(u64, String)> {
    events.iter().map(|(second, label)| (*second, label.to_string())).collect()
}

fn without_early_verdicts() -> Fixture {
    Fixture::with_x_and(Config { early_verdicts: false, ..Config::lan() })
}

#[test]
fn member_suspected_by_peers_is_reminded_before_its_deadline() {
    let mut fixture = without_early_verdicts();
    accuse_x(&mut fixture, 5, 1).unwrap();
    assert_eq!(
        until_a_death(&mut fixture),
        timeline(&[(22, "x"), (23, "x"), (23, "x"), (23, "x"), (24, "dead")])
    );
}

#[test]
fn confirmations_bring_the_reminders_forward() {
    let mut fixture = without_early_verdicts();
    for by in ["other0", "other1", "other2"] {
        fixture.suspect("x", RUN, 5, by).unwrap();
    }
    assert_eq!(until_a_death(&mut fixture), timeline(&[(2, "x"), (3, "x"), (3, "x"), (3, "x"), (4, "dead")]));
}

#[test]
fn late_confirmations_of_an_own_suspicion_bring_the_reminders_forward() {
    let mut fixture = without_early_verdicts();
    fixture.suspect("x", RUN, 5, "self").unwrap();
    fixture.wait(Duration::from_millis(3500));
    for by in 0..2 {
        accuse_x(&mut fixture, 5, by).unwrap();
    }
    assert_eq!(until_a_death(&mut fixture), timeline(&[(0, "x"), (0, "x"), (0, "x"), (0, "dead")]));
}

#[test]
fn dead_message_of_a_peer_contributes_all_its_accusers_together() {
    let mut fixture = without_early_verdicts();
    let message = Dead {
        id: NodeId::new("x", RUN),
        incarnation: 5,
        from: "other0".into(),
        by: "other1".into(),
        confirmed_by: vec!["other2".into(), "other3".into()],
        evidence: Evidence::Hearsay,
    };
    fixture.dead_message(&message).unwrap();
    assert_eq!(until_a_death(&mut fixture), timeline(&[(2, "x"), (3, "x"), (3, "x"), (3, "x"), (4, "dead")]));
}

#[test]
fn suspect_with_enough_conclusive_confirmations_is_only_asked_whether_it_has_refuted() {
    let mut fixture = without_early_verdicts();
    for by in 0..3 {
        accuse_x(&mut fixture, 5, by).unwrap();
    }
    let expected = [(2, "question"), (3, "question"), (3, "question"), (3, "question"), (4, "dead")];
    assert_eq!(until_a_death(&mut fixture), timeline(&expected));
}

#[test]
fn reminders_are_not_sent_if_too_many_suspects_indicate_an_outage() {
    let mut fixture = without_early_verdicts();
    for i in 0..=suspicions::MAX_REMINDED {
        let name = format!("y{i}");
        fixture.alive(alive(&name, RUN, 1, 100)).unwrap();
        fixture.suspect(&name, RUN, 1, "other1").unwrap();
    }
    assert_eq!(until_a_death(&mut fixture).len(), 1);
}

#[test]
fn accusation_of_a_higher_incarnation_starts_a_new_suspicion() {
    let secs = Duration::from_secs;
    let mut fixture = Fixture::with_x_and(Config { own_verdicts: true, ..trusting_config() });
    accuse_x(&mut fixture, 5, 1).unwrap();
    assert!(fixture.wait(secs(23)).is_empty());
    assert_eq!(names(&accuse_x(&mut fixture, 6, 2).unwrap()), ["suspected"]);
    assert!(fixture.wait(secs(23)).is_empty(), "a single accuser gives the full timeout");
    assert!(matches!(&fixture.wait(secs(1))[..], [Change::Dead { why, .. }] if *why.by == *"other2"));
}

#[test]
fn dead_message_for_a_higher_incarnation_starts_a_new_suspicion() {
    let secs = Duration::from_secs;
    let mut fixture = Fixture::with_x_and(Config { own_verdicts: true, ..trusting_config() });
    accuse_x(&mut fixture, 5, 1).unwrap();
    assert!(fixture.wait(secs(23)).is_empty());
    assert_eq!(names(&fixture.dead("x", RUN, 6, "other2").unwrap()), ["suspected"]);
    assert!(fixture.wait(secs(3)).is_empty());
}

#[test]
fn dead_message_counts_only_the_accusers_that_are_still_members() {
    let secs = Duration::from_secs;
    let mut fixture = Fixture::with_x_and(Config { own_verdicts: true, ..trusting_config() });
    assert_eq!(names(&fixture.dead("other0", RUN, 1, "other0").unwrap()), ["left"]);
    let id = NodeId::new("x", RUN);
    let from = "other3".into();
    let by = "other0".into();
    let confirmed_by = vec!["other1".into()];
    let evidence = Evidence::Refused;
    fixture.dead_message(&Dead { id, incarnation: 5, from, by, confirmed_by, evidence }).unwrap();
    assert!(fixture.wait(secs(23)).is_empty(), "only one accuser counts");
    let [Change::Dead { why, .. }] = &fixture.wait(secs(1))[..] else { panic!("expected x to be dead") };
    assert_eq!((&*why.by, &why.confirmed_by[..]), ("other1", &[][..]));
}
