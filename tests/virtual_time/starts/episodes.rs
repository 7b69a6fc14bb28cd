//! The course of each episode. An episode ends with all replicas healthy, ready and in one cluster.

use std::time::Duration;

use actix_memberlist::discover::JoinState;
use memberlist_tests::campaign::narrate;
use memberlist_tests::{addr, ms, secs};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::campaign::Campaign;
use super::checks::{Check, Verdict};
use super::plan::{BadRelease, Defect, Disturbance, DnsOutage, Episode, Restart, SeedList, Start};
use super::rules::READY_TIMEOUT;

/// Long enough for a search period and for two searches that time out.
const OBSERVATION_TIME: Duration = secs(40);

const PLAIN_START: Start = Start { interval: Duration::ZERO, dns: None };

impl Campaign {
    pub async fn run_episode(&mut self, episode: Episode) -> Verdict {
        match episode {
            Episode::FirstStart(start) => {
                let hosts: Vec<_> = (0..self.plan.replicas).collect();
                self.start(&hosts, None, start).await?;
            }
            Episode::Restart(restart) => self.restart(restart).await?,
            Episode::PartialReturn(count, start) => self.return_partially(count, start).await?,
            Episode::DnsChange(outage) => self.disturb_dns(outage).await?,
            Episode::HalfConnected(cut) => self.start_half_connected(cut).await?,
            Episode::BadRelease(release) => self.roll_out(release).await?,
        }

        self.settle().await?;
        self.audit_work().await?;
        self.audit_maps().await
    }

    /// Starts replicas, and returns when DNS is correct again.
    async fn start(&mut self, hosts: &[usize], defect: Option<Defect>, start: Start) -> Verdict {
        if let Some(outage) = start.dns {
            self.dns.begin(outage);
        }

        for (index, host) in hosts.iter().enumerate() {
            if index > 0 && !start.interval.is_zero() {
                self.watch(start.interval).await?;
            }
            self.start_replica(*host, defect).await;
        }

        self.watch(self.plan.dns_delay()).await?;
        while self.dns.outage().is_some() {
            self.watch(ms(500)).await?;
        }
        Ok(())
    }

    /// Waits until the healthy replicas are ready and form one cluster.
    async fn settle(&mut self) -> Verdict {
        if !self.must_become_ready() {
            self.watch(OBSERVATION_TIME).await?;
        }
        if !self.must_become_ready() {
            self.bootstrap().await?;
        }

        let timeout = if self.plan.seed_list == SeedList::Empty { Duration::ZERO } else { READY_TIMEOUT };
        self.watch_until(Check::BecomesReady, timeout, Self::unready_replica).await?;
        self.watch_until(Check::OneCluster, READY_TIMEOUT, Self::missing_member).await
    }

    async fn bootstrap(&mut self) -> Verdict {
        self.count("bootstraps");
        narrate(|| "an operator bootstraps the oldest healthy replica".into());
        let replica = self.replicas.iter_mut().find(|replica| replica.defect.is_none()).unwrap();
        replica.may_found = true;
        replica.node.bootstrap();
        Ok(())
    }

    /// Stops some healthy replicas, and returns their hosts.
    async fn stop_some(&mut self, count: usize, is_graceful: bool) -> Vec<usize> {
        let mut hosts: Vec<_> = self.healthy().map(|replica| replica.host).collect();
        hosts.shuffle(&mut self.rng);
        hosts.truncate(count);
        self.stop_replicas(&hosts, is_graceful).await;
        hosts
    }

    async fn restart(&mut self, restart: Restart) -> Verdict {
        let old_hosts = self.stop_some(restart.count, restart.is_graceful).await;
        self.watch(restart.downtime).await?;

        let hosts = if restart.has_new_hosts { self.new_hosts(restart.count) } else { old_hosts };
        self.start(&hosts, None, restart.start).await
    }

    async fn return_partially(&mut self, count: usize, start: Start) -> Verdict {
        let is_graceful = self.rng.random();
        let hosts = self.stop_some(self.plan.replicas, is_graceful).await;
        self.start(&hosts[..count], None, start).await?;
        self.settle().await?;
        self.audit_work().await?;

        self.start(&hosts[count..], None, PLAIN_START).await
    }

    async fn disturb_dns(&mut self, outage: DnsOutage) -> Verdict {
        self.dns.begin(outage);
        self.watch(outage.duration + OBSERVATION_TIME).await
    }

    async fn roll_out(&mut self, release: BadRelease) -> Verdict {
        let BadRelease { defect, count, is_in_place, start, disturbance } = release;
        let is_graceful = self.rng.random();
        let hosts =
            if is_in_place { self.stop_some(count, is_graceful).await } else { self.new_hosts(count) };
        self.start(&hosts, Some(defect), start).await?;
        self.watch(OBSERVATION_TIME).await?;
        self.audit_broken_replicas(defect).await?;

        narrate(|| format!("disturbance: {disturbance:?}"));
        match disturbance {
            Some(Disturbance::Dns(outage)) => self.disturb_dns(outage).await?,
            Some(Disturbance::Partition(duration)) => self.partition(&hosts, duration).await?,
            Some(Disturbance::Restart(restart)) => {
                self.restart(restart).await?;
                self.settle().await?;
                self.watch(OBSERVATION_TIME).await?;
            }
            None => {}
        }
        self.audit_broken_replicas(defect).await?;

        if matches!(defect, Defect::Firewall(_)) && self.rng.random() {
            self.remove_firewalls(defect, &hosts).await?;
        }
        self.stop_replicas(&hosts, true).await;
        self.start(if is_in_place { &hosts } else { &[] }, None, PLAIN_START).await
    }

    /// Checks the effects of refused and undialable replicas that have no excuse.
    async fn audit_broken_replicas(&mut self, defect: Defect) -> Verdict {
        if self.group(Some(defect)).any(|replica| replica.may_go_unnoticed) {
            return Ok(());
        }

        self.count(if defect.is_refused() { "refused replicas" } else { "undialable replicas" });
        for replica in self.group(Some(Defect::UNDIALABLE)) {
            if !matches!(replica.node.join_state(), JoinState::Unreachable { .. }) {
                return Err((Check::UndialableStaysUnready, format!("{replica} does not name the cause")));
            }
        }

        self.audit_work().await?;
        if defect == Defect::UNDIALABLE {
            self.audit_stability().await?;
        }
        self.audit_maps().await
    }

    async fn partition(&mut self, hosts: &[usize], duration: Duration) -> Verdict {
        for (is_cut, duration) in [(true, duration), (false, OBSERVATION_TIME)] {
            for replica in self.healthy() {
                for &host in hosts {
                    self.set_cut(host, replica.host, is_cut);
                }
            }
            self.watch(duration).await?;
        }
        Ok(())
    }

    /// Checks that replicas become ready without a restart once their firewalls are corrected.
    async fn remove_firewalls(&mut self, defect: Defect, hosts: &[usize]) -> Verdict {
        narrate(|| "the firewalls are removed".into());
        for &host in hosts {
            self.firewalls.block(addr(host), None);
        }
        for replica in self.replicas.iter_mut().filter(|replica| replica.defect.is_some()) {
            replica.may_found = true;
            replica.may_go_unnoticed = true;
        }

        let unready = |campaign: &Self| {
            let replica = campaign.group(Some(defect)).find(|replica| !replica.is_ready())?;
            Some(format!("{replica} is not ready without its firewall"))
        };
        self.watch_until(Check::BecomesReady, READY_TIMEOUT, unready).await
    }
}
