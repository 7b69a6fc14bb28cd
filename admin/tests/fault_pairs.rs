//! A campaign of two faults or operator actions in a row, in virtual time.
//!
//! Each seed selects two causes. The campaign begins both, repairs one, and then repairs the other. It
//! compares the findings of `doctor` and the shipped alerts with [the truth](truth): each cause is reported
//! once, the report names the culprit, and the report is gone a minute after the repair.

use memberlist_tests::campaign::{by_tier, narrate, seeds};
use memberlist_tests::{paused, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use self::causes::Cause;
use self::prometheus::Prometheus;
use self::site::{Finding, HOSTS, SPARE, Site};
use self::truth::{Expected, Truth};

mod application;
mod causes;
pub(crate) mod logs;
mod prometheus;
mod recovery;
mod site;
mod truth;

/// Seconds until every finding and alert must have appeared. The slowest alerts wait for two minutes.
const REPORTED_AFTER: u64 = 240;

/// Seconds after a repair until its findings and alerts must be gone.
const GONE_AFTER: u64 = 60;

#[test]
fn each_cause_is_reported_once_with_its_culprit_until_it_is_repaired() {
    seeds(0..by_tier(causes::KINDS, causes::KINDS, causes::KINDS.pow(2))).run(|seed| {
        let (mut story, prometheus) = paused(run(seed));
        if let Err(difference) = prometheus.check_alerts() {
            story.fail(format!("the alerts differ from the truth:\n{difference}"));
        }
        assert!(!story.has_failed, "the reports differ from the truth:\n{}", story.lines.join("\n"));
    });
}

#[test]
fn each_single_fault_is_blamed_on_its_host_by_every_host() {
    let rounds = by_tier(1, 1, 20);
    seeds(0..rounds * causes::KINDS).run(|seed| paused(run_single_fault(seed)));
}

async fn run_single_fault(seed: u64) {
    let [cause, _] = causes::draw(seed, &mut Xoshiro256PlusPlus::seed_from_u64(seed));
    let truth = Truth::of(std::slice::from_ref(&cause));
    let faulty: Vec<_> =
        truth.findings.iter().flat_map(|expected| expected.identity.split(' ').skip(1)).collect();
    if faulty.is_empty() {
        return;
    }

    let site = Site::start_with(seed, &cause.parts()).await;
    sleep(secs(10)).await;
    let _begun = cause.clone().begin(&site).await;
    sleep(secs(REPORTED_AFTER)).await;

    for _ in 0..4 {
        assert_headlines(&site, &cause, &faulty).await;
        sleep(secs(17)).await;
    }
    site.stop().await;
}

async fn assert_headlines(site: &Site, cause: &Cause, faulty: &[&str]) {
    let healthy: Vec<_> =
        HOSTS.map(|host| format!("n{host}")).filter(|name| !faulty.contains(&&**name)).collect();
    // Each side of a partition has lost the other side.
    let is_asked = |host: &usize| !matches!(cause, Cause::Partition(side) if side.contains(host));
    for host in HOSTS.chain([SPARE]).filter(|host| site.is_running(*host)).filter(is_asked) {
        let findings = site.findings(host).await;
        let context = format!("{cause:?} on host {host}: {findings:#?}");
        let names_culprit = |first: &Finding| faulty.iter().any(|name| first.summary.starts_with(name));
        assert!(findings.first().is_some_and(names_culprit), "{context}");

        let is_blamed =
            |name| findings.iter().any(|found| found.culprits.contains(name) || found.advice.contains(name));
        assert!(!healthy.iter().any(is_blamed), "{context}");
    }
}

/// The steps of a run, and its differences from the truth.
#[derive(Default)]
struct Story {
    lines: Vec<String>,
    has_failed: bool,
}

impl Story {
    fn tell(&mut self, site: &Site, what: &str) {
        narrate(|| what.to_owned());
        self.lines.push(format!("{:>5} s  {what}", site.age().as_secs()));
    }

    fn fail(&mut self, what: String) {
        self.lines.push(format!("  WRONG  {what}"));
        self.has_failed = true;
    }
}

async fn run(seed: u64) -> (Story, Prometheus) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let pair = causes::draw(seed, &mut rng);
    let site = Site::start_with(seed, &pair.each_ref().map(Cause::parts).concat()).await;
    let mut run = Run { prometheus: Prometheus::start(&site), site, story: Story::default() };
    let mut active = Vec::new();
    for cause in pair {
        // Failures within 30 s of each other are deliberately reported as having one cause.
        sleep(secs(rng.random_range(70..130))).await;
        run.story.tell(&run.site, &format!("begin: {cause:?}"));
        active.push(cause.begin(&run.site).await);
    }
    let pair: Vec<_> = active.iter().map(|begun| begun.cause.clone()).collect();
    sleep(secs(REPORTED_AFTER)).await;
    run.compare(&Truth::of(&remaining(&pair, &active))).await;

    while !active.is_empty() {
        let before = Truth::of(&remaining(&pair, &active));
        let outage = active.iter().position(|begun| begun.cause == Cause::AllDown);
        let begun = active.remove(outage.unwrap_or(rng.random_range(0..active.len())));
        run.story.tell(&run.site, &format!("repair: {:?}", begun.cause));
        begun.repair(&run.site).await;
        sleep(secs(GONE_AFTER)).await;
        run.compare(&Truth::of(&remaining(&pair, &active)).soon_after(&before).later()).await;
        if !active.is_empty() {
            sleep(secs(REPORTED_AFTER - GONE_AFTER)).await;
            run.compare(&Truth::of(&remaining(&pair, &active)).later()).await;
        }
    }
    run.prometheus.stop();
    run.site.stop().await;
    (run.story, run.prometheus)
}

/// Returns the causes that still have an effect. A restart, a loss, a forced leave and a rotation cannot be undone.
fn remaining(pair: &[Cause], active: &[causes::Begun]) -> Vec<Cause> {
    let remains = |cause: &&Cause| {
        matches!(
            cause,
            Cause::RollingRestart
                | Cause::LostState(_)
                | Cause::ForceLeave { .. }
                | Cause::KeyRotation { is_done: true, .. }
        ) || active.iter().any(|begun| begun.cause == **cause)
    };
    pair.iter().filter(remains).cloned().collect()
}

struct Run {
    site: Site,
    prometheus: Prometheus,
    story: Story,
}

impl Run {
    /// Compares the findings on every unaffected host with the truth, and records the alerts to expect.
    async fn compare(&mut self, truth: &Truth) {
        self.story.tell(&self.site, &format!("expect: {truth}"));
        self.prometheus.expect(self.site.age(), &truth.alerts);
        let asked = truth.observers.iter().map(async |host| (host, self.site.findings(*host).await));
        let mut last_wrong = None;
        for (host, findings) in futures_util::future::join_all(asked).await {
            let found: Vec<_> =
                findings.iter().flat_map(|finding| truth.expected_identities(finding.identity())).collect();
            if !Expected::are_met(&truth.findings, &found) && last_wrong.as_ref() != Some(&found) {
                let lines = findings.iter().map(|finding| format!("\n           {finding}"));
                self.story.fail(format!("doctor on n{host} finds:{}", lines.collect::<String>()));
                last_wrong = Some(found);
            }
        }
    }
}
