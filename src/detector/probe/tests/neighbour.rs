use std::collections::BTreeMap;

use super::*;

/// Creates a detector with `members` peers that runs only neighbour probes.
fn watcher(members: usize) -> Fixture {
    let mut fixture = Fixture::new(members);
    fixture.detector.next_probe = [None, Some(fixture.now)];
    fixture
}

/// Runs the next probe, acknowledges it and returns the index of the probed member.
fn next(fixture: &mut Fixture) -> usize {
    fixture.probe()[1..].parse().unwrap()
}

#[test]
fn neighbour_is_pinged_in_each_interval() {
    let mut fixture = watcher(20);
    let (start, neighbour) = (fixture.now, next(&mut fixture));
    assert_eq!([(); 4].map(|()| next(&mut fixture)), [neighbour; 4]);
    assert_eq!(fixture.now - start, ms(4000));
}

#[test]
fn neighbour_is_pinged_together_with_the_random_member_and_no_later() {
    let mut fixture = watcher(20);
    let random = fixture.now + ms(300);
    fixture.detector.next_probe[ProbeKind::Random as usize] = Some(random);
    next(&mut fixture);
    assert_eq!(fixture.detector.next_probe, [Some(random); 2]);
    fixture.step();
    assert_eq!(fixture.detector.next_probe, [Some(random + ms(1000)); 2]);
}

#[test]
fn neighbour_that_pings_is_not_pinged() {
    let mut fixture = watcher(20);
    let neighbour = next(&mut fixture);
    let next_ping =
        |fixture: &Fixture| fixture.detector.next_probe[ProbeKind::Neighbour as usize].unwrap() - fixture.now;
    let ping = |from: usize| Ping { seq: 1, target: id("self"), from: member(from).id.clone() };
    fixture.now += ms(900);
    let stranger = neighbour % 20 + 1;
    for (ping, from) in [(ping(stranger), stranger), (ping(neighbour), stranger)] {
        fixture.detector.pinged_by(&ping, addr(from), &fixture.view, fixture.now);
        assert_eq!(
            next_ping(&fixture),
            ms(100),
            "a ping from another member or address must not postpone the probe"
        );
    }
    fixture.detector.pinged_by(&ping(neighbour), addr(neighbour), &fixture.view, fixture.now);
    assert!(next_ping(&fixture) > ms(1000), "the probe waits for the neighbour's next ping");
    assert!(next_ping(&fixture) < ms(1600));
}

#[test]
fn neighbour_that_is_suspect_gives_way_to_another() {
    let mut fixture = watcher(20);
    let mut seen = vec![next(&mut fixture)];
    for (state, rev) in [MemberState::Suspect, MemberState::Dead, MemberState::Left].into_iter().zip(2..) {
        fixture.put(member(*seen.last().unwrap()).with_state(state, 6, fixture.now));
        fixture.view = View::new(rev, fixture.view.local().clone(), fixture.view.members().clone());
        let other = next(&mut fixture);
        assert!(!seen.contains(&other), "{seen:?}, {other}");
        seen.push(other);
    }
}

#[test]
fn every_member_is_probed_by_a_neighbour() {
    for n in 2..40 {
        let mut members = MemberMap::new(0);
        for index in 0..n {
            members.put(Arc::new(member(index)));
        }
        let neighbour = |local: &Arc<Member>| {
            let view = View::new(1, local.clone(), members.clone());
            (local.name().to_owned(), Neighbour::default().of(&view).unwrap().name().to_owned())
        };
        let of: BTreeMap<_, _> = members.iter().map(neighbour).collect();
        assert_eq!(
            of.values().collect::<BTreeSet<_>>().len(),
            n,
            "every member is the neighbour of some member"
        );
        let pairs = of.iter().filter(|(member, neighbour)| of[*neighbour] == **member).count();
        assert_eq!(pairs, if n % 2 == 0 { n } else { n - 3 });
    }
}

#[test]
fn neighbour_probe_is_skipped_during_a_random_probe_of_the_neighbour() {
    let mut fixture = watcher(1);
    fixture.detector.next_probe = [Some(fixture.now), Some(fixture.now + ms(10))];
    assert_eq!(pings(&fixture.step()).len(), 1);
    assert_eq!(pings(&fixture.step()).len(), 0, "the first ping is still pending");
}

#[test]
fn slow_neighbour_probes_do_not_block_random_probes() {
    let mut fixture = watcher(1);
    fixture.detector.next_probe = [Some(fixture.now + ms(10)), Some(fixture.now)];
    let accused = std::iter::repeat_with(|| fixture.step()).take(20).flatten();
    let accused = accused.filter(|action| matches!(action, Action::Accuse { .. })).count();
    assert!(accused > 1, "{accused} times");
}

#[test]
fn refused_neighbour_connection_starts_indirect_pings_immediately() {
    let mut fixture = watcher(20);
    let seq = pings(&fixture.step())[0].seq;
    assert!(matches!(fixture.step()[..], [Action::StreamPing { .. }]));
    fixture.stream_ping(seq, DialOutcome::Refused).unwrap();
    let refused = fixture.now;
    let actions = fixture.step();
    assert_eq!((actions.len(), requests(&actions).len(), fixture.now), (3, 3, refused));
}

#[test]
fn neighbour_that_pings_is_pinged_before_the_last_ack_is_too_old() {
    let mut fixture = watcher(20);
    let answered = fixture.now;
    let neighbour = next(&mut fixture);
    let ping = Ping { seq: 1, target: id("self"), from: member(neighbour).id };
    for after in [900, 1900] {
        fixture.detector.pinged_by(&ping, addr(neighbour), &fixture.view, answered + ms(after));
    }
    assert_eq!(fixture.detector.due(), Some(answered + ms(2500)));
}

#[test]
fn each_suspect_is_probed_once_while_digests_differ() {
    let mut fixture = Fixture::new(200);
    fixture.put(member(9).with_state(MemberState::Suspect, 4, fixture.now));
    fixture.put(member(3).with_state(MemberState::Suspect, 4, fixture.now + ms(1)));
    fixture.view = fixture.view.clone().settled(Some(fixture.now));
    let own = fixture.view.members().digest();
    // Returns the member, if any, that is probed immediately after an ack from a random member.
    let mut after_ack = |digest| {
        fixture.detector.next_probe[ProbeKind::Neighbour as usize] = Some(fixture.now + ms(60_000));
        let ack = Ack { seq: pings(&fixture.step())[0].seq, payload: Bytes::new(), digest: Some(digest) };
        fixture.detector.ack(ack, ANSWERED_BY, &fixture.view, fixture.now).unwrap();
        (fixture.detector.due() == Some(fixture.now)).then(|| fixture.probe())
    };
    let probed = [own, own, own ^ 1, own ^ 1, own ^ 1, own ^ 1].map(&mut after_ack);
    assert_eq!(probed.each_ref().map(Option::as_deref), [None, None, None, Some("m9"), Some("m3"), None]);
}
