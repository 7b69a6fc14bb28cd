//! Collects the results of join attempts for the [decision](super::decision) whether the node has found its cluster.
//!
//! Searches and the reports of peers update the [`Knowledge`]. The latest search of each source is kept. The decision
//! is derived from the knowledge whenever it is read, in [`Attempts::lock_and_decide`]. Once the node has joined a peer
//! of its cluster, the decision is final.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::membership::View;

use self::absent_seeds::AbsentSeeds;
use self::callers::UndialableCallers;
use self::peer_reports::PeerReports;
use self::reporting::JoinHistory;
use crate::context::NodeShared;
use crate::joining::decision::{Basis, Contact, Decision, Knowledge, SEARCH_PERIOD, SeedList, decide};
use crate::joining::discover::MAX_SOURCES;
use crate::joining::search_result::SearchResult;
use crate::runtime::now;

mod absent_seeds;
mod assessment;
mod callers;
mod notices;
pub(crate) mod peer_reports;
mod reporting;

/// The time after which a replica that is not ready logs the reason.
pub(crate) const SLOW_START_THRESHOLD: Duration = Duration::from_secs(5);

/// How long the opening of a shared value waits for a group that has no claim to found the cluster.
const UNDECIDED_GROUP_TIME: Duration = Duration::from_secs(10);

/// The origin of a join. Each seed source is identified by its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JoinRequester {
    /// The application requested the join. The node tries every seed address. If the node had left the
    /// cluster, it rejoins.
    Application,
    /// A seed source with a fixed list of seeds requested the join. The node skips seed addresses that belong
    /// to current members.
    FixedSource(usize),
    /// A dynamic seed source, whose seeds may change, requested the join. The node does not remember these
    /// seeds, because it can query the source again.
    DynamicSource(usize),
}

impl JoinRequester {
    /// The rejoin file, which counts as a fixed source after all configured sources.
    pub(crate) const REJOIN_FILE: Self = Self::FixedSource(MAX_SOURCES);

    /// Joins addresses outside of any search. The node does not remember them as seeds. The index is arbitrary, because
    /// the results of such a join are never recorded.
    pub(crate) const ONE_OFF: Self = Self::DynamicSource(0);
}

/// The node's progress in finding its cluster.
#[derive(Default)]
pub(crate) struct Attempts {
    state: Mutex<AttemptsState>,
    /// Whether the node lets its peers declare it dead, because the running cluster cannot dial it. Peers would
    /// otherwise wait for its responses. It then ignores pings, and refutes nothing.
    pub(crate) is_withdrawn: AtomicBool,
}

#[derive(Default)]
struct AttemptsState {
    decision: Decision,
    knowledge: Knowledge,
    /// The sources that have yet to finish their first search.
    untried_sources: SortedSet<JoinRequester>,
    /// The latest search of each requester.
    searches: SortedMap<JoinRequester, FinishedSearch>,
    reports: PeerReports,
    callers: UndialableCallers,
    /// Whether the resolver always lists all running nodes. This is set only in tests.
    has_exact_names: bool,
    searching_since: Option<Instant>,
    /// The start of the search since which the group has had a claim to found the cluster.
    claiming_since: Option<Instant>,
    /// The time at which the node found its cluster.
    found_at: Option<Instant>,
    /// Whether the node was serving when the application called `join`. It keeps its work if that call fails.
    was_serving_before_join: bool,
    absent_seeds: AbsentSeeds,
    history: JoinHistory,
}

struct FinishedSearch {
    result: SearchResult,
    ended_at: Instant,
}

impl Attempts {
    /// Locks the state, and updates the decision, which also depends on the time. A plain `lock` does not update it.
    fn lock_and_decide(&self) -> MutexGuard<'_, AttemptsState> {
        let mut state = lock(&self.state);
        state.update_decision();
        state
    }

    /// Adds a seed source, which makes the node search. The list counts as exact until a search looks up a host name.
    pub(crate) fn add_source(&self, requester: JoinRequester) {
        let mut state = lock(&self.state);
        state.decision = Decision::Searching;
        state.searching_since = Some(now());
        state.untried_sources.insert(requester);
        state.knowledge.seed_list = SeedList::Exact;
        state.knowledge.has_untried_source = true;
    }

    /// Declares that the node's resolver always lists all running nodes, so that a first start need not wait.
    #[cfg(feature = "testing")]
    pub(crate) fn trust_names(&self) {
        lock(&self.state).has_exact_names = true;
    }

    /// Lets the node become ready although its seeds are unreachable or refuse it, once it has tried them. Has no
    /// effect on a node that is joined.
    pub(crate) fn bootstrap(&self) {
        let mut state = lock(&self.state);
        state.knowledge.is_bootstrapped = !state.history.is_joined();
    }

    /// Records the result of a search, and then publishes the new join state.
    pub(super) fn record(&self, shared: &NodeShared, requester: JoinRequester, mut result: SearchResult) {
        let view = shared.core.view();
        let count_refusals = shared.core.config.count_refusals;
        let search_start = result.started_at;

        let mut state = self.lock_and_decide();
        if let Some(previous) = state.searches.get(&requester) {
            // A seed that merely fails to respond this time has not withdrawn its refusal.
            result.keep_refusals(&previous.result, count_refusals);
        }
        state.searches.insert(requester, FinishedSearch { result, ended_at: now() });
        state.untried_sources.remove(&requester);
        state.searching_since.get_or_insert_with(now);

        // After the first join, the decision is final, and needs no further knowledge. The claim is updated last,
        // because it depends on the seeds and the reports.
        if !state.history.was_joined {
            state.update_seeds(search_start, count_refusals);
            state.forget_outdated_reports(&view, count_refusals);
            state.update_claim(search_start);
        }
        drop(state);

        self.warn_of_absent_seeds(&shared.core, &view);
        self.publish(shared, &view);
    }

    /// Records that a searching peer has asked this node to dial it, and that the dial has failed.
    pub(crate) fn note_undialable_caller(&self, addr: SocketAddr) {
        let mut state = self.lock_and_decide();
        if state.is_searching() {
            state.callers.note(addr, now());
        }
    }

    /// Records that a replica calls `join` while it is serving.
    pub(crate) fn note_join_while_serving(&self) {
        let mut state = self.lock_and_decide();
        state.was_serving_before_join |= state.decision.is_found();
    }

    /// Returns whether the application's startup may run, because it would reach every running member.
    pub(crate) fn allows_startup(&self, uptime: Duration) -> bool {
        let state = self.lock_and_decide();
        // A node without seeds has no search to wait for. Its startup may be about to repeat a failed `join`.
        if !state.is_searching() {
            return true;
        }

        // A first lookup often fails, and a network policy may refuse the first connections to the replicas that DNS lists.
        let doubts_dns = state.seed_results().any(|result| result.may_lag) && !state.knowledge.is_only_seed();
        let is_doubtful = doubts_dns || state.listed_addrs().is_empty();
        state.knowledge.shows_no_other_node() && (!is_doubtful || uptime >= SEARCH_PERIOD)
    }

    /// Returns whether the node must not host keyed actors or run singletons and jobs, because it has not found its
    /// cluster. `has_pending_checks` is true if the node's readiness checks block such work.
    pub(crate) fn is_barred_from_work(&self, has_pending_checks: bool) -> bool {
        let state = self.lock_and_decide();
        match state.decision {
            // A node that relies on its rejoin file may be cut off. Until it joins a peer, it works only if its other
            // checks pass, such as those of its shared values.
            Decision::Found(Basis::RejoinFile) => has_pending_checks && !state.history.was_joined,
            Decision::Found(_) => false,
            Decision::Searching | Decision::Refused => !state.was_serving_before_join,
        }
    }

    pub(crate) fn decision(&self) -> Decision {
        self.lock_and_decide().decision
    }

    /// Returns whether the node was ready without a search, because its seeds cannot name another node.
    pub(crate) fn is_only_seed(&self) -> bool {
        let state = self.lock_and_decide();
        // A host name may list further nodes later.
        state.knowledge.seed_list != SeedList::MayLag
            && state.knowledge.is_only_seed()
            && !state.history.was_joined
    }

    /// Returns true if any seed source is configured. A rejoin file that lists members is also a seed source.
    pub(crate) fn has_seeds(&self) -> bool {
        lock(&self.state).has_seeds()
    }

    /// Returns true if the node has seeds, and has not found its cluster.
    pub(crate) fn is_searching(&self) -> bool {
        self.lock_and_decide().is_searching()
    }

    /// Returns true if the node's group waits to found the cluster, or has yet to learn whether it may.
    pub(crate) fn may_be_founding(&self, view: &View) -> bool {
        let state = self.lock_and_decide();
        let is_undecided =
            state.decision == Decision::Searching && state.knowledge.searched_for < UNDECIDED_GROUP_TIME;
        state.is_founding() || (is_undecided && view.alive_count() > 1)
    }

    /// Returns the addresses that the seed sources listed in their latest searches.
    pub(super) fn listed_addrs(&self) -> SortedSet<SocketAddr> {
        lock(&self.state).listed_addrs()
    }

    /// Returns why a node without peers is a cluster of its own. Returns `None` if the node has not found its
    /// cluster, or has lost its peers.
    pub(crate) fn basis_of_lone_node(&self) -> Option<Basis> {
        let state = self.lock_and_decide();
        match state.decision {
            Decision::Found(_) if state.knowledge.is_bootstrapped => Some(Basis::Bootstrap),
            Decision::Found(basis) if !state.history.was_joined => Some(basis),
            _ => None,
        }
    }

    /// Returns whether the node has become ready without its seeds, and has not joined a peer since.
    pub(crate) fn is_presumed_alone(&self) -> bool {
        let is_presumed = matches!(self.basis_of_lone_node(), Some(Basis::Bootstrap | Basis::OthersGone));
        is_presumed && !lock(&self.state).history.was_joined
    }

    /// Shortens the pause before a search, so that a decision at the end of the search period has current knowledge.
    pub(crate) fn shorten_pause(&self, pause: Duration) -> Duration {
        let state = self.lock_and_decide();
        // A decision that rests on the rejoin file may still be replaced.
        let is_final = state.decision.is_found() && state.decision != Decision::Found(Basis::RejoinFile);
        if is_final {
            return pause;
        }

        // A group with a claim waits for that claim to take effect. Any other group may rely on its rejoin file.
        let Some(period_start) = state.claiming_since.or(state.searching_since) else { return pause };
        let period_end = period_start + SEARCH_PERIOD;
        if now() >= period_end {
            return pause;
        }

        let remaining = period_end.saturating_duration_since(now());
        pause.min(remaining)
    }
}

impl AttemptsState {
    fn has_seeds(&self) -> bool {
        self.knowledge.seed_list != SeedList::None
    }

    fn is_searching(&self) -> bool {
        self.has_seeds() && !self.decision.is_found()
    }

    fn listed_addrs(&self) -> SortedSet<SocketAddr> {
        self.seed_results().flat_map(|result| result.listed_addrs.iter().copied()).collect()
    }

    /// Returns whether the group includes most of the seeds, and only waits for its claim to take effect.
    fn is_founding(&self) -> bool {
        let has_most_seeds =
            self.knowledge.founding_claim().is_some_and(|claim| claim.basis == Basis::MostSeeds);
        has_most_seeds && self.claiming_since.is_some() && self.decision == Decision::Searching
    }

    /// Measures how long the node has searched, and decides again. Does nothing once the node has joined.
    fn update_decision(&mut self) {
        if self.history.was_joined {
            return;
        }

        // Time spent refused does not count. Otherwise, one incomplete lookup that hides the refusal would make the node
        // rely on its rejoin file immediately.
        if self.decision == Decision::Refused {
            self.searching_since = Some(now());
        }

        let search_end = self.end_of_counted_search();
        let search_start = self.searching_since.unwrap_or(search_end);
        self.knowledge.searched_for = search_end.saturating_duration_since(search_start);

        self.decision = decide(self.decision, &self.knowledge);
        if self.decision.is_found() {
            self.found_at.get_or_insert_with(now);
        } else {
            self.found_at = None;
        }
    }

    /// Returns the time until which the search counts, which is usually now. The count stops at the start of a claim,
    /// and at the start of a search with a failed lookup. A node therefore does not rely on its rejoin file while it
    /// waits to found the cluster, or before it has repeated that lookup.
    fn end_of_counted_search(&self) -> Instant {
        if let Some(claiming_since) = self.claiming_since
            && self.knowledge.founding_claim().is_some()
        {
            return claiming_since;
        }
        self.start_of_failed_lookup().unwrap_or_else(now)
    }

    /// Returns the start of the latest search if a lookup has failed in it, and will be repeated.
    fn start_of_failed_lookup(&self) -> Option<Instant> {
        if !self.has_seeds() {
            return None;
        }
        self.seed_results()
            .filter(|result| result.unresolved_seeds > 0 || result.unknown_names > 0)
            .map(|result| result.started_at)
            .min()
    }

    /// Returns the latest result of every requester.
    fn all_results(&self) -> impl Iterator<Item = &SearchResult> {
        self.searches.values().map(|search| &search.result)
    }

    /// Returns the results that count as the seed list.
    fn seed_results(&self) -> impl Iterator<Item = &SearchResult> {
        self.seed_searches().map(|search| &search.result)
    }

    fn seed_searches(&self) -> impl Iterator<Item = &FinishedSearch> {
        self.searches
            .iter()
            .filter(|(requester, _)| self.supplies_seeds(**requester))
            .map(|(_, search)| search)
    }

    fn supplies_seeds(&self, requester: JoinRequester) -> bool {
        match requester {
            // An explicit join is not repeated, so a refusal in its result would never end. It counts only if there
            // is nothing else.
            JoinRequester::Application => !self.has_seeds(),
            // The members in the rejoin file are counted separately, in `Knowledge::former_members`.
            source => source != JoinRequester::REJOIN_FILE,
        }
    }

    /// Derives the knowledge about the seeds from the results. The latest search began at `search_start`.
    fn update_seeds(&mut self, search_start: Instant, count_refusals: bool) {
        let stuck_callers = self.callers.prune_and_list_stuck(search_start);
        self.knowledge.seeds = merge_contacts(self.seed_results(), &stuck_callers, count_refusals);

        let rejoin_result = self.searches.get(&JoinRequester::REJOIN_FILE).map(|search| &search.result);
        self.knowledge.former_members = merge_contacts(rejoin_result, &stuck_callers, count_refusals);
        self.knowledge.has_untried_source = !self.untried_sources.is_empty();

        let may_lag = self.seed_results().any(|result| result.may_lag);
        if may_lag && self.has_seeds() && !self.has_exact_names {
            self.knowledge.seed_list = SeedList::MayLag;
        }
    }

    /// Measures how long the group has had a claim to found the cluster. The latest search began at `search_start`.
    fn update_claim(&mut self, search_start: Instant) {
        let knows_all_seeds = self.untried_sources.iter().all(|source| *source == JoinRequester::REJOIN_FILE);
        let has_claim = knows_all_seeds && self.knowledge.founding_claim().is_some();

        // A claim that is lost only through a failed lookup keeps its start. With unreliable DNS, the wait would
        // otherwise never end.
        let is_excused_by_lookup =
            self.knowledge.has_contact(Contact::Unresolved) && !self.knowledge.is_group_refused();
        if has_claim {
            self.claiming_since.get_or_insert(search_start);
        } else if !is_excused_by_lookup {
            self.claiming_since = None;
        }

        // The claim is confirmed only as far as every source has confirmed it. Without a claim, the duration is zero.
        let confirmed_until = self.seed_searches().map(|search| search.ended_at).min().unwrap_or_else(now);
        let claim_start = self.claiming_since.unwrap_or(confirmed_until);
        self.knowledge.claimed_for = confirmed_until.saturating_duration_since(claim_start);
    }
}

/// Merges the results of several sources, so that each address counts once. If the contacts with an address differ, the
/// earliest variant of [`Contact`] counts.
fn merge_contacts<'a>(
    results: impl IntoIterator<Item = &'a SearchResult>,
    stuck_callers: &SortedSet<SocketAddr>,
    count_refusals: bool,
) -> Vec<Contact> {
    let mut by_addr = SortedMap::new();
    let mut contacts = Vec::new();
    for result in results {
        for (addr, mut contact) in result.contacts(count_refusals) {
            // A stuck caller dials this node although no node can dial it, so it is running even if it seems silent.
            if stuck_callers.contains(&addr) {
                contact = contact.min(Contact::OneWay);
            }
            let merged = by_addr.entry(addr).or_insert(contact);
            *merged = contact.min(*merged);
        }

        // A seed without an address cannot be merged with other seeds, so each one counts.
        contacts.extend(std::iter::repeat_n(Contact::Gone, result.unknown_names));
        contacts.extend(std::iter::repeat_n(Contact::Unresolved, result.unresolved_seeds));
    }

    contacts.extend(by_addr.into_values());
    contacts
}
