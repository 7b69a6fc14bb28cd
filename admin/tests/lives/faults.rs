//! One cause has one finding, which names the replica to change.

use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::store::MemoryStore;
use memberlist_tests::{addr, ms, secs};
use tokio::time::sleep;

use super::application::AddItem;
use super::platform::{Platform, Variables};

const WRONG_KEY: Variables<'_> = &[("KEY", "77777777777777777777777777777777")];

#[test]
fn one_wrong_key_among_three_starting_replicas_is_blamed_by_all() {
    Platform::run(0, async |platform| {
        let healthy = [platform.start(0, &[]).await, platform.start(1, &[]).await];
        let broken = platform.start(2, WRONG_KEY).await;

        for delay in [20, 700] {
            sleep(secs(delay)).await;
            for pod in &healthy {
                let found = pod.only_finding("join", &["10.0.0.3:7946"]).await;
                assert!(
                    found.advice.starts_with("Correct the key, label or version of 10.0.0.3:7946"),
                    "{found:?}"
                );
                assert!(pod.warnings().iter().any(|line| line.fields.contains(&found.advice)));
                assert!(!pod.warnings().iter().any(|line| line.text.contains("configure it on this node")));
                assert!(!pod.is_cut_off());
            }
            broken.only_finding("join", &["web-2"]).await;
            assert!(broken.is_cut_off());
        }
    });
}

#[test]
fn consequences_of_a_wrong_key_do_not_become_findings_after_its_correction() {
    Platform::run(0, async |platform| {
        let healthy = [platform.start(0, &[]).await, platform.start(1, &[]).await];
        let broken = platform.start(2, WRONG_KEY).await;
        sleep(secs(20)).await;

        broken.kill().await;
        platform.start_all([2], &[]).await;
        let findings = healthy[0].doctor().await.findings;
        assert!(findings.is_empty(), "{findings:#?}");
    });
}

#[test]
fn wrong_advertised_address_has_one_finding_on_each_side() {
    Platform::run(0, async |platform| {
        let old = platform.start_all(0..2, &[]).await;
        platform.network.unplug(addr(9));
        let new = platform.start(2, &[("ADVERTISE", "10.0.0.10:7946")]).await;
        sleep(secs(40)).await;

        new.only_finding("join", &["web-2"]).await;
        old[0].only_finding("dead", &["web-2"]).await;
    });
}

#[test]
fn two_starting_replicas_with_different_keys_are_both_named() {
    Platform::run(0, async |platform| {
        let pods = [platform.start(0, &[]).await, platform.start(1, WRONG_KEY).await];
        sleep(secs(20)).await;
        pods[0].only_finding("join", &["web-0", "10.0.0.2:7946"]).await;
        pods[1].only_finding("join", &["web-1", "10.0.0.1:7946"]).await;
    });
}

#[test]
fn ready_replica_is_not_outvoted_by_new_replicas_with_a_wrong_key() {
    Platform::run(0, async |platform| {
        let old = platform.start_all([0], &[]).await.remove(0);
        let new = [platform.start(1, WRONG_KEY).await, platform.start(2, WRONG_KEY).await];
        sleep(secs(30)).await;

        let mut culprits: Vec<_> =
            old.doctor().await.findings.into_iter().flat_map(|found| found.culprits).collect();
        culprits.sort();
        assert_eq!(culprits, ["10.0.0.2", "10.0.0.3"]);
        assert!(!old.is_cut_off());
        assert!(new[0].doctor().await.findings[0].advice.contains("unless `/readyz` passes there"));

        platform.delete(&new).await;
        sleep(secs(25)).await;
        assert!(old.doctor().await.findings.iter().all(|found| found.about == "refused"));
    });
}

#[test]
fn only_the_lost_host_is_blamed() {
    for replicas in [2, 3, 5] {
        Platform::run(5, async |platform| {
            let pods = platform.start_all(0..replicas, &[]).await;
            for key in 0..12 {
                pods[1].app().carts.at(&key.to_string()).ask(&AddItem, secs(15)).await.unwrap();
            }

            platform.lose(&pods[0]).await;
            sleep(secs(10)).await;
            for _ in 0..30 {
                pods[1].only_finding("dead", &["web-0"]).await;
                sleep(secs(5)).await;
            }
            let warnings = pods[1].warnings();
            assert_eq!(warnings.iter().filter(|line| line.fields.contains("seed=10.0.0.1:7946")).count(), 1);
        });
    }
}

#[test]
fn dead_pod_that_stays_listed_has_one_warning_after_a_minute() {
    Platform::run(0, async |platform| {
        let pods = platform.start_all(0..2, &[]).await;
        platform.network.unplug(addr(2));
        platform.list(2);
        sleep(secs(60)).await;
        assert!(pods[0].warnings().is_empty(), "{:?}", pods[0].warnings());

        sleep(secs(300)).await;
        let warnings = pods[0].warnings();
        assert!(
            matches!(&warnings[..], [only] if only.fields.contains("seed=10.0.0.3:7946")),
            "{warnings:?}"
        );
        let diagnosis = pods[0].doctor().await;
        assert_eq!((diagnosis.findings.len(), diagnosis.hints.len()), (0, 1));

        platform.unlist(2);
        sleep(secs(50)).await;
        assert!(pods[0].doctor().await.hints.is_empty());
    });
}

#[test]
fn replacement_of_a_pod_on_a_lost_machine_names_the_remedy_after_a_minute() {
    Platform::run(5, async |platform| {
        let old = platform.start_all([0], &[]).await.remove(0);
        platform.lose(&old).await;
        let new = platform.start(1, &[]).await;
        sleep(secs(59)).await;
        assert!(new.doctor().await.findings.is_empty() && new.warnings().is_empty() && !new.is_cut_off());

        for delay in [2, 700] {
            sleep(secs(delay)).await;
            let found = new.only_finding("join", &["web-1"]).await;
            assert!(found.summary.contains("10.0.0.1:7946"), "{found:?}");
            assert_eq!(
                ["--force", "bootstrap", "key"].map(|word| found.advice.contains(word)),
                [true, true, false]
            );
            assert!(new.is_cut_off());
        }

        platform.unlist(0);
        new.ready_within(60).await;
    });
}

#[test]
fn misspelt_seed_is_the_only_finding() {
    Platform::run(0, async |platform| {
        let pod = platform.start(0, &[("JOIN", "pears")]).await;
        sleep(secs(130)).await;
        assert!(pod.only_finding("join", &["web-0"]).await.advice.contains("spelling"));
    });
}

#[test]
fn dns_outage_is_blamed_on_dns_and_not_on_the_seeds() {
    Platform::run(0, async |platform| {
        let old = platform.start_all(0..2, &[]).await;
        for host in [0, 2] {
            platform.machine(host).is_dns_down.store(true, Relaxed);
        }
        let new = platform.start(2, &[]).await;
        platform.unlist(2);
        sleep(secs(150)).await;

        let mut hints = old[1].doctor().await.hints;
        assert_eq!(hints.len(), 1, "{hints:#?}");
        for found in [hints.remove(0), new.only_finding("join", &["web-2"]).await] {
            assert!(found.advice.starts_with("Check the DNS servers"), "{found:?}");
        }
        for pod in [&old[0], &new] {
            let log = format!("{:?}", pod.warnings());
            assert!(
                log.contains("DNS servers") && !log.contains("bootstrap") && !log.contains("remove"),
                "{log}"
            );
        }
    });
}

#[test]
fn save_is_reported_after_ten_seconds_and_is_not_repeated() {
    Platform::run(0, async |platform| {
        let disk = MemoryStore::new();
        platform.machine(0).disk = Some(disk.clone());
        let pod = platform.start_all([0], &[]).await.remove(0);
        sleep(secs(5)).await;

        disk.slow(secs(60));
        let saves = disk.saves();
        pod.app().logins.insert(1, Vec::new()).unwrap();
        sleep(ms(9900)).await;
        assert!(pod.doctor().await.findings.is_empty());
        sleep(ms(300)).await;
        let found = pod.only_finding("map_file", &["web-0"]).await;
        assert!(found.summary.ends_with("a write has not ended within 10s"), "{found:?}");
        assert!(pod.node.metrics().maps["logins"].is_save_failing);

        sleep(secs(55)).await;
        assert!(pod.doctor().await.findings.is_empty());
        assert_eq!(disk.saves(), saves + 1);
    });
}

#[test]
fn unprotected_states_are_a_hint_for_one_member_and_a_finding_after_a_minute_for_two() {
    Platform::run(0, async |platform| {
        let pod = platform.start_all([0], &[]).await.remove(0);
        assert!(pod.doctor().await.hints.is_empty());

        pod.app().carts.at("ann").ask(&AddItem, secs(15)).await.unwrap();
        sleep(secs(5)).await;
        assert_eq!(pod.doctor().await.hints[0].summary, "web-0: \"cart\" has 1 state without a backup");

        // This peer cannot hold the backup, because it has no application.
        let _peer = platform.builder(1, &[]).start().await.unwrap();
        sleep(secs(58)).await;
        assert!(pod.doctor().await.findings.is_empty());
        sleep(secs(15)).await;
        pod.only_finding("unprotected_states", &["web-0"]).await;
    });
}
