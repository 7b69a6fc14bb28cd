//! Collects the results of join attempts for the [decision](super::decision) whether the node has found its cluster.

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

/// How long the startup waits for a group that has no claim to found the cluster. This is shorter than the search
/// period, so that the application's server can receive a readiness probe before the node gives up and takes work.
const UNDECIDED_GROUP_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JoinRequester {
    /// The application requested the join. The node tries every seed address. If the node had left the
    /// cluster, it rejoins.
    Program,
    /// A seed source with a fixed list of seeds requested the join. The node skips seed addresses that belong
    /// to current members.
    Source(usize),
    /// A dynamic seed source, whose seeds may change, requested the join. The node does not remember these
    /// seeds, because it can query the source again.
    Changing(usize),
}

impl JoinRequester {
    pub(crate) const REJOIN_FILE: Self = Self::Source(MAX_SOURCES);
}

#[derive(Default)]
pub(crate) struct Attempts {
    state: Mutex<AttemptsState>,
    /// Whether the node lets its peers declare it dead, because the running cluster cannot dial it. Peers would
    /// otherwise wait for its responses. It then ignores probes, and refutes nothing.
    pub(crate) is_withdrawn: AtomicBool,
}

#[derive(Default)]
struct AttemptsState {
    decision: Decision,
    known: Knowledge,
    untried: SortedSet<JoinRequester>,
    /// The latest result of each requester, and the time at which that search ended.
    results: SortedMap<JoinRequester, (SearchResult, Instant)>,
    reports: PeerReports,
    callers: UndialableCallers,
    has_exact_names: bool,
    searching_since: Option<Instant>,
    claiming_since: Option<Instant>,
    found_at: Option<Instant>,
    /// The decision at the time when the application or its platform first checked the readiness.
    at_first_probe: Option<Decision>,
    absent: AbsentSeeds,
    reported: JoinHistory,
}

impl Attempts {
    /// Locks the state, and updates the decision, which also depends on the time.
    fn current(&self) -> MutexGuard<'_, AttemptsState> {
        let mut state = lock(&self.state);
        state.update_decision();
        state
    }

    pub(crate) fn add_source(&self, requester: JoinRequester) {
        let mut state = lock(&self.state);
        state.decision = Decision::Searching;
        state.searching_since = Some(now());
        state.untried.insert(requester);
        state.known.list = SeedList::Exact;
        state.known.has_untried_source = true;
    }

    /// Declares that the node's resolver always lists all running nodes, so that a first start need not wait.
    #[cfg(feature = "testing")]
    pub(crate) fn trust_names(&self) {
        lock(&self.state).has_exact_names = true;
    }

    /// Lets the node become ready although its seeds are unreachable or refuse it, once it has tried them.
    pub(crate) fn bootstrap(&self) {
        let mut state = lock(&self.state);
        state.known.is_bootstrapped = !state.reported.is_joined();
    }

    /// Records the result of a search, and then publishes the new join state.
    pub(super) fn record(&self, shared: &NodeShared, requester: JoinRequester, mut result: SearchResult) {
        let view = shared.core.view();
        let count_refusals = shared.core.config.count_refusals;
        let began = result.began;

        let mut state = self.current();
        if let Some((previous, _)) = state.results.get(&requester) {
            result.keep_refusals(previous, count_refusals);
        }
        state.results.insert(requester, (result, now()));
        state.untried.remove(&requester);
        state.searching_since.get_or_insert_with(now);

        if !state.reported.was_joined {
            state.update_seeds(began, count_refusals);
            state.forget_outdated_reports(&view, count_refusals);
            state.update_claim(began);
        }
        drop(state);

        self.follow_absent_seeds(&shared.core, &view);
        self.publish(shared, &view);
    }

    /// Records that this node has failed to dial a peer in that peer's join check.
    pub(crate) fn note_undialable_caller(&self, addr: SocketAddr) {
        let mut state = self.current();
        if state.is_searching() {
            state.callers.note(addr, now());
        }
    }

    /// Records that the application or its platform checks the readiness.
    pub(crate) fn note_probe(&self) {
        let mut state = self.current();
        state.at_first_probe = state.at_first_probe.or(Some(state.decision));
    }

    pub(crate) fn is_probed(&self) -> bool {
        lock(&self.state).at_first_probe.is_some()
    }

    /// Returns whether the node must have no work, because a probe waits for it to find its cluster.
    pub(crate) fn is_barred_from_work(&self, has_pending_checks: bool) -> bool {
        let state = self.current();
        let Some(at_first_probe) = state.at_first_probe else { return false };
        match state.decision {
            // The node may be cut off, in which case its shared values keep it unready.
            Decision::Found(Basis::RejoinFile) => has_pending_checks && !state.reported.was_joined,
            Decision::Found(_) => false,
            // A node without seeds loses its decision if an explicit join fails. It keeps its work if it was serving.
            _ => !at_first_probe.is_found(),
        }
    }

    pub(crate) fn decision(&self) -> Decision {
        self.current().decision
    }

    /// Returns whether the node was ready without a search, because its seeds cannot name another node.
    pub(crate) fn is_only_seed(&self) -> bool {
        let state = self.current();
        state.known.list != SeedList::MayLag && state.known.is_only_seed() && !state.reported.was_joined
    }

    /// Declares that the seeds are missing, probably by mistake. Running peers get `wait` to find the node.
    pub(crate) fn expect_peers_within(&self, wait: Duration) {
        lock(&self.state).known.wait_without_seeds = Some(wait);
    }

    pub(crate) fn lacks_seeds(&self) -> bool {
        lock(&self.state).known.wait_without_seeds.is_some()
    }

    /// Returns true if any seed source is configured. A rejoin file that lists members is also a seed source.
    pub(crate) fn has_seeds(&self) -> bool {
        lock(&self.state).has_seeds()
    }

    /// Returns true if the node has seeds, and has not found its cluster.
    pub(crate) fn is_searching(&self) -> bool {
        self.current().is_searching()
    }

    /// Returns true if the node's group waits to found the cluster, or has yet to learn whether it may.
    pub(crate) fn may_be_founding(&self, view: &View) -> bool {
        let state = self.current();
        let is_open =
            state.decision == Decision::Searching && state.known.searched_for < UNDECIDED_GROUP_TIME;
        state.is_founding() || is_open && view.alive_count() > 1
    }

    /// Returns the addresses that the seed sources listed in their latest searches.
    pub(super) fn listed_addrs(&self) -> SortedSet<SocketAddr> {
        lock(&self.state).listed_addrs()
    }

    /// Returns why a node without peers is a cluster of its own. Returns `None` if the node has not found its
    /// cluster, or has lost its peers.
    pub(crate) fn basis_of_lone_node(&self) -> Option<Basis> {
        let state = self.current();
        match state.decision {
            Decision::Found(_) if state.known.is_bootstrapped => Some(Basis::Bootstrap),
            Decision::Found(basis) if !state.reported.was_joined => Some(basis),
            _ => None,
        }
    }

    /// Returns whether the node has become ready without its seeds, and has not joined a peer since.
    pub(crate) fn is_presumed_alone(&self) -> bool {
        let is_presumed = matches!(self.basis_of_lone_node(), Some(Basis::Bootstrap | Basis::OthersGone));
        is_presumed && !lock(&self.state).reported.was_joined
    }

    /// Shortens the pause before a search, so that a decision at the end of the search period has current knowledge.
    pub(crate) fn shorten_pause(&self, pause: Duration) -> Duration {
        let state = self.current();
        let is_final = state.decision.is_found() && state.decision != Decision::Found(Basis::RejoinFile);
        let since = state.claiming_since.or(state.searching_since);
        let period = state.known.wait_for_peers().unwrap_or(SEARCH_PERIOD);
        let end = since.filter(|_| !is_final).map(|since| since + period);
        end.filter(|end| now() < *end).map_or(pause, |end| pause.min(end.saturating_duration_since(now())))
    }
}

impl AttemptsState {
    fn has_seeds(&self) -> bool {
        self.known.list != SeedList::None
    }

    fn is_searching(&self) -> bool {
        self.has_seeds() && !self.decision.is_found()
    }

    fn listed_addrs(&self) -> SortedSet<SocketAddr> {
        self.seed_results().flat_map(|(result, _)| result.listed.iter().copied()).collect()
    }

    fn is_founding(&self) -> bool {
        let has_most_seeds = self.known.claim().is_some_and(|claim| claim.basis == Basis::MostSeeds);
        has_most_seeds
            && self.claiming_since.is_some()
            && matches!(self.decision, Decision::Searching | Decision::GaveUp)
    }

    fn update_decision(&mut self) {
        if self.reported.was_joined {
            return;
        }

        // One incomplete lookup can hide a refusal, so the wait restarts when the refusal ends.
        if self.decision == Decision::Refused {
            self.searching_since = Some(now());
        }

        // A node does not give up while it waits to found the cluster, or before it has repeated a failed lookup.
        let claiming_since = self.claiming_since.filter(|_| self.known.claim().is_some());
        let end = claiming_since.or_else(|| self.failed_lookup()).unwrap_or_else(now);
        self.known.searched_for = end.saturating_duration_since(self.searching_since.unwrap_or(end));
        self.decision = decide(self.decision, &self.known);
        self.found_at = self.decision.is_found().then(|| self.found_at.unwrap_or_else(now));
    }

    /// Returns the start of the latest search if a lookup has failed in it, and will be repeated.
    fn failed_lookup(&self) -> Option<Instant> {
        let failed = self.seed_results().filter(|(result, _)| result.unresolved + result.unknown_names > 0);
        failed.map(|(result, _)| result.began).min().filter(|_| self.has_seeds())
    }

    /// Returns the results that count as the seed list. An explicit join is not repeated, so a refusal in its result
    /// would never end. It counts only if there is nothing else.
    fn seed_results(&self) -> impl Iterator<Item = &(SearchResult, Instant)> {
        let counts = |requester| match requester {
            JoinRequester::Program => !self.has_seeds(),
            requester => requester != JoinRequester::REJOIN_FILE,
        };
        self.results.iter().filter(move |(requester, _)| counts(**requester)).map(|(_, result)| result)
    }

    fn update_seeds(&mut self, began: Instant, count_refusals: bool) {
        let callers = self.callers.stuck(began);
        let of_seeds = self.seed_results().map(|(result, _)| result);
        let of_file = self.results.get(&JoinRequester::REJOIN_FILE).map(|(result, _)| result);
        self.known.seeds = contacts(of_seeds, &callers, count_refusals);
        self.known.former_members = contacts(of_file, &callers, count_refusals);
        self.known.has_untried_source = !self.untried.is_empty();

        let may_lag = self.seed_results().any(|(result, _)| result.may_lag);
        if may_lag && self.has_seeds() && !self.has_exact_names {
            self.known.list = SeedList::MayLag;
        }
    }

    /// Measures how long the group has had a claim to found the cluster. The latest search began at `began`.
    fn update_claim(&mut self, began: Instant) {
        let knows_seeds = self.untried.iter().all(|requester| *requester == JoinRequester::REJOIN_FILE);
        if knows_seeds && self.known.claim().is_some() {
            self.claiming_since.get_or_insert(began);
        } else if self.known.is_group_refused() || !self.known.has_contact(Contact::Unresolved) {
            // A failed lookup alone does not restart the wait, which would otherwise never end with unreliable DNS.
            self.claiming_since = None;
        }

        let confirmed = self.seed_results().map(|(_, ended)| *ended).min().unwrap_or_else(now);
        self.known.claimed_for =
            confirmed.saturating_duration_since(self.claiming_since.unwrap_or(confirmed));
    }
}

/// Merges the results of several sources, so that each address counts once.
fn contacts<'a>(
    results: impl IntoIterator<Item = &'a SearchResult>,
    callers: &SortedSet<SocketAddr>,
    count_refusals: bool,
) -> Vec<Contact> {
    let mut by_addr = SortedMap::new();
    let mut contacts = Vec::new();
    for result in results {
        for (addr, contact) in result.contacts(count_refusals) {
            let contact = if callers.contains(&addr) { contact.min(Contact::OneWay) } else { contact };
            let merged = by_addr.entry(addr).or_insert(contact);
            *merged = contact.min(*merged);
        }
        contacts.extend(std::iter::repeat_n(Contact::Gone, result.unknown_names));
        contacts.extend(std::iter::repeat_n(Contact::Unresolved, result.unresolved));
    }

    contacts.extend(by_addr.into_values());
    contacts
}
