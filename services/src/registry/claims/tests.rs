use actix_memberlist::{Accusation, Evidence, Member};
use memberlist_protocol::membership::MemberMap;

use super::*;

fn id(n: u32) -> NodeId {
    NodeId::new(format!("n{n}"), u64::from(n) + 1)
}

fn member(n: u32, state: MemberState, at: Instant) -> Arc<Member> {
    let addr = std::net::SocketAddr::from(([10, 0, 0, n as u8], 7946));
    let mut member = Member::new(id(n), addr, 1, at);
    member.state = state;
    member.into()
}

/// Builds the view of node 0 with the given numbers of alive, suspected and dead members.
fn view(alive: u32, suspected: u32, dead: u32, at: Instant) -> View {
    let mut members = MemberMap::new(0);
    let state = |n| match n {
        n if n < alive => MemberState::Alive,
        n if n < alive + suspected => MemberState::Suspect,
        _ => MemberState::Dead,
    };
    (0..alive + suspected + dead).for_each(|n| drop(members.put(member(n, state(n), at))));
    View::new(1, member(0, MemberState::Alive, at), members)
}

#[test]
fn claim_number_follows_the_table() {
    let at = Instant::now();
    let ended = |died| EndedClaim { number: 5000, node: None, at, died, unresponsive_since: None };
    for (reachable, lost, has_half) in
        [(1, 0, true), (1, 1, true), (2, 2, true), (2, 3, false), (1, 4, false)]
    {
        for dead in 0..=lost {
            let reachability = Reachability::new(&view(reachable, lost - dead, dead, at), at);
            let numbers = [None, Some(&ended(false)), Some(&ended(true))];
            let numbers = numbers.map(|last| reachability.number(70_000, last).0);
            let right = if has_half { [70_000, 4999, 4000] } else { [70_000 + (1 << 40), 6000, 6000] };
            assert_eq!(numbers, right, "{reachable} of {}", reachable + lost);
            assert_eq!(reachability.has_majority(), 2 * reachable > reachable + lost);
        }
    }
}

#[test]
fn claim_number_is_raised_until_a_peer_responds() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let mut reachability = Reachability::new(&view(4, 0, 0, start), start);
    let event = |state, n| {
        let why =
            Accusation { by: "n1".into(), confirmed_by: Vec::new(), evidence: Evidence::Hearsay, at: start };
        let member = member(n, state, start);
        match state {
            MemberState::Suspect => MemberEvent::Suspected { rev: 1, member, why },
            _ => MemberEvent::Dead { rev: 1, member, why },
        }
    };
    reachability.answered(&id(1), at(1));
    reachability.apply_event(&event(MemberState::Suspect, 3), &view(3, 1, 0, start), at(2));
    reachability.apply_event(&event(MemberState::Dead, 3), &view(3, 0, 1, start), at(6));
    assert_eq!(reachability.unresponsive_since(&id(3)), Some(at(2)));
    let last = EndedClaim {
        number: 5000,
        node: None,
        at: at(6),
        died: true,
        unresponsive_since: reachability.unresponsive_since(&id(3)),
    };
    assert_eq!(reachability.number(1, Some(&last)).0, 6000, "this node is the partitioned one");
    reachability.answered(&id(2), at(7));
    assert_eq!(reachability.number(1, Some(&last)).0, 4000);
    // More members are lost. Claims made since the last response from a lost member were made during the
    // partition.
    let change = reachability.apply_event(&event(MemberState::Suspect, 2), &view(2, 1, 1, start), at(9));
    assert_eq!(change, ReachabilityChange::default());
    let change = reachability.apply_event(&event(MemberState::Suspect, 1), &view(1, 2, 1, start), at(10));
    assert_eq!(change.partitioned_since, Some(at(7)));
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn ended_claims_are_bounded_and_the_latest_are_kept() {
    let (mut ended, start) = (EndedClaims::default(), Instant::now());
    let key = |n: usize| (format!("{n:06}").into(), "quote/1".into());
    for n in 0..3 * MAX_ENDED {
        let at = start + Duration::from_millis(n as u64);
        ended.record_end(
            key(n),
            EndedClaim { number: n as u64, node: None, at, died: false, unresponsive_since: None },
        );
        assert!(ended.0.len() <= MAX_ENDED + 1);
        assert!(ended.get(&key(n)).is_some() && ended.get(&key(n.saturating_sub(MAX_ENDED / 4))).is_some());
    }
    let behind = ended.since(Some(&key(3 * MAX_ENDED - 3)), None).count();
    assert_eq!(behind, 2);
    ended.forget(start + RETENTION + Duration::from_millis(3 * MAX_ENDED as u64));
    assert_eq!(ended.0.len(), 0);
}
