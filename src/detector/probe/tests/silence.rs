use super::*;

/// A peer that was asked for an indirect ping.
struct AskedHelper {
    addr: SocketAddr,
    request: IndirectPing,
}

/// A round in which three helpers have been asked.
struct IndirectRound {
    fixture: Fixture,
    /// The sequence number of the direct ping.
    seq: u32,
    helpers: Vec<AskedHelper>,
}

fn indirect_round() -> IndirectRound {
    let mut fixture = Fixture::new(8);
    let seq = pings(&fixture.step())[0].seq;

    let mut helpers = Vec::new();
    for action in fixture.step() {
        if let Action::Send { to, messages, .. } = action
            && let Message::IndirectPing(request) = &messages[0]
        {
            helpers.push(AskedHelper { addr: to, request: request.clone() });
        }
    }
    IndirectRound { fixture, seq, helpers }
}

fn nack(fixture: &mut Fixture, helper: &AskedHelper) {
    fixture.detector.nack(&Nack { seq: helper.request.seq }).unwrap();
}

/// Delivers a helper's nack, followed by its report that the host is unreachable.
fn report_silence(fixture: &mut Fixture, helper: &AskedHelper) {
    nack(fixture, helper);

    let reporter = fixture.view.all().find(|member| member.addr == helper.addr).unwrap();
    let report = Suspect {
        id: helper.request.target.clone(),
        incarnation: 4,
        from: reporter.id.shared_name().clone(),
        evidence: Evidence::Silent { helpers: 0 },
    };
    assert!(fixture.detector.expects_report(&report, helper.addr));
    assert!(!fixture.detector.expects_report(&report, addr(99)), "from another address");
    let by_another_name = Suspect { from: "stranger".into(), ..report.clone() };
    assert!(!fixture.detector.expects_report(&by_another_name, helper.addr));
    let own_suspicion = Suspect { evidence: Evidence::Silent { helpers: 1 }, ..report.clone() };
    assert!(!fixture.detector.expects_report(&own_suspicion, helper.addr));

    fixture.detector.report(&report, helper.addr, fixture.now).unwrap();
}

/// Finishes the round and returns its evidence and the time elapsed since the helpers responded.
fn verdict(fixture: &mut Fixture) -> (Evidence, Duration) {
    let start = fixture.now;
    loop {
        for action in fixture.step() {
            if let Action::Accuse { evidence, .. } = action {
                return (evidence, fixture.now - start);
            }
        }
    }
}

#[test]
fn round_ends_once_all_helpers_find_the_host_silent() {
    let IndirectRound { mut fixture, helpers, .. } = indirect_round();
    fixture.now += ms(400);
    for helper in &helpers {
        report_silence(&mut fixture, helper);
    }
    assert_eq!(verdict(&mut fixture), (Evidence::Silent { helpers: 3 }, ms(0)));
    assert_eq!(fixture.detector.score(), 0);
}

#[test]
fn member_that_has_refuted_gets_the_whole_probe_interval() {
    let IndirectRound { mut fixture, helpers, .. } = indirect_round();
    fixture.detector.refuted(&helpers[0].request.target);
    fixture.now += ms(400);
    for helper in &helpers {
        report_silence(&mut fixture, helper);
    }
    assert_eq!(verdict(&mut fixture), (Evidence::Silent { helpers: 3 }, ms(100)));
}

#[test]
fn rounds_end_early_again_only_after_a_prompt_ack() {
    for (round_trip, ends_early) in [(ms(300), true), (ms(301), false)] {
        let mut fixture = Fixture::new(1);
        fixture.probe();
        fixture.detector.refuted(&id("m1"));
        let seq = pings(&fixture.step())[0].seq;
        fixture.now += round_trip;
        fixture.ack(seq).unwrap();

        fixture.step();
        let (evidence, time) = verdict(&mut fixture);
        assert_eq!(evidence, Evidence::Silent { helpers: 0 });
        assert_eq!(time < ms(1000), ends_early, "{round_trip:?}: {time:?}");
    }
}

/// Returns `true` if a round that ends in this way makes an almost lossy network lossy.
fn counts_as_packet_loss(end_round: impl FnOnce(&mut Fixture, u32, &[AskedHelper])) -> bool {
    let IndirectRound { mut fixture, seq, helpers } = indirect_round();
    fixture.lose_pings(4);
    assert!(!fixture.detector.losses.is_lossy());

    end_round(&mut fixture, seq, &helpers);
    fixture.detector.losses.is_lossy()
}

#[test]
fn failed_round_is_packet_loss_only_if_a_nack_is_missing() {
    for (nacks, expected) in [(0, true), (2, true), (3, false)] {
        let is_loss = counts_as_packet_loss(|fixture, _, helpers| {
            for helper in &helpers[..nacks] {
                nack(fixture, helper);
            }
            verdict(fixture);
        });
        assert_eq!(is_loss, expected, "{nacks} nacks");
    }
}

#[test]
fn ack_that_is_late_or_takes_another_path_is_packet_loss() {
    assert!(counts_as_packet_loss(|fixture, seq, _| {
        fixture.ack(seq).unwrap();
    }));
    assert!(counts_as_packet_loss(|fixture, _, helpers| {
        fixture.ack(helpers[0].request.seq).unwrap();
    }));
    assert!(counts_as_packet_loss(|fixture, seq, _| {
        fixture.stream_ping(seq, DialOutcome::Answered).unwrap();
    }));
}

#[test]
fn late_acks_of_a_slow_member_are_not_packet_loss() {
    assert!(!counts_as_packet_loss(|fixture, seq, helpers| {
        fixture.detector.refuted(&helpers[0].request.target);
        fixture.ack(seq).unwrap();
    }));
}

#[test]
fn ping_is_missed_until_its_late_ack_arrives() {
    let IndirectRound { mut fixture, seq, helpers } = indirect_round();
    let target = &helpers[0].request.target;
    verdict(&mut fixture);
    let sent = fixture.detector.missed_since(target).unwrap();
    assert!(fixture.detector.is_still_missed(target, sent));

    fixture.ack(seq).unwrap();
    assert!(!fixture.detector.is_still_missed(target, sent));
}

#[test]
fn silence_requires_all_helpers_and_a_pending_connection() {
    let usual = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 3, healthy: true };
    let not_silent = |change: fn(&mut Fixture, u32), silent: [bool; 3]| {
        let IndirectRound { mut fixture, seq, helpers } = indirect_round();
        change(&mut fixture, seq);
        for (helper, is_silent) in helpers.iter().zip(silent) {
            if is_silent {
                report_silence(&mut fixture, helper);
            } else {
                nack(&mut fixture, helper);
            }
        }
        verdict(&mut fixture)
    };
    assert_eq!(not_silent(|_, _| {}, [true, false, true]), (usual, ms(500)));
    assert_eq!(
        not_silent(|fixture, seq| fixture.detector.stream_connected(seq), [true; 3]),
        (usual, ms(500))
    );
    // The stream could not be opened because of a local limit.
    let no_room = |fixture: &mut Fixture, seq| drop(fixture.stream_ping(seq, DialOutcome::Unanswered));
    assert_eq!(not_silent(no_room, [true; 3]), (usual, ms(500)));
    let lossy = |fixture: &mut Fixture, _| fixture.lose_pings(5);
    assert_eq!(not_silent(lossy, [true; 3]), (usual, ms(500)), "many recent pings were lost");
}

fn request() -> IndirectPing {
    IndirectPing { seq: 70, target: id("m2"), addr: addr(2), from: id("m1") }
}

/// Returns the response that the helper sends to `m1` 400 ms after the request.
fn helpers_respond(fixture: &mut Fixture, connects: bool) -> Vec<Message> {
    fixture.indirect_ping(&request(), 1).unwrap();
    let dials = next_actions(fixture);
    let [Action::StreamPing { seq, .. }] = dials[..] else { panic!("{dials:?}") };
    if connects {
        fixture.detector.stream_connected(seq);
    }
    messages(&next_actions(fixture)).cloned().collect()
}

/// Steps until the detector returns actions, skipping timers that only expire requests.
fn next_actions(fixture: &mut Fixture) -> Vec<Action> {
    std::iter::repeat_with(|| fixture.step()).find(|actions| !actions.is_empty()).unwrap()
}

#[test]
fn helper_reports_silence_only_without_a_connection() {
    let config = Config { probe_interval: Duration::ZERO, ..Config::lan() };
    let mut fixture = Fixture::with(2, config);
    let nack = || vec![Message::Nack(Nack { seq: 70 })];
    let silent = Suspect {
        id: id("m2"),
        incarnation: 4,
        from: "self".into(),
        evidence: Evidence::Silent { helpers: 0 },
    };
    assert_eq!(helpers_respond(&mut fixture, false), [nack(), vec![Message::Suspect(silent)]].concat());
    assert_eq!(helpers_respond(&mut fixture, true), nack());
    fixture.indirect_ping(&request(), 1).unwrap();
    next_actions(&mut fixture);
    fixture.now += ms(400);
    assert_eq!(
        messages(&next_actions(&mut fixture)).cloned().collect::<Vec<_>>(),
        nack(),
        "the helper's own timer was late"
    );
    fixture.detector.doubt(1);
    assert_eq!(helpers_respond(&mut fixture, false), nack(), "the helper is unhealthy");
}

#[test]
fn helper_reports_no_silence_on_hashicorps_wire() {
    let config = Config { wire: Wire::HashiCorp, probe_interval: Duration::ZERO, ..Config::lan() };
    let mut fixture = Fixture::with(2, config);
    assert_eq!(helpers_respond(&mut fixture, false), [Message::Nack(Nack { seq: 70 })]);
}
