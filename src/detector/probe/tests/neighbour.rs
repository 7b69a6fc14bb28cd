use super::*;

/// A node among so many others that pings its neighbour alone.
fn watcher(members: usize) -> Bench {
    let mut bench = Bench::new(members);
    bench.detector.next_probe = [None, Some(bench.now)];
    bench
}

/// The member that is pinged next; it answers.
fn next(bench: &mut Bench) -> usize {
    bench.probe()[1..].parse().unwrap()
}

#[test]
fn neighbour_is_pinged_in_each_interval() {
    let mut bench = watcher(20);
    let (start, neighbour) = (bench.now, next(&mut bench));
    assert_eq!([(); 4].map(|()| next(&mut bench)), [neighbour; 4]);
    assert_eq!(bench.now - start, ms(4000));
}

#[test]
fn neighbour_is_pinged_together_with_the_random_member_and_no_later() {
    let mut bench = watcher(20);
    let random = bench.now + ms(300);
    bench.detector.next_probe[Turn::Random as usize] = Some(random);
    next(&mut bench);
    assert_eq!(bench.detector.next_probe, [Some(random); 2]);
    bench.step();
    assert_eq!(bench.detector.next_probe, [Some(random + ms(1000)); 2]);
}

#[test]
fn neighbour_that_pings_is_not_pinged() {
    let mut bench = watcher(20);
    let neighbour = next(&mut bench);
    let next_ping = |bench: &Bench| bench.detector.next_probe[Turn::Neighbour as usize].unwrap() - bench.now;
    let ping = |from: usize| Ping { seq: 1, target: id("self"), from: member(from).id.clone() };
    bench.now += ms(900);
    let stranger = neighbour % 20 + 1;
    for (ping, from) in [(ping(stranger), stranger), (ping(neighbour), stranger)] {
        bench.detector.pinged_by(&ping, addr(from), &bench.view, bench.now);
        assert_eq!(next_ping(&bench), ms(100), "a ping by another member, or from another's address");
    }
    bench.detector.pinged_by(&ping(neighbour), addr(neighbour), &bench.view, bench.now);
    assert!(next_ping(&bench) > ms(1000), "its next ping has time to come");
    assert!(next_ping(&bench) < ms(1600));
}

#[test]
fn neighbour_that_is_suspect_gives_way_to_another() {
    let mut bench = watcher(20);
    let mut seen = vec![next(&mut bench)];
    for (state, rev) in [MemberState::Suspect, MemberState::Dead, MemberState::Left].into_iter().zip(2..) {
        bench.put(member(*seen.last().unwrap()).turned(state, 6, bench.now));
        bench.view = View::new(rev, bench.view.local().clone(), bench.view.members().clone());
        let other = next(&mut bench);
        assert!(!seen.contains(&other), "{seen:?}, {other}");
        seen.push(other);
    }
}

#[test]
fn each_member_has_a_neighbour_that_looks_after_it() {
    for n in 2..40 {
        let mut members = MemberMap::new(0);
        (0..n).for_each(|n| drop(members.put(Arc::new(member(n)))));
        let neighbour = |local: &Arc<Member>| {
            let view = View::new(1, local.clone(), members.clone());
            (local.name().to_owned(), Neighbour::default().of(&view).unwrap().name().to_owned())
        };
        let of: BTreeMap<_, _> = members.iter().map(neighbour).collect();
        assert_eq!(of.values().collect::<BTreeSet<_>>().len(), n, "each one is somebody's");
        let pairs = of.iter().filter(|(member, neighbour)| of[*neighbour] == **member).count();
        assert_eq!(pairs, if n % 2 == 0 { n } else { n - 3 });
    }
}

#[test]
fn neighbour_whose_random_turn_runs_is_left_out() {
    let mut bench = watcher(1);
    bench.detector.next_probe = [Some(bench.now), Some(bench.now + ms(10))];
    assert_eq!(pings(&bench.step()).len(), 1);
    assert_eq!(pings(&bench.step()).len(), 0, "the answer to the first ping is still to come");
}

#[test]
fn neighbour_is_accused_in_its_random_turn_however_long_its_own_ones_take() {
    let mut bench = watcher(1);
    bench.detector.next_probe = [Some(bench.now + ms(10)), Some(bench.now)];
    let accused = std::iter::repeat_with(|| bench.step()).take(20).flatten();
    let accused = accused.filter(|action| matches!(action, Action::Accuse { .. })).count();
    assert!(accused > 1, "{accused} times");
}

#[test]
fn neighbour_that_refuses_a_connection_is_pinged_through_others_at_once() {
    let mut bench = watcher(20);
    let seq = pings(&bench.step())[0].seq;
    assert!(matches!(bench.step()[..], [Action::StreamPing { .. }]));
    bench.stream_ping(seq, StreamPingOutcome::Refused).unwrap();
    let refused = bench.now;
    let actions = bench.step();
    assert_eq!((actions.len(), requests(&actions).len(), bench.now), (3, 3, refused));
}

#[test]
fn neighbour_that_pings_is_pinged_before_the_last_ack_is_too_old() {
    let mut bench = watcher(20);
    let answered = bench.now;
    let neighbour = next(&mut bench);
    let ping = Ping { seq: 1, target: id("self"), from: member(neighbour).id };
    for after in [900, 1900] {
        bench.detector.pinged_by(&ping, addr(neighbour), &bench.view, answered + ms(after));
    }
    assert_eq!(bench.detector.due(), Some(answered + ms(2500)));
}

#[test]
fn each_suspect_gets_one_turn_of_the_neighbour_while_digests_differ() {
    let mut bench = Bench::new(200);
    bench.put(member(9).turned(MemberState::Suspect, 4, bench.now));
    bench.put(member(3).turned(MemberState::Suspect, 4, bench.now + ms(1)));
    bench.view = bench.view.clone().settled(Some(bench.now));
    let own = bench.view.members().digest();
    // The members that are pinged at once after an ack of a random member.
    let mut after_ack = |digest| {
        bench.detector.next_probe[Turn::Neighbour as usize] = Some(bench.now + ms(60_000));
        let ack = Ack { seq: pings(&bench.step())[0].seq, payload: Bytes::new(), digest: Some(digest) };
        bench.detector.ack(ack, ANSWERED_BY, &bench.view, bench.now).unwrap();
        (bench.detector.due() == Some(bench.now)).then(|| bench.probe())
    };
    let probed = [own, own, own ^ 1, own ^ 1, own ^ 1, own ^ 1].map(&mut after_ack);
    assert_eq!(probed.each_ref().map(Option::as_deref), [None, None, None, Some("m9"), Some("m3"), None]);
}
