//! A campaign in which one of three replicas has a fault for five minutes, while all three serve users.
//!
//! Each seed draws the fault, its replica and its start. Half of the seeds add an unrelated problem to a healthy replica.

use std::io::ErrorKind;
use std::time::SystemTime;

use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::memory::Link;
use futures_util::future::join_all;
use memberlist_tests::campaign::{Rng, by_tier, narrate, seeds};
use memberlist_tests::certificates::{Authority, NAME};
use memberlist_tests::{addr, ms, secs};
use rand::{RngExt, SeedableRng};
use rcgen::date_time_ymd;
use tokio::time::{Instant, sleep};

use super::application::AddItem;
use super::platform::Platform;
use super::pod::{Finding, Pod};

/// The seconds after which no healthy replica may be blamed, after which the headline must be right, and at which the
/// run ends.
const QUIET_AFTER: u64 = 30;
const REPORTED_AFTER: u64 = 90;
const END: u64 = 300;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    ExpiredCertificate,
    /// The certificate expires, and all connections are then reset, so that no report arrives.
    ExpiredCertificateAndReset,
    FrozenDisk,
    FullDisk,
    MtuBlackHole,
    ClockAhead,
    ClockBehind,
    BlockedTcp,
    LostMachine,
}

impl Fault {
    const ALL: [Self; 9] = [
        Self::ExpiredCertificate,
        Self::ExpiredCertificateAndReset,
        Self::FrozenDisk,
        Self::FullDisk,
        Self::MtuBlackHole,
        Self::ClockAhead,
        Self::ClockBehind,
        Self::BlockedTcp,
        Self::LostMachine,
    ];

    async fn begin(self, platform: &Platform, pod: &Pod, authority: &Authority) {
        let machine = platform.machine(pod.host).clone();
        let host = addr(pod.host);
        match self {
            Self::ExpiredCertificate | Self::ExpiredCertificateAndReset => {
                machine.tls.unwrap().replace(&authority.expired().trusting(NAME, &[authority]).unwrap());
            }
            Self::FrozenDisk => machine.disk.unwrap().slow(secs(86_400)),
            Self::FullDisk => machine.disk.unwrap().fail(Some(ErrorKind::StorageFull)),
            Self::MtuBlackHole => platform.black_holes.set(host, true),
            Self::ClockAhead => machine.clock.step_forwards(secs(7200)),
            Self::ClockBehind => machine.clock.step_backwards(secs(7200)),
            Self::BlockedTcp => {
                platform.network.set_outward(host, Some(Link { segment_loss: 1.0, ..Link::default() }));
            }
            Self::LostMachine => platform.lose(pod).await,
        }

        if self == Self::ExpiredCertificateAndReset {
            for other in 0..3 {
                platform.network.reset_streams(host, addr(other));
            }
        }
    }

    /// Returns a part of the advice that the first finding must have.
    fn remedy(self) -> &'static str {
        match self {
            Self::ExpiredCertificate | Self::ExpiredCertificateAndReset => "certificate",
            Self::FrozenDisk | Self::FullDisk => "disk",
            Self::MtuBlackHole => "MTU",
            Self::ClockAhead | Self::ClockBehind => "NTP",
            Self::BlockedTcp => "Allow TCP",
            Self::LostMachine => "Restart the member",
        }
    }
}

#[test]
fn faulty_replica_is_named_first_for_as_long_as_its_fault_lasts() {
    let kinds = Fault::ALL.len() as u64;
    seeds(0..kinds * by_tier(1, 2, 20))
        .run(|seed| Platform::run(0, async |platform| run(platform, seed).await));
}

async fn run(platform: &Platform, seed: u64) {
    let mut rng = Rng::seed_from_u64(seed);
    let fault = Fault::ALL[seed as usize % Fault::ALL.len()];
    let faulty = rng.random_range(0..3);
    let bystander = (seed % 2 == 1).then_some((faulty + 1) % 3);

    let authority = Authority::new();
    for host in 0..3 {
        let days = if bystander == Some(host) { 2 } else { 365 };
        let expiry =
            date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap() + secs(86_400 * days);
        let certificate = authority.sign(&[NAME], |params| params.not_after = expiry);

        let mut machine = platform.machine(host);
        machine.tls = Some(certificate.trusting(NAME, &[&authority]).unwrap());
        machine.disk = Some(MemoryStore::new());
    }
    let pods = platform.start_all(0..3, &[]).await;

    let incident = async {
        sleep(ms(rng.random_range(70_000..130_000))).await;
        fault.begin(platform, &pods[faulty], &authority).await;
        let began = Instant::now();
        sleep(secs(QUIET_AFTER)).await;

        while began.elapsed() < secs(END) {
            for pod in pods.iter().filter(|pod| pod.host != faulty) {
                let age = began.elapsed().as_secs();
                let findings = pod.doctor().await.findings;
                let context =
                    format!("{fault:?} on web-{faulty}, after {age} s on web-{}: {findings:#?}", pod.host);
                narrate(|| context.clone());
                check(findings, fault, faulty, bystander, age)
                    .unwrap_or_else(|wrong| panic!("{wrong}; {context}"));
            }
            sleep(secs(3)).await;
        }
    };
    tokio::select! {
        biased;
        () = incident => {}
        _ = join_all(pods.iter().map(serve_users)) => {}
    }
}

fn check(
    mut findings: Vec<Finding>,
    fault: Fault,
    faulty: usize,
    bystander: Option<usize>,
    age: u64,
) -> Result<(), &'static str> {
    let blames = |finding: &Finding, host: usize| finding.culprits == [format!("web-{host}")];
    if age >= REPORTED_AFTER {
        let first = findings.first().filter(|first| blames(first, faulty)).ok_or("the headline is wrong")?;
        if !first.summary.starts_with(&format!("web-{faulty}")) || !first.advice.contains(fault.remedy()) {
            return Err("the remedy is wrong");
        }
    }

    if let Some(bystander) = bystander {
        let is_expiry = |finding: &Finding| finding.about == "certificate" && blames(finding, bystander);
        let index = findings.iter().position(is_expiry).ok_or("the unrelated problem is missing")?;
        if !findings.remove(index).symptoms.is_empty() {
            return Err("a warning about the future has symptoms");
        }
    }
    if age >= REPORTED_AFTER && findings.len() > 1 {
        return Err("one fault has several findings");
    }
    if findings.iter().all(|finding| blames(finding, faulty)) {
        Ok(())
    } else {
        Err("a healthy replica is blamed")
    }
}

/// Logs a user in and fills a cart each second. Requests may fail, which only `doctor` has to explain here.
async fn serve_users(pod: &Pod) {
    for user in 0..u64::MAX {
        let application = pod.app();
        let _ = application.logins.insert(user * 3 + pod.host as u64, vec![0; 1500]);
        let key = (user % 20).to_string();
        let carts = [&application.carts, &application.fenced_carts];
        let requests = carts.map(async |carts| carts.at(&key).ask(&AddItem, secs(2)).await);
        let _ = tokio::join!(application.logins.flush(secs(2)), join_all(requests), sleep(secs(1)));
    }
}
