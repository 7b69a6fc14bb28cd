//! Records the membership events of an experiment's nodes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use actix_memberlist::{Cluster, MemberEvent, NodeId, Replay};
use futures_util::StreamExt;
use tokio::time::Instant;

use super::table::Figure;

/// The kind of an event about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Said {
    /// The member joined.
    Joined,
    /// The member's metadata changed.
    Updated,
    /// The member is suspected.
    Suspected,
    /// The member refuted a suspicion.
    Refuted,
    /// The member was declared dead.
    Dead,
    /// The member left.
    Left,
}

/// A membership event observed by a node.
#[derive(Clone, Copy, Debug)]
pub struct Heard {
    /// The time of the event.
    pub at: Instant,
    /// Index of the observing node.
    pub by: usize,
    /// Index of the member that the event is about.
    pub of: usize,
    /// The kind of the event.
    pub said: Said,
    /// Whether that instance of the member was running at the time of the event.
    pub runs: bool,
}

/// The distinct membership views that nodes have seen. Each view is a bit set of node indices.
#[derive(Clone, Debug, Default)]
pub struct Views(BTreeSet<Vec<u64>>);

impl Views {
    fn see(&mut self, view: &[u64]) {
        if !self.0.contains(view) {
            self.0.insert(view.to_vec());
        }
    }

    /// Returns columns for the number of distinct views and of distinct view sizes, each as the maximum over
    /// all runs. Published results count sizes.
    pub(super) fn columns<'a>(all: impl Iterator<Item = &'a Self>) -> [(&'static str, Figure); 2] {
        let size = |view: &Vec<u64>| view.iter().map(|bits| bits.count_ones()).sum::<u32>();
        let counts =
            all.map(|Self(views)| (views.len(), views.iter().map(size).collect::<BTreeSet<_>>().len()));
        let (views, sizes) = counts.fold((0, 0), |most, seen| (most.0.max(seen.0), most.1.max(seen.1)));
        [("views_seen", views.into()), ("sizes_seen", sizes.into())]
    }
}

/// A summary of a fleet's events, from initial convergence until shutdown.
#[derive(Clone, Debug, Default)]
pub struct Told {
    /// How often a node declared a running instance dead.
    pub wrongly: usize,
    /// The memberships that the nodes have seen.
    pub views: Views,
}

/// Records all events of a fleet. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct EventRecorder(Rc<Inner>);

#[derive(Default)]
struct Inner {
    prefix: Cell<char>,
    heard: RefCell<Vec<Heard>>,
    /// Whether joins are recorded. This is off during startup, which produces a join for every pair of nodes.
    joins: Cell<bool>,
    /// The running instance of each node.
    running: RefCell<Vec<Option<NodeId>>>,
    /// The membership that each node sees, as in [`Views`].
    views: RefCell<Vec<Vec<u64>>>,
    strangers: Cell<usize>,
    told: RefCell<Told>,
}

impl EventRecorder {
    /// Creates a recorder for nodes whose names begin with `prefix`.
    pub(super) fn new(prefix: char) -> Self {
        Self(Rc::new(Inner { prefix: Cell::new(prefix), ..Inner::default() }))
    }

    /// Starts recording joins.
    pub(super) fn record_joins(&self) {
        self.0.joins.set(true);
    }

    /// Starts recording the events of node `i`.
    pub(super) fn begin(&self, i: usize, node: &Cluster) {
        {
            let mut running = self.0.running.borrow_mut();
            if running.len() <= i {
                running.resize(i + 1, None);
                self.0.views.borrow_mut().resize(i + 1, Vec::new());
            }
            running[i] = Some(node.view().local().id.clone());
            self.0.views.borrow_mut()[i].clear();
            self.counts(i, i, true);
        }
        // Changes that arrive together count as a single view.
        let (mut events, recorder) = (Box::pin(node.events(Replay::None).ready_chunks(1024)), self.clone());
        spawn(async move {
            while let Some(events) = events.next().await {
                events.iter().for_each(|event| recorder.hear(i, event));
                if recorder.0.joins.get() {
                    recorder.0.told.borrow_mut().views.see(&recorder.0.views.borrow()[i]);
                }
            }
        });
    }

    /// Marks node `i` as stopped.
    pub(super) fn end(&self, i: usize) {
        self.0.running.borrow_mut()[i] = None;
    }

    fn hear(&self, by: usize, event: &MemberEvent) {
        let (member, said) = match event {
            MemberEvent::Joined { member, .. } => (member, Said::Joined),
            MemberEvent::Updated { member, .. } => (member, Said::Updated),
            MemberEvent::Suspected { member, .. } => (member, Said::Suspected),
            MemberEvent::Refuted { member, .. } => (member, Said::Refuted),
            MemberEvent::Dead { member, .. } => (member, Said::Dead),
            MemberEvent::Left { member, .. } => (member, Said::Left),
            _ => return,
        };
        let Some(of) = self.number(member.name()) else {
            self.0.strangers.set(self.0.strangers.get() + usize::from(said == Said::Joined));
            return;
        };
        self.counts(by, of, !matches!(said, Said::Dead | Said::Left));
        if said == Said::Joined && !self.0.joins.get() {
            return;
        }
        let runs = self.0.running.borrow().get(of).is_some_and(|id| id.as_ref() == Some(&member.id));
        self.0.told.borrow_mut().wrongly += usize::from(said == Said::Dead && runs);
        self.0.heard.borrow_mut().push(Heard { at: Instant::now(), by, of, said, runs });
    }

    /// Records whether node `by` considers node `of` a member.
    fn counts(&self, by: usize, of: usize, there: bool) {
        let view = &mut self.0.views.borrow_mut()[by];
        let (word, bit) = (of / 64, 1 << (of % 64));
        if view.len() <= word {
            view.resize(word + 1, 0);
        }
        view[word] = if there { view[word] | bit } else { view[word] & !bit };
    }

    /// Adds the view of node `by` to `views`.
    pub(super) fn note(&self, by: usize, views: &mut Views) {
        views.see(&self.0.views.borrow()[by]);
    }

    /// Returns the index of the named node, if it belongs to this fleet.
    pub(super) fn number(&self, name: &str) -> Option<usize> {
        name.strip_prefix(self.0.prefix.get())?.parse().ok()
    }

    /// Returns the events recorded since the last call.
    pub(super) fn take(&self) -> Vec<Heard> {
        std::mem::take(&mut *self.0.heard.borrow_mut())
    }

    /// Returns a summary of all events so far.
    pub(super) fn told(&self) -> Told {
        self.0.told.borrow().clone()
    }

    /// Returns how often a node of another fleet was admitted.
    pub(super) fn strangers(&self) -> usize {
        self.0.strangers.get()
    }
}

#[allow(clippy::disallowed_methods, reason = "experiment tasks are not part of a node")]
pub(super) fn spawn(task: impl Future<Output = ()> + 'static) {
    actix_rt::spawn(task);
}
