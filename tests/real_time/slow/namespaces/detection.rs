//! Failure detection in small clusters, behind firewalls and proxies, and without UDP. These tests check the
//! evidence and the absence of false deaths. The `detection` benchmark measures the times.

use memberlist_protocol::membership::Evidence;
use memberlist_slow_tests::netns::allowed;
use memberlist_slow_tests::testbed::NetworkKind::{NoUdp, Plain, Proxy, ProxyTcpOnly, TcpOnly};
use memberlist_slow_tests::testbed::{Disturbance, Event, NetworkKind, Outcome, Program, Setup, Testbed};
use memberlist_tests::programs;

/// The part of an event's detail that stands for [`Evidence::Silent`], with any number of helpers.
const UNRESPONSIVE: &str = "its host is unresponsive";

/// The host at which each fault occurs.
const VICTIM: usize = 2;

/// Starts a cluster with a setup that `change` has adjusted. Returns `None` if the test must be skipped.
fn start_with(name: &str, members: usize, network: NetworkKind, change: fn(&mut Setup)) -> Option<Testbed> {
    allowed().then(|| {
        let agent = Program::Agent(programs::agent());
        let mut setup = Setup::new(members, network, agent, programs::binary("detection"));
        change(&mut setup);
        Testbed::start(name, setup)
    })
}

fn start(name: &str, members: usize, network: NetworkKind) -> Option<Testbed> {
    start_with(name, members, network, |_| {})
}

/// Makes suspicions outlast the test, so that a slow detection fails the test without a time limit.
fn long_suspicion(setup: &mut Setup) {
    setup.config = Some(concat!(env!("CARGO_MANIFEST_DIR"), "/namespaces/long_suspicion.toml").into());
}

/// Causes an event, and checks that all peers report the event and that no running member is declared dead.
fn cause(testbed: &mut Testbed, event: Event) -> Outcome {
    let outcome = testbed.cause(event, VICTIM);
    assert!(outcome.is_complete, "a peer did not report the event:\n{}", outcome.history);
    assert_eq!(outcome.false_deaths, [], "{}", outcome.history);
    outcome
}

fn assert_evidence(outcome: &Outcome, evidence: &str) {
    let has_evidence = outcome.reports.iter().any(|report| report.detail.contains(evidence));
    assert!(has_evidence, "no peer reported {evidence:?}:\n{}", outcome.history);
}

fn detects_crash(testbed: Option<Testbed>) {
    let Some(mut testbed) = testbed else { return };
    assert_evidence(&cause(&mut testbed, Event::Kill), &Evidence::Refused.to_string());
}

fn detects_lost_host(testbed: Option<Testbed>, event: Event) {
    let Some(mut testbed) = testbed else { return };
    let outcome = cause(&mut testbed, event);
    assert!(outcome.unreachable.is_some(), "no peer reported the host as unreachable:\n{}", outcome.history);
    assert_evidence(&outcome, UNRESPONSIVE);
}

fn survives(testbed: Option<Testbed>, disturbance: Disturbance) {
    let Some(mut testbed) = testbed else { return };
    let outcome = testbed.disturb(disturbance, VICTIM);
    assert_ne!(outcome.affected, Some(0), "the disturbance affected no traffic");
    assert_eq!(outcome.false_deaths, [], "after {:?}:\n{}", outcome.lasted, outcome.history);
    assert!(outcome.is_complete, "the views did not converge:\n{}", outcome.history);
}

#[test]
fn crash_among_two_members_is_detected_without_a_suspicion_timeout() {
    detects_crash(start_with("kill-2", 2, Plain, long_suspicion));
}

#[test]
fn crash_among_three_members_is_detected_without_a_suspicion_timeout() {
    detects_crash(start_with("kill-3", 3, Plain, long_suspicion));
}

#[test]
fn crash_behind_a_proxy_is_detected_without_a_suspicion_timeout() {
    detects_crash(start_with("kill-proxy", 3, Proxy, long_suspicion));
}

#[test]
fn crash_is_detected_after_the_fallback_to_tcp() {
    let Some(mut testbed) = start_with("kill-no-udp", 3, NoUdp, long_suspicion) else { return };
    cause(&mut testbed, Event::Kill);
}

#[test]
fn tcp_only_cluster_spreads_a_tag_and_detects_a_crash() {
    let Some(mut testbed) = start_with("kill-tcp", 3, TcpOnly, long_suspicion) else { return };
    cause(&mut testbed, Event::Tag);
    assert!(!testbed.cluster.lost_udp(&[1, 2, 3], &[1, 2, 3]), "{}", testbed.cluster.format_history());
    detects_crash(Some(testbed));
}

#[test]
fn tcp_only_cluster_spreads_a_leave() {
    let Some(mut testbed) = start("leave-tcp", 3, TcpOnly) else { return };
    cause(&mut testbed, Event::Leave);
}

#[test]
fn one_of_two_members_reports_an_unplugged_peer_as_unreachable() {
    detects_lost_host(start("unplug-2", 2, Plain), Event::Unplug);
}

#[test]
fn unplugged_host_behind_a_proxy_is_reported_as_unreachable() {
    detects_lost_host(start("unplug-proxy", 3, Proxy), Event::Unplug);
}

#[test]
fn icmp_host_unreachable_counts_as_an_unresponsive_host() {
    detects_lost_host(start("unreachable-3", 3, Plain), Event::IcmpUnreachable);
}

#[test]
fn two_members_survive_an_icmp_reject() {
    survives(start("icmp-2", 2, Plain), Disturbance::Reject("port-unreachable"));
}

#[test]
fn five_members_survive_an_icmp_reject() {
    survives(start("icmp-5", 5, Plain), Disturbance::Reject("port-unreachable"));
}

#[test]
fn five_members_survive_an_icmp_reject_over_ipv6() {
    let testbed = start_with("icmp6-5", 5, Plain, |setup| setup.ipv6 = true);
    survives(testbed, Disturbance::Reject("port-unreachable"));
}

#[test]
fn two_members_survive_a_tcp_reset_reject() {
    survives(start("reset-2", 2, Plain), Disturbance::Reject("tcp-reset"));
}

#[test]
fn three_members_survive_a_tcp_reset_reject() {
    survives(start("reset-3", 3, Plain), Disturbance::Reject("tcp-reset"));
}

#[test]
fn members_survive_the_restart_of_a_proxy() {
    survives(start("restart-proxy", 5, Proxy), Disturbance::ProxyRestart);
}

#[test]
fn tcp_only_members_survive_the_restart_of_a_proxy() {
    survives(start("restart-proxy-tcp", 3, ProxyTcpOnly), Disturbance::ProxyRestart);
}

#[test]
fn members_survive_proxies_that_reset_idle_connections() {
    let testbed = start_with("idle-proxy", 3, Proxy, |setup| setup.proxies_reset_idle = true);
    survives(testbed, Disturbance::IdleReset);
}
