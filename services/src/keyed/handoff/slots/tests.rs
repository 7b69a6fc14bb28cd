//! Hands a single slot from host to host, without a network or actors.

use super::*;
use crate::keyed::saved_state::MAX_SLOT_STATES;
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
    slots.open_ready(knows_all_hosts);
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
    new.receive_release(&old.local_host, released, wait_id, Instant::now())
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

/// Ends the key's actor, which the next owner must restart.
fn end_resumable(slots: &mut Slots) {
    slots.state_mut(0).resumable.insert("key".into(), Instant::now());
    slots.state_mut(0).record_actor_end(Instant::now());
}

fn resumes_key(slots: &mut Slots) -> bool {
    slots.phase(0) == Phase::Open && slots.state_mut(0).resumable.contains_key("key")
}

#[test]
fn slot_is_released_only_after_its_last_actor_has_ended() {
    for mode in [PlacementMode::BestEffort, PlacementMode::Fenced] {
        let all = placements(&[0, 1]);
        let mut old = host_at(0, mode, &all, 1);
        let mut new = host_at(1, mode, &all, 2);
        old.state_mut(0).record_actor_start();
        assert!(!ask(&mut new, &mut old), "the slot is open");
        apply(&mut old, &all, 2);
        assert!(!ask(&mut new, &mut old), "the slot is draining");
        assert_eq!(new.phase(0), Phase::Waiting);
        end_resumable(&mut old);
        assert!(ask(&mut new, &mut old));
        assert!(resumes_key(&mut new) && old.is_drained());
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
    first.state_mut(0).record_actor_start();
    assert!(ask(&mut third, &mut second));
    assert_eq!(third.phase(0), Phase::Waiting);
    apply(&mut first, &all, 3);
    end_resumable(&mut first);
    assert!(ask(&mut third, &mut first));
    assert!(resumes_key(&mut third));
}

/// The slot moves from host 0 to hosts 1, 2 and 3. Host 2 stops waiting for host 1 and receives the handoff
/// from host 0 only after the slot has moved on.
#[test]
fn late_handoff_is_forwarded_past_an_owner_that_has_left_without_it() {
    let skip = |slots: &mut Slots| slots.forget_previous_owners(|owner| owner.period.host == host(1));
    let all = placements(&[0, 1, 2, 3]);
    let mut first = host_at(0, PlacementMode::Fenced, &all, 1);
    let mut third = host_at(2, PlacementMode::Fenced, &all, 3);
    let mut fourth = host_at(3, PlacementMode::Fenced, &all, 4);

    first.state_mut(0).record_actor_start();
    apply(&mut first, &all, 3);
    end_resumable(&mut first);

    skip(&mut third);
    let wait_id = wait_id(&third, &first);
    let late_response = release(&mut first, &third).unwrap();
    apply(&mut third, &all, 4);
    assert!(receive(&mut third, &first, late_response, wait_id));

    apply(&mut first, &all, 4);
    skip(&mut fourth);
    assert!(ask(&mut fourth, &mut first));
    assert!(ask(&mut fourth, &mut third));
    assert!(resumes_key(&mut fourth) && first.is_drained());
}

#[test]
fn keys_that_fit_into_no_response_are_counted() {
    let all = placements(&[0, 1]);
    // A placeholder takes 34 bytes with these keys.
    for (max_bytes, dropped) in [(68, 0), (67, 1)] {
        let mut old = host_at(0, PlacementMode::BestEffort, &all, 1);
        old.state_mut(0).resumable.extend(["a", "b"].map(|key| (key.into(), Instant::now())));
        apply(&mut old, &all, 2);
        let released = old.release(&host(1), &[0], max_bytes, Instant::now());
        assert_eq!((released[0].handoff.states.len(), old.dropped_keys), (2 - dropped, dropped));
    }
}

#[test]
fn best_effort_owner_is_replaced_once_despite_lost_or_duplicate_responses() {
    let own = placements(&[0]);
    let apart = placements(&[1, 0]);
    let mut owner = host_at(0, PlacementMode::BestEffort, &own, 1);
    let mut other = host_at(1, PlacementMode::BestEffort, &apart, 1);
    owner.state_mut(0).record_actor_start();
    owner.state_mut(0).record_actor_end(Instant::now());
    other.state_mut(0).record_actor_start();
    apply(&mut other, &apart, 2);
    other.state_mut(0).record_actor_end(Instant::now());

    let _lost_response = release(&mut other, &owner).unwrap();
    for expected in [vec![(0, SlotAction::Restart)], vec![]] {
        owner.take_actions();
        owner.wait_for_host(&host(1), &[0], Instant::now());
        let response = release(&mut other, &owner).unwrap();
        let wait_id = wait_id(&owner, &other);
        receive(&mut owner, &other, response, wait_id);
        assert_eq!(owner.take_actions(), expected);
        open_ready(&mut owner);
    }
}
