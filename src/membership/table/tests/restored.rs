//! Tests the dead members that a node remembers from before its restart.

use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);

fn fixture() -> Fixture {
    let cidrs_allowed = Some(vec!["10.0.0.0/24".parse().unwrap(), "0.0.0.0/32".parse().unwrap()]);
    Fixture::with(Config { dead_retention: DAY, max_members: 3, cidrs_allowed, ..trusting_config() })
}

/// Restores a member that died `age` ago, and returns whether the table has changed.
fn restore(fixture: &mut Fixture, name: &str, addr: SocketAddr, age: Duration) -> bool {
    let version = fixture.table.version();
    let member = Member::new(NodeId::new(name, RUN), addr, 5, fixture.now);
    fixture.table.restore_dead(&member, age, fixture.now);
    fixture.table.version() != version
}

#[test]
fn restored_member_is_dead_for_the_rest_of_its_retention() {
    let mut fixture = fixture();
    let second = Duration::from_secs(1);
    assert!(!restore(&mut fixture, "x", addr(2), DAY));
    assert!(restore(&mut fixture, "x", addr(2), DAY - 2 * second));

    fixture.wait(second);
    assert_eq!(fixture.state("x"), Some((D, 5)));
    fixture.wait(second);
    assert_eq!(fixture.state("x"), None);
}

#[test]
fn member_is_not_restored_in_place_of_another_or_at_an_unacceptable_address() {
    let mut fixture = fixture();
    fixture.alive(alive("live", RUN, 1, 9)).unwrap();

    let unacceptable = [
        ("self", addr(2)),
        ("live", addr(2)),
        ("at the local address", addr(1)),
        ("unspecified", "0.0.0.0:7946".parse().unwrap()),
        ("in another network", "10.0.1.2:7946".parse().unwrap()),
    ];
    for (name, addr) in unacceptable {
        assert!(!restore(&mut fixture, name, addr, Duration::ZERO), "{name}");
    }

    assert!(restore(&mut fixture, "third", addr(2), Duration::ZERO));
    assert!(!restore(&mut fixture, "one too many", addr(3), Duration::ZERO));
}

#[test]
fn restored_member_yields_to_an_older_alive_message_and_to_the_leave_of_any_instance() {
    let mut fixture = fixture();
    restore(&mut fixture, "x", addr(2), Duration::ZERO);
    restore(&mut fixture, "y", addr(3), Duration::ZERO);

    assert_eq!(names(&fixture.alive(alive("x", RUN, 1, 2)).unwrap()), ["reaped", "joined"]);

    assert_eq!(fixture.dead("y", RUN + 1, 1, "x").unwrap_err(), UpdateDropReason::OtherRun);
    let effects = fixture.dead("y", RUN + 1, 1, "y").unwrap();
    assert_eq!(names(&effects), ["left"]);
    assert!(effects.broadcast.is_some());
    assert_eq!(fixture.state("y"), Some((L, 1)));
    assert!(fixture.table.view().restored().is_empty());
}
