//! Warns about the seeds that keep failing after the node has found its cluster.
//!
//! In every deploy, DNS lists replicas before they start and after they stop. Only an absence that lasts for
//! [`START_PERIOD`] is reported. The setting `count_refusals` determines whether a closed port proves that no node runs
//! at an address.

use std::net::SocketAddr;
use std::time::Instant;

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::membership::{MemberState, View};

use super::{Attempts, AttemptsState};
use crate::joining::health::START_PERIOD;
use crate::public_types::JoinError;
use crate::runtime::{Core, LogLine, log, logs, now};

#[derive(Default)]
pub(super) struct AbsentSeeds {
    /// The addresses that have belonged to a seed and a member at the same time. An address is removed when neither a
    /// seed nor a member has it any longer.
    seed_member_addrs: SortedSet<SocketAddr>,
    /// The seeds that have failed in the latest search, and since when they have been failing.
    failing_since: SortedMap<String, Instant>,
    /// The failing seeds about which the node has warned.
    reported: SortedSet<String>,
}

impl Attempts {
    /// Updates the record of failing seeds after a search. Warns once about each seed that has been failing for the
    /// start period.
    pub(super) fn warn_of_absent_seeds(&self, core: &Core, view: &View) {
        let mut state = self.lock_and_decide();
        state.update_seed_member_addrs(view);
        if !state.decision.is_found() {
            return;
        }

        let failures = state.unexpected_failures(view, core.config.count_refusals);
        let overdue = state.absent_seeds.update(failures);
        let has_dns_failure = state.has_dns_failure();
        drop(state);

        for (seed, error) in overdue {
            let advice = if has_dns_failure && matches!(error, JoinError::Resolve(_)) {
                "check the DNS servers"
            } else {
                "repair that replica, or remove it from the seeds"
            };
            log!(
                core, LogLine::SeedAbsent, warn, seed = %logs::name(&seed), error = %logs::text(error),
                "a seed has been failing for {START_PERIOD:?}; {advice}"
            );
        }
    }

    /// Returns the seeds about which the node has warned, and which are still failing.
    pub(crate) fn absent_seeds(&self) -> Vec<String> {
        lock(&self.state).absent_seeds.reported.iter().cloned().collect()
    }

    /// Returns whether a lookup has failed in the latest search, although its name may exist.
    pub(crate) fn has_dns_failure(&self) -> bool {
        lock(&self.state).has_dns_failure()
    }

    /// Returns whether the seeds prove that none of a lone node's former peers is running. That requires that each dead
    /// member was a seed, and that a search since the join has found all other seeds gone.
    pub(crate) fn are_peers_gone(&self, view: &View, count_refusals: bool) -> bool {
        let state = self.lock_and_decide();

        // The searches reveal nothing about a dead member that was not a seed.
        let mut dead_members = view.all().filter(|member| member.state == MemberState::Dead);
        let were_all_seeds =
            dead_members.all(|member| state.absent_seeds.seed_member_addrs.contains(&member.addr));

        // The results are cleared when the node joins, so any result is from a later search.
        let has_searched_since_join =
            state.has_seeds() && state.history.was_joined && state.seed_results().next().is_some();
        were_all_seeds
            && has_searched_since_join
            && state.seed_results().all(|result| result.are_others_gone(count_refusals))
    }
}

impl AttemptsState {
    fn update_seed_member_addrs(&mut self, view: &View) {
        let seed_addrs = self.listed_addrs();
        let member_addrs: SortedSet<_> = view.all().map(|member| member.addr).collect();

        let addrs = &mut self.absent_seeds.seed_member_addrs;
        addrs.retain(|addr| seed_addrs.contains(addr) || member_addrs.contains(addr));
        addrs.extend(seed_addrs.iter().copied().filter(|addr| member_addrs.contains(addr)));
    }

    /// Returns the seeds that have failed, except those whose members have left.
    fn unexpected_failures(&self, view: &View, count_refusals: bool) -> SortedMap<String, JoinError> {
        let is_dead =
            |addr| view.all().any(|member| member.addr == addr && member.state == MemberState::Dead);
        // If a failing seed was a member and has not been declared dead, it counts as having left.
        let has_left = |addr| self.absent_seeds.seed_member_addrs.contains(&addr) && !is_dead(addr);

        let mut failures = SortedMap::new();
        for result in self.seed_results() {
            // A name that does not resolve is normal after its replica has stopped. Such failures therefore count only
            // if the source has yielded no address at all.
            if result.listed_addrs.is_empty() {
                failures.extend(result.failed_seeds.iter().cloned());
            }

            for (addr, error) in result.failed_addrs(count_refusals) {
                if !has_left(addr) {
                    failures.insert(addr.to_string(), error.clone());
                }
            }
        }
        failures
    }
}

impl AbsentSeeds {
    /// Records the current failures, and returns those that are to be reported now.
    fn update(&mut self, failures: SortedMap<String, JoinError>) -> Vec<(String, JoinError)> {
        self.failing_since.retain(|seed, _| failures.contains_key(seed));
        self.reported.retain(|seed| failures.contains_key(seed));

        let mut overdue = Vec::new();
        for (seed, error) in failures {
            let since = *self.failing_since.entry(seed.clone()).or_insert_with(now);
            if since + START_PERIOD <= now() && !self.reported.contains(&seed) {
                self.reported.insert(seed.clone());
                overdue.push((seed, error));
            }
        }
        overdue
    }
}
