//! A record of all actors and requests in a run, and the invariants that the run must satisfy.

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
    pub token: Option<u64>,
    pub has_worked: bool,
    /// Whether the actor's process has terminated.
    pub is_orphan: bool,
    /// Set when the actor stops. The reason is `None` if the actor stopped itself.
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
    /// Whether each key must have at most one active actor. This holds with fenced placement, and in planned
    /// moves.
    pub is_exclusive: bool,
    pub starts: BTreeMap<String, Vec<Start>>,
    /// The requests, indexed by ID.
    pub requests: Vec<Request>,
    pub violations: Vec<String>,
}

impl Ledger {
    /// Records the start of an actor. Returns its index among the actors of its key.
    pub fn start(&mut self, key: &str, node: usize, token: Option<u64>) -> usize {
        let starts = self.starts.entry(key.into()).or_default();
        if token.is_some()
            && let Some(last) = starts.last()
            && last.token >= token
        {
            self.violations.push(format!("{key} starts on {node} with the token {token:?}, after {last:?}"));
        }
        if let Some(running) = starts.iter().find(|start| start.node == node && start.end.is_none()) {
            self.violations.push(format!("{key} started while {running:?} was still running"));
        }

        starts.push(Start { node, token, has_worked: false, is_orphan: false, end: None });
        starts.len() - 1
    }

    pub fn of(&mut self, key: &str, actor: usize) -> &mut Start {
        &mut self.starts.get_mut(key).expect("the key should have been started")[actor]
    }

    /// Records that an actor is active.
    pub fn work(&mut self, key: &str, actor: usize) {
        let starts = &self.starts[key];
        if self.is_exclusive && actor + 1 < starts.len() {
            self.violations.push(format!(
                "{key}: {:?} was active after the start of {:?}",
                starts[actor],
                starts[actor + 1]
            ));
        }
    }

    /// Records that a node's process has terminated.
    pub fn process_ended(&mut self, node: usize) {
        for start in self.starts.values_mut().flatten() {
            if start.node == node {
                start.is_orphan = true;
            }
        }
    }

    /// Returns an actor that is still running although a newer actor of its key has handled a request on a
    /// live node.
    pub fn outdated(&self, key: &str) -> Option<&Start> {
        let mut starts = self.starts.get(key)?.iter().skip_while(|start| start.end.is_some());
        let oldest_running = starts.next()?;
        let is_superseded = starts.any(|later| later.has_worked && !later.is_orphan);
        is_superseded.then_some(oldest_running)
    }

    /// Records that a request is sent. Returns its ID.
    pub fn ask(&mut self, key: &str, timeout: Duration) -> u64 {
        let deadline = Instant::now() + timeout;
        self.requests.push(Request { key: key.into(), deadline, has_begun: false, result: None });
        self.requests.len() as u64 - 1
    }

    /// Records that an actor begins to handle the request `id`.
    pub fn begin(&mut self, key: &str, actor: usize, id: u64) {
        self.work(key, actor);
        self.of(key, actor).has_worked = true;

        let request = &mut self.requests[id as usize];
        if request.has_begun || request.key != key {
            self.violations.push(format!("request {id} started twice, or on the wrong key"));
        }
        request.has_begun = true;

        // Deadlines are accurate only to within the latency between two nodes.
        if Instant::now() > request.deadline + ms(20) {
            self.violations
                .push(format!("request {id} started {:?} after its deadline", request.deadline.elapsed()));
        }
    }

    /// Returns the violations of the run.
    pub fn check(&self, tables: &Tables) -> Vec<String> {
        let mut violations = self.violations.clone();
        if tables.stale_writes_accepted > 0 {
            violations.push(format!("storage accepted {} stale writes", tables.stale_writes_accepted));
        }

        let mut stored = BTreeSet::new();
        for (key, row) in &tables.rows {
            if row.balance != row.deposits.len() as u64 {
                violations.push(format!(
                    "{key} has a balance of {} after {} deposits",
                    row.balance,
                    row.deposits.len()
                ));
            }
            for &id in &row.deposits {
                let is_new = stored.insert(id);
                if !is_new {
                    violations.push(format!("deposit {id} is stored twice"));
                }
            }
        }

        for (id, request) in (0..).zip(&self.requests) {
            match &request.result {
                Some((_, Ok(Some(_)))) if !stored.contains(&id) => {
                    violations.push(format!("deposit {id} is lost"))
                }
                Some((_, Err(KeyedError::Never(why)))) if request.has_begun => {
                    violations.push(format!("request {id} started, but was reported as not executed: {why}"));
                }
                _ => {}
            }
        }
        violations
    }
}
