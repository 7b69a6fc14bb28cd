//! Collects the membership events of all nodes, and prints when the first and the last node observe each change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::prelude::*;
use serde_json::json;
use tokio::sync::mpsc;

use crate::output::{Output, millis};
use crate::{SMALL_CLUSTER, name};

/// The time from the start of a step until the first node, and until all nodes, observed a change.
#[derive(Clone, Copy, Default)]
pub(crate) struct Times {
    pub(crate) first: Option<Duration>,
    /// `None` if the step timed out.
    pub(crate) all: Option<Duration>,
}

/// Forwards one node's events with their arrival times.
struct Forwarder {
    node: usize,
    sender: mpsc::UnboundedSender<Observation>,
}

struct Observation {
    node: usize,
    time: Instant,
    event: MemberEvent,
}

impl Actor for Forwarder {
    type Context = Context<Self>;
}

impl Handler<MemberEvent> for Forwarder {
    type Result = ();

    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        let _ = self.sender.send(Observation { node: self.node, time: Instant::now(), event });
    }
}

/// A change to one member that several nodes observe.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Change {
    kind: &'static str,
    member: String,
    /// The node that raised a suspicion. Suspicions from different nodes are separate changes.
    accuser: Option<String>,
}

impl Change {
    fn new(kind: &'static str, member: &str) -> Self {
        Self { kind, member: member.to_owned(), accuser: None }
    }
}

/// The nodes that have observed one change, with the times of the first and the last observation.
struct Observers {
    nodes: BTreeSet<usize>,
    first: Instant,
    last: Instant,
}

/// The changes that the nodes have observed in the current step.
pub(crate) struct Observations {
    sender: mpsc::UnboundedSender<Observation>,
    receiver: mpsc::UnboundedReceiver<Observation>,
    /// The name of each node. Nodes are identified by their index in this list.
    names: Vec<String>,
    /// The nodes that are still expected to observe changes.
    running: BTreeSet<usize>,
    step_start: Instant,
    changes: BTreeMap<Change, Observers>,
    output: Output,
}

impl Observations {
    pub(crate) fn new(nodes: usize, output: Output) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self {
            sender,
            receiver,
            names: (0..nodes).map(name).collect(),
            running: (0..nodes).collect(),
            step_start: Instant::now(),
            changes: BTreeMap::new(),
            output,
        }
    }

    /// Returns the recipient for the events of one node.
    pub(crate) fn subscriber(&self, node: usize) -> Recipient<MemberEvent> {
        Forwarder { node, sender: self.sender.clone() }.start().recipient()
    }

    /// Expects no more events from a node that is about to stop.
    pub(crate) fn ignore(&mut self, node: usize) {
        self.running.remove(&node);
    }

    pub(crate) fn running_nodes(&self) -> impl Iterator<Item = usize> {
        self.running.iter().copied()
    }

    pub(crate) fn begin_step(&mut self) {
        self.changes.clear();
        self.step_start = Instant::now();
    }

    pub(crate) fn time_in_step(&self, time: Instant) -> Duration {
        time.saturating_duration_since(self.step_start)
    }

    /// Prints events until every running node has observed a `kind` event for each of `members`, or the step has
    /// lasted for `limit`.
    pub(crate) async fn wait_for(
        &mut self,
        kind: &'static str,
        members: &[String],
        limit: Duration,
    ) -> Times {
        let deadline = self.step_start + limit;
        while members.iter().any(|member| self.missing_observers(kind, member) > 0) {
            let next = tokio::time::timeout_at(deadline.into(), self.receiver.recv()).await;
            let Ok(Some(observation)) = next else { break };
            self.handle(&observation);
        }

        self.conclude_step(kind, members, limit)
    }

    /// Returns the times of the awaited events, and prints whether observations are missing.
    fn conclude_step(&self, kind: &'static str, members: &[String], limit: Duration) -> Times {
        let observed: Vec<_> =
            members.iter().filter_map(|member| self.changes.get(&Change::new(kind, member))).collect();
        let first = observed.iter().map(|observers| self.time_in_step(observers.first)).min();
        let last = observed.iter().map(|observers| self.time_in_step(observers.last)).max();

        let missing: usize = members.iter().map(|member| self.missing_observers(kind, member)).sum();
        if missing > 0 {
            self.output.timed(limit, format_args!("timed out with {missing} observations missing"));
            return Times { first, all: None };
        }
        // Events that were not printed individually get one line for all of them.
        if let Some(last) = last
            && self.is_too_numerous(kind)
        {
            self.output.timed(last, "seen by all");
        }
        Times { first, all: last }
    }

    /// Returns whether events of this kind are too numerous to print individually.
    fn is_too_numerous(&self, kind: &str) -> bool {
        kind == "joined" && self.names.len() > SMALL_CLUSTER
    }

    /// Returns how many nodes are expected to observe a member's events.
    fn expected_observers(&self, member: &str) -> usize {
        self.running_nodes().filter(|node| self.names[*node] != member).count()
    }

    /// Returns how many nodes have yet to observe a `kind` event for a member.
    fn missing_observers(&self, kind: &'static str, member: &str) -> usize {
        let observers = self.changes.get(&Change::new(kind, member));
        self.expected_observers(member) - observers.map_or(0, |observers| observers.nodes.len())
    }

    /// Prints an event as JSON, and records the change that it reports.
    fn handle(&mut self, observation: &Observation) {
        if !self.running.contains(&observation.node) {
            return;
        }

        let event = &observation.event;
        let member = event.member().map_or("", |member| member.name());
        self.output.json(json!({
            "event": event.kind(),
            "ms": millis(self.time_in_step(observation.time)),
            "node": name(observation.node),
            "member": member,
            "detail": event.to_string(),
        }));

        let mut change = Change::new(event.kind(), member);
        let (summary, detail) = match event {
            MemberEvent::Suspected { why, .. } => {
                change.accuser = Some(why.by.to_string());
                (format!("{} suspects {member}", why.by), format!(" ({})", why.evidence))
            }
            MemberEvent::Unreachable { why, .. } => (format!("{member} is unreachable"), format!(" ({why})")),
            MemberEvent::Dead { why, .. } => (format!("{member} is dead"), format!(" ({why})")),
            MemberEvent::Snapshot(view) => return self.handle_snapshot(observation, view),
            _ => (event.to_string(), String::new()),
        };
        self.record(observation, change, &summary, &detail);
    }

    /// Handles a snapshot, which replaces events when a subscriber falls behind. The missed events are inferred from
    /// each member's state.
    fn handle_snapshot(&mut self, observation: &Observation, view: &View) {
        for member in view.all() {
            let mut kinds = vec![match member.state {
                MemberState::Alive | MemberState::Suspect => "joined",
                MemberState::Dead => "dead",
                MemberState::Left => "left",
            }];
            // Members start without metadata, so a member that has some has been updated.
            if !member.meta.is_empty() {
                kinds.push("updated");
            }

            for kind in kinds {
                let summary = format!("{} {kind}", member.name());
                self.record(observation, Change::new(kind, member.name()), &summary, "");
            }
        }
    }

    /// Records that a node observed a change. Prints a line for the first observer and for the last.
    fn record(&mut self, observation: &Observation, change: Change, summary: &str, detail: &str) {
        let Observation { node, time, .. } = *observation;
        let is_about_observer = self.names[node] == change.member;
        if is_about_observer {
            return;
        }
        let expected = self.expected_observers(&change.member);
        let is_too_numerous = self.is_too_numerous(change.kind);

        let no_observers = Observers { nodes: BTreeSet::new(), first: time, last: time };
        let observers = self.changes.entry(change).or_insert(no_observers);
        observers.last = time;
        let is_new_observer = observers.nodes.insert(node);
        let count = observers.nodes.len();
        if !is_new_observer || is_too_numerous {
            return;
        }

        let elapsed = self.time_in_step(time);
        if count == 1 {
            self.output.timed(elapsed, format_args!("{summary}{detail}, first seen by {}", name(node)));
        }
        if count == expected && expected > 1 {
            self.output.timed(elapsed, format_args!("{summary}, seen by all {expected}"));
        }
    }
}
