//! Named cluster invariants that must hold under any fault.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::member_info::{Accusation, Evidence, Name};
use actix_memberlist::{Member, MemberEvent, MemberState, NodeId, View};
use bytes::Bytes;
use serde::Serialize;
use tokio::time::Instant;

use super::campaign::EVENTS;

/// An invariant checked by the simulator. Reports use kebab-case names, such as `false-alarms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// An instance's known incarnation never decreases, and a replacing instance has a higher incarnation.
    Incarnations,
    /// A member that is dead or has left returns only with a higher incarnation or as a new instance.
    Resurrection,
    /// All nodes see the same metadata for a given incarnation of a member.
    Metadata,
    /// No node of another cluster is ever a member.
    Strangers,
    /// Applying a subscriber's events in order reproduces the view.
    Events,
    /// Every death has plausible evidence and an accuser that suspected the member.
    Accusers,
    /// A member that has left is not declared dead later, and does not reappear until it rejoins.
    Leaves,
    /// Every start creates a new instance. A node with a rejoin file starts above its last incarnation.
    Runs,
    /// Queues and tables are bounded.
    Bounds,
    /// Memory per node is bounded, and is released at the end of a run.
    Memory,
    /// Actors panic only when a panic is injected.
    Panics,
    /// Every suspicion ends within its timeout.
    Suspicions,
    /// A falsely suspected member refutes, and the refutation reaches all nodes in time.
    Refutations,
    /// A healthy member never considers another healthy member dead for long.
    FalseAlarms,
    /// The cluster converges without intervention after the faults end.
    Agreement,
    /// A converged cluster without faults does not change.
    Calm,
    /// Every node's health score returns to 0 soon after the faults end.
    Health,
    /// In a fault-free cluster, all nodes detect a crash or leave in time.
    Detection,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// An invariant violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The violated invariant.
    pub rule: Rule,
    /// A description of the violation.
    pub how: String,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.how)
    }
}

/// Builds an `Err` for a violated invariant. The description uses `format!` syntax.
macro_rules! broken {
    ($rule:ident, $($how:tt)+) => {
        Err($crate::simulator::Broken { rule: $crate::simulator::Rule::$rule, how: format!($($how)+) })
    };
}

/// Returns an invariant violation unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $rule:ident, $($how:tt)+) => {
        if !$holds {
            return broken!($rule, $($how)+);
        }
    };
}

pub(super) use {broken, ensure};

/// Observations collected from all nodes of a cluster.
#[derive(Default)]
pub(super) struct Observations {
    /// The metadata of each instance in each incarnation.
    said: BTreeMap<(NodeId, u32), (Bytes, Arc<Member>)>,
    /// Every (node, member) pair in which the node has ever suspected the member.
    suspected: BTreeSet<(Name, Name)>,
    /// Deaths whose accuser has not yet been seen to suspect the member, with the error to report on timeout.
    open: Vec<(Name, Name, String, Instant)>,
    /// Nodes with injected panics. A panicking actor loses its current message, so the node may emit no event
    /// for a suspicion that its peers received.
    pub(super) panicked: BTreeSet<Name>,
}

/// Maximum event delay. An actor that panicked delivers its pending events within this time.
pub(super) const MAX_EVENT_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of helpers for an indirect probe.
const HELPERS: u8 = 3;

impl Observations {
    fn hear(&mut self, member: &Arc<Member>) -> Result<(), Broken> {
        match self.said.entry((member.id.clone(), member.incarnation)) {
            Entry::Vacant(entry) => {
                entry.insert((Bytes::clone(&member.meta), member.clone()));
            }
            Entry::Occupied(entry) => {
                let (meta, known) = entry.get();
                if member.meta != *meta || known.tags != member.tags {
                    return broken!(
                        Metadata,
                        "{} has conflicting metadata in incarnation {}",
                        member.id,
                        member.incarnation
                    );
                }
            }
        }
        Ok(())
    }

    /// Records that `by` suspects `member`, unless the member is alive.
    pub(super) fn suspect(&mut self, by: Option<&Name>, member: &Member) {
        if let Some(by) = by.filter(|_| member.state != MemberState::Alive) {
            self.suspected.insert((by.clone(), member.id.shared_name().clone()));
        }
    }

    /// Checks that the evidence for a death is plausible.
    fn weigh(&mut self, member: &Member, why: &Accusation, at: Option<&Name>) -> Result<(), Broken> {
        let Accusation { by, confirmed_by, evidence, .. } = why;
        let id = &member.id;
        ensure!(!by.is_empty(), Accusers, "{id} was declared dead without an accuser");
        let all: BTreeSet<_> = confirmed_by.iter().chain([by]).collect();
        let distinct = confirmed_by.len() + 1;
        ensure!(all.len() == distinct, Accusers, "duplicate accuser of {id} among {by} and {confirmed_by:?}");
        if let Evidence::NoAnswer { helpers, nacks, .. } = *evidence {
            let possible = nacks <= helpers && helpers <= HELPERS;
            ensure!(possible, Accusers, "{nacks} nacks of {helpers} helpers against {id}");
        }
        let name = id.shared_name().clone();
        ensure!(!all.contains(&name), Accusers, "{id} is its own accuser: {why:?}");
        if !self.panicked.contains(by) && !self.suspected.contains(&(by.clone(), name.clone())) {
            let how = format!("{id} is dead at {at:?} by {by}, who never suspected it: {evidence:?}");
            ensure!(at != Some(by), Accusers, "{how}");
            self.open.push((by.clone(), name, how, Instant::now()));
        }
        Ok(())
    }

    /// Checks that every accuser suspected the member, allowing `within` for late events.
    pub(super) fn settle(&mut self, within: Duration) -> Result<(), Broken> {
        for (by, name, how, since) in std::mem::take(&mut self.open) {
            if !self.suspected.contains(&(by.clone(), name.clone())) {
                ensure!(since.elapsed() < within, Accusers, "{how}");
                self.open.push((by, name, how, since));
            }
        }
        Ok(())
    }
}

/// The events that one node instance has delivered to its subscriber.
#[derive(Default)]
pub(super) struct EventLog {
    /// Revision of the last event.
    rev: Option<u64>,
    /// Revision of the last view that matched the events.
    compared: Option<u64>,
    /// When the events started lagging behind the view.
    behind: Option<Instant>,
    /// All members, according to the events so far.
    all: BTreeMap<Name, Arc<Member>>,
    /// The highest incarnation of each instance ever seen, and whether it was dead or had left.
    ever: BTreeMap<NodeId, (u32, Option<MemberState>)>,
    /// The suspected members, with the start of each suspicion.
    suspects: BTreeMap<NodeId, Instant>,
    /// The members reported as unreachable.
    unreachable: BTreeSet<Name>,
    /// A member whose refutation carried new metadata. The next event must be its update.
    owed: Option<Name>,
    /// An instance that was just replaced. The next event must be the join of its successor.
    replaced: Option<Arc<Member>>,
    /// The dead members that the node knows only from before its restart. Such a record yields to any report,
    /// so it is not part of the member's history.
    restored: BTreeSet<Name>,
    /// The name of the node.
    of: Option<Name>,
    /// The number of events of each kind.
    pub(super) heard: BTreeMap<&'static str, u64>,
}

/// Returns the fields that a member advertises about itself.
fn advertised_fields(
    member: &Member,
) -> (&Bytes, std::net::SocketAddr, impl PartialEq + '_, impl PartialEq + '_) {
    (&member.meta, member.addr, &member.tags, (member.versions, member.phase()))
}

/// Returns whether the name belongs to the foreign cluster.
pub(super) fn is_foreign(name: &str) -> bool {
    name.starts_with("other")
}

impl EventLog {
    /// Returns an empty log for the next instance, keeping the event counts.
    pub(super) fn for_next_instance(self) -> Self {
        Self { heard: self.heard, ..Self::default() }
    }

    /// Formats an event as a line that starts with the node's name.
    pub(super) fn line(&self, event: &MemberEvent) -> String {
        let (of, kind) = (self.of.as_deref().unwrap_or("?"), event.kind());
        match event {
            MemberEvent::Snapshot(view) => {
                format!("{}: starts with {} members", view.local().id, view.all().count())
            }
            MemberEvent::Suspected { member, why, .. }
            | MemberEvent::Unreachable { member, why, .. }
            | MemberEvent::Dead { member, why, .. } => {
                format!("{of}: {kind} {} in {} by {why:?}", member.id, member.incarnation)
            }
            MemberEvent::Joined { member, .. }
            | MemberEvent::Updated { member, .. }
            | MemberEvent::Refuted { member, .. }
            | MemberEvent::Left { member, .. } => {
                format!("{of}: {kind} {} in {}", member.id, member.incarnation)
            }
            other => format!("{of}: {other:?}"),
        }
    }

    /// Checks an event, and applies it.
    pub(super) fn hear(
        &mut self,
        event: &MemberEvent,
        observations: &mut Observations,
    ) -> Result<(), Broken> {
        let (rev, kind) = (event.rev(), event.kind());
        ensure!(EVENTS.contains(&kind), Events, "unknown event kind");
        *self.heard.entry(kind).or_default() += 1;
        if let MemberEvent::Snapshot(view) = event {
            self.all = view.all().map(|member| (member.id.shared_name().clone(), member.clone())).collect();
            self.of = Some(view.local().id.shared_name().clone());
            let is_first = self.rev.replace(rev).is_none();
            let suspects = view.all().filter(|member| member.state == MemberState::Suspect);
            self.suspects = suspects.map(|member| (member.id.clone(), Instant::now())).collect();
            self.unreachable = view.unreachable().cloned().collect();
            if is_first {
                let dead = view.all().filter(|member| member.state == MemberState::Dead);
                self.restored = dead.map(|member| member.id.shared_name().clone()).collect();
            }
            return view.all().try_for_each(|member| self.see(member, observations));
        }
        let follows = self.rev.is_none_or(|before| rev == before + 1);
        ensure!(follows, Events, "{kind} has revision {rev} after {:?}", self.rev);
        self.rev = Some(rev);
        self.follows(event)?;
        match event {
            // Keep the history, because a reaped member still needs a higher incarnation to return.
            MemberEvent::Reaped { id, .. } => drop(self.all.remove(id.name())),
            MemberEvent::Conflict { .. } => {}
            _ => {
                if let MemberEvent::Dead { member, why, .. } = event
                    && why.evidence != Evidence::Replaced
                {
                    observations.weigh(member, why, self.of.as_ref())?;
                }
                if let Some(member) = event.member() {
                    self.see(member, observations)?;
                    self.all.insert(member.id.shared_name().clone(), member.clone());
                }
            }
        }
        Ok(())
    }

    /// Checks that an event is a valid successor of the member's earlier events and omits no change.
    fn follows(&mut self, event: &MemberEvent) -> Result<(), Broken> {
        use MemberState::{Alive, Dead, Left, Suspect};
        let state = match event {
            MemberEvent::Joined { .. } | MemberEvent::Updated { .. } | MemberEvent::Refuted { .. } => Alive,
            MemberEvent::Suspected { .. } | MemberEvent::Unreachable { .. } => Suspect,
            MemberEvent::Left { .. } => Left,
            MemberEvent::Dead { .. } => Dead,
            _ => return Ok(()),
        };
        let kind = event.kind();
        let Some(member) = event.member() else { return Ok(()) };
        let told = self.all.get(member.name());
        let same_run = told.is_some_and(|told| told.id == member.id);
        let same = told.is_some_and(|told| advertised_fields(told) == advertised_fields(member));
        let was = told.map(|told| told.state);
        let (owed, replaced) = (self.owed.take(), self.replaced.take());
        let fits = match event {
            MemberEvent::Joined { .. } => was.is_none_or(MemberState::is_gone),
            MemberEvent::Updated { before, .. } => {
                // The application may set the local node's metadata to the same value again.
                let news = !same || self.of.as_ref() == Some(before.id.shared_name());
                was == Some(Alive) && same_run && (news || owed.as_ref() == Some(before.id.shared_name()))
            }
            // A suspect is suspected again if this node has missed its refutation in between.
            MemberEvent::Suspected { .. } => {
                let higher = told.is_some_and(|told| told.incarnation < member.incarnation);
                (was == Some(Alive) || was == Some(Suspect) && higher) && same_run && same
            }
            MemberEvent::Unreachable { .. } => was == Some(Suspect) && same_run && same,
            MemberEvent::Refuted { .. } => {
                self.owed = (!same).then(|| member.id.shared_name().clone());
                was == Some(Suspect) && same_run
            }
            MemberEvent::Left { .. } if self.restored.contains(member.name()) => was == Some(Dead),
            _ => was.is_some_and(|was| was != state && was != Left) && same_run && same,
        };
        ensure!(fits && member.state == state, Events, "{kind} of {member:?} after {told:?}");
        if let Some(name) = owed.filter(|name| kind != "updated" || name != member.id.shared_name()) {
            return broken!(Events, "{name} refuted with new metadata, but no update event followed");
        }
        if let Some(gone) = replaced.filter(|gone| member.incarnation <= gone.incarnation) {
            let (new, old) = (member.incarnation, gone.incarnation);
            return broken!(
                Incarnations,
                "{} in incarnation {new} replaced {} in incarnation {old}",
                member.id,
                gone.id
            );
        }
        if let MemberEvent::Dead { why, .. } = event
            && why.evidence == Evidence::Replaced
        {
            self.replaced = Some(member.clone());
        }
        match event {
            MemberEvent::Unreachable { .. } => self.unreachable.insert(member.id.shared_name().clone()),
            _ => self.unreachable.remove(member.name()),
        };
        match state {
            Suspect => drop(self.suspects.insert(member.id.clone(), Instant::now())),
            _ => drop(self.suspects.remove(&member.id)),
        }
        Ok(())
    }

    /// Checks a member's state against its history.
    fn see(&mut self, member: &Arc<Member>, observations: &mut Observations) -> Result<(), Broken> {
        let id = &member.id;
        ensure!(!is_foreign(member.name()), Strangers, "{id} is a member");
        if member.state == MemberState::Dead && self.restored.contains(id.name()) {
            return Ok(());
        }
        self.restored.remove(id.name());
        if member.state == MemberState::Alive {
            // Only check alive members, because a suspicion's incarnation may be newer than the known
            // metadata.
            observations.hear(member)?;
        }
        observations.suspect(self.of.as_ref(), member);
        let gone = member.state.is_gone().then_some(member.state);
        let (incarnation, over) = self.ever.entry(member.id.clone()).or_insert((member.incarnation, gone));
        let now = member.incarnation;
        ensure!(
            now >= *incarnation,
            Incarnations,
            "incarnation of {id} decreased from {incarnation} to {now}"
        );
        let died_after_leave = (*over, gone) == (Some(MemberState::Left), Some(MemberState::Dead));
        ensure!(!died_after_leave, Leaves, "{id} was declared dead after leaving");
        let is_back = over.is_some() && gone.is_none();
        if is_back && now == *incarnation {
            return broken!(Resurrection, "{id} is {:?} in incarnation {incarnation}", member.state);
        }
        (*incarnation, *over) = (member.incarnation, gone);
        Ok(())
    }

    /// Returns the member with the oldest suspicion, and the suspicion's start time.
    pub(super) fn longest_suspicion(&self) -> Option<(&NodeId, Instant)> {
        self.suspects.iter().map(|(id, since)| (id, *since)).min_by_key(|(_, since)| *since)
    }

    /// Returns the revision of the last event.
    pub(super) fn rev(&self) -> Option<u64> {
        self.rev
    }

    /// Returns a member's state according to the events so far.
    pub(super) fn holds(&self, name: &str) -> Option<MemberState> {
        self.all.get(name).map(|member| member.state)
    }

    /// Returns the instance, state and incarnation of every member except `name`.
    pub(super) fn quiet(&self, name: &str) -> Vec<(NodeId, MemberState, u32)> {
        let others = self.all.values().filter(|member| member.name() != name);
        others.map(|member| (member.id.clone(), member.state, member.incarnation)).collect()
    }

    /// Returns whether the member is suspect or dead according to the events so far.
    pub(super) fn accuses(&self, name: &str) -> bool {
        matches!(self.holds(name), Some(MemberState::Suspect | MemberState::Dead))
    }

    /// Resets the event lag timer, because a paused node cannot deliver events.
    pub(super) fn mark_paused(&mut self) {
        self.behind = None;
    }

    /// Compares the events so far with the view. Skips an unchanged revision unless `thoroughly` is set.
    pub(super) fn compare(&mut self, view: &View, thoroughly: bool) -> Result<(), Broken> {
        if !thoroughly && self.compared == Some(view.rev()) {
            return Ok(());
        }
        if self.rev != Some(view.rev()) {
            // Some events are still in flight.
            let since = *self.behind.get_or_insert_with(Instant::now);
            if since.elapsed() > MAX_EVENT_DELAY {
                return broken!(
                    Events,
                    "{} is at revision {}, but its events end at {:?}",
                    view.local().id,
                    view.rev(),
                    self.rev
                );
            }
            return Ok(());
        }
        self.behind = None;
        for member in view.all() {
            let told = self.all.get(member.name());
            let same = told.is_some_and(|told| {
                if Arc::ptr_eq(told, member) {
                    return true;
                }
                // A refutation that changes only the incarnation produces no event.
                (&told.id, told.state, &told.meta, told.addr)
                    == (&member.id, member.state, &member.meta, member.addr)
            });
            ensure!(same, Events, "events report {told:?}, but the view has {member:?}");
        }
        let unreachable = view.unreachable().eq(&self.unreachable);
        ensure!(
            unreachable,
            Events,
            "events report {:?} as unreachable, but the view differs",
            self.unreachable
        );
        let (told, count) = (self.all.len(), view.all().count());
        ensure!(told == count, Events, "events report {told} members, but the view has {count}");
        self.compared = Some(view.rev());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, run: u64, incarnation: u32, state: MemberState) -> Arc<Member> {
        let id = NodeId::new(name, run);
        let now = Instant::now().into_std();
        let mut member = Member::new(id, ([10, 0, 0, 1], 7946).into(), incarnation, now);
        member.state = state;
        Arc::new(member)
    }

    /// Returns the first invariant that this sequence of member states violates.
    fn first_broken(members: &[Arc<Member>]) -> Option<Rule> {
        let (mut told, mut observations) = (EventLog::default(), Observations::default());
        members.iter().find_map(|member| told.see(member, &mut observations).err()).map(|broken| broken.rule)
    }

    #[test]
    fn member_rules_are_broken_by_impossible_histories() {
        use MemberState::{Alive, Dead, Left, Suspect};
        let of = |run, incarnation, state| member("a", run, incarnation, state);
        let good = [of(1, 1, Alive), of(1, 1, Suspect), of(1, 2, Alive), of(1, 2, Dead), of(2, 1, Alive)];
        assert_eq!(first_broken(&good), None);
        assert_eq!(first_broken(&[of(1, 2, Alive), of(1, 1, Suspect)]), Some(Rule::Incarnations));
        assert_eq!(first_broken(&[of(1, 2, Dead), of(1, 2, Alive)]), Some(Rule::Resurrection));
        assert_eq!(first_broken(&[of(1, 2, Left), of(1, 2, Suspect)]), Some(Rule::Resurrection));
        assert_eq!(first_broken(&[of(1, 2, Left), of(1, 2, Dead)]), Some(Rule::Leaves));
        assert_eq!(first_broken(&[of(1, 2, Dead), of(1, 2, Left)]), None);
        let mut other = Member::clone(&of(1, 1, Alive));
        other.meta = Bytes::from_static(b"other").into();
        assert_eq!(first_broken(&[of(1, 1, Alive), Arc::new(other)]), Some(Rule::Metadata));
        assert_eq!(first_broken(&[member("other001", 1, 1, Alive)]), Some(Rule::Strangers));
    }

    #[test]
    fn accuser_rule_rejects_a_death_that_nobody_can_have_seen() {
        let mut observations = Observations::default();
        observations.suspect(Some(&"x".into()), &member("a", 1, 1, MemberState::Suspect));
        let mut weigh = |by: &str, confirmed_by: &[&str], evidence| {
            let confirmed_by = confirmed_by.iter().map(|name| (*name).into()).collect();
            let at = Instant::now().into_std();
            let why = Accusation { by: by.into(), confirmed_by, evidence, at };
            let dead = member("a", 1, 1, MemberState::Dead);
            observations.weigh(&dead, &why, None).and_then(|()| observations.settle(Duration::ZERO)).is_ok()
        };
        let seen = |helpers, nacks| Evidence::NoAnswer { direct: true, helpers, nacks, healthy: true };
        assert!(weigh("x", &["y", "z"], seen(3, 3)));
        assert!(!weigh("x", &["y", "y"], seen(3, 3)));
        assert!(!weigh("x", &["x"], seen(3, 3)));
        assert!(!weigh("x", &[], seen(2, 3)));
        assert!(!weigh("", &[], Evidence::Hearsay));
        assert!(weigh("x", &[], Evidence::PushPull));
        assert!(!weigh("y", &[], Evidence::PushPull));
    }

    #[test]
    fn instance_that_replaces_a_present_one_needs_a_higher_incarnation() {
        let first_broken = |incarnation| {
            let (mut told, mut observations) = (EventLog::default(), Observations::default());
            let joined = |rev, run, incarnation| MemberEvent::Joined {
                rev,
                member: member("a", run, incarnation, MemberState::Alive),
            };
            let at = Instant::now().into_std();
            let why =
                Accusation { by: "a".into(), confirmed_by: Vec::new(), evidence: Evidence::Replaced, at };
            let dead = MemberEvent::Dead { rev: 2, member: member("a", 1, 5, MemberState::Dead), why };
            let events = [joined(1, 1, 5), dead, joined(3, 2, incarnation)];
            events
                .iter()
                .find_map(|event| told.hear(event, &mut observations).err())
                .map(|broken| broken.rule)
        };
        assert_eq!(first_broken(6), None);
        assert_eq!(first_broken(5), Some(Rule::Incarnations));
    }

    #[test]
    fn event_rule_notices_a_missing_event_and_a_second_join() {
        let (mut told, mut observations) = (EventLog::default(), Observations::default());
        let joined = |rev| MemberEvent::Joined { rev, member: member("a", 1, 1, MemberState::Alive) };
        assert_eq!(told.hear(&joined(1), &mut observations), Ok(()));
        assert_eq!(told.hear(&joined(3), &mut observations).map_err(|broken| broken.rule), Err(Rule::Events));
        // A member that is present cannot join.
        assert_eq!(told.hear(&joined(2), &mut observations).map_err(|broken| broken.rule), Err(Rule::Events));
    }
}
