use std::sync::LazyLock;

use super::LeaveAction::{DropActors, DropKeptStates, DropUnfetched, SuspendActors};
use super::*;

/// The deadlines are then 2, 5, 5.4, 5.7, 5.9 and 12 seconds.
const TIMEOUT: Duration = Duration::from_secs(6);

fn at(millis: u64) -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    *START + Duration::from_millis(millis)
}

fn requested(timeout: Option<Duration>) -> Leaving {
    let mut leaving = Leaving::new(timeout, at(0));
    leaving.request(timeout, at(0));
    leaving
}

fn node_leave() -> Leaving {
    requested(Some(TIMEOUT))
}

fn stop_of_hosting() -> Leaving {
    requested(None)
}

fn alone() -> Situation {
    Situation { is_member: true, may_have_states: true, ..Situation::default() }
}

fn with_successor() -> Situation {
    Situation { has_successor: true, ..alone() }
}

fn fenced(situation: Situation) -> Situation {
    Situation { is_fenced: true, ..situation }
}

/// Returns the millisecond in which a leave finishes if nothing changes.
fn end_of(mut leaving: Leaving, situation: Situation, remainder: Remainder) -> Option<u64> {
    (0..60_000).find(|millis| leaving.advance(&situation, remainder, at(*millis)))
}

#[test]
fn actors_get_four_fifths_of_the_time_and_all_but_the_last_second() {
    for [timeout, stop] in [[1000, 800], [5000, 4000], [6000, 5000]] {
        let timeout = Duration::from_millis(timeout);
        assert_eq!(Leaving::stop_deadline(timeout, at(0)), at(stop));
        assert_eq!(node_leave().request(Some(timeout), at(0)), Some(at(stop)));
    }
    assert_eq!(node_leave().request(None, at(0)), None);
    assert!(Leaving::stop_deadline(Duration::MAX, at(0)) < at(0) + MAX_DURATION);
}

#[test]
fn announcement_takes_at_most_a_third_of_the_time() {
    assert_eq!(node_leave().withdrawal_known_at, at(300));
    assert_eq!(stop_of_hosting().withdrawal_known_at, at(300));
    assert_eq!(requested(Some(Duration::from_millis(600))).withdrawal_known_at, at(200));
}

#[test]
fn fenced_host_suspends_its_actors_once_after_a_third_of_the_time() {
    let mut leaving = node_leave();
    let situation = fenced(with_successor());
    assert_eq!(leaving.ping_deadline(), Some(at(1000)));
    assert_eq!(leaving.due_actions(&situation, at(1999)), []);
    assert_eq!(leaving.due_actions(&situation, at(2000)), [SuspendActors]);
    assert_eq!(leaving.due_actions(&situation, at(2001)), []);
    assert!(leaving.is_suspended);
}

#[test]
fn fenced_host_suspends_its_actors_immediately_if_their_states_await_a_successor() {
    assert_eq!(node_leave().due_actions(&fenced(alone()), at(0)), [SuspendActors]);

    let stateless = Situation { may_have_states: false, ..fenced(alone()) };
    assert_eq!(node_leave().due_actions(&stateless, at(0)), []);
}

#[test]
fn best_effort_host_never_suspends_its_actors() {
    assert_eq!(node_leave().due_actions(&alone(), at(2000)), []);
}

#[test]
fn saved_states_are_dropped_when_the_wait_for_a_successor_ends() {
    let last_host = Situation { gives_up_at: Some(at(1000)), ..alone() };
    let patient_host = Situation { gives_up_at: Some(at(9000)), ..alone() };
    let cases = [
        (node_leave(), alone(), 5400),
        (node_leave(), last_host, 1000),
        (node_leave(), patient_host, 5400),
        (stop_of_hosting(), alone(), 3000),
    ];
    for (mut leaving, situation, end) in cases {
        assert!(leaving.awaits_successor(&situation, at(end - 1)));
        assert_eq!(leaving.due_actions(&situation, at(end - 1)), []);
        assert!(!leaving.awaits_successor(&situation, at(end)));
        assert_eq!(leaving.due_actions(&situation, at(end)), [DropUnfetched, DropKeptStates]);
    }
}

#[test]
fn store_outlasts_the_wait_for_a_successor_while_actors_are_running() {
    let situation = Situation { has_running_actors: true, ..alone() };
    assert_eq!(node_leave().due_actions(&situation, at(5400)), [DropUnfetched]);
}

#[test]
fn leave_drops_everything_and_finishes_when_its_time_runs_out() {
    let busy = Situation { has_running_actors: true, ..with_successor() };
    assert_eq!(node_leave().due_actions(&busy, at(5899)), []);
    assert_eq!(node_leave().due_actions(&busy, at(5900)), [DropActors, DropUnfetched, DropKeptStates]);
    assert_eq!(end_of(node_leave(), busy, Remainder::Slots), Some(5900));
    assert_eq!(end_of(stop_of_hosting(), busy, Remainder::Slots), None);
}

#[test]
fn host_lingers_longer_if_its_node_leaves_and_peers_may_send_requests() {
    let serving = Situation { may_get_requests: true, ..with_successor() };
    assert_eq!(end_of(node_leave(), with_successor(), Remainder::Nothing), Some(50));
    assert_eq!(end_of(node_leave(), serving, Remainder::Nothing), Some(300));
    assert_eq!(end_of(stop_of_hosting(), serving, Remainder::Nothing), Some(50));
}

#[test]
fn linger_starts_again_after_more_states_have_arrived() {
    let mut leaving = node_leave();
    let situation = with_successor();
    leaving.advance(&situation, Remainder::Nothing, at(0));
    leaving.advance(&situation, Remainder::Slots, at(40));
    assert!(!leaving.has_stayed_drained(at(50)));

    assert!(!leaving.advance(&situation, Remainder::Nothing, at(60)));
    assert!(!leaving.has_stayed_drained(at(109)));
    assert!(leaving.has_stayed_drained(at(110)));
    assert!(leaving.advance(&situation, Remainder::Nothing, at(110)));
}

#[test]
fn store_delays_the_end_only_for_a_limited_time() {
    assert_eq!(end_of(node_leave(), alone(), Remainder::Store), Some(5450));
    assert_eq!(end_of(node_leave(), with_successor(), Remainder::Store), Some(5900));
    assert_eq!(end_of(stop_of_hosting(), with_successor(), Remainder::Store), Some(30_050));

    let long_leave = requested(Some(Duration::from_secs(40)));
    assert_eq!(end_of(long_leave, with_successor(), Remainder::Store), Some(39_900));
}

#[test]
fn member_waits_until_the_lease_store_has_its_release() {
    let awaited = Situation { is_release_awaited: true, ..fenced(with_successor()) };
    assert_eq!(end_of(node_leave(), awaited, Remainder::Nothing), Some(5900));

    let departed = Situation { is_member: false, ..awaited };
    assert_eq!(end_of(node_leave(), departed, Remainder::Nothing), Some(50));
}

#[test]
fn leave_is_cancelled_if_the_node_is_still_a_member_after_twice_the_time() {
    let mut leaving = node_leave();
    assert!(!leaving.is_cancelled(&alone(), at(11_999)));
    assert!(leaving.is_cancelled(&alone(), at(12_000)));
    assert!(!leaving.is_cancelled(&Situation { is_member: false, ..alone() }, at(12_000)));

    leaving.request(None, at(1));
    assert!(!leaving.is_cancelled(&alone(), at(12_000)));

    let immediate = requested(Some(Duration::ZERO));
    assert_eq!([599, 600].map(|millis| immediate.is_cancelled(&alone(), at(millis))), [false, true]);
}

#[test]
fn host_wakes_up_for_each_deadline_that_changes_the_leave() {
    let mut leaving = node_leave();
    let next_deadlines = [0, 2000, 5400, 5900].map(|millis| leaving.next_deadline(&alone(), at(millis)));
    assert_eq!(next_deadlines, [Some(at(2000)), Some(at(5400)), Some(at(5900)), None]);

    leaving.advance(&alone(), Remainder::Nothing, at(100));
    assert_eq!(leaving.next_deadline(&alone(), at(100)), Some(at(150)));
}
