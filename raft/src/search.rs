//! The search for the leader of a group, which all calls through one handle share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use actix_memberlist::Peer;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use memberlist_protocol::util::text;
use tokio::time::{Instant, sleep};

use crate::group::{Group, inquire};
use crate::messages::State;
use crate::status::Role;

/// The time limit for one voter's answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// The first and the longest pause between two inquiries of one voter. It grows, so that a thousand
/// nodes do not keep busy what is left of a group.
const FIRST_PAUSE: Duration = Duration::from_millis(40);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// The time after which the leader of an unanswered call may be a former one.
const SLOW: Duration = Duration::from_millis(250);

/// The most names that are learnt from voters.
const MAX_NAMES: usize = 64;

/// A voter that has said that it leads.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    pub(crate) peer: Peer,
    term: u64,
    pub(crate) seats_index: u64,
}

impl Leader {
    fn is(&self, other: &Self) -> bool {
        self.term == other.term && self.peer.id() == other.peer.id()
    }
}

/// A node's knowledge of the voters, and its search for their leader.
#[derive(Debug)]
pub(crate) struct Search {
    pub(crate) group: Group,
    /// The names that the program has given. They are never forgotten.
    pub(crate) given: BTreeSet<String>,
    known: Mutex<Known>,
    /// Held by the call that asks the voters for all.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Known {
    /// The nodes that may be voters, each with the last reason why it is not the leader.
    names: BTreeMap<String, String>,
    leader: Option<Leader>,
    /// The time since which no leader is known.
    since: Option<Instant>,
    /// The number of rounds that have ended.
    rounds: u64,
}

impl Search {
    pub(crate) fn new(group: Group, given: BTreeSet<String>) -> Self {
        let mut known = Known::default();
        known.learn(&given);
        Self { group, given, known: Mutex::new(known), turn: tokio::sync::Mutex::default() }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The names of the nodes that may be voters.
    pub(crate) fn names(&self) -> Vec<String> {
        self.known().names.keys().cloned().collect()
    }

    /// The leader, as soon as one is known. It is an error if none can ever be.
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

    /// Waits until another leader has taken the place of this one, which may never answer again.
    pub(crate) async fn successor(&self, of: &Leader) {
        let is_replaced = || self.known().leader.as_ref().is_some_and(|leader| !leader.is(of));
        let since = Instant::now();
        while !is_replaced() {
            sleep(SLOW).await;
            if !is_replaced() {
                self.round(since).await;
            }
        }
    }

    /// Lets the next call look for the leader again.
    pub(crate) fn doubt(&self, leader: &Leader) {
        self.known().leader.take_if(|known| known.is(leader));
    }

    /// The reason why there is no leader, for each voter.
    pub(crate) fn why_none(&self) -> String {
        let known = self.known();
        let reasons = known.names.iter().map(|(name, why)| format!("{} ({why})", text::name(name)));
        format!("no leader of the group {:?} is found among {}", self.group.name, text::list(reasons))
    }

    /// Asks the voters until one leads or names others, or waits for the call that does so.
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

    /// Asks one voter again and again, until there is news or this node stops.
    async fn watch(&self, name: &str, since: Instant) {
        while self.group.node().is_ok() {
            let asked = async {
                let peer = self.group.peer(name)?;
                inquire(&peer, PATIENCE).await.map(|state| (peer, state))
            };
            match asked.await {
                Ok((peer, state)) if state.is_in_charge => {
                    return self.known().follow(peer, &state, &self.given);
                }
                Ok((_, state)) => {
                    let mut known = self.known();
                    known.note(name, why_not_in_charge(&state));
                    if known.learn(state.seats.iter().map(|seat| &seat.name)) {
                        return;
                    }
                }
                Err(why) => self.known().note(name, why),
            }
            sleep((FIRST_PAUSE + since.elapsed() / 25).min(LONGEST_PAUSE)).await;
        }
    }
}

impl Known {
    /// Adds names, and returns whether one is new.
    fn learn<'a>(&mut self, names: impl IntoIterator<Item = &'a String>) -> bool {
        let before = self.names.len();
        for name in names {
            if self.names.len() < MAX_NAMES && !self.names.contains_key(name) {
                self.names.insert(name.clone(), "it has not answered".to_owned());
            }
        }
        self.names.len() > before
    }

    fn note(&mut self, name: &str, why: String) {
        if let Some(last) = self.names.get_mut(name) {
            *last = why;
        }
    }

    /// Takes a leader, and its list of the voters in place of the names that were learnt before.
    fn follow(&mut self, peer: Peer, state: &State, given: &BTreeSet<String>) {
        self.names.clear();
        self.learn(state.seats.iter().map(|seat| &seat.name).chain(given));
        self.leader = Some(Leader { peer, term: state.term, seats_index: state.seats_index });
        self.since = None;
    }
}

fn why_not_in_charge(state: &State) -> String {
    state.problem.clone().unwrap_or_else(|| match state.role {
        Role::Leader => "it hears from no majority".to_owned(),
        role => format!("it is a {role}"),
    })
}
