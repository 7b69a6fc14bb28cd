//! Basic services that every part of a node may use from any thread.
//!
//! [`Core`] holds the configuration, the membership view, the random number generator, the counters, the log
//! and the event publishers. The submodules provide actor inboxes, clocks and timers, subscriber queues, task
//! restarts, threads and storage.

mod alarm;
pub(crate) mod clock;
pub(crate) mod closing_handler;
pub(crate) mod inbox;
pub(crate) mod intake;
pub(crate) mod last_contact;
pub(crate) mod latest;
pub(crate) mod logs;
mod pulse;
pub(crate) mod refused_peers;
pub(crate) mod restarts;
pub(crate) mod rewritten_sources;
pub(crate) mod slices;
#[doc(alias = "snapshot")]
pub mod store;
pub(crate) mod subscribers;
pub(crate) mod tasks;
pub(crate) mod text_file;
pub(crate) mod thread;
pub(crate) mod timers;
pub(crate) mod trace_hook;
pub(crate) mod user_thread;
pub(crate) mod waits;

pub(crate) use self::clock::{after, now};
pub(crate) use self::inbox::{Inbox, InboxRefusal, ResponseSender, Timer, Wakeup, Wakeups};
pub(crate) use self::latest::{Follower, Latest};
pub(crate) use self::logs::{LogLine, Subject, log};
pub(crate) use self::restarts::Restarts;
pub(crate) use self::subscribers::{NewSubscription, Pump, SubscriberQueue};
pub(crate) use self::tasks::join_all;
pub(crate) use self::user_thread::ThreadError;

use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use memberlist_protocol::config::Config;
use memberlist_protocol::membership::{Member, NodeId, View};
use rand::rngs::Xoshiro256PlusPlus;

use crate::metrics::{Counters, DropReason};
use crate::public_types::link_observer::LinkObserver;
use crate::public_types::trace_hook::TraceHook;
use crate::public_types::{LinkEvent, NodeEvent, Pinged};
use crate::runtime::clock::NodeClock;
use crate::runtime::inbox::{BATCH, Item};
use crate::runtime::intake::Intake;
use crate::runtime::last_contact::{ContactClock, TimeOfDay};
use crate::runtime::logs::Logs;
use crate::runtime::refused_peers::RefusedPeers;
use crate::runtime::rewritten_sources::RewrittenSources;
use crate::runtime::subscribers::Publisher;
use crate::runtime::timers::Timers;
use crate::runtime::waits::Waits;
use crate::test_hooks::fail_points::Hooks;

/// The state and services that all parts of one node share.
pub(crate) struct Core {
    pub(crate) config: Arc<Config>,
    /// The membership view that the `NodeState` actor published most recently.
    pub(crate) view: Latest<View>,
    pub(crate) counters: Counters,
    pub(crate) logs: Arc<Logs>,
    /// The peers whose traffic this node has recently rejected.
    pub(crate) refused: RefusedPeers,
    /// The recent signs that a proxy rewrites the source addresses of incoming traffic.
    pub(crate) rewritten: RewrittenSources,
    /// The random number generator for code that may run on any thread.
    pub(crate) shared_rng: Mutex<Xoshiro256PlusPlus>,
    /// Test hooks.
    pub(crate) hooks: Hooks,
    pub(crate) trace_hook: Option<AssertUnwindSafe<Box<dyn TraceHook>>>,
    pub(crate) link_observer: AssertUnwindSafe<OnceLock<Box<dyn LinkObserver>>>,
    pub(crate) clock: NodeClock,
    pub(crate) pulse: pulse::Pulse,
    /// The timers that enforce the timeouts of API calls.
    pub(crate) timers: Timers,
    /// The time of the last contact with any peer.
    pub(crate) contact: ContactClock,
    pub(crate) node_events: Publisher<NodeEvent>,
    pub(crate) link_events: Publisher<LinkEvent>,
    /// Publishes an event each time a peer responds to one of this node's probes.
    pub(crate) pings: Publisher<Pinged>,
    /// Whether the node's join state has ever been ready. Such a node belongs to a cluster that may have data.
    pub(crate) is_established: AtomicBool,
    /// The conditions that a leave is waiting for. The log lists them.
    pub(crate) waits: Waits,
    /// Counts the unfinished messages of the application's handlers.
    pub(crate) intake: Intake,
    /// Set when the node starts to shut down.
    pub(crate) closing: Latest<bool>,
    /// A copy of the `closing` flag that can be shared with handles that outlive the node.
    pub(crate) stopped: Arc<AtomicBool>,
    /// The ID that [`Core::next_id`] returns next.
    next_number: AtomicU64,
}

impl Core {
    pub(crate) fn new(
        config: Arc<Config>,
        view: View,
        shared_rng: Xoshiro256PlusPlus,
        hooks: Hooks,
        timers: Timers,
        time_of_day: TimeOfDay,
    ) -> Self {
        let view = Latest::new(view);
        Self {
            config,
            counters: Counters::default(),
            logs: Arc::new(Logs::new(view.follow())),
            refused: RefusedPeers::default(),
            rewritten: RewrittenSources::default(),
            view,
            shared_rng: Mutex::new(shared_rng),
            hooks,
            trace_hook: None,
            link_observer: AssertUnwindSafe::default(),
            clock: NodeClock::start(),
            pulse: pulse::Pulse::default(),
            timers,
            contact: ContactClock::new(time_of_day),
            node_events: Publisher::default(),
            link_events: Publisher::default(),
            pings: Publisher::default(),
            is_established: AtomicBool::new(false),
            waits: Waits::default(),
            intake: Intake::default(),
            closing: Latest::new(false),
            stopped: Arc::default(),
            next_number: AtomicU64::new(1),
        }
    }

    /// Returns the current membership view.
    pub(crate) fn view(&self) -> View {
        self.view.borrow().clone()
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Acquire)
    }

    /// Returns the next value of a node-wide counter, for use as a unique ID.
    pub(crate) fn next_id(&self) -> u64 {
        self.next_number.fetch_add(1, Relaxed)
    }

    /// Returns the member with this ID (name and instance), if that member is alive or suspect.
    pub(crate) fn live_member(&self, id: &NodeId) -> Option<Arc<Member>> {
        let view = self.view.borrow();
        view.get(id.name()).filter(|member| member.id == *id && member.state.is_present()).cloned()
    }

    /// Returns whether `peer` is a member that runs 0.1.7. Without a `peer`, returns whether any live member does.
    pub(crate) fn runs_baseline(&self, peer: Option<&NodeId>) -> bool {
        let is_baseline =
            |member: &Arc<Member>| member.state.is_present() && self.config.wire.is_baseline(member.versions);
        match peer {
            Some(peer) => self.live_member(peer).as_ref().is_some_and(is_baseline),
            None => self.view().all().any(is_baseline),
        }
    }

    /// Returns up to `count` random peers that are alive or suspect.
    pub(crate) fn random_peers(&self, count: usize, rng: &mut Xoshiro256PlusPlus) -> Vec<Arc<Member>> {
        let view = self.view();
        view.members().sample(count, rng, |member| member.state.is_present() && member.id != view.local().id)
    }

    /// Returns the number of times that each broadcast is gossiped.
    pub(crate) fn retransmit_limit(&self) -> u32 {
        self.config.retransmit_limit(self.view.borrow().alive_count())
    }

    /// Publishes a link event, and counts a drop if the queue of any subscriber is full.
    pub(crate) fn link_event(&self, event: &LinkEvent) {
        let is_queued_for_all = self.link_events.publish(event);
        if !is_queued_for_all {
            self.counters.count_drop(DropReason::LinkUnheard);
        }
    }

    /// Passes up to [`BATCH`] messages from an actor's inbox to `handle`.
    pub(crate) fn turn<T: Item>(&self, actor: &'static str, inbox: &Inbox<T>, mut handle: impl FnMut(T)) {
        for _ in 0..BATCH {
            let Some(item) = inbox.take() else { return };
            self.hooks.fail_point(actor, item.kind());
            handle(item);
        }
    }

    /// Records a peer's response to a message that this node sent at `sent_at`. `member_count` is the number of live
    /// members.
    ///
    /// The response may end an outage that was long enough for peers to declare this node dead. In that case,
    /// returns the duration of the outage. Otherwise, returns `None`.
    pub(crate) fn record_response(&self, sent_at: Instant, member_count: usize) -> Option<Duration> {
        self.contact.record_response(sent_at, &self.config, member_count)
    }

    /// Records that this node has just been in contact with a peer.
    pub(crate) fn record_contact(&self, member_count: usize) {
        let _ = self.record_response(now(), member_count);
    }
}
