//! Tests the removal of dead members whose address a live member has taken.

use super::*;

/// The start time of a member that has not announced one.
const UNKNOWN: u32 = 0;

/// Returns whether a dead member is removed after another member has joined at `live_host`.
fn is_replaced(dead_start: u32, live_host: u8, live_start: u32) -> bool {
    let mut fixture = Fixture::new();
    let now = fixture.now;
    let alive = |name, host, start| {
        let member = Member::new(NodeId::new(name, RUN), addr(host), 1, now);
        Alive::of(&member.with_start(start))
    };

    fixture.alive(alive("dead", 2, dead_start)).unwrap();
    fixture.dead("dead", RUN, 1, "a").unwrap();
    fixture.alive(alive("live", live_host, live_start)).unwrap();
    fixture.wait(Duration::from_secs(2));

    assert_eq!(fixture.state("live"), Some((A, 1)));
    fixture.state("dead").is_none()
}

#[test]
fn dead_member_is_replaced_unless_the_live_one_is_known_to_be_older() {
    assert_eq!([99, 100, 101].map(|live_start| is_replaced(100, 2, live_start)), [false, true, true]);
    assert!(is_replaced(100, 2, UNKNOWN));
    assert!(is_replaced(UNKNOWN, 2, 100));
}

#[test]
fn dead_member_is_not_replaced_by_a_member_at_another_address() {
    assert!(!is_replaced(100, 3, 101));
}
