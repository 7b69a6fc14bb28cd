//! What all actors and askers of a run have done, and the rules that it has to keep.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist_services::{KeyedError, StopReason};
use memberlist_tests::ms;
use tokio::time::Instant;

use super::storage::Tables;

/// One start of an actor.
#[derive(Clone, Debug)]
pub struct Start {
    pub node: usize,
    pub term: Option<u64>,
    pub has_state: bool,
    pub has_worked: bool,
    /// Whether its process has ended since.
    pub is_orphan: bool,
    /// Set at its end; the reason is `None` if it has stopped by itself.
    pub end: Option<Option<StopReason>>,
}

pub struct Request {
    pub key: String,
    pub deadline: Instant,
    pub has_begun: bool,
    pub result: Option<(Instant, Result<Option<u64>, KeyedError>)>,
}

#[derive(Default)]
pub struct Ledger {
    /// Whether no two actors of a key may be at work at once: numbered ones, and all in planned moves.
    pub is_exclusive: bool,
    pub starts: BTreeMap<String, Vec<Start>>,
    /// By their ids.
    pub requests: Vec<Request>,
    pub broken: Vec<String>,
}

impl Ledger {
    /// Notes the start of an actor. Returns its place among those of its key.
    pub fn start(&mut self, key: &str, node: usize, term: Option<u64>) -> usize {
        let starts = self.starts.entry(key.into()).or_default();
        if let Some(last) = starts.last().filter(|last| term.is_some() && last.term >= term) {
            self.broken.push(format!("{key} starts on {node} with the term {term:?}, after {last:?}"));
        }
        if let Some(here) = starts.iter().find(|start| start.node == node && start.end.is_none()) {
            self.broken.push(format!("{key} starts beside {here:?}"));
        }
        starts.push(Start { node, term, has_state: false, has_worked: false, is_orphan: false, end: None });
        starts.len() - 1
    }

    pub fn of(&mut self, key: &str, actor: usize) -> &mut Start {
        &mut self.starts.get_mut(key).expect("a key that was started")[actor]
    }

    /// Notes that an actor does something.
    pub fn work(&mut self, key: &str, actor: usize) {
        let starts = &self.starts[key];
        if self.is_exclusive && actor + 1 < starts.len() {
            self.broken.push(format!(
                "{key}: {:?} works after the start of {:?}",
                starts[actor],
                starts[actor + 1]
            ));
        }
    }

    /// Notes that an actor gets the state of an earlier one.
    pub fn restore(&mut self, key: &str, actor: usize, from: usize) {
        self.of(key, actor).has_state = true;
        let between = self.starts[key][from + 1..actor].iter().find(|start| start.has_worked);
        if let Some(newer) = between.filter(|_| self.is_exclusive) {
            self.broken.push(format!("{key} gets a state from before {newer:?}"));
        }
    }

    /// Notes that the process of a node has ended.
    pub fn process_ended(&mut self, node: usize) {
        self.starts.values_mut().flatten().for_each(|start| start.is_orphan |= start.node == node);
    }

    /// An actor that still runs, though a later one of its key has worked on a node that could tell it.
    pub fn outdated(&self, key: &str) -> Option<&Start> {
        let mut starts = self.starts.get(key)?.iter().skip_while(|start| start.end.is_some());
        starts.next().filter(|_| starts.any(|later| later.has_worked && !later.is_orphan))
    }

    pub fn ask(&mut self, key: &str, within: Duration) -> u64 {
        let deadline = Instant::now() + within;
        self.requests.push(Request { key: key.into(), deadline, has_begun: false, result: None });
        self.requests.len() as u64 - 1
    }

    pub fn begin(&mut self, key: &str, actor: usize, id: u64) {
        self.work(key, actor);
        self.of(key, actor).has_worked = true;
        let request = &mut self.requests[id as usize];
        if std::mem::replace(&mut request.has_begun, true) || request.key != key {
            self.broken.push(format!("request {id} is begun twice, or by another key"));
        }
        // A deadline is inexact by the latency between two nodes.
        if Instant::now() > request.deadline + ms(20) {
            self.broken
                .push(format!("request {id} is begun {:?} after its deadline", request.deadline.elapsed()));
        }
    }

    /// The rules that the run has broken.
    pub fn check(&self, tables: &Tables) -> Vec<String> {
        let mut broken = self.broken.clone();
        if tables.stale_writes_taken > 0 {
            broken.push(format!("storage has taken {} stale writes", tables.stale_writes_taken));
        }
        let mut stored = BTreeSet::new();
        for (key, row) in &tables.rows {
            if row.balance != row.deposits.len() as u64 {
                broken.push(format!("{key} has {} for {} deposits", row.balance, row.deposits.len()));
            }
            let twice = row.deposits.iter().filter(|id| !stored.insert(**id));
            broken.extend(twice.map(|id| format!("deposit {id} is stored twice")));
        }
        for (id, request) in (0..).zip(&self.requests) {
            match &request.result {
                Some((_, Ok(Some(_)))) if !stored.contains(&id) => {
                    broken.push(format!("deposit {id} is lost"))
                }
                Some((_, Err(KeyedError::Never(why)))) if request.has_begun => {
                    broken.push(format!("request {id} was begun, and its asker was told: {why}"));
                }
                _ => {}
            }
        }
        broken
    }
}
