//! Findings end with their cause, and the recovery itself causes no new findings.

use std::collections::BTreeSet;

use memberlist_tests::{paused, secs};
use tokio::time::sleep;

use super::causes::Cause;
use super::site::Site;

/// Lets `cause` last for two minutes and repairs it. Returns the findings on host 1 before the repair, and at
/// each second of the following minute and a half.
fn findings_around_repair(seed: u64, cause: Cause) -> (Vec<String>, Vec<Vec<String>>) {
    paused(async {
        let site = Site::start(seed).await;
        let findings = async || site.findings(1).await.iter().map(|found| found.identity()).collect();
        sleep(secs(30)).await;
        let begun = cause.begin(&site).await;
        sleep(secs(120)).await;
        let before = findings().await;
        let mut after = Vec::new();
        begun.repair(&site).await;
        for _ in 0..90 {
            sleep(secs(1)).await;
            after.push(findings().await);
        }
        site.stop().await;
        (before, after)
    })
}

#[test]
fn host_that_returns_is_not_reported_as_overloaded() {
    let (before, after) = findings_around_repair(1, Cause::Isolation(3));
    assert_eq!(before, ["dead n3"]);
    assert!(!after.concat().contains(&"health n3".to_owned()), "{after:?}");
    assert!(after[45..].concat().is_empty(), "{after:?}");
}

#[test]
fn network_findings_end_within_two_checks_of_the_repair() {
    for (cause, finding) in [
        (Cause::BlockedUdp(3), "udp_fallback n3"),
        (Cause::BlockedUdpEverywhere, "udp_fallback"),
        (Cause::PacketLoss(3), "loss n3"),
    ] {
        let (before, after) = findings_around_repair(2, cause);
        assert_eq!(before, [finding]);
        let others: BTreeSet<_> = after
            .iter()
            .flatten()
            .filter(|found| found.split(' ').next() != finding.split(' ').next())
            .collect();
        assert!(others.is_empty() && after[20..].concat().is_empty(), "{finding}: {after:?}");
    }
}

#[test]
fn crash_loop_is_reported_between_crashes_by_peers_and_by_the_node_itself() {
    paused(async {
        let site = Site::start(4).await;
        for _ in 0..4 {
            sleep(secs(30)).await;
            site.kill(3).await;
            sleep(secs(10)).await;
            site.boot(3).await;
        }
        // The new process on host 5 has seen none of the crashes.
        site.restart(5).await;
        sleep(secs(20)).await;
        for host in [1, 3, 5] {
            let found: Vec<_> = site.findings(host).await.iter().map(|found| found.identity()).collect();
            assert_eq!(found, ["flapping n3"], "on n{host}");
        }
        site.stop().await;
    });
}

#[test]
fn warning_of_a_node_becomes_a_finding_for_a_minute() {
    paused(async {
        let site = Site::start(5).await;
        let findings =
            async || site.findings(1).await.iter().map(|found| found.identity()).collect::<Vec<_>>();
        sleep(secs(30)).await;
        tracing::warn!(node = %"n3", "the disk is full");
        assert_eq!(findings().await, ["log n3"]);
        sleep(secs(61)).await;
        assert_eq!(findings().await, [""; 0]);
        site.stop().await;
    });
}

#[test]
fn advice_for_a_duplicate_name_does_not_blame_the_key() {
    paused(async {
        let site = Site::start(3).await;
        sleep(secs(30)).await;
        Cause::DuplicateName(3).begin(&site).await;
        sleep(secs(30)).await;
        let findings = site.findings(1).await;
        let [finding] = &findings[..] else { panic!("{findings:?}") };
        let text = format!("{} {}", finding.summary, finding.advice);
        assert!(text.starts_with("n3") && text.contains("name") && !text.contains("key"), "{text}");
        site.stop().await;
    });
}
