//! Tests of the priority numbers of claims, and of the record of ended claims.

use actix_memberlist::member_info::{Accusation, Evidence};
use memberlist_protocol::membership::MemberMap;

use super::*;

fn id(index: u32) -> NodeId {
    NodeId::new(format!("n{index}"), u64::from(index) + 1)
}

fn member(index: u32, state: MemberState, now: Instant) -> Arc<Member> {
    let addr = std::net::SocketAddr::from(([10, 0, 0, index as u8], 7946));
    let mut member = Member::new(id(index), addr, 1, now);
    member.state = state;
    member.into()
}

/// Builds the view of node 0 with the given numbers of alive, suspected and dead members.
fn view(alive: u32, suspected: u32, dead: u32, now: Instant) -> View {
    let mut members = MemberMap::new(0);
    for index in 0..alive + suspected + dead {
        let state = if index < alive {
            MemberState::Alive
        } else if index < alive + suspected {
            MemberState::Suspect
        } else {
            MemberState::Dead
        };
        members.put(member(index, state, now));
    }
    View::new(1, member(0, MemberState::Alive, now), members)
}

#[test]
fn claim_number_follows_the_table() {
    let now = Instant::now();
    let released =
        EndedClaim { priority: 5000, node: None, ended_at: now, has_died: false, unresponsive_since: None };
    let crashed = EndedClaim { has_died: true, ..released.clone() };
    let previous_claims = [None, Some(&released), Some(&crashed)];

    let cases = [(1, 0, true), (1, 1, true), (2, 2, true), (2, 3, false), (1, 4, false)];
    for (reachable, lost, has_half) in cases {
        for dead in 0..=lost {
            let reachability = Reachability::new(&view(reachable, lost - dead, dead, now), now);
            let numbers = previous_claims.map(|previous| reachability.priorities(70_000, previous).initial);
            let expected = if has_half { [70_000, 4999, 4000] } else { [70_000 + (1 << 40), 6000, 6000] };
            assert_eq!(numbers, expected, "{reachable} of {}", reachable + lost);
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

    reachability.record_response(&id(1), at(1));
    reachability.apply_event(&event(MemberState::Suspect, 3), &view(3, 1, 0, start), at(2));
    reachability.apply_event(&event(MemberState::Dead, 3), &view(3, 0, 1, start), at(6));
    assert_eq!(reachability.unresponsive_since(&id(3)), Some(at(2)));

    let previous = EndedClaim {
        priority: 5000,
        node: None,
        ended_at: at(6),
        has_died: true,
        unresponsive_since: reachability.unresponsive_since(&id(3)),
    };
    assert_eq!(reachability.priorities(1, Some(&previous)).initial, 6000, "this node is the partitioned one");
    reachability.record_response(&id(2), at(7));
    assert_eq!(reachability.priorities(1, Some(&previous)).initial, 4000);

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
    let mut ended = EndedClaims::default();
    let start = Instant::now();
    let key = |n: usize| (format!("{n:06}").into(), "quote/1".into());

    for n in 0..3 * MAX_ENDED {
        let ended_at = start + Duration::from_millis(n as u64);
        let claim = EndedClaim {
            priority: n as u64,
            node: None,
            ended_at,
            has_died: false,
            unresponsive_since: None,
        };
        ended.record_end(key(n), claim);
        assert!(ended.by_key.len() <= MAX_ENDED + 1);
        assert!(ended.get(&key(n)).is_some());
        assert!(ended.get(&key(n.saturating_sub(MAX_ENDED / 4))).is_some());
    }

    let later_claims = ended.since(Some(&key(3 * MAX_ENDED - 3)), None).count();
    assert_eq!(later_claims, 2);

    ended.forget_expired(start + RETENTION + Duration::from_millis(3 * MAX_ENDED as u64));
    assert_eq!(ended.by_key.len(), 0);
}
