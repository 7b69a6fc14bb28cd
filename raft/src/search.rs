//! Leader discovery, shared by all calls through one handle.
//!
//! The leader is cached until a call finds that it has changed. A search then polls all known voters concurrently.
//! A round of polling ends when one voter reports that it is the leader, or names voters that were not known, which
//! the next round includes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::Peer;
use actix_memberlist::internal::lock;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use memberlist_protocol::util::text;
use tokio::time::{Instant, sleep};

use crate::group::{Group, inquire};
use crate::messages::State;
use crate::status::Role;

/// How long leader discovery waits for one voter's response.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(2);

/// The initial delay between two requests that ask a voter whether it is the leader. The delay grows up to
/// `MAX_BACKOFF`, so that a large cluster does not overload the remaining voters during an outage.
const INITIAL_BACKOFF: Duration = Duration::from_millis(40);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The delay grows by the duration of the search, divided by this number.
const BACKOFF_DIVISOR: u32 = 25;

/// How long this node waits for the leader's response before it checks whether a new leader has been elected.
const SLOW_CALL_THRESHOLD: Duration = Duration::from_millis(250);

/// Maximum number of voter names to track.
const MAX_NAMES: usize = 64;

/// A voter that has reported itself as the leader.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub(crate) peer: Peer,
    term: u64,
    pub(crate) membership_index: u64,
}

impl Leader {
    fn is_same_as(&self, other: &Self) -> bool {
        self.term == other.term && self.peer.id() == other.peer.id()
    }
}

/// The voters that a node knows, and the state of its leader discovery.
#[derive(Debug)]
pub(crate) struct Search {
    pub(crate) group: Group,
    /// The voter names supplied by the application. Unlike discovered names, these are kept when the
    /// membership changes.
    pub(crate) configured_names: BTreeSet<String>,
    known: Mutex<Known>,
    /// A lock that lets only one task poll the voters at a time. Other tasks that need the leader wait for
    /// that task's result.
    polling: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Known {
    /// The names of the nodes that may be voters. Each name maps to the reason why the latest poll of that
    /// node did not find a leader there.
    names: BTreeMap<String, String>,
    leader: Option<Leader>,
    /// When the current search for a leader began.
    searching_since: Option<Instant>,
    /// The number of completed rounds of polling the voters for a leader.
    rounds: u64,
}

impl Search {
    pub(crate) fn new(group: Group, configured_names: BTreeSet<String>) -> Self {
        let mut known = Known::default();
        known.add_names(&configured_names);
        Self { group, configured_names, known: Mutex::new(known), polling: tokio::sync::Mutex::default() }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        lock(&self.known)
    }

    /// Returns the names of the possible voters.
    pub(crate) fn names(&self) -> Vec<String> {
        self.known().names.keys().cloned().collect()
    }

    /// Waits until a leader is known. Fails if this node has stopped or knows no voters.
    pub(crate) async fn leader(&self) -> Result<Leader, String> {
        loop {
            if let Some(leader) = self.known().leader.clone() {
                return Ok(leader);
            }

            self.group.check_node_is_running()?;
            if self.known().names.is_empty() {
                return Err(format!("no voter of the group {:?} is known", self.group.name));
            }

            let search_start = *self.known().searching_since.get_or_insert_with(Instant::now);
            self.poll_voters(search_start).await;
        }
    }

    /// Waits until a leader other than `previous` is known. Used to abandon a request to a leader that may
    /// never respond.
    pub(crate) async fn successor(&self, previous: &Leader) {
        let is_replaced = || self.known().leader.as_ref().is_some_and(|leader| !leader.is_same_as(previous));
        let search_start = Instant::now();
        while !is_replaced() {
            sleep(SLOW_CALL_THRESHOLD).await;
            // Another task may have found the new leader during the sleep.
            if !is_replaced() {
                self.poll_voters(search_start).await;
            }
        }
    }

    /// Removes `leader` from the cache, so that the next request starts a new leader search.
    pub(crate) fn invalidate_leader(&self, leader: &Leader) {
        self.known().leader.take_if(|cached| cached.is_same_as(leader));
    }

    /// Builds the error message for a failed leader search. The message lists each voter with the reason why
    /// it could not be used as the leader.
    pub(crate) fn why_no_leader(&self) -> String {
        let known = self.known();
        let reasons = known.names.iter().map(|(name, why)| format!("{} ({why})", text::name(name)));
        format!("no leader of group {:?} found among {}", self.group.name, text::list(reasons))
    }

    /// Polls the voters until it finds the leader or learns of a new voter. If another task is already
    /// polling, waits for that task to finish instead.
    async fn poll_voters(&self, search_start: Instant) {
        let rounds_before = self.known().rounds;
        let _polling = self.polling.lock().await;
        let has_other_task_polled = self.known().rounds != rounds_before;
        if has_other_task_polled {
            return;
        }

        // The first poll that ends has stored its finding in `known`, so the other polls are cancelled.
        let names = self.names();
        let mut polls: FuturesUnordered<_> =
            names.iter().map(|name| self.poll_voter(name, search_start)).collect();
        polls.next().await;
        self.known().rounds += 1;
    }

    /// Polls one voter repeatedly until one of the following happens:
    ///
    /// - The voter reports that it is the leader.
    /// - The voter names another voter that this node did not know.
    /// - This node stops.
    async fn poll_voter(&self, name: &str, search_start: Instant) {
        while self.group.node().is_ok() {
            match self.inquire(name).await {
                Ok((peer, state)) if state.is_leader => {
                    self.known().set_leader(peer, &state, &self.configured_names);
                    return;
                }
                Ok((_, state)) => {
                    let mut known = self.known();
                    known.set_reason(name, why_not_leader(&state));
                    let has_new_names = known.add_names(state.voters.iter().map(|voter| &voter.name));
                    if has_new_names {
                        return;
                    }
                }
                Err(why) => self.known().set_reason(name, why),
            }

            let backoff = INITIAL_BACKOFF + search_start.elapsed() / BACKOFF_DIVISOR;
            sleep(backoff.min(MAX_BACKOFF)).await;
        }
    }

    async fn inquire(&self, name: &str) -> Result<(Peer, State), String> {
        let peer = self.group.peer(name)?;
        let state = inquire(&peer, INQUIRY_TIMEOUT).await?;
        Ok((peer, state))
    }
}

impl Known {
    /// Adds `names` to the set of possible voters. Returns `true` if the set grew.
    fn add_names<'a>(&mut self, names: impl IntoIterator<Item = &'a String>) -> bool {
        let before = self.names.len();
        for name in names {
            if self.names.len() < MAX_NAMES && !self.names.contains_key(name) {
                self.names.insert(name.clone(), "no response yet".to_owned());
            }
        }
        self.names.len() > before
    }

    /// Records why the named node is not usable as the leader.
    fn set_reason(&mut self, name: &str, why: String) {
        if let Some(reason) = self.names.get_mut(name) {
            *reason = why;
        }
    }

    /// Records `peer` as the leader. The voter names that were discovered earlier are replaced with the
    /// voters that the leader reports.
    fn set_leader(&mut self, peer: Peer, state: &State, configured_names: &BTreeSet<String>) {
        self.names.clear();
        self.add_names(state.voters.iter().map(|voter| &voter.name));
        self.add_names(configured_names);

        self.leader = Some(Leader { peer, term: state.term, membership_index: state.membership_index });
        self.searching_since = None;
    }
}

/// Describes a voter whose `is_leader` is false. Such a voter can still have the leader's role, if no quorum has
/// acknowledged it recently.
fn why_not_leader(state: &State) -> String {
    match (&state.problem, state.role) {
        (Some(problem), _) => problem.clone(),
        (None, Role::Leader) => "leader without a quorum".to_owned(),
        (None, role) => format!("its role is {role}"),
    }
}
