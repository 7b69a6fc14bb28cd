//! The record of a run, which is kept outside the replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use actix_memberlist::{LeaveReport, NodeId};
use actix_memberlist_services::KeyedError;
use tokio::time::Instant;

use super::cart::Action;

/// The values of `memberlist_keyed_lost_states`, by reason.
pub type Losses = BTreeMap<String, usize>;

#[derive(Default)]
pub struct Ledger {
    /// All requests of the run, by number.
    pub requests: Vec<Request>,
    pub episode: Episode,
}

/// The events since the previous audit.
#[derive(Default)]
pub struct Episode {
    /// The number of the first request of the previous audit, whose responses are this episode's starting point.
    pub first_request: usize,
    /// The replicas that have crashed, or were paused, blocked or cut off.
    pub faulty: Vec<NodeId>,
    pub fault_began: Option<Instant>,
    /// The time from the end of the fault until the cluster was found healthy.
    pub recovery: Option<Range<Instant>>,
    /// The replica whose release misreads the carts, or cannot read them.
    pub bad_canary: Option<NodeId>,
    pub leaves: Vec<Leave>,
    /// The keys whose actors have started with `StateOrigin::MaybeLost`.
    pub maybe_lost: BTreeSet<usize>,
    /// The losses that the replicas have counted, except for replicas that have crashed.
    pub counted: Losses,
    pub lost_slots: u64,
    /// When timers have fired, with the numbers of the requests that have set them.
    pub firings: Vec<(usize, Instant)>,
}

pub struct Leave {
    pub node: NodeId,
    pub report: LeaveReport,
    /// The losses that the replica has counted since it was told to stop.
    pub counted: Losses,
}

pub struct Request {
    pub number: usize,
    pub key: usize,
    pub action: Action,
    pub caller: NodeId,
    pub is_audit: bool,
    pub began: Instant,
    /// The replicas to which the request may have been sent.
    pub hosts: Vec<NodeId>,
    pub executions: Vec<(NodeId, Instant)>,
    pub has_sent_mail: bool,
    /// The time of the result. Until then, the deadline.
    pub ended: Instant,
    /// `None` if the caller has stopped first.
    pub result: Option<Result<Vec<usize>, KeyedError>>,
}

impl Request {
    pub fn is_acknowledged(&self) -> bool {
        matches!(self.result, Some(Ok(_)))
    }

    pub fn is_refused(&self) -> bool {
        matches!(self.result, Some(Err(KeyedError::Never(_))))
    }

    /// Returns the items that the response has shown.
    pub fn items(&self) -> Option<&[usize]> {
        self.result.as_ref()?.as_deref().ok().filter(|_| self.action != Action::Delete)
    }

    /// Returns whether the request may have had an effect. No handler records a `Delete`.
    pub fn may_have_run(&self) -> bool {
        !self.executions.is_empty() || self.action == Action::Delete && !self.is_refused()
    }

    /// Returns when both the caller and the handler were done. A handler can outlast a caller that has failed.
    pub fn finished(&self) -> Instant {
        self.executions.iter().map(|(_, time)| *time).fold(self.ended, Instant::max)
    }

    pub fn ran_on(&self, nodes: &[NodeId]) -> bool {
        self.executions.iter().any(|(host, _)| nodes.contains(host))
    }

    pub fn may_have_reached(&self, nodes: &[NodeId]) -> bool {
        self.ran_on(nodes) || self.hosts.iter().any(|host| nodes.contains(host))
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}: #{} {:?} from {}", self.key, self.number, self.action, self.caller)
    }
}
