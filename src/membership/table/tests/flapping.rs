//! Tests flap damping: when a member is put on probation, and when the probation ends.

use super::*;

#[test]
fn member_that_dies_again_soon_is_on_probation() {
    let secs = Duration::from_secs;
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "a").unwrap();
    assert_eq!(
        names(&fixture.alive(alive("x", RUN, 6, 2)).unwrap()),
        ["joined"],
        "a single death is not flapping"
    );
    fixture.wait(secs(299));
    fixture.dead("x", RUN, 6, "a").unwrap();
    // The member's alive message is broadcast, and the member is probed.
    let effects = fixture.alive(alive("x", RUN, 7, 2)).unwrap();
    assert!(effects.changes.is_empty() && effects.watched.as_deref() == Some("x"));
    assert!(matches!(&effects.broadcast, Some((_, Message::Alive(m))) if m.incarnation == 7));
    assert_eq!((fixture.state("x"), fixture.table.view().is_on_probation("x")), (Some((D, 6)), true));
    assert_eq!(fixture.alive(alive("x", RUN, 7, 2)).unwrap_err(), UpdateDropReason::Stale);
    // A suspicion with conclusive evidence extends the probation, and its broadcast is rate-limited. A weak
    // suspicion is ignored.
    assert!(fixture.wait(secs(29)).is_empty());
    assert!(accuse_x(&mut fixture, 7, 1).unwrap().broadcast.is_some());
    assert!(accuse_x(&mut fixture, 7, 2).unwrap().broadcast.is_none());
    assert!(fixture.wait(secs(15)).is_empty());
    assert_eq!(
        accuse_x(&mut fixture, 6, 3).unwrap_err(),
        UpdateDropReason::Stale,
        "this incarnation is already refuted"
    );
    assert_eq!(fixture.suspect("x", RUN, 7, "b").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.alive(alive("x", RUN, 8, 2)).unwrap().watched, None);
    assert_eq!(fixture.state("x").unwrap().0, D);
    // The probation ends.
    let changes = fixture.wait(secs(30));
    assert!(matches!(&changes[..], [Change::Joined(m)] if m.incarnation == 8), "{changes:?}");
    assert!(!fixture.table.view().is_on_probation("x"));
    // The relapse eventually expires.
    fixture.wait(secs(301));
    fixture.dead("x", RUN, 8, "a").unwrap();
    assert_eq!(names(&fixture.alive(alive("x", RUN, 9, 2)).unwrap()), ["joined"]);
    // A death does not count against another instance.
    fixture.dead("x", RUN, 9, "a").unwrap();
    assert_eq!(names(&fixture.alive(alive("x", RUN + 1, 1, 2)).unwrap()), ["joined"]);
}

/// Creates a table in which `x` is on probation, with a deferred alive message at incarnation 7.
fn on_probation() -> Fixture {
    let mut fixture = Fixture::with_x();
    for incarnation in [5, 6] {
        fixture.dead("x", RUN, incarnation, "a").unwrap();
        fixture.alive(alive("x", RUN, incarnation + 1, 2)).unwrap();
    }
    assert!(fixture.table.view().is_on_probation("x"));
    fixture
}

#[test]
fn suspicion_starts_the_probation_again() {
    let mut fixture = on_probation();
    let probation = fixture.table.config().flap_probation;
    let second = Duration::from_secs(1);
    fixture.wait(probation - second);
    accuse_x(&mut fixture, 7, 1).unwrap();
    assert_eq!(fixture.table.view().probation_end("x"), Some(fixture.now + probation));
    fixture.alive(alive("x", RUN, 8, 2)).unwrap();

    assert!(fixture.wait(probation - second).is_empty());
    assert!(fixture.table.view().is_flapping("x"));
    assert!(matches!(&fixture.wait(second)[..], [Change::Joined(_)]));
    assert!(!fixture.table.view().is_flapping("x"));
}

#[test]
fn probation_ends_when_another_instance_takes_the_name() {
    let mut fixture = on_probation();
    assert_eq!(names(&fixture.alive(alive("x", RUN + 1, 1, 2)).unwrap()), ["joined"]);
    assert!(fixture.wait(Duration::from_secs(100)).is_empty());
}

#[test]
fn probation_ends_with_a_force_leave() {
    let mut fixture = on_probation();
    fixture.force_leave("x").unwrap();
    assert!(fixture.wait(Duration::from_secs(100)).is_empty());
}

#[test]
fn probation_ends_when_the_member_leaves() {
    let mut fixture = on_probation();
    fixture.dead("x", RUN, 7, "x").unwrap();
    assert!(fixture.wait(Duration::from_secs(100)).is_empty());
    assert_eq!(fixture.state("x"), Some((L, 7)));
}

#[test]
fn probation_ends_with_a_dead_message_for_the_deferred_incarnation() {
    let mut fixture = on_probation();
    fixture.dead("x", RUN, 7, "a").unwrap();
    assert!(!fixture.table.view().is_on_probation("x") && fixture.wait(Duration::from_secs(100)).is_empty());
    // The member must then send a new alive message.
    fixture.alive(alive("x", RUN, 8, 2)).unwrap();
    assert_eq!(fixture.wait(Duration::from_secs(31)).len(), 1);
}

#[test]
fn probation_is_off_if_disabled_or_if_the_cluster_is_too_small() {
    for (others, config) in
        [(1, trusting_config()), (4, Config { flap_probation: Duration::ZERO, ..trusting_config() })]
    {
        let mut fixture = Fixture::with(config);
        for i in 0..others {
            fixture.alive(alive(&format!("other{i}"), RUN, 1, 50 + i)).unwrap();
        }
        fixture.alive(alive("x", RUN, 1, 2)).unwrap();
        for incarnation in 1..5 {
            fixture.dead("x", RUN, incarnation, "a").unwrap();
            assert_eq!(names(&fixture.alive(alive("x", RUN, incarnation + 1, 2)).unwrap()), ["joined"]);
        }
    }
}

#[test]
fn probation_is_suspended_when_many_members_flap_at_once() {
    let mut fixture = Fixture::with_x();
    for incarnation in [1, 2] {
        for i in 0..3 {
            fixture.dead(&format!("other{i}"), RUN, incarnation, "a").unwrap();
        }
        for i in 0..3 {
            let back = alive(&format!("other{i}"), RUN, incarnation + 1, 50 + i);
            assert_eq!(names(&fixture.alive(back).unwrap()), ["joined"]);
        }
    }
}

#[test]
fn repeatedly_suspected_member_is_dead_and_on_probation() {
    let mut fixture = Fixture::with_x();
    let limit = fixture.table.config().flap_limit;
    for n in 0..limit {
        assert_eq!(names(&accuse_x(&mut fixture, 5 + n, n as usize % 4).unwrap()), ["suspected"]);
        fixture.wait(Duration::from_secs(2));
        assert_eq!(names(&fixture.alive(alive("x", RUN, 6 + n, 2)).unwrap()), ["refuted"]);
    }
    // A suspicion without conclusive evidence is handled as usual.
    assert_eq!(names(&fixture.suspect("x", RUN, 5 + limit, "a").unwrap()), ["suspected"]);
    fixture.alive(alive("x", RUN, 6 + limit, 2)).unwrap();
    let effects = accuse_x(&mut fixture, 6 + limit, 1).unwrap();
    assert_eq!(names(&effects), ["dead"]);
    assert!(matches!(&effects.broadcast, Some((_, Message::Dead(m))) if *m.by == *"other1"));
    assert_eq!(fixture.alive(alive("x", RUN, 7 + limit, 2)).unwrap().watched.as_deref(), Some("x"));
}

#[test]
fn member_that_is_suspected_only_occasionally_is_not_flapping() {
    let mut fixture = Fixture::with_x();
    let limit = fixture.table.config().flap_limit;
    for n in 0..3 * limit {
        assert_eq!(names(&accuse_x(&mut fixture, 5 + n, n as usize % 4).unwrap()), ["suspected"]);
        fixture.wait(Duration::from_secs(9));
        assert_eq!(names(&fixture.alive(alive("x", RUN, 6 + n, 2)).unwrap()), ["refuted"]);
    }
}

#[test]
fn member_that_is_suspected_as_often_as_its_peers_is_not_flapping() {
    let mut fixture = Fixture::with_x();
    let limit = fixture.table.config().flap_limit;
    for n in 0..2 * limit {
        for (name, first, host) in [("x", 5, 2), ("other0", 1, 50), ("other1", 1, 51), ("other2", 1, 52)] {
            let id = NodeId::new(name, RUN);
            let incarnation = first + n;
            let m = Suspect { id, incarnation, from: "other3".into(), evidence: FULL };
            let suspected = fixture.decide(|table, now, rng| table.suspect(&m, now, rng));
            assert_eq!(names(&suspected.unwrap()), ["suspected"]);
            fixture.alive(alive(name, RUN, incarnation + 1, host)).unwrap();
        }
        fixture.wait(Duration::from_secs(2));
    }
}
