//! Follows the seeds that are not members, after the node has found its cluster.
//!
//! In every deploy, DNS lists replicas before they start and after they stop. Only a lasting absence is reported.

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
    /// The addresses that were both a seed's and a member's, for as long as they are either.
    former_members: SortedSet<SocketAddr>,
    /// The seeds that have failed in the latest search, and since when they have been failing.
    failing: SortedMap<String, Instant>,
    reported: SortedSet<String>,
}

impl Attempts {
    /// Warns once about each seed that has been failing for the start period.
    pub(super) fn follow_absent_seeds(&self, core: &Core, view: &View) {
        let mut state = self.current();
        state.update_former_members(view);
        if !state.decision.is_found() {
            return;
        }

        let failures = state.unexpected_failures(view, core.config.count_refusals);
        let overdue = state.absent.update(failures);
        drop(state);

        for (seed, error) in overdue {
            log!(
                core, LogLine::SeedAbsent, warn, seed = %logs::name(&seed), error = %logs::text(error),
                "a seed has been failing for {START_PERIOD:?}; repair that replica, or remove it from the seeds"
            );
        }
    }

    pub(crate) fn absent_seeds(&self) -> Vec<String> {
        lock(&self.state).absent.reported.iter().cloned().collect()
    }

    /// Returns whether the seeds prove that none of a lone node's former peers is running.
    pub(crate) fn are_peers_gone(&self, view: &View, count_refusals: bool) -> bool {
        let state = self.current();
        let mut dead = view.all().filter(|member| member.state == MemberState::Dead);
        let were_all_listed = dead.all(|member| state.absent.former_members.contains(&member.addr));

        let mut results = state.seed_results().peekable();
        let has_searched = state.has_seeds() && state.reported.was_joined && results.peek().is_some();
        were_all_listed && has_searched && results.all(|(result, _)| result.are_others_gone(count_refusals))
    }
}

impl AttemptsState {
    fn update_former_members(&mut self, view: &View) {
        let listed = self.listed_addrs();
        let members: SortedSet<_> = view.all().map(|member| member.addr).collect();

        let former_members = &mut self.absent.former_members;
        former_members.retain(|addr| listed.contains(addr) || members.contains(addr));
        former_members.extend(listed.iter().copied().filter(|addr| members.contains(addr)));
    }

    /// Returns the seeds that have failed, except those whose members have left.
    fn unexpected_failures(&self, view: &View, count_refusals: bool) -> SortedMap<String, JoinError> {
        let is_dead =
            |addr| view.all().any(|member| member.addr == addr && member.state == MemberState::Dead);
        let has_left = |addr| self.absent.former_members.contains(&addr) && !is_dead(addr);

        let mut failures = SortedMap::new();
        for (result, _) in self.seed_results() {
            // The name of a single replica disappears with it, so only a source without any address is at fault.
            if result.listed.is_empty() {
                failures.extend(result.failed.iter().cloned());
            }

            let failed = result.failed_addrs(count_refusals).filter(|(addr, _)| !has_left(*addr));
            failures.extend(failed.map(|(addr, error)| (addr.to_string(), error.clone())));
        }
        failures
    }
}

impl AbsentSeeds {
    /// Records the current failures, and returns those that are to be reported now.
    fn update(&mut self, mut failures: SortedMap<String, JoinError>) -> SortedMap<String, JoinError> {
        self.failing.retain(|seed, _| failures.contains_key(seed));
        self.reported.retain(|seed| failures.contains_key(seed));

        failures.retain(|seed, _| {
            let since = *self.failing.entry(seed.clone()).or_insert_with(now);
            since + START_PERIOD <= now() && self.reported.insert(seed.clone())
        });
        failures
    }
}
