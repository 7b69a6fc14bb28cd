//! A singleton actor during an upgrade and its rollback.

use std::thread;
use std::time::{Duration, Instant};

use memberlist_tests::agents::{Agents, NEWS};
use memberlist_tests::process::Signal;
use memberlist_tests::programs::{Executable, helper};

use super::released;

const REPLICAS: usize = 3;

fn start(agents: &mut Agents, number: usize, program: &Executable) {
    agents.start(number, program, number.checked_sub(1), &[]);
    agents.wait("the replica competes", 0, [number], NEWS, |line| line["event"] == "competes");
}

/// Returns the replica whose turn has not ended. Panics if two turns have overlapped.
fn holder(agents: &mut Agents) -> Option<usize> {
    let mut events = [agents.said(0, "begins"), agents.said(0, "ends")].concat();
    events.sort_by_key(|(_, line)| line["nanos"].as_u64());

    let mut holder = None;
    for (replica, line) in &events {
        if line["event"] == "begins" {
            assert_eq!(holder.replace(*replica), None, "two holders: {events:#?}");
        } else if holder == Some(*replica) {
            holder = None;
        }
    }
    holder
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn singleton_actor_never_has_two_holders_in_an_upgrade_and_its_rollback() {
    let old = released("singleton");
    let new = helper("singleton");
    let mut agents = Agents::default();
    for number in 0..REPLICAS {
        start(&mut agents, number, &old);
    }
    agents.wait("the first turn begins", 0, [0], NEWS, |line| line["event"] == "begins");

    let mut holders = vec![0];
    for (oldest, program) in [[&new; REPLICAS], [&old; REPLICAS]].concat().into_iter().enumerate() {
        let newest = oldest + REPLICAS;
        start(&mut agents, newest, program);
        agents.signal(oldest, Signal::SIGTERM);
        assert!(agents.end(oldest).success());

        if holders.last() == Some(&oldest) {
            holders.push(wait_for_successor(&mut agents, oldest));
        }
    }

    // The name has moved from the release to the current code, and back.
    let is_current = |holder: &usize| (REPLICAS..2 * REPLICAS).contains(holder);
    assert!(holders.iter().any(is_current), "{holders:?}");
    assert!(holder(&mut agents).is_some_and(|holder| holder >= 2 * REPLICAS), "{holders:?}");
}

fn wait_for_successor(agents: &mut Agents, old_holder: usize) -> usize {
    let deadline = Instant::now() + NEWS;
    loop {
        let turns = agents.said(0, "begins");
        if let Some((successor, _)) = turns.last().filter(|(replica, _)| *replica != old_holder) {
            return *successor;
        }
        assert!(Instant::now() < deadline, "no replica has taken over from {old_holder}");
        thread::sleep(Duration::from_millis(20));
    }
}
