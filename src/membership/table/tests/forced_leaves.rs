//! Tests how an operator turns a dead member into one that has left.

use super::*;

/// Builds an operator's force-leave message for `x`.
fn message(incarnation: u32) -> Dead {
    Dead::declared_by(&"operator".into(), &NodeId::new("x", RUN), incarnation, Evidence::ForceLeave)
}

#[test]
fn force_leave_applies_only_to_dead_members() {
    let mut fixture = Fixture::with_x();
    assert_eq!(fixture.force_leave("nobody").unwrap_err(), ForceLeaveError::Unknown);
    assert_eq!(fixture.force_leave("x").unwrap_err(), ForceLeaveError::StillAlive);
    assert_eq!(fixture.force_leave("self").unwrap_err(), ForceLeaveError::StillAlive);
    fixture.suspect("x", RUN, 5, "a").unwrap();
    assert_eq!(
        fixture.force_leave("x").unwrap_err(),
        ForceLeaveError::StillAlive,
        "a suspect may still refute"
    );
    fixture.dead("x", RUN, 5, "a").unwrap();
    let effects = fixture.force_leave("x").unwrap();
    let [(_, Change::Left { member, why })] = &effects.changes[..] else { panic!("{effects:?}") };
    assert_eq!((member.state, &*why.by, why.evidence), (L, "self", Evidence::ForceLeave));
    assert!(matches!(&effects.broadcast, Some((_, Message::Dead(m))) if m.is_left() && !m.is_farewell()));
    // A second command only broadcasts the message again.
    let again = fixture.force_leave("x").unwrap();
    assert!(again.changes.is_empty() && again.broadcast.is_some());
    assert_eq!(fixture.state("x"), Some((L, 5)));
    fixture.leave().unwrap();
    assert_eq!(fixture.force_leave("x").unwrap_err(), ForceLeaveError::Leaving);
    assert_eq!(fixture.force_leave("self").unwrap_err(), ForceLeaveError::Leaving);
}

#[test]
fn left_wins_over_dead_at_the_same_incarnation_in_either_order() {
    let farewell = Dead { from: "x".into(), by: "x".into(), evidence: Evidence::Announced, ..message(5) };
    for how in 0..3 {
        for left_first in [true, false] {
            let mut fixture = Fixture::with_x();
            if !left_first {
                fixture.dead("x", RUN, 5, "a").unwrap();
            }
            let effects = match how {
                0 => fixture.dead_message(&message(5)),
                1 => fixture.dead_message(&farewell),
                _ => fixture.merge(alive("x", RUN, 5, 2), L),
            }
            .unwrap();
            assert_eq!(names(&effects), ["left"]);
            assert!(
                matches!(effects.broadcast, Some((_, Message::Dead(m))) if m.is_left()),
                "the leave is rebroadcast"
            );
            if left_first {
                assert_eq!(fixture.dead("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::Stale);
                assert_eq!(fixture.merge(alive("x", RUN, 5, 2), D).unwrap_err(), UpdateDropReason::Stale);
            }
            assert_eq!(fixture.state("x"), Some((L, 5)), "{how}");
        }
    }
}

#[test]
fn forced_leave_counts_only_at_the_incarnation_that_it_names() {
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "a").unwrap();
    fixture.alive(alive("x", RUN, 6, 2)).unwrap();
    assert_eq!(fixture.dead_message(&message(5)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.state("x"), Some((A, 6)));
    // A force-leave about the local node is refuted like any other dead message.
    let me = Dead { id: NodeId::new("self", SELF_RUN), ..message(1) };
    assert!(fixture.dead_message(&me).unwrap().refuted);
}

#[test]
fn member_forced_to_leave_returns_higher_or_as_another_instance() {
    for back in [alive("x", RUN, 6, 2), alive("x", RUN + 1, 1, 99)] {
        let mut fixture = Fixture::with_x();
        fixture.dead("x", RUN, 5, "a").unwrap();
        fixture.force_leave("x").unwrap();
        let sent = fixture.alive(alive("x", RUN, 5, 2)).unwrap();
        assert!(matches!(sent.tell, Some((to, _, Message::Dead(_))) if to == addr(2)));
        assert_eq!(names(&fixture.alive(back).unwrap()), ["joined"]);
    }
}

#[test]
fn member_forced_to_leave_is_forgotten_after_the_left_retention() {
    let hours = |n: u64| Duration::from_secs(3600 * n);
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "a").unwrap();
    fixture.wait(hours(60));
    fixture.force_leave("x").unwrap();
    assert!(fixture.wait(hours(23)).is_empty(), "the retention restarts at the force-leave");
    assert!(matches!(&fixture.wait(hours(2))[..], [Change::Reaped(_)]));
}
