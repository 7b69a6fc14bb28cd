//! Records every message, fault and leave of a run. All times are measured from the start of the run.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::{Cause, Cluster, LeaveReport, NodeId};
use memberlist_tests::campaign::Findings;
use tokio::time::Instant;

use super::checks::Check;
use super::faults::Fault;
use super::messages::{Kind, check_numbered, number_of};
use super::plan::Route;

/// The outcome reported to the sender of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The message is in the handler's queue, or the request was answered.
    Done,
    /// The message was not queued.
    Rejected,
    Never(Cause),
    Unknown(Cause),
    /// The request timed out, or its handler is gone.
    Unanswered,
    /// The message was passed to a `Recipient`.
    Unreported,
}

/// The handling of a message by an actor.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    pub process: usize,
    pub actor: usize,
    pub started: Duration,
    pub finished: Duration,
}

/// Identifies a handler by its process, the route of its registration, and its type.
pub type HandlerKey = (usize, Route, Kind);

/// The record of one message. `from` and `to` are processes.
#[derive(Debug)]
pub struct Entry {
    pub task: usize,
    pub from: usize,
    pub to: usize,
    pub route: Route,
    /// Identifies the registration or the address. An actor that replaces a stopped actor has a new one.
    pub registration: Option<u64>,
    pub kind: Kind,
    pub size: usize,
    pub response_size: usize,
    pub waits: bool,
    pub called: Duration,
    pub deadline: Option<Duration>,
    /// The position in the order of sending, and the time at which any wait for capacity ended.
    pub queued: Option<(usize, Duration)>,
    pub delivery: Option<Delivery>,
    pub outcome: Option<Outcome>,
    /// `Duration::MAX` until the message has an outcome.
    pub ended: Duration,
}

impl Entry {
    pub fn handler(&self) -> HandlerKey {
        (self.to, self.route.direct(), self.kind)
    }

    pub fn is_done(&self) -> bool {
        self.outcome == Some(Outcome::Done)
    }

    pub fn is_reported_unexecuted(&self) -> bool {
        matches!(self.outcome, Some(Outcome::Rejected | Outcome::Never(_)))
    }

    pub fn is_finished_by(&self, time: Duration) -> bool {
        self.delivery.is_some_and(|delivery| delivery.finished <= time)
    }
}

/// The record of a leave or a graceful shutdown.
#[derive(Debug)]
pub struct Leave {
    pub process: usize,
    pub began: Duration,
    /// The time between `began` and the start of the leave itself.
    pub drain_delay: Duration,
    /// The timeout of the leave itself.
    pub timeout: Duration,
    pub ended: Duration,
    pub report: LeaveReport,
}

/// Empty messages carry no number, so they are only counted.
#[derive(Debug, Default)]
pub struct EmptyMessages {
    pub sent: usize,
    pub acknowledged: usize,
    pub received: usize,
}

pub struct Ledger {
    start: Instant,
    serial: usize,
    instances: BTreeMap<NodeId, usize>,
    /// The nodes of all processes that have ever run.
    pub processes: Vec<Cluster>,
    /// Processes that have stopped, or whose worker has stopped.
    pub stopped: BTreeSet<usize>,
    /// Messages in the order of their calls.
    pub entries: Vec<Entry>,
    /// Indices of `entries` in the order of handling.
    pub handled: Vec<usize>,
    /// Number of messages without an outcome.
    pub open: usize,
    pub empty: EmptyMessages,
    /// Each fault with the period in which it can have an effect.
    pub faults: Vec<(Fault, Range<Duration>)>,
    pub leaves: Vec<Leave>,
    pub findings: Findings,
}

pub type SharedLedger = Rc<RefCell<Ledger>>;

impl Ledger {
    pub fn shared() -> SharedLedger {
        Rc::new(RefCell::new(Self {
            start: Instant::now(),
            serial: 0,
            instances: BTreeMap::new(),
            processes: Vec::new(),
            stopped: BTreeSet::new(),
            entries: Vec::new(),
            handled: Vec::new(),
            open: 0,
            empty: EmptyMessages::default(),
            faults: Vec::new(),
            leaves: Vec::new(),
            findings: Findings::default(),
        }))
    }

    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Returns a number that is greater than all previous results.
    pub fn next_serial(&mut self) -> usize {
        self.serial += 1;
        self.serial
    }

    pub fn add_process(&mut self, node: &Cluster) -> usize {
        let process = self.processes.len();
        self.instances.insert(node.view().local().id.clone(), process);
        self.processes.push(node.clone());
        process
    }

    pub fn process_of(&self, id: &NodeId) -> usize {
        // A running process can become a new instance.
        let renewed = || self.processes.iter().rposition(|node| node.view().local().id == *id);
        self.instances.get(id).copied().or_else(renewed).unwrap_or_else(|| self.latest_process(id.name()))
    }

    pub fn latest_process(&self, name: &str) -> usize {
        let process = self.processes.iter().rposition(|node| node.view().local().name() == name);
        process.expect("the node should have started")
    }

    /// Returns the value of a process's loss counter.
    pub fn dropped(&self, process: usize, reason: &str) -> u64 {
        let counter = self.processes[process].metrics().dropped.into_iter().find(|(name, _)| *name == reason);
        counter.map_or(0, |(_, count)| count)
    }

    /// Adds a message, and returns its number.
    pub fn called(&mut self, entry: Entry) -> usize {
        self.open += 1;
        self.entries.push(entry);
        self.entries.len() - 1
    }

    pub fn queued(&mut self, number: usize) {
        self.entries[number].queued = Some((self.next_serial(), self.now()));
    }

    pub fn received(&mut self, payload: &[u8], delivery: Delivery) {
        if payload.is_empty() {
            self.empty.received += 1;
            return;
        }
        let Some(number) = number_of(payload).filter(|number| *number < self.entries.len()) else {
            return self.findings.fail(Check::Contents, || format!("never sent: {delivery:?}"));
        };

        let entry = &mut self.entries[number];
        if let Err(difference) = check_numbered(number, entry.size, payload) {
            return self.findings.fail(Check::Contents, || format!("{difference}: {entry:?}"));
        }
        if entry.delivery.is_some() {
            return self.findings.fail(Check::AtMostOnce, || format!("{delivery:?} repeats {entry:?}"));
        }
        // The `Recipient` of a name chooses the process only when it forwards the message.
        if entry.route == Route::NameRecipient {
            entry.to = delivery.process;
        }
        entry.delivery = Some(delivery);
        self.handled.push(number);
    }

    pub fn ended(&mut self, number: usize, outcome: Outcome) {
        self.open -= 1;
        self.entries[number].ended = self.now();
        self.entries[number].outcome = Some(outcome);
    }

    /// Returns whether only the `tolerated` kinds of faults can have had an effect during the period.
    pub fn is_calm(&self, period: Range<Duration>, tolerated: &[Fault]) -> bool {
        !self.faults.iter().any(|(fault, effect)| {
            effect.start <= period.end && period.start <= effect.end && !tolerated.contains(fault)
        })
    }
}
