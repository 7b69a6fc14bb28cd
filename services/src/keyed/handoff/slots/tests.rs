//! Hands a single slot from host to host, without a network or actors.

use bytes::Bytes;

use super::*;
use crate::keyed::saved_state::{HandedState, MAX_SLOT_STATES};
use crate::placement::versions::tests::{host, offers};

/// Returns placements, numbered from 1, that assign the only slot to each of `owners` in turn.
fn placements(owners: &[usize]) -> Vec<Placement> {
    let mut placements = vec![Placement::default()];
    for (number, &owner) in (1..).zip(owners) {
        let previous = placements.last().unwrap();
        let next = previous.next(number, &offers([owner]), 0);
        placements.push(next);
    }
    placements
}

/// Returns the slots of a host after it has applied placement `number` and opened the slots that are ready.
fn host_at(host_index: usize, mode: PlacementMode, placements: &[Placement], number: usize) -> Slots {
    let mut slots = Slots::new(host(host_index), mode, Rule::Seniority);
    apply(&mut slots, placements, number);
    slots
}

fn apply(slots: &mut Slots, placements: &[Placement], number: usize) {
    let is_new = false;
    slots.apply(number as u64, &placements[number], is_new, Instant::now());
    open_ready(slots);
}

fn open_ready(slots: &mut Slots) {
    let knows_all_hosts = true;
    slots.open_ready(knows_all_hosts, Instant::now());
}

/// Returns the `wait_id` of the request that `new` has for `old`.
fn wait_id(new: &Slots, old: &Slots) -> u64 {
    new.release_requests()[&old.local_host][&0]
}

/// Returns the response of `old` to a release request from `new`.
fn release(old: &mut Slots, new: &Slots) -> Option<Released> {
    old.release(&new.local_host, &[0], MAX_SLOT_STATES, Instant::now()).pop()
}

/// Delivers a response from `old` to `new`. Returns whether `new` has applied it.
fn receive(new: &mut Slots, old: &Slots, released: Released, wait_id: u64) -> bool {
    new.receive_release(&old.local_host, released, wait_id, |_| {}, None, Instant::now())
}

/// Makes `new` request the slot from `old`. Returns whether `old` released it.
fn ask(new: &mut Slots, old: &mut Slots) -> bool {
    let wait_id = wait_id(new, old);
    let released = release(old, new);
    let is_released = released.is_some();
    if let Some(released) = released {
        let generation = released.handoff.generation;
        assert!(receive(new, old, released, wait_id));
        old.record_acknowledgements(&new.local_host, &[(0, generation)]);
    }

    open_ready(new);
    is_released
}

fn state(size: usize) -> HandedState {
    HandedState {
        kind: "s".into(),
        bytes: vec![0; size].into(),
        description: Bytes::new(),
        last_request: None,
    }
}

/// Ends the key's actor and saves its state for the handoff.
fn end_with_state(slots: &mut Slots) {
    slots.state_mut(0).keep_state("key".into(), state(0));
    slots.state_mut(0).record_actor_end();
}

#[test]
fn slot_is_released_only_after_its_last_actor_has_ended() {
    for mode in [PlacementMode::BestEffort, PlacementMode::Fenced] {
        let all = placements(&[0, 1]);
        let mut old = host_at(0, mode, &all, 1);
        let mut new = host_at(1, mode, &all, 2);
        old.state_mut(0).record_actor_start("key");
        assert!(!ask(&mut new, &mut old), "the slot is open");
        apply(&mut old, &all, 2);
        assert!(!ask(&mut new, &mut old), "the slot is draining");
        assert_eq!(new.phase(0), Phase::Waiting);
        end_with_state(&mut old);
        assert!(ask(&mut new, &mut old));
        assert!(
            new.phase(0) == Phase::Open
                && new.state_mut(0).record_actor_start("key").is_some()
                && old.is_drained()
        );
    }
}

#[test]
fn owner_that_missed_an_ownership_change_stops_its_actors_and_waits() {
    let all = placements(&[0, 1, 0]);
    let mut slots = host_at(0, PlacementMode::Fenced, &all, 1);
    slots.take_actions();
    apply(&mut slots, &all, 3);
    assert_eq!(
        (slots.take_actions(), slots.phase(0)),
        (vec![(0, SlotAction::Stop(StopReason::Moved))], Phase::Waiting)
    );
}

#[test]
fn new_owner_waits_for_all_previous_owners() {
    let all = placements(&[0, 1, 2]);
    let mut first = host_at(0, PlacementMode::Fenced, &all, 1);
    let mut second = host_at(1, PlacementMode::Fenced, &all, 3);
    let mut third = host_at(2, PlacementMode::Fenced, &all, 3);
    first.state_mut(0).record_actor_start("key");
    assert!(ask(&mut third, &mut second));
    assert_eq!(third.phase(0), Phase::Waiting);
    apply(&mut first, &all, 3);
    end_with_state(&mut first);
    assert!(ask(&mut third, &mut first));
    assert!(third.phase(0) == Phase::Open && third.state_mut(0).record_actor_start("key").is_some());
}

#[test]
fn state_is_dropped_if_a_later_owner_has_not_answered() {
    let all = placements(&[0, 1, 2]);
    let mut first = host_at(0, PlacementMode::Fenced, &all, 1);
    let mut third = host_at(2, PlacementMode::Fenced, &all, 3);
    first.state_mut(0).record_actor_start("key");
    apply(&mut first, &all, 3);
    end_with_state(&mut first);
    assert!(ask(&mut third, &mut first));
    third.forget_previous_owners(|_| true);
    open_ready(&mut third);
    assert!(third.phase(0) == Phase::Open && third.state_mut(0).record_actor_start("key").is_none());
}

/// The slot moves from host 0 to hosts 1, 2 and 3. Host 2 stops waiting for host 1 with `skip`, and receives
/// the state from host 0 only after the slot has moved on. Returns hosts 2 and 3.
fn hand_off_late(skip: impl Fn(&mut SlotState)) -> (Slots, Slots) {
    let all = placements(&[0, 1, 2, 3]);
    let mut first = host_at(0, PlacementMode::Fenced, &all, 1);
    let mut third = host_at(2, PlacementMode::Fenced, &all, 3);
    let mut fourth = host_at(3, PlacementMode::Fenced, &all, 4);

    first.state_mut(0).record_actor_start("key");
    apply(&mut first, &all, 3);
    end_with_state(&mut first);

    skip(third.state_mut(0));
    let wait_id = wait_id(&third, &first);
    let late_response = release(&mut first, &third).unwrap();
    apply(&mut third, &all, 4);
    assert!(receive(&mut third, &first, late_response, wait_id));

    apply(&mut first, &all, 4);
    skip(fourth.state_mut(0));
    assert!(ask(&mut fourth, &mut first));
    assert!(ask(&mut fourth, &mut third));
    assert_eq!(fourth.phase(0), Phase::Open);
    assert!(first.is_drained());
    (third, fourth)
}

#[test]
fn late_state_is_forwarded_past_an_owner_that_has_left_without_it() {
    let (_, mut fourth) = hand_off_late(|slot| slot.forget_released(|period| period.host == host(1)));
    assert!(fourth.state_mut(0).record_actor_start("key").is_some());
}

#[test]
fn late_state_is_counted_as_lost_if_a_later_owner_has_not_answered() {
    let (mut third, mut fourth) = hand_off_late(|slot| {
        slot.forget_previous_owners(PlacementMode::Fenced, |owner| owner.period.host == host(1));
    });
    assert!(fourth.state_mut(0).record_actor_start("key").is_none());
    assert_eq!(
        (&third.state_mut(0).losses[..], &fourth.state_mut(0).losses[..]),
        (&[(Loss::Conflict, 1)][..], &[][..])
    );
}

#[test]
fn slot_holds_4_mib_of_states_and_drops_the_largest() {
    let mut slots = host_at(0, PlacementMode::BestEffort, &placements(&[0]), 1);
    for (key, size) in [("a", 1 << 20), ("b", 2 << 20), ("c", (1 << 20) - 100), ("d", 100)] {
        assert_eq!(slots.state_mut(0).losses, []);
        slots.state_mut(0).keep_state(key.into(), state(size));
    }
    assert_eq!(slots.state_mut(0).losses, [(Loss::TooLarge, 1)]);
    assert!(slots.state_mut(0).states().keys().map(|key| &**key).eq(["a", "c", "d"]));
}

#[test]
fn best_effort_owner_is_replaced_once_despite_lost_or_duplicate_responses() {
    let own = placements(&[0]);
    let apart = placements(&[1, 0]);
    let mut owner = host_at(0, PlacementMode::BestEffort, &own, 1);
    let mut other = host_at(1, PlacementMode::BestEffort, &apart, 1);
    owner.state_mut(0).record_actor_start("key");
    owner.state_mut(0).record_actor_end();
    other.state_mut(0).record_actor_start("key");
    apply(&mut other, &apart, 2);
    other.state_mut(0).record_actor_end();

    let _lost_response = release(&mut other, &owner).unwrap();
    for expected in [vec![(0, SlotAction::Stop(StopReason::Replaced))], vec![]] {
        owner.take_actions();
        owner.wait_for_host(&host(1), &[0], Instant::now());
        let response = release(&mut other, &owner).unwrap();
        let wait_id = wait_id(&owner, &other);
        receive(&mut owner, &other, response, wait_id);
        assert_eq!(owner.take_actions(), expected);
        open_ready(&mut owner);
    }
}
