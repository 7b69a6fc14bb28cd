use std::collections::BTreeSet;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;

use super::*;
use crate::membership::MemberMap;
use crate::wire::Wire;
use crate::wire::message::{Alive, IndirectPing};

mod neighbour;
mod silence;
mod watch;

/// The instance ID that the tests pass as the sender of each encrypted ack.
const ANSWERED_BY: u64 = 7;

/// A detector with a simulated clock and the peers `m1` to `mN`.
struct Fixture {
    detector: Detector,
    view: View,
    now: Instant,
    rng: Xoshiro256PlusPlus,
}

fn id(name: &str) -> NodeId {
    NodeId::new(name, 1)
}

fn addr(host: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host as u8], 7946))
}

/// Returns the peer `m{index}`, or the local node for index 0.
fn member(index: usize) -> Member {
    let name = if index == 0 { "self".into() } else { format!("m{index}") };
    Member::new(id(&name), addr(index), 4, Instant::now())
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

impl Fixture {
    fn new(members: usize) -> Self {
        Self::with(members, Config::lan())
    }

    fn with(members: usize, config: Config) -> Self {
        let now = Instant::now();
        let mut roster = MemberMap::new(0);
        for index in 0..=members {
            roster.put(Arc::new(member(index)));
        }
        let local = roster.get("self").unwrap().clone();
        let view = View::new(1, local, roster);

        let mut rng = Xoshiro256PlusPlus::seed_from_u64(9);
        let mut detector = Detector::new(Arc::new(config), now, &mut rng);
        // Neighbour probes are tested separately.
        detector.next_probe[ProbeKind::Neighbour as usize] = None;
        Self { detector, view, now, rng }
    }

    fn put(&mut self, member: Member) {
        let mut roster = self.view.members().clone();
        let member = Arc::new(member);
        roster.put(member.clone());
        let local = if member.name() == "self" { member } else { self.view.local().clone() };
        self.view = View::new(1, local, roster);
    }

    /// Advances the clock to the detector's next timer and returns the resulting actions.
    fn step(&mut self) -> Vec<Action> {
        self.now = self.detector.due().unwrap().max(self.now);
        self.detector.on_time(&self.view, self.now, &mut self.rng).into_vec()
    }

    fn ack(&mut self, seq: u32) -> Result<Option<Action>, ProbeDropReason> {
        self.detector.ack(Ack::empty(seq), ANSWERED_BY, &self.view, self.now)
    }

    fn ping(&self, ping: &Ping, from: usize) -> Result<Action, ProbeDropReason> {
        self.detector.ping(ping, addr(from), Piggyback::Yes, &Bytes::new(), &self.view, self.now)
    }

    fn indirect_ping(&mut self, request: &IndirectPing, from: usize) -> Result<Action, ProbeDropReason> {
        self.detector.indirect_ping(request, addr(from), &self.view, self.now, &mut self.rng)
    }

    fn stream_ping(&mut self, seq: u32, outcome: DialOutcome) -> Result<Actions, ProbeDropReason> {
        self.detector.dial_ended(seq, outcome, Route::default(), &self.view, self.now)
    }

    fn lose_pings(&mut self, count: usize) {
        for _ in 0..count {
            self.detector.losses.note_lost();
        }
    }

    /// Probes the next member, acknowledges the ping immediately and returns the member's name.
    fn probe(&mut self) -> String {
        let ping = pings(&self.step())[0].clone();
        self.ack(ping.seq).unwrap();
        ping.target.name().to_owned()
    }

    /// Runs one round in which the target never responds and `nacks` helpers send a nack.
    fn failed_round(&mut self, nacks: usize) -> Vec<Action> {
        let ping = self.step();
        assert_eq!(pings(&ping).len(), 1, "{ping:?}");

        let actions = self.step();
        for request in &requests(&actions)[..nacks] {
            self.detector.nack(&Nack { seq: request.seq }).unwrap();
        }
        self.step()
    }
}

fn messages(actions: &[Action]) -> impl Iterator<Item = &Message> {
    actions.iter().flat_map(|action| match action {
        Action::Send { messages, .. } => messages.as_slice(),
        _ => &[],
    })
}

fn pings(actions: &[Action]) -> Vec<&Ping> {
    let pings = messages(actions).filter_map(|message| match message {
        Message::Ping(ping) => Some(ping),
        _ => None,
    });
    pings.collect()
}

/// Returns the indirect ping requests in `actions`.
fn requests(actions: &[Action]) -> Vec<&IndirectPing> {
    let requests = messages(actions).filter_map(|message| match message {
        Message::IndirectPing(request) => Some(request),
        _ => None,
    });
    requests.collect()
}

#[test]
fn a_ping_that_is_answered_ends_the_round_and_is_measured() {
    let mut fixture = Fixture::new(3);
    let sent = fixture.step();
    let ping = pings(&sent)[0].clone();
    assert!(fixture.detector.expects(ping.seq));
    fixture.now += ms(20);
    let measured = fixture.ack(ping.seq).unwrap();
    assert_eq!(
        measured,
        Some(Action::Measured { id: ping.target, rtt: ms(20), payload: Bytes::new(), differs: false })
    );
    assert_eq!(fixture.ack(ping.seq), Err(ProbeDropReason::UnknownSequence), "a duplicate ack is rejected");
    assert_eq!(
        fixture.detector.due(),
        Some(fixture.now - ms(20) + ms(1000)),
        "the next round is an interval later"
    );
}

#[test]
fn unresponsive_member_is_pinged_indirectly_and_over_a_stream() {
    let mut fixture = Fixture::new(8);
    let target = pings(&fixture.step())[0].target.clone();
    let start = fixture.now;
    let asked = fixture.step();
    assert_eq!(fixture.now - start, ms(500));
    let requests = requests(&asked);
    assert_eq!(requests.len(), 3);
    assert!(requests.iter().all(|request| request.target == target));
    let stream = asked
        .iter()
        .find_map(|a| if let Action::StreamPing { deadline, .. } = a { Some(*deadline) } else { None });
    assert_eq!(stream, Some(start + ms(1000)));
    // An ack through any helper counts.
    assert_eq!(fixture.ack(requests[1].seq), Ok(None));
    assert_eq!(fixture.detector.score(), 0);
}

#[test]
fn indirect_pings_begin_when_an_ack_is_late_and_are_repeated() {
    let mut fixture = Fixture::new(8);
    for _ in 0..30 {
        let seq = pings(&fixture.step())[0].seq;
        fixture.now += ms(2);
        fixture.ack(seq).unwrap();
    }
    fixture.step();
    let start = fixture.now;
    let asked = fixture.step();
    assert_eq!(fixture.now - start, ms(50), "the floor is a tenth of the probe timeout, even with 2 ms acks");
    let seqs: Vec<u32> = requests(&asked).iter().map(|request| request.seq).collect();
    assert_eq!(seqs.len(), 3);
    fixture.detector.nack(&Nack { seq: seqs[1] }).unwrap();
    let again = fixture.step();
    assert_eq!(fixture.now - start, ms(500), "the retry happens when the nacks are overdue");
    let repeated: Vec<u32> = requests(&again).iter().map(|request| request.seq).collect();
    assert_eq!(repeated, [seqs[0], seqs[2]]);
    assert!(fixture.step().iter().any(|action| matches!(action, Action::Accuse { .. })));
    assert_eq!(fixture.now - start, ms(1000), "the suspicion still waits for the full interval");

    // An unhealthy node waits for the full timeout.
    fixture.detector.doubt(1);
    let start = fixture.now;
    fixture.step();
    assert_eq!(fixture.now - start, ms(500));
}

#[test]
fn indirect_pings_wait_for_the_full_timeout_without_measured_timeouts() {
    let mut fixture = Fixture::with(8, Config { measured_timeouts: false, ..Config::lan() });
    let seq = pings(&fixture.step())[0].seq;
    fixture.ack(seq).unwrap();

    fixture.step();
    let start = fixture.now;
    fixture.step();
    assert_eq!(fixture.now - start, ms(500));
    fixture.step();
    assert_eq!(fixture.now - start, ms(1000), "unresponsive helpers are not retried");
}

#[test]
fn stream_pings_can_be_disabled() {
    let streams = |config: Config| {
        let mut fixture = Fixture::with(8, config);
        let target = pings(&fixture.step())[0].target.name().to_owned();
        let asked = fixture.step();
        assert_eq!(requests(&asked).len(), 3);
        (target, asked.iter().filter(|a| matches!(a, Action::StreamPing { .. })).count())
    };
    let (target, on) = streams(Config::lan());
    assert_eq!(on, 1);
    assert_eq!(streams(Config { disable_tcp_pings: true, ..Config::lan() }).1, 0);
    let names = |name: &str| [name.to_owned()].into();
    let for_it = Config { disable_tcp_pings_for: names(&target), ..Config::lan() };
    assert_eq!(streams(for_it), (target, 0));
    let for_another = Config { disable_tcp_pings_for: names("another"), ..Config::lan() };
    assert_eq!(streams(for_another).1, 1);
}

#[test]
fn old_hashicorp_nodes_are_not_expected_to_nack_or_take_streams() {
    for (max, dialled, score) in [(5, true, 3), (3, true, 1), (2, false, 1)] {
        let mut fixture = Fixture::with(8, Config { wire: Wire::HashiCorp, ..Config::lan() });
        for n in 1..=8 {
            let mut old = member(n);
            old.versions.protocol.max = max;
            fixture.put(old);
        }
        fixture.step();
        let asked = fixture.step();
        assert_eq!(asked.iter().any(|action| matches!(action, Action::StreamPing { .. })), dialled, "{max}");
        while !fixture.step().iter().any(|action| matches!(action, Action::Accuse { .. })) {}
        assert_eq!(fixture.detector.score(), score, "{max}: three helpers did not respond");
    }
}

#[test]
fn unresponsive_member_is_suspected_at_the_end_of_the_interval() {
    let mut fixture = Fixture::new(8);
    let start = fixture.detector.due().unwrap();
    let actions = fixture.failed_round(3);
    assert_eq!(fixture.now - start, ms(1000));
    let Action::Accuse { incarnation: 4, evidence, .. } = &actions[0] else { panic!("{actions:?}") };
    assert_eq!(*evidence, Evidence::NoAnswer { direct: true, helpers: 3, nacks: 3, healthy: true });
}

#[test]
fn stream_ack_ends_the_round_immediately() {
    let mut fixture = Fixture::new(8);
    let seq = pings(&fixture.step())[0].seq;
    fixture.step();
    let mut dialled = |outcome| fixture.stream_ping(seq, outcome);
    // Without `count_refusals`, a refusal is ignored like a missing response.
    assert_eq!(dialled(DialOutcome::Unanswered), Ok(Actions::new()));
    assert_eq!(dialled(DialOutcome::Refused), Ok(Actions::new()));
    assert!(matches!(&dialled(DialOutcome::Answered).unwrap()[..], [Action::UdpLost { .. }]));
    assert_eq!(dialled(DialOutcome::Answered), Err(ProbeDropReason::UnknownSequence));
    assert!(!fixture.step().iter().any(|a| matches!(a, Action::Accuse { .. })));
}

#[test]
fn health_falls_with_each_missing_nack() {
    for (nacks, score) in [(3, 0), (2, 1), (0, 3)] {
        let mut fixture = Fixture::new(8);
        fixture.failed_round(nacks);
        assert_eq!(fixture.detector.score(), score, "{nacks} nacks");
    }
}

#[test]
fn health_falls_without_helpers_and_rises_with_each_answer() {
    let mut alone = Fixture::new(1);
    let seq = pings(&alone.step())[0].seq;
    alone.step();
    alone.detector.stream_connected(seq);
    let is_failure = |actions: &Vec<Action>| matches!(actions.first(), Some(Action::Accuse { .. }));
    let next_round = std::iter::repeat_with(|| alone.step()).find(is_failure).unwrap();
    assert_eq!(alone.detector.score(), 1, "no helpers were available");
    let seq = pings(&next_round)[0].seq;
    alone.ack(seq).unwrap();
    assert_eq!(alone.detector.score(), 0);
}

#[test]
fn a_nack_counts_once_however_often_it_comes() {
    let mut fixture = Fixture::new(8);
    fixture.step();
    let asked = fixture.step();
    let seq = requests(&asked)[0].seq;
    for _ in 0..5 {
        fixture.detector.nack(&Nack { seq }).unwrap();
    }
    let actions = fixture.step();
    let Action::Accuse { evidence: Evidence::NoAnswer { nacks, .. }, .. } = actions[0] else {
        panic!("{actions:?}")
    };
    assert_eq!(nacks, 1);
}

#[test]
fn poor_health_lengthens_the_round() {
    let mut fixture = Fixture::new(8);
    fixture.detector.doubt(2);
    let start = fixture.detector.due().unwrap();
    fixture.failed_round(3);
    assert_eq!(fixture.now - start, ms(3000));
    assert_eq!(
        fixture.detector.degraded_rounds(),
        2,
        "this round and the next round, which has already started"
    );
}

#[test]
fn suspect_gets_the_accusation_with_its_ping() {
    let mut fixture = Fixture::new(1);
    fixture.put(member(1).with_state(MemberState::Suspect, 6, fixture.now));
    let actions = fixture.step();
    let [Message::Ping(_), Message::Suspect(m)] = &messages(&actions).collect::<Vec<_>>()[..] else {
        panic!()
    };
    assert_eq!((m.id.name(), m.incarnation, &*m.from), ("m1", 6, "self"));
}

#[test]
fn ack_notifies_a_member_that_it_is_suspect_dead_or_left() {
    let mut fixture = Fixture::new(2);
    let ping = Ping { seq: 5, target: id("self"), from: id("m1") };
    for (state, told) in [(MemberState::Suspect, true), (MemberState::Dead, true), (MemberState::Left, true)]
    {
        fixture.put(member(1).with_state(state, 6, fixture.now));
        let response = fixture.ping(&ping, 1);
        let Ok(Action::Send { messages, .. }) = response else { panic!() };
        assert_eq!(messages.len() == 2, told, "{state}");
        let from_elsewhere = fixture.ping(&ping, 9);
        assert!(matches!(from_elsewhere, Ok(Action::Send { messages, .. }) if messages.len() == 1));
    }
}

#[test]
fn each_pass_probes_live_members_once_and_skips_dead_and_left() {
    let mut fixture = Fixture::new(20);
    fixture.put(member(3).with_state(MemberState::Dead, 4, fixture.now));
    fixture.put(member(4).with_state(MemberState::Left, 4, fixture.now));
    for _ in 0..3 {
        let probed: BTreeSet<_> = (0..18).map(|_| fixture.probe()).collect();
        assert_eq!(probed.len(), 18);
        assert!(!probed.contains("m3") && !probed.contains("m4"));
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn members_with_colliding_marks_are_both_probed() {
    let mut fixture = Fixture::new(5);
    let mut names = std::collections::HashMap::new();
    let twins = (0..).find_map(|n| {
        let name = format!("twin{n}");
        let other = names.insert(fixture.view.members().mark(&name), name.clone())?;
        Some([name, other])
    });
    let twins = twins.unwrap();
    for name in &twins {
        fixture.put(Member { id: id(name), ..member(9) });
    }
    for _ in 0..3 {
        let probed: BTreeSet<_> = (0..7).map(|_| fixture.probe()).collect();
        assert_eq!(probed.len(), 7);
        assert!(twins.iter().all(|name| probed.contains(name)), "{probed:?}");
    }
}

#[test]
fn probe_order_is_reshuffled_for_each_pass() {
    let mut fixture = Fixture::new(20);
    let [first, second] = [(); 2].map(|()| Vec::from_iter((0..20).map(|_| fixture.probe())));
    assert_ne!(first, second);
    assert!(!first.is_sorted() && !second.is_sorted());
}

#[test]
fn new_member_is_probed_within_two_passes() {
    let mut fixture = Fixture::new(5);
    fixture.probe();
    fixture.put(member(9));
    fixture.detector.newcomer(fixture.view.members().mark("m9"), 7, &mut fixture.rng);
    assert!((0..11).any(|_| fixture.probe() == "m9"));
}

#[test]
fn the_order_of_probes_is_bounded() {
    let mut fixture = Fixture::new(5);
    for i in 0..1000 {
        let mark = fixture.view.members().mark(&format!("x{i}"));
        fixture.detector.newcomer(mark, 5, &mut fixture.rng);
    }
    assert!(fixture.detector.order.marks.len() <= 26);
}

#[test]
fn an_interval_of_zero_switches_probing_off() {
    let fixture = Fixture::with(5, Config { probe_interval: Duration::ZERO, ..Config::lan() });
    assert_eq!(fixture.detector.due(), None);
}

#[test]
fn node_that_left_does_not_probe() {
    let mut fixture = Fixture::new(5);
    fixture.put(member(0).with_state(MemberState::Left, 4, fixture.now));
    assert!(fixture.step().is_empty());
}

#[test]
fn only_the_addressed_instance_acks_a_ping() {
    let fixture = Fixture::new(2);
    let ping = |target: NodeId| Ping { seq: 5, target, from: id("m1") };
    let response = |ping: &Ping, from| {
        fixture.detector.ping(
            ping,
            from,
            Piggyback::Yes,
            &Bytes::from_static(b"load"),
            &fixture.view,
            fixture.now,
        )
    };
    assert_eq!(response(&ping(id("other")), addr(1)), Err(ProbeDropReason::NotForMe));
    assert_eq!(response(&ping(NodeId::new("self", 99)), addr(1)), Err(ProbeDropReason::NotForMe));
    let Ok(Action::Send { to, messages, piggyback, .. }) = response(&ping(id("self")), addr(1)) else {
        panic!()
    };
    assert_eq!((to, piggyback), (addr(1), Piggyback::Yes));
    assert_eq!(messages[0], Message::Ack(Ack { seq: 5, payload: Bytes::from_static(b"load"), digest: None }));
}

#[test]
fn view_digest_is_sent_only_to_members() {
    let mut fixture = Fixture::new(2);
    fixture.view = fixture.view.clone().settled(Some(fixture.now));
    let told = |from: &str, at| {
        let ping = Ping { seq: 5, target: id("self"), from: id(from) };
        let Ok(Action::Send { messages, .. }) = fixture.ping(&ping, at) else { panic!() };
        let Message::Ack(ack) = &messages[0] else { panic!() };
        ack.digest
    };
    assert_eq!(told("m1", 1), Some(fixture.view.members().digest()));
    assert_eq!((told("m1", 2), told("stranger", 77)), (None, None));
}

#[test]
fn view_digest_differs_once_two_acks_in_a_row_differ() {
    let mut fixture = Fixture::new(4);
    fixture.view = fixture.view.clone().settled(Some(fixture.now));
    let own = fixture.view.members().digest();
    let mut said = |digest| {
        let ping = pings(&fixture.step())[0].clone();
        let ack = Ack { seq: ping.seq, payload: Bytes::new(), digest };
        let outcome = fixture.detector.ack(ack, ANSWERED_BY, &fixture.view, fixture.now);
        let Ok(Some(Action::Measured { differs, .. })) = outcome else { panic!("{outcome:?}") };
        differs
    };
    let digests = [Some(own ^ 1), Some(own), Some(own ^ 1), None, Some(own ^ 2), Some(own ^ 3), Some(own)];
    assert_eq!(digests.map(&mut said), [false, false, false, false, true, true, false]);
}

#[test]
fn unknown_sender_gets_a_bare_ack_at_its_source_address() {
    let fixture = Fixture::new(2);
    let ping = Ping { seq: 5, target: id("self"), from: id("stranger") };
    let response = fixture.detector.ping(
        &ping,
        addr(77),
        Piggyback::Yes,
        &vec![0; 400].into(),
        &fixture.view,
        fixture.now,
    );
    let Ok(Action::Send { to, messages, piggyback, .. }) = response else { panic!() };
    assert_eq!((to, piggyback), (addr(77), Piggyback::No));
    assert_eq!(messages[0], Message::Ack(Ack::empty(5)));
}

#[test]
fn indirect_ping_of_a_non_member_is_refused() {
    let mut fixture = Fixture::new(2);
    for (target, at) in [("nobody", 2), ("m2", 99)] {
        let request = IndirectPing { seq: 1, target: id(target), addr: addr(at), from: id("m1") };
        let response = fixture.indirect_ping(&request, 1);
        assert_eq!(response, Err(ProbeDropReason::UnknownTarget));
    }
}

#[test]
fn indirect_ping_from_unknown_sender_is_nacked_immediately() {
    let mut fixture = Fixture::new(2);
    let request = |from| IndirectPing { seq: 9, target: id("m2"), addr: addr(2), from: id(from) };
    for (from, at) in [("stranger", 77), ("m1", 77)] {
        let sent = fixture.indirect_ping(&request(from), at);
        let messages = SmallVec::from([Message::Nack(Nack { seq: 9 })]);
        let nack = Action::Send {
            to: addr(at),
            run: id(from).run(),
            messages,
            piggyback: Piggyback::No,
            report: None,
        };
        assert_eq!(sent, Ok(nack), "{from}");
    }
    assert!(fixture.detector.relays.is_empty());
    let sent = fixture.indirect_ping(&request("m1"), 1);
    assert!(matches!(sent, Ok(Action::Send { to, piggyback: Piggyback::Yes, .. }) if to == addr(2)));
    let oneself = IndirectPing { seq: 1, target: id("self"), addr: addr(0), from: id("m1") };
    let response = fixture.indirect_ping(&oneself, 1);
    assert_eq!(response, Err(ProbeDropReason::UnknownTarget));
}

#[test]
fn ack_is_bare_once_the_datagram_has_had_its_updates() {
    let fixture = Fixture::new(2);
    let ping = Ping { seq: 5, target: id("self"), from: id("m1") };
    let response = fixture.detector.ping(
        &ping,
        addr(1),
        Piggyback::No,
        &vec![0; 400].into(),
        &fixture.view,
        fixture.now,
    );
    let Ok(Action::Send { messages, piggyback, .. }) = response else { panic!() };
    assert_eq!(piggyback, Piggyback::No);
    assert_eq!(messages[..], [Message::Ack(Ack::empty(5))]);
}

#[test]
fn indirect_pings_are_limited_for_each_requester() {
    let config =
        Config { max_relays: 5, max_relays_per_source: 3, probe_interval: Duration::ZERO, ..Config::lan() };
    let mut fixture = Fixture::with(3, config);
    let ask = |fixture: &mut Fixture, from: usize| {
        let request =
            IndirectPing { seq: 70, target: id("m3"), addr: addr(3), from: id(&format!("m{from}")) };
        fixture.indirect_ping(&request, from)
    };
    let seqs: Vec<_> = (0..3).map(|_| pings(&[ask(&mut fixture, 1).unwrap()])[0].seq).collect();
    assert_eq!(ask(&mut fixture, 1), Err(ProbeDropReason::TooManyRelaysOfSource));
    assert!(ask(&mut fixture, 2).is_ok() && ask(&mut fixture, 2).is_ok(), "the limit is per requester");
    assert_eq!(ask(&mut fixture, 2), Err(ProbeDropReason::TooManyRelays));
    // Acknowledged and expired requests both free up capacity.
    fixture.ack(seqs[0]).unwrap();
    assert!(ask(&mut fixture, 1).is_ok());
    assert_eq!(ask(&mut fixture, 1), Err(ProbeDropReason::TooManyRelaysOfSource));
    while fixture.detector.due().is_some() {
        fixture.step();
    }
    assert!(fixture.detector.relays.is_empty());
    assert!(ask(&mut fixture, 1).is_ok());
}

#[test]
fn helper_forwards_an_ack_or_sends_an_early_nack() {
    let config = Config {
        probe_interval: Duration::ZERO,
        count_refusals: false,
        early_verdicts: false,
        ..Config::lan()
    };
    let mut fixture = Fixture::with(2, config);
    let request = IndirectPing { seq: 70, target: id("m2"), addr: addr(2), from: id("m1") };
    let start = fixture.now;
    let sent = fixture.indirect_ping(&request, 1).unwrap();
    let seq = pings(&[sent])[0].seq;
    let late = fixture.step();
    assert_eq!(messages(&late).collect::<Vec<_>>(), [&Message::Nack(Nack { seq: 70 })]);
    assert_eq!(fixture.now - start, fixture.detector.config.nack_delay());
    // A late ack is still forwarded, but only once.
    let Ok(Some(Action::Send { to, messages, .. })) = fixture.ack(seq) else { panic!() };
    assert_eq!((to, &messages[0]), (addr(1), &Message::Ack(Ack::empty(70))));
    assert_eq!(fixture.ack(seq), Err(ProbeDropReason::UnknownSequence));
}

#[test]
fn prober_that_is_refused_waits_briefly_for_its_helpers_and_suspects_the_target() {
    let mut fixture = Fixture::with(8, Config { count_refusals: true, ..Config::lan() });
    let seq = pings(&fixture.step())[0].seq;
    let start = fixture.now;
    fixture.step();
    assert_eq!(fixture.stream_ping(seq, DialOutcome::Refused), Ok(Actions::new()));
    let actions = fixture.step();
    assert!(matches!(&actions[..], [Action::Accuse { evidence: Evidence::Refused, .. }]), "{actions:?}");
    assert_eq!((fixture.now - start, fixture.detector.score()), (ms(700), 0));
}

#[test]
fn helper_dials_before_its_nack_and_suspects_a_target_that_refuses() {
    let config = Config { count_refusals: true, probe_interval: Duration::ZERO, ..Config::lan() };
    let mut fixture = Fixture::with(2, config);
    let request = IndirectPing { seq: 70, target: id("m2"), addr: addr(2), from: id("m1") };
    let start = fixture.now;
    fixture.indirect_ping(&request, 1).unwrap();
    let dials = fixture.step();
    let [Action::StreamPing { seq, addr: to, .. }] = dials[..] else { panic!("{dials:?}") };
    assert_eq!((fixture.now - start, to), (fixture.detector.config.nack_delay() / 4, addr(2)));
    let told = fixture.stream_ping(seq, DialOutcome::Refused).unwrap();
    let all: Vec<_> = messages(&told).collect();
    assert!(
        matches!(&all[..], [Message::Nack(Nack { seq: 70 }), Message::Suspect(s)] if s.evidence == Evidence::Refused)
    );
    assert!(matches!(&told[1], Action::Accuse { incarnation: 4, evidence: Evidence::Refused, .. }));

    // The helper sends a plain nack on time if the connection is not refused, or if the helper has left the
    // cluster.
    for outcome in [DialOutcome::Unanswered, DialOutcome::Refused] {
        fixture.indirect_ping(&request, 1).unwrap();
        let start = fixture.now;
        let dials = fixture.step();
        let [Action::StreamPing { seq, .. }] = dials[..] else { panic!("{dials:?}") };
        assert_eq!(fixture.stream_ping(seq, outcome), Ok(Actions::new()));
        let mut late = Vec::new();
        while late.is_empty() {
            late = fixture.step();
        }
        assert_eq!(messages(&late).collect::<Vec<_>>(), [&Message::Nack(Nack { seq: 70 })]);
        assert_eq!(fixture.now - start, fixture.detector.config.nack_delay());
        let left = member(0).with_state(MemberState::Left, 5, fixture.now);
        fixture.put(left);
    }
}

/// Runs one liveness check to completion and returns the final actions. An `outcome` of `None` means no
/// response at all.
fn checked(fixture: &mut Fixture, outcome: Option<DialOutcome>) -> Vec<Action> {
    // Disable regular probes.
    fixture.detector.next_probe = [None, None];
    let ping = fixture.step();
    let seq = pings(&ping)[0].seq;
    assert!(matches!(ping[..], [Action::Send { to, .. }] if to == addr(1)));
    if outcome != Some(DialOutcome::Answered) {
        let dial = fixture.step();
        assert!(matches!(dial[..], [Action::StreamPing { addr: to, .. }] if to == addr(1)));
    }

    let actions = match outcome {
        Some(DialOutcome::Answered) => fixture.ack(seq).unwrap().into_iter().collect(),
        Some(outcome) => fixture.stream_ping(seq, outcome).unwrap().into_vec(),
        None => fixture.step(),
    };
    assert!(fixture.detector.due().is_none() && fixture.detector.expected.is_empty());
    actions
}

#[test]
fn member_whose_name_is_claimed_is_checked_out_of_turn() {
    let silence = Evidence::NoAnswer { direct: true, helpers: 0, nacks: 0, healthy: true };
    let outcomes = [
        (None, Some(silence)),
        (Some(DialOutcome::Refused), Some(Evidence::Refused)),
        (Some(DialOutcome::Answered), None),
    ];
    for (outcome, evidence) in outcomes {
        let mut fixture = Fixture::new(1);
        fixture.detector.claimed(id("m1"), fixture.now);
        fixture.detector.claimed(id("m1"), fixture.now);
        let accused = evidence.map(|evidence| Action::Accuse { id: id("m1"), incarnation: 4, evidence });
        assert_eq!(checked(&mut fixture, outcome), Vec::from_iter(accused));
    }
}

#[test]
fn claimant_is_admitted_only_if_it_responds() {
    for (outcome, found) in
        [(None, false), (Some(DialOutcome::Refused), false), (Some(DialOutcome::Answered), true)]
    {
        let mut fixture = Fixture::new(0);
        fixture.detector.claimant(Arc::new(member(1)), fixture.now);
        let found = found.then(|| Action::Found { alive: Box::new(Alive::of(&member(1))) });
        assert_eq!(checked(&mut fixture, outcome), Vec::from_iter(found));
    }
}

#[test]
fn liveness_check_is_dropped_when_the_member_is_gone() {
    let mut fixture = Fixture::new(1);
    fixture.detector.next_probe = [None, None];
    fixture.detector.claimed(id("m1"), fixture.now);
    fixture.put(member(1).with_state(MemberState::Dead, 4, fixture.now));
    assert!(fixture.step().is_empty() && fixture.detector.due().is_none());
}

#[test]
fn indirect_pings_for_others_are_bounded_and_end() {
    let config = Config { max_relays: 2, probe_interval: Duration::ZERO, ..Config::lan() };
    let mut fixture = Fixture::with(2, config);
    let request = IndirectPing { seq: 70, target: id("m2"), addr: addr(2), from: id("m1") };
    let ask = |fixture: &mut Fixture| fixture.indirect_ping(&request, 1);
    assert!(ask(&mut fixture).is_ok() && ask(&mut fixture).is_ok());
    assert_eq!(ask(&mut fixture), Err(ProbeDropReason::TooManyRelays));
    while fixture.detector.due().is_some() {
        fixture.step();
    }
    assert!(fixture.detector.expected.is_empty());
    assert!(ask(&mut fixture).is_ok());
}

#[test]
fn the_number_of_a_ping_cannot_be_guessed_from_the_last_one() {
    let mut fixture = Fixture::new(5);
    let mut seqs: Vec<u32> = (0..50)
        .map(|_| {
            let seq = pings(&fixture.step())[0].seq;
            fixture.ack(seq).unwrap();
            seq
        })
        .collect();
    let steps = seqs.windows(2).filter(|pair| pair[1].wrapping_sub(pair[0]) < 1000).count();
    assert_eq!(steps, 0);
    seqs.sort_unstable();
    seqs.dedup();
    assert_eq!(seqs.len(), 50);
    assert_eq!(fixture.ack(seqs[0].wrapping_add(1)), Err(ProbeDropReason::UnknownSequence));
}

#[test]
fn round_is_discarded_after_a_local_stall() {
    let mut fixture = Fixture::new(8);
    fixture.step();
    fixture.now += Duration::from_secs(60);
    let actions = fixture.detector.on_time(&fixture.view, fixture.now, &mut fixture.rng);
    assert!(!actions.iter().any(|a| matches!(a, Action::Accuse { .. })), "{actions:?}");
    assert_eq!(fixture.detector.score(), 1, "the stall worsens local health");
}

#[test]
fn send_failure_starts_indirect_pings_and_shows_in_the_evidence() {
    let mut fixture = Fixture::new(8);
    let seq = pings(&fixture.step())[0].seq;
    let start = fixture.now;
    fixture.detector.send_failed(seq, fixture.now);
    let asked = fixture.step();
    assert_eq!((fixture.now - start, requests(&asked).len()), (ms(0), 3));
    let actions = fixture.step();
    let Action::Accuse { evidence: Evidence::NoAnswer { direct, .. }, .. } = actions[0] else {
        panic!("{actions:?}")
    };
    assert!(!direct);
}

/// Starts an application ping of any instance of the node `name`.
fn ask(fixture: &mut Fixture, name: &str, to: usize) -> (u32, Action) {
    let target = NodeId::new(name, NodeId::ANY_RUN);
    fixture.detector.ask(target, addr(to), &fixture.view, fixture.now, &mut fixture.rng).unwrap()
}

#[test]
fn application_ping_finds_any_node_of_the_name_and_is_measured() {
    let mut fixture = Fixture::new(2);
    for (name, to) in [("m1", 1), ("m1", 77), ("stranger", 77)] {
        let (seq, sent) = ask(&mut fixture, name, to);
        let ping = pings(std::slice::from_ref(&sent))[0].clone();
        assert_eq!(ping.target, NodeId::new(name, NodeId::ANY_RUN));
        let Action::Send { to: at, run, piggyback: news, report, .. } = sent else { panic!() };
        assert_eq!((at, run, news, report), (addr(to), NodeId::ANY_RUN, Piggyback::No, Some(seq)));
        assert!(fixture.detector.expects(seq));
        fixture.now += ms(30);
        assert_eq!(fixture.ack(seq), Ok(Some(Action::Answered { seq, rtt: ms(30), by: ANSWERED_BY })));
        assert_eq!(fixture.ack(seq), Err(ProbeDropReason::UnknownSequence));
    }
}

#[test]
fn application_ping_without_an_answer_ends_at_the_probe_timeout() {
    let config = Config { probe_interval: Duration::ZERO, ..Config::lan() };
    let mut fixture = Fixture::with(2, config);
    let (seq, _) = ask(&mut fixture, "m1", 1);
    let start = fixture.now;
    assert_eq!(fixture.step(), [Action::Unanswered { seq, why: PingFailure::InTime }]);
    assert_eq!(fixture.now - start, ms(500));
    assert_eq!((fixture.ack(seq), fixture.detector.score()), (Err(ProbeDropReason::UnknownSequence), 0));
    let (seq, _) = ask(&mut fixture, "m1", 1);
    let failed = fixture.detector.send_failed(seq, fixture.now);
    assert_eq!(failed, Some(Action::Unanswered { seq, why: PingFailure::NotSent }));
    assert_eq!(fixture.detector.due(), None, "no timer remains");
}

#[test]
fn application_pings_are_bounded_and_make_room_when_they_end() {
    let mut fixture = Fixture::new(2);
    for _ in 0..MAX_PENDING_PINGS {
        ask(&mut fixture, "m1", 1);
    }
    let more =
        |b: &mut Fixture| b.detector.ask(NodeId::anybody(), addr(1), &b.view, b.now, &mut b.rng).map(drop);
    assert_eq!(more(&mut fixture), Err(TooManyPings));
    fixture.now += ms(500);
    fixture.detector.on_time(&fixture.view, fixture.now, &mut fixture.rng);
    assert_eq!(more(&mut fixture), Ok(()));
}

#[test]
fn ping_for_any_run_is_matched_by_name() {
    let fixture = Fixture::new(2);
    let ping = |name| Ping { seq: 5, target: NodeId::new(name, NodeId::ANY_RUN), from: id("m1") };
    assert!(fixture.ping(&ping("self"), 1).is_ok());
    let other = fixture.ping(&ping("other"), 1);
    assert_eq!(other, Err(ProbeDropReason::NotForMe));
}

#[test]
fn ack_is_measured_only_within_the_probe_timeout() {
    let mut fixture = Fixture::new(8);
    let seq = pings(&fixture.step())[0].seq;
    fixture.now += ms(500);
    let in_time = fixture.detector.ack(
        Ack { seq, payload: Bytes::from_static(b"load"), digest: None },
        ANSWERED_BY,
        &fixture.view,
        fixture.now,
    );
    assert!(
        matches!(in_time, Ok(Some(Action::Measured { rtt, payload, .. })) if rtt == ms(500) && payload == "load")
    );

    let seq = pings(&fixture.step())[0].seq;
    fixture.step();
    fixture.now += ms(1);
    let score = fixture.detector.score();
    assert_eq!(fixture.ack(seq), Ok(None), "late");
    assert_eq!(fixture.detector.score(), score);
    assert!(!fixture.detector.expects(seq), "a late ack still ends the round");
}
