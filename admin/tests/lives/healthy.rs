//! A healthy service has no warning and no finding throughout its life: its first start, a rolling deploy,
//! and scaling down and up.

use std::cell::RefCell;
use std::collections::BTreeSet;

use memberlist_tests::{ms, secs, seed};
use tokio::time::sleep;

use super::application::AddItem;
use super::platform::{Platform, Variables};
use super::pod::Pod;

/// Longer than all delays before a warning or a finding.
const SETTLING_SECONDS: u64 = 130;

#[test]
fn life_of_one_replica_is_quiet() {
    for ttl in [0, 5, 30] {
        assert_quiet(ttl, async |platform| live(platform, 1).await);
    }
}

#[test]
fn life_of_three_replicas_is_quiet() {
    for ttl in [5, 30] {
        assert_quiet(ttl, async |platform| live(platform, 3).await);
    }
}

#[test]
fn life_of_ten_replicas_is_quiet() {
    assert_quiet(30, async |platform| live(platform, 10).await);
}

#[test]
fn life_on_fixed_hosts_is_quiet() {
    let seeds = [0, 1, 2].map(seed).join(",");
    let variables = [("JOIN", &*seeds)];
    assert_quiet(0, async |platform| {
        let mut pods = platform.start_all(0..3, &variables).await;
        fill_carts(&pods[0], 1).await;
        for host in 0..3 {
            platform.delete(&[pods.remove(0)]).await;
            pods.extend(platform.start_all([host], &variables).await);
        }
        scale(platform, pods, &variables).await;
    });
}

/// Starts the replicas, replaces each with a replica on a new host, and then scales the service.
async fn live(platform: &Platform, replicas: usize) {
    let mut pods = platform.start_all(0..replicas, &[]).await;
    fill_carts(&pods[0], 1).await;

    for host in replicas..2 * replicas {
        // A pod has its address while its image is still being pulled.
        platform.list(host);
        sleep(secs(12)).await;
        pods.extend(platform.start_all([host], &[]).await);
        platform.delete(&[pods.remove(0)]).await;
    }
    scale(platform, pods, &[]).await;
}

/// Scales to one replica and back, and then to none and back.
async fn scale(platform: &Platform, mut pods: Vec<Pod>, variables: Variables<'_>) {
    let hosts: Vec<_> = pods.iter().map(|pod| pod.host).collect();
    platform.delete(&pods.split_off(1)).await;
    sleep(secs(SETTLING_SECONDS)).await;
    pods.extend(platform.start_all(hosts[1..].iter().copied(), variables).await);
    fill_carts(&pods[0], 2).await;
    assert!(platform.pods().iter().flat_map(Pod::warnings).all(|line| !is_about_last_state(&line.text)));

    platform.delete(&pods).await;
    sleep(secs(600)).await;
    let pods = platform.start_all(hosts, variables).await;
    fill_carts(&pods[0], 1).await;
    sleep(secs(20)).await;
}

async fn fill_carts(pod: &Pod, expected: u32) {
    pod.app().flags.insert(0, true).unwrap();
    for key in (0..12).map(|key| key.to_string()) {
        assert_eq!(pod.app().carts.at(&key).ask(&AddItem, secs(15)).await.unwrap(), expected);
        pod.app().fenced_carts.at(&key).ask(&AddItem, secs(30)).await.unwrap();
    }
}

fn is_about_last_state(text: &str) -> bool {
    text.contains("states of keyed actors were lost")
        || text.contains("no member confirmed the handoff of a shared value")
}

/// Asserts that `life` causes no finding, and no warning except that the last replica's state is lost.
fn assert_quiet(ttl: u64, life: impl AsyncFnOnce(&Platform)) {
    Platform::run(ttl, async |platform| {
        let noise = RefCell::new(BTreeSet::new());
        tokio::select! {
            biased;
            () = life(platform) => {}
            () = collect_findings(platform, &noise) => {}
        }

        let mut noise = noise.into_inner();
        let warnings = platform.pods().into_iter().flat_map(|pod| pod.warnings());
        noise.extend(warnings.map(|line| format!("{} {}", line.text, line.fields)));
        noise.retain(|text| !is_about_last_state(text));
        assert!(noise.is_empty(), "with a DNS cache of {ttl} s: {noise:#?}");
    });
}

/// Asks the running pods in turn, forever.
async fn collect_findings(platform: &Platform, noise: &RefCell<BTreeSet<String>>) {
    for turn in 0..usize::MAX {
        // Each request reaches all members.
        sleep(ms(500 + 100 * platform.pods().len() as u64)).await;
        let running: Vec<_> = platform.pods().into_iter().filter(|pod| pod.node.is_running()).collect();
        let Some(pod) = running.get(turn % running.len().max(1)) else { continue };

        let findings = pod.doctor().await.findings;
        // A process that has exited does not deliver its response.
        if pod.node.is_running() {
            let mut noise = noise.borrow_mut();
            for finding in findings {
                noise.insert(format!("{} on web-{}: {}", finding.about, pod.host, finding.summary));
            }
            if pod.is_cut_off() {
                noise.insert(format!("web-{} is cut off", pod.host));
            }
        }
    }
}
