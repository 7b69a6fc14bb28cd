use super::*;
use crate::membership::Exit;

const DIRECT: Route = Route { is_proxied: false, has_udp: true };
const PROXIED: Route = Route { is_proxied: true, has_udp: true };
const TCP_ONLY: Route = Route { is_proxied: false, has_udp: false };
const PROXIED_TCP_ONLY: Route = Route { is_proxied: true, has_udp: false };

/// Closes the connection to `m1`, and returns the fixture with the sequence number of the resulting ping.
fn closed(peers: usize, is_fin: bool, route: Route) -> (Fixture, u32) {
    let mut fixture = Fixture::new(peers);
    fixture.detector.next_probe = [None, None];
    fixture.detector.connection_closed(&member(1), is_fin, route, fixture.now);
    assert_eq!(fixture.detector.due(), Some(fixture.now));
    let actions = fixture.step();
    let ping = pings(&actions)[0].clone();
    assert_eq!(ping.target, id("m1"));
    assert!(matches!(actions[1], Action::StreamPing { seq, .. } if seq == ping.seq));
    (fixture, ping.seq)
}

/// Ends every dial of the round with `outcome`, and nacks every indirect ping. Returns the evidence of the
/// first suspicion, if any, and the duration of the round.
fn finish(fixture: &mut Fixture, seq: u32, outcome: DialOutcome) -> (Option<Evidence>, Duration) {
    let start = fixture.now;
    loop {
        // The route at the time of the close takes precedence over this one.
        let redials = fixture.detector.dial_ended(seq, outcome, DIRECT, &fixture.view, fixture.now).unwrap();
        if redials.is_empty() {
            break;
        }
    }

    let mut evidence = None;
    while fixture.detector.due().is_some() {
        let actions = fixture.step();
        for request in requests(&actions) {
            fixture.detector.nack(&Nack { seq: request.seq }).unwrap();
        }
        if let Some(Action::Accuse { evidence: found, .. }) = actions.first() {
            evidence.get_or_insert(*found);
        }
    }
    (evidence, fixture.now - start)
}

#[test]
fn closed_connection_causes_no_probe_if_probes_or_tcp_pings_are_disabled() {
    let without_probes = Config { probe_interval: Duration::ZERO, ..Config::lan() };
    let without_tcp_pings = Config { disable_tcp_pings_for: ["m1".to_owned()].into(), ..Config::lan() };
    for config in [without_probes, without_tcp_pings] {
        let mut fixture = Fixture::with(3, config);
        fixture.detector.next_probe = [None, None];
        fixture.detector.connection_closed(&member(1), true, DIRECT, fixture.now);
        assert_eq!(fixture.detector.due(), None);
    }
}

#[test]
fn meaning_of_a_dial_depends_on_the_route_and_the_close() {
    use DialOutcome::{Closed, HostUnreachable, Refused, Unanswered};
    let (refused, silent) = (Some(Evidence::Refused), Some(Evidence::Silent { helpers: 0 }));
    for (route, is_fin, outcome, expected) in [
        (DIRECT, true, Refused, refused),
        (DIRECT, false, Refused, refused),
        (DIRECT, true, HostUnreachable, silent),
        (DIRECT, false, Closed, None),
        (DIRECT, true, Unanswered, None),
        (TCP_ONLY, true, Refused, refused),
        (TCP_ONLY, false, Refused, silent),
        (PROXIED, true, Closed, refused),
        (PROXIED, false, Closed, silent),
        (PROXIED, true, Refused, silent),
        (PROXIED_TCP_ONLY, true, Closed, silent),
        (PROXIED_TCP_ONLY, true, Refused, silent),
    ] {
        let (mut fixture, seq) = closed(1, is_fin, route);
        assert_eq!(finish(&mut fixture, seq, outcome).0, expected, "{route:?}, FIN: {is_fin}, {outcome:?}");
        assert_eq!(fixture.detector.exit_of(&id("m1"), &fixture.view, fixture.now).is_some(), is_fin);
    }
}

#[test]
fn refusal_after_a_close_ends_the_round_in_half_a_nack_delay() {
    let (mut fixture, seq) = closed(1, true, DIRECT);
    assert_eq!(finish(&mut fixture, seq, DialOutcome::Refused), (Some(Evidence::Refused), ms(200)));
}

#[test]
fn helpers_are_witnesses_of_an_exit_behind_a_proxy_and_without_udp() {
    for (route, outcome) in [(PROXIED, DialOutcome::Closed), (TCP_ONLY, DialOutcome::Refused)] {
        let (mut fixture, seq) = closed(8, true, route);
        assert_eq!(finish(&mut fixture, seq, outcome).0, Some(Evidence::Refused));
        let exit = fixture.detector.exit_of(&id("m1"), &fixture.view, fixture.now).unwrap();
        assert_eq!(exit.witnesses.len(), 3);
    }
}

#[test]
fn reset_of_a_second_connection_does_not_erase_a_fin() {
    let (mut fixture, seq) = closed(1, true, TCP_ONLY);
    fixture.detector.connection_closed(&member(1), false, TCP_ONLY, fixture.now);
    assert_eq!(finish(&mut fixture, seq, DialOutcome::Refused).0, Some(Evidence::Refused));
}

fn exit(fixture: &Fixture) -> Option<Exit> {
    fixture.detector.exit_of(&id("m1"), &fixture.view, fixture.now)
}

#[test]
fn close_is_forgotten_when_the_member_answers() {
    let (mut fixture, seq) = closed(1, true, DIRECT);
    let actions = fixture.stream_ping(seq, DialOutcome::Answered).unwrap();
    assert_eq!((actions.len(), exit(&fixture), fixture.detector.due()), (0, None, None));
}

#[test]
fn close_is_forgotten_after_three_probe_intervals() {
    let (mut fixture, _) = closed(1, true, DIRECT);
    fixture.now += ms(3001);
    assert_eq!(exit(&fixture), None);
}

#[test]
fn node_without_helpers_repeats_its_ping_and_accepts_any_ack() {
    let (mut fixture, seq) = closed(1, true, DIRECT);
    fixture.stream_ping(seq, DialOutcome::Refused).unwrap();
    let repeated = pings(&fixture.step())[0].seq;
    assert_ne!(repeated, seq);
    assert_eq!(fixture.ack(repeated), Ok(None));
    assert_eq!((fixture.detector.due(), fixture.detector.expected.len()), (None, 0));
}

#[test]
fn successor_is_watched_only_on_the_native_wire() {
    let mut native = Fixture::new(1);
    assert_eq!(native.detector.watched(&native.view).unwrap().id, id("m1"));

    let mut hashicorp = Fixture::with(1, Config { wire: Wire::HashiCorp, ..Config::lan() });
    assert!(hashicorp.detector.watched(&hashicorp.view).is_none());
}

#[test]
fn successor_is_not_watched_without_count_refusals() {
    let mut fixture = Fixture::with(1, Config { count_refusals: false, ..Config::lan() });
    assert!(fixture.detector.watched(&fixture.view).is_none());
}
