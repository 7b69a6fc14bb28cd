//! Leader discovery, shared by all calls through one handle.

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
    fn is(&self, other: &Self) -> bool {
        self.term == other.term && self.peer.id() == other.peer.id()
    }
}

/// The voters that a node knows, and the state of its leader discovery.
#[derive(Debug)]
pub(crate) struct Search {
    pub(crate) group: Group,
    /// The voter names supplied by the application. Unlike discovered names, these are kept when the
    /// membership changes.
    pub(crate) given: BTreeSet<String>,
    known: Mutex<Known>,
    /// A lock that lets only one task poll the voters at a time. Other tasks that need the leader wait for
    /// that task's result.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Known {
    /// The names of the nodes that may be voters. Each name maps to the reason why the latest poll of that
    /// node did not find a leader there.
    names: BTreeMap<String, String>,
    leader: Option<Leader>,
    /// When the current search for a leader began.
    since: Option<Instant>,
    /// The number of completed rounds of polling the voters for a leader.
    rounds: u64,
}

impl Search {
    pub(crate) fn new(group: Group, given: BTreeSet<String>) -> Self {
        let mut known = Known::default();
        known.learn(&given);
        Self { group, given, known: Mutex::new(known), turn: tokio::sync::Mutex::default() }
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
            self.group.node()?;
            if self.known().names.is_empty() {
                return Err(format!("no voter of the group {:?} is known", self.group.name));
            }
            let since = *self.known().since.get_or_insert_with(Instant::now);
            self.round(since).await;
        }
    }

    /// Waits until a leader other than `of` is known. Used to abandon a request to a leader that may never
    /// respond.
    pub(crate) async fn successor(&self, of: &Leader) {
        let is_replaced = || self.known().leader.as_ref().is_some_and(|leader| !leader.is(of));
        let since = Instant::now();
        while !is_replaced() {
            sleep(SLOW_CALL_THRESHOLD).await;
            if !is_replaced() {
                self.round(since).await;
            }
        }
    }

    /// Removes `leader` from the cache, so that the next request starts a new leader search.
    pub(crate) fn invalidate_leader(&self, leader: &Leader) {
        self.known().leader.take_if(|known| known.is(leader));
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
    async fn round(&self, since: Instant) {
        let round = self.known().rounds;
        let _turn = self.turn.lock().await;
        if self.known().rounds == round {
            let names = self.names();
            let mut all: FuturesUnordered<_> = names.iter().map(|name| self.watch(name, since)).collect();
            all.next().await;
            self.known().rounds += 1;
        }
    }

    /// Polls one voter repeatedly until one of the following happens:
    ///
    /// - The voter reports that it is the leader.
    /// - The voter names another voter that this node did not know.
    /// - This node stops.
    async fn watch(&self, name: &str, since: Instant) {
        while self.group.node().is_ok() {
            let asked = async {
                let peer = self.group.peer(name)?;
                inquire(&peer, INQUIRY_TIMEOUT).await.map(|state| (peer, state))
            };
            match asked.await {
                Ok((peer, state)) if state.is_leader => {
                    return self.known().follow(peer, &state, &self.given);
                }
                Ok((_, state)) => {
                    let mut known = self.known();
                    known.note(name, why_not_leader(&state));
                    if known.learn(state.voters.iter().map(|voter| &voter.name)) {
                        return;
                    }
                }
                Err(why) => self.known().note(name, why),
            }
            sleep((INITIAL_BACKOFF + since.elapsed() / 25).min(MAX_BACKOFF)).await;
        }
    }
}

impl Known {
    /// Adds `names` to the set of possible voters. Returns `true` if the set grew.
    fn learn<'a>(&mut self, names: impl IntoIterator<Item = &'a String>) -> bool {
        let before = self.names.len();
        for name in names {
            if self.names.len() < MAX_NAMES && !self.names.contains_key(name) {
                self.names.insert(name.clone(), "no response yet".to_owned());
            }
        }
        self.names.len() > before
    }

    fn note(&mut self, name: &str, why: String) {
        if let Some(last) = self.names.get_mut(name) {
            *last = why;
        }
    }

    /// Records `peer` as the leader. The voter names that were discovered earlier are replaced with the
    /// voters that the leader reports.
    fn follow(&mut self, peer: Peer, state: &State, given: &BTreeSet<String>) {
        self.names.clear();
        self.learn(state.voters.iter().map(|voter| &voter.name).chain(given));
        self.leader = Some(Leader { peer, term: state.term, membership_index: state.membership_index });
        self.since = None;
    }
}

fn why_not_leader(state: &State) -> String {
    state.problem.clone().unwrap_or_else(|| match state.role {
        Role::Leader => "leader without a quorum".to_owned(),
        role => format!("its role is {role}"),
    })
}
