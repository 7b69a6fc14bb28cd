//! The properties, and the probes that check them while time passes.

use std::time::Duration;

use futures_util::future::join_all;
use memberlist_tests::campaign::narrate;
use memberlist_tests::{ms, secs};
use tokio::time::{Instant, sleep};

use super::application::{AddItem, Application};
use super::campaign::Campaign;
use super::plan::Defect;
use super::replica::Replica;
use super::rules::{READY_TIMEOUT, SEARCH_PERIOD};
use crate::singletons::Form;

const PROBE_INTERVAL: Duration = ms(100);

/// How long keys and jobs may take to move. A host that has lost most of its peers can need a minute to declare
/// them dead, and then waits for another minute.
const WORK_TIMEOUT: Duration = secs(150);

/// Longer than the pause between two searches of an unready replica.
const STABLE_TIME: Duration = secs(13);

const SLOTS: usize = 1024;

const AUDITED_KEYS: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// Replicas never become ready beside a seed that refuses them.
    RefusedStaysUnready,
    /// A replica that no peer can dial stays unready, and reports that it is unreachable.
    UndialableStaysUnready,
    /// A replica that has not found its cluster has no key, and never runs a job or a singleton.
    NoWorkOutsideTheCluster,
    /// No occurrence of the scheduled job runs twice.
    JobRunsOnce,
    /// Replicas found a cluster only if the rule allows it, and only after its wait.
    FoundsByTheRule,
    /// Healthy replicas never found a second cluster, and all of them find each other.
    OneCluster,
    /// A correct configuration becomes ready in time, also beside broken replicas.
    BecomesReady,
    /// A healthy replica that was ready stays ready.
    StaysReady,
    /// The healthy replicas serve every key, run each singleton once, and sync the map.
    Works,
    /// A new replica that is cut off from an old one has no keys, and the old replicas keep serving all of them.
    CutHurtsNoKey,
}

/// The first violation ends a run.
pub type Verdict = Result<(), (Check, String)>;

impl Campaign {
    /// Probes the replicas for `duration`.
    pub async fn watch(&mut self, duration: Duration) -> Verdict {
        let end = Instant::now() + duration;
        self.probe()?;
        while Instant::now() < end {
            sleep(PROBE_INTERVAL.min(end - Instant::now())).await;
            self.probe()?;
        }
        Ok(())
    }

    /// Probes the replicas until `problem` returns `None`. Fails `check` if that takes longer than `timeout`.
    pub async fn watch_until(
        &mut self,
        check: Check,
        timeout: Duration,
        problem: impl Fn(&Self) -> Option<String>,
    ) -> Verdict {
        let deadline = Instant::now() + timeout;
        while let Some(problem) = problem(self) {
            if Instant::now() >= deadline {
                return Err((check, problem));
            }
            sleep(PROBE_INTERVAL).await;
            self.probe()?;
        }
        Ok(())
    }

    fn probe(&mut self) -> Verdict {
        self.record_excuses();

        for replica in &self.replicas {
            let is_ready = replica.is_ready();
            if is_ready && !replica.was_ready {
                narrate(|| format!("{replica} is ready"));
                self.check_new_readiness(replica)?;
            }
            if !is_ready && replica.was_ready && replica.defect.is_none() {
                return Err((Check::StaysReady, format!("{replica} is no longer ready")));
            }
            if !is_ready && !replica.was_ready && replica.has_worked() {
                if !replica.awaits_only_its_keys() {
                    return Err((Check::NoWorkOutsideTheCluster, format!("{replica} has work")));
                }
                // A replica takes its keys just before it is ready, and must then already be in its cluster.
                self.check_new_readiness(replica)?;
            }
        }

        for replica in &mut self.replicas {
            replica.was_ready = replica.was_ready || replica.is_ready();
        }
        self.check_occurrences()
    }

    fn check_occurrences(&self) -> Verdict {
        let mut occurrences = self.occurrences.borrow_mut();
        if self
            .replicas
            .iter()
            .any(|replica| replica.was_misled || replica.was_ready && replica.defect.is_some())
        {
            occurrences.clear();
        }

        match occurrences.values().find(|hosts| hosts.len() > 1) {
            Some(hosts) => {
                Err((Check::JobRunsOnce, format!("the replicas {hosts:?} ran the same occurrence")))
            }
            None => Ok(()),
        }
    }

    /// Excuses last for the life of a process, because a replica acts on what it has learned earlier.
    fn record_excuses(&mut self) {
        for index in 0..self.replicas.len() {
            let replica = &self.replicas[index];
            if replica.was_ready {
                continue;
            }

            let has_founder = self.group(replica.defect).any(|peer| peer.may_found && replica.sees(peer));
            let may_found = has_founder || self.may_found(replica);
            let may_go_unnoticed = may_found || self.may_go_unnoticed(replica);
            let is_misled = self.is_misled_by_dns(replica);

            let replica = &mut self.replicas[index];
            replica.may_found |= may_found;
            replica.may_go_unnoticed |= may_go_unnoticed;
            replica.was_misled |= is_misled;
        }
    }

    fn check_new_readiness(&self, replica: &Replica) -> Verdict {
        let fail = |check| Err((check, format!("{replica} is ready")));
        match replica.defect {
            _ if replica.may_found => {}
            Some(defect) if defect.is_refused() => return fail(Check::RefusedStaysUnready),
            Some(Defect::UNDIALABLE) => return fail(Check::UndialableStaysUnready),
            _ => {}
        }

        let members: Vec<_> = self.replicas.iter().filter(|peer| replica.sees(peer)).collect();
        if members.iter().any(|member| member.was_ready) {
            return Ok(());
        }

        // The replica and its peers have founded a cluster.
        let is_separate = |other: &Replica| !members.iter().any(|member| other.sees(member));
        let has_rival = self.healthy().any(|other| other.is_ready() && is_separate(other));
        if replica.defect.is_none() && has_rival && !members.iter().any(|member| member.was_misled) {
            return fail(Check::OneCluster);
        }

        // Through a one-way firewall, a group can hold seeds of both releases.
        let is_mixed = members.iter().any(|member| member.defect != replica.defect);
        let has_waited = members.iter().any(|member| member.started.elapsed() >= SEARCH_PERIOD);
        let is_due = has_waited || self.may_found_immediately(replica.defect);
        let may_found = replica.may_found || self.has_majority_with_callers(replica.defect);
        if is_mixed || may_found && is_due { Ok(()) } else { fail(Check::FoundsByTheRule) }
    }

    pub fn unready_replica(&self) -> Option<String> {
        self.healthy().find(|replica| !replica.was_ready).map(|replica| format!("{replica} is not ready"))
    }

    pub fn missing_member(&self) -> Option<String> {
        self.healthy().find_map(|replica| {
            let missing = self.healthy().find(|other| !replica.sees(other))?;
            Some(format!("{replica} does not see {missing}"))
        })
    }

    /// Checks that the healthy replicas do all the work.
    pub async fn audit_work(&mut self) -> Verdict {
        if !self.plan.has_work {
            return Ok(());
        }
        self.count("audits of work");
        self.watch_until(Check::Works, WORK_TIMEOUT, Self::misplaced_work).await?;

        let carts = &self.applications().last().unwrap().carts;
        let add_item = async |key: usize| carts.at(&key.to_string()).ask(&AddItem, secs(30)).await;
        for result in join_all((0..AUDITED_KEYS).map(add_item)).await {
            result.map_err(|error| (Check::Works, format!("a request to a cart failed: {error}")))?;
        }
        Ok(())
    }

    /// Checks that the work stays in place, which it does not while a broken member dies and returns.
    pub async fn audit_stability(&mut self) -> Verdict {
        let end = Instant::now() + STABLE_TIME;
        while self.plan.has_work && Instant::now() < end {
            self.watch(PROBE_INTERVAL).await?;
            if let Some(problem) = self.misplaced_work() {
                return Err((Check::Works, format!("the work has moved again: {problem}")));
            }
        }
        Ok(())
    }

    /// Checks that the maps are synced. A lone replica with a rejoin file may still wait for its former peers.
    pub async fn audit_maps(&mut self) -> Verdict {
        if matches!(self.healthy().collect::<Vec<_>>()[..], [replica] if replica.has_rejoin_file) {
            return Ok(());
        }

        let unsynced = |campaign: &Self| {
            let states: Vec<_> = campaign.applications().map(|each| each.flags.sync_state()).collect();
            states.iter().any(|state| !state.is_synced()).then(|| format!("the maps are {states:?}"))
        };
        self.watch_until(Check::Works, READY_TIMEOUT, unsynced).await
    }

    fn misplaced_work(&self) -> Option<String> {
        let count_holders =
            |form| self.healthy().filter(|replica| replica.jobs.singletons.holds(form)).count();
        let holders = Form::ALL.map(count_holders);
        let slots: Vec<_> = self.applications().map(Application::open_slots).collect();
        let is_placed = slots.len() == self.healthy().count()
            && holders == [1, 1]
            && slots.iter().sum::<usize>() == SLOTS;
        (!is_placed)
            .then(|| format!("the healthy replicas hold {holders:?} singletons and serve {slots:?} slots"))
    }

    fn applications(&self) -> impl Iterator<Item = &Application> {
        self.healthy().filter_map(|replica| replica.application.get())
    }
}
