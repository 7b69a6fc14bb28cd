use bytes::Bytes;

use super::*;
use crate::keyed::messages::HandedState;
use crate::keyed::placement::tests::{host, offers};
use crate::keyed::slot::MAX_SLOT_STATES;

/// The placements that give the only slot to these hosts in turn, under the numbers from 1 on.
fn placements(owners: &[usize]) -> Vec<Placement> {
    let mut all = vec![Placement::default()];
    for (number, owner) in (1..).zip(owners) {
        all.push(all[all.len() - 1].next(number, &offers([*owner]), 0));
    }
    all
}

/// A host that has applied one of the placements, and opened what it can.
fn host_at(i: usize, promise: Promise, all: &[Placement], number: usize) -> Slots {
    let mut slots = Slots::new(host(i), promise, Rule::Seniority);
    apply(&mut slots, all, number);
    slots
}

fn apply(slots: &mut Slots, all: &[Placement], number: usize) {
    slots.apply(number as u64, &all[number], false, Instant::now());
    slots.open_ready(true, Instant::now());
}

/// Has one host ask another one for the slot. Returns whether that has released it.
fn ask(new: &mut Slots, old: &mut Slots) -> bool {
    let wait = new.wanted()[&old.me][&0];
    let released = old.release(&new.me, &[0], MAX_SLOT_STATES, Instant::now()).0.pop();
    let is_released = released.is_some();
    if let Some(released) = released {
        let baton = (0, released.baton.generation);
        assert!(new.released(&old.me, released, wait, Instant::now()));
        old.acknowledged(&new.me, &[baton]);
    }
    new.open_ready(true, Instant::now());
    is_released
}

/// Ends the actor of the key, which hands a state over.
fn end_with_state(slots: &mut Slots) {
    assert!(slots.at(0).keep_state("key".into(), HandedState { kind: "s".into(), bytes: Bytes::new() }));
    slots.at(0).ended();
}

#[test]
fn slot_is_released_only_after_its_last_actor_has_ended() {
    for promise in [Promise::ByView, Promise::Numbered] {
        let all = placements(&[0, 1]);
        let (mut old, mut new) = (host_at(0, promise, &all, 1), host_at(1, promise, &all, 2));
        old.at(0).started("key");
        assert!(!ask(&mut new, &mut old), "it is open");
        apply(&mut old, &all, 2);
        assert!(!ask(&mut new, &mut old), "it is sealing");
        assert_eq!(new.phase(0), Phase::Waiting);
        end_with_state(&mut old);
        assert!(ask(&mut new, &mut old));
        assert!(new.phase(0) == Phase::Open && new.at(0).started("key").is_some() && old.is_drained());
    }
}

#[test]
fn owner_that_has_missed_the_numbers_of_another_one_stops_its_actors_and_waits() {
    let all = placements(&[0, 1, 0]);
    let mut slots = host_at(0, Promise::Numbered, &all, 1);
    slots.take_steps();
    apply(&mut slots, &all, 3);
    assert_eq!(
        (slots.take_steps(), slots.phase(0)),
        (vec![(0, Step::Stop(StopReason::Moved))], Phase::Waiting)
    );
}

#[test]
fn new_owner_waits_for_each_former_one_and_not_only_for_the_last() {
    let all = placements(&[0, 1, 2]);
    let [mut first, mut second, mut third] =
        [(0, 1), (1, 3), (2, 3)].map(|(i, at)| host_at(i, Promise::Numbered, &all, at));
    first.at(0).started("key");
    assert!(ask(&mut third, &mut second));
    assert_eq!(third.phase(0), Phase::Waiting);
    apply(&mut first, &all, 3);
    end_with_state(&mut first);
    assert!(ask(&mut third, &mut first));
    assert!(third.phase(0) == Phase::Open && third.at(0).started("key").is_some());
}

#[test]
fn state_is_dropped_if_a_later_owner_has_not_answered() {
    let all = placements(&[0, 1, 2]);
    let (mut first, mut third) =
        (host_at(0, Promise::Numbered, &all, 1), host_at(2, Promise::Numbered, &all, 3));
    first.at(0).started("key");
    apply(&mut first, &all, 3);
    end_with_state(&mut first);
    assert!(ask(&mut third, &mut first));
    third.forget_rivals(|_| true);
    third.open_ready(true, Instant::now());
    assert!(third.phase(0) == Phase::Open && third.at(0).started("key").is_none());
}

#[test]
fn slot_has_room_for_4_mib_of_states() {
    let mut slots = host_at(0, Promise::ByView, &placements(&[0]), 1);
    let state = HandedState { kind: "s".into(), bytes: vec![0; (1 << 20) - 100].into() };
    assert_eq!(
        ["a", "b", "c", "d", "e"].map(|key| slots.at(0).keep_state(key.into(), state.clone())),
        [true, true, true, true, false]
    );
}

#[test]
fn owner_by_view_is_replaced_once_though_the_answer_that_says_so_is_lost_or_repeated() {
    let (own, apart) = (placements(&[0]), placements(&[1, 0]));
    let (mut owner, mut other) =
        (host_at(0, Promise::ByView, &own, 1), host_at(1, Promise::ByView, &apart, 1));
    other.at(0).started("key");
    apply(&mut other, &apart, 2);
    other.at(0).ended();
    let mut answer = || other.release(&host(0), &[0], MAX_SLOT_STATES, Instant::now()).0.pop().unwrap();
    drop(answer());
    for expected in [vec![(0, Step::Stop(StopReason::Replaced))], vec![]] {
        owner.take_steps();
        owner.ask_for(&host(1), &[0], Instant::now());
        owner.released(&host(1), answer(), owner.wanted()[&host(1)][&0], Instant::now());
        assert_eq!(owner.take_steps(), expected);
        owner.open_ready(true, Instant::now());
    }
}
