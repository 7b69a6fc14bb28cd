//! Opens a map: reads its file, finds the members that have the map open, and fetches their entries. Once the
//! map is open, this module asks each newly joined member whether it also has the map open. To *greet* a member is to
//! ask it, and to fetch its entries if it is a holder.
//!
//! When a node opens a map, it asks the cluster members, 32 at a time, whether they hold that map. The search
//! ends when the node finds a holder with a synced copy, or has asked every member. Each holder responds with
//! a list of the other holders that it knows, and the node contacts those as well. In a cluster of more than
//! 33 members, the node also broadcasts an announcement that it has opened the map. About three holders
//! respond to this announcement. If the map has many holders, the node asks at most about 128 members.
//!
//! The holders of a map also contact every member that joins the cluster or recovers from a failure. As a
//! result, holders on different sides of a partition find each other when the partition heals.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::pending;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use memberlist_protocol::internal::{SortedSet, lock};
use memberlist_protocol::membership::{MemberState, NodeId};
use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout, timeout_at};

use super::holders::MAX_DIRECT_HOLDERS;
use super::job::{Job, Turn};
use super::map_core::MapCore;
use super::pulling::{PullError, Puller};
use super::pushing::Pusher;
use super::saving::Saver;
use super::wire::Announce;
use crate::joining::decision::{Basis, SEARCH_PERIOD};
use crate::joining::push_pull_now::{push_pull_now, push_pull_with};
use crate::messaging::own_broadcasts::Broadcast;
use crate::public_types::peer_message::{self, PeerMessage};
use crate::public_types::{JoinState, MissingReason, ShareError, SyncState};
use crate::runtime::{after, join_all, logs, now};

mod refresh;

/// The maximum time to wait for entries from peers when a map is opened.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout that replaces `OPEN_TIMEOUT` during a graceful shutdown. It is not zero, because the
/// application may still open a map to serve a request while the node is draining.
const SHUTDOWN_OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum time to wait for the node to join its cluster when a map is opened.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The additional time to wait if the node is about to found the cluster. It allows for slow searches.
const FOUNDING_TIMEOUT: Duration = SEARCH_PERIOD.saturating_mul(2);

/// How long a restarted node waits for peers to reconnect before it assumes that it is alone. This applies
/// only if the node has no seed other than its own address.
const REDISCOVERY_TIME: Duration = Duration::from_secs(3);

const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

const FOUNDING_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of members that are asked concurrently whether they have the map open.
const MAX_CONCURRENT_GREETINGS: usize = MAX_DIRECT_HOLDERS;

/// Maximum number of members to query in a search for a synced copy of the map. The limit applies only if
/// many members have the map open.
///
/// When a cluster starts, all members may open the map at the same time. No copy is synced then, so without
/// this limit the search would query every member.
const MAX_ASKED: usize = 128;

/// The extra time that opening a map allows for slow members to respond. This time starts once the map's
/// entries have been fetched from a synced peer.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of searches for a synced peer while a map is being opened. After that, the map is opened
/// unsynced.
const MAX_OPENING_SEARCHES: u32 = 2;

const MAX_SEARCH_BACKOFF: Duration = Duration::from_secs(10);

/// Replaces `MAX_SEARCH_BACKOFF` while the node has no peers. A search then sends nothing, and only checks whether the
/// node has become a cluster of its own.
const MAX_BACKOFF_ALONE: Duration = Duration::from_secs(1);

/// Opens one map, and finds its holders.
pub(super) struct Search {
    map: Rc<MapCore>,
    puller: Rc<Puller>,
    pusher: Rc<Pusher>,
    saver: Rc<Saver>,
    finished_searches: Cell<u32>,
    /// The time at which this node, while opening the map, began to wait for entries from peers.
    waiting_since: Cell<Option<Instant>>,
    /// The members that have not yet reported whether they have the map open.
    unasked: RefCell<SortedSet<NodeId>>,
    /// Greets the `unasked` members, once this node's copy is synced.
    greeting_job: RefCell<Job>,
}

/// The peers that one search can ask, and those that it has asked.
struct Candidates {
    /// The remaining members, in random order.
    members: Vec<NodeId>,
    asked: SortedSet<NodeId>,
    /// How many of the `asked` peers were chosen because they are known holders.
    holders_asked: usize,
}

/// The combined results of one search for members that have the map open.
#[derive(Default)]
struct Findings {
    /// Whether the search may have missed a holder with entries.
    has_failures: bool,
    /// The number of holders whose entries were fetched.
    fetched_holders: usize,
    /// The number of unsynced holders whose clock differs from this node's clock.
    skewed_holders: usize,
    /// The error for a holder with incompatible key or value types.
    type_error: Option<ShareError>,
}

impl Search {
    pub(super) fn new(map: Rc<MapCore>, puller: Rc<Puller>, pusher: Rc<Pusher>, saver: Rc<Saver>) -> Self {
        Self {
            map,
            puller,
            pusher,
            saver,
            finished_searches: Cell::new(0),
            waiting_since: Cell::new(None),
            unasked: RefCell::default(),
            greeting_job: RefCell::default(),
        }
    }

    /// Starts the search or the greetings that are due, and ends the opening of the map when it has timed out.
    pub(super) fn plan(self: &Rc<Self>, turn: &mut Turn) {
        if !self.map.local.is_open() && self.saver.is_loaded() {
            let open_timeout = if self.is_shutting_down() { SHUTDOWN_OPEN_TIMEOUT } else { OPEN_TIMEOUT };
            let waiting_since = self.waiting_since.get().unwrap_or(turn.now);
            self.waiting_since.set(Some(waiting_since));
            if turn.is_due_or_wake_at(waiting_since + open_timeout) {
                self.finish_opening(Ok(()));
            }
        }

        // Search until this copy is synced. Afterwards, only the members that have not responded yet are greeted.
        if !self.map.local.is_open_and_synced() {
            let is_alone = self.map.node.core.view.borrow().alive_count() == 1;
            let max_backoff = if is_alone { MAX_BACKOFF_ALONE } else { MAX_SEARCH_BACKOFF };
            if let Some(attempt) = self.puller.fill.search_job.borrow_mut().try_start(turn, max_backoff) {
                self.map.spawn(self, attempt, Self::open);
            }
        } else if self.has_unasked_members()
            && let Some(attempt) = self.greeting_job.borrow_mut().try_start(turn, MAX_SEARCH_BACKOFF)
        {
            self.map.spawn(self, attempt, Self::greet_unasked);
        }
    }

    fn is_shutting_down(&self) -> bool {
        self.map.local.common.is_shutting_down.load(SeqCst)
    }

    /// Plans to greet a member. A member that has joined or returned may have opened the map on the other side of a
    /// partition.
    pub(super) fn ask_member(&self, id: &NodeId) {
        self.unasked.borrow_mut().insert(id.clone());
        self.puller.fill.search_job.borrow_mut().reset_backoff();
        self.greeting_job.borrow_mut().reset_backoff();
    }

    pub(super) fn stop_asking(&self, id: &NodeId) {
        self.unasked.borrow_mut().remove(id);
    }

    pub(super) fn has_unasked_members(&self) -> bool {
        !self.unasked.borrow().is_empty()
    }

    /// Plans to ask all members that are not known holders whether they have the map open.
    pub(super) fn ask_all_members(&self) {
        for id in self.other_members() {
            let is_known_holder = self.map.holder(&id).is_some();
            if !is_known_holder {
                self.ask_member(&id);
            }
        }
        self.map.local.schedule();
    }

    /// Makes one attempt to open the map with a synced copy.
    async fn open(&self) {
        if let Err(error) = self.saver.load(&self.pusher).await {
            self.finish_opening(Err(error));
            return;
        }
        self.map.local.schedule();

        // A search is conclusive only if this node knows the members of its cluster.
        let is_first_search = self.finished_searches.get() == 0;
        if is_first_search {
            let _ = timeout(JOIN_TIMEOUT, self.wait_for_join()).await;
        }
        let _ = timeout(FOUNDING_TIMEOUT, self.wait_for_founding()).await;

        let had_joined_before_search = self.has_joined();
        let findings = self.search_members().await;
        if self.puller.fill.has_all_entries() && !self.map.holders.borrow().are_many() {
            let _ = timeout(STRAGGLER_TIMEOUT, self.greet_expected_holders()).await;
        }
        let has_searched_cluster = had_joined_before_search && self.has_joined();
        self.finished_searches.update(|count| count + 1);

        self.conclude_search(findings, has_searched_cluster).await;
    }

    /// Decides how the map opens after a search. `has_searched_cluster` is true if this node was a member of its
    /// cluster both before and after the search.
    async fn conclude_search(&self, findings: Findings, has_searched_cluster: bool) {
        if self.puller.fill.has_all_entries() {
            self.puller.fill.become_synced(SyncState::Synced).await;
            self.finish_opening(Ok(()));
            return;
        }

        if let Some(error) = findings.type_error
            && !self.map.local.options.allows_other_types
        {
            self.finish_opening(Err(error));
            return;
        }

        // If a complete search has found no synced holder, this is the first copy in the cluster.
        let is_first_copy = has_searched_cluster && !findings.has_failures && !self.puller.fill.has_source();
        if is_first_copy {
            self.puller.fill.become_synced(SyncState::First).await;
            self.finish_opening(Ok(()));
            return;
        }

        // The copy is unsynced. The map opens anyway, unless it waits for the next search.
        let has_searches_left = self.finished_searches.get() < MAX_OPENING_SEARCHES;
        let awaits_next_search = has_searched_cluster && has_searches_left;
        if !awaits_next_search {
            self.finish_opening(Ok(()));
        }
    }

    /// Reports `result` to the callers that are opening the map, unless they already have a result.
    fn finish_opening(&self, result: Result<(), ShareError>) {
        if self.map.local.is_open() {
            return;
        }

        // The name must be free before the caller sees the error.
        if result.is_err() {
            self.map.node.local_maps.remove(&self.map.local);
        }
        self.map.local.status.modify(|status| status.opened = Some(result));
    }

    fn uptime(&self) -> Duration {
        Duration::from_millis(self.map.node.core.clock.read())
    }

    /// Returns true if this node appears to have joined its intended cluster, so that its member list can be
    /// relied on.
    fn has_joined(&self) -> bool {
        let attempts = &self.map.node.joining.attempts;
        let view = self.map.node.core.view();
        let state = attempts.state(&view);
        if !matches!(state, JoinState::Alone { .. }) {
            return state.is_ready();
        }

        // The node is alone. Whether that is final depends on why it has formed a cluster of its own.
        match attempts.basis_of_lone_node() {
            Some(Basis::NoSeeds | Basis::Bootstrap | Basis::OthersGone) => true,
            // Peers that knew this node before a restart may still reconnect to it.
            Some(Basis::MostSeeds | Basis::ReadyPeer) => self.uptime() >= REDISCOVERY_TIME,
            // Unless its peers have left or are gone, this node may be partitioned from them.
            Some(Basis::RejoinFile) | None => {
                let have_peers_left = view.count(MemberState::Left) > 0 && view.count(MemberState::Dead) == 0;
                let count_refusals = self.map.node.core.config.count_refusals;
                state.is_ready() && (have_peers_left || attempts.are_peers_gone(&view, count_refusals))
            }
        }
    }

    async fn wait_for_join(&self) {
        // Seeds that stay unreachable delay only the maps that are opened at startup.
        let node = &self.map.node;
        let is_trying = || node.joining.attempts.state(&node.core.view()) == JoinState::Joining;
        while !self.has_joined() && (self.uptime() < JOIN_TIMEOUT || is_trying()) {
            sleep(JOIN_POLL_INTERVAL).await;
        }
    }

    /// Waits while this node may be about to found its cluster. The timeout of the opening is suspended meanwhile,
    /// because applications expect a synced copy on their first start.
    async fn wait_for_founding(&self) {
        let attempts = &self.map.node.joining.attempts;
        while attempts.may_be_founding(&self.map.node.core.view()) && !self.is_shutting_down() {
            self.waiting_since.set(Some(now()));
            sleep(FOUNDING_POLL_INTERVAL).await;
        }
    }

    fn other_members(&self) -> Vec<NodeId> {
        let view = self.map.node.core.view();
        view.alive().filter(|member| member.id != view.local().id).map(|member| member.id.clone()).collect()
    }

    /// Searches for a synced copy of the map. Fetches entries from the peers that are known to have the map
    /// open. Also queries random members until a synced copy is found.
    async fn search_members(&self) -> Findings {
        let mut members = self.other_members();
        members.shuffle(&mut *lock(&self.map.node.core.shared_rng));
        // This search replaces any greetings that were planned.
        self.unasked.borrow_mut().clear();
        if members.len() > MAX_CONCURRENT_GREETINGS {
            self.announce();
        }

        let candidates = Candidates { members, asked: SortedSet::new(), holders_asked: 0 };
        let mut findings = self.greet_candidates(candidates).await;

        // At a first start, the holders whose clocks are in the majority proceed without the rest.
        let is_clock_in_minority = findings.skewed_holders > findings.fetched_holders;
        // A holder that is not yet in this node's view may be the only holder with the entries.
        let has_unknown_holder = self.map.holders.borrow().all.values().any(|holder| !holder.is_member());
        findings.has_failures |= is_clock_in_minority || has_unknown_holder;
        findings
    }

    /// Greets several candidates at a time, until none is left or this copy has all entries.
    async fn greet_candidates(&self, mut candidates: Candidates) -> Findings {
        let mut findings = Findings::default();
        let mut greetings = FuturesUnordered::new();
        let mut straggler_deadline = None;
        loop {
            let has_all_entries = self.puller.fill.has_all_entries();
            let has_asked_enough =
                candidates.asked.len() >= MAX_ASKED && self.map.holders.borrow().are_many();
            while greetings.len() < MAX_CONCURRENT_GREETINGS && !has_asked_enough {
                let Some(id) = self.next_candidate(&mut candidates, has_all_entries) else { break };
                let is_new = candidates.asked.insert(id.clone());
                if is_new {
                    self.unasked.borrow_mut().insert(id.clone());
                    greetings.push(async move { (self.greet(&id).await, id) });
                }
            }

            // Wait for the next result. While this copy has all entries, the remaining greetings get a limited time.
            // A later response can reveal that entries are missing after all, which lifts that limit.
            let deadline = if has_all_entries {
                *straggler_deadline.get_or_insert_with(|| after(STRAGGLER_TIMEOUT))
            } else {
                straggler_deadline = None;
                after(Duration::MAX)
            };
            match timeout_at(deadline.into(), greetings.next()).await {
                Ok(Some((result, id))) => self.record_finding(&id, result, &mut findings),
                // Keep waiting for a holder that may have older entries than those that this copy has received.
                Err(_) if !self.puller.fill.has_all_entries() => {}
                // All greetings have finished, or the time for stragglers is over.
                Ok(None) | Err(_) => return findings,
            }
        }
    }

    /// Chooses the next peer to greet. Known holders come first. Other members are asked only while this copy lacks
    /// entries.
    fn next_candidate(&self, candidates: &mut Candidates, has_all_entries: bool) -> Option<NodeId> {
        let holders = self.map.holders.borrow();
        // With many holders, the announcement introduces this node to the remaining holders.
        let greets_all_holders = candidates.holders_asked < MAX_DIRECT_HOLDERS && !holders.are_many();
        if !has_all_entries || greets_all_holders {
            let holder = holders.pick_random(&self.map.node.shared.core, |id| !candidates.asked.contains(id));
            if holder.is_some() {
                candidates.holders_asked += 1;
                return holder;
            }
        }

        if has_all_entries { None } else { candidates.members.pop() }
    }

    /// Sends `Greet` to the peers that have the map open but are not yet in this node's member list. A
    /// push/pull runs first to update the member list.
    ///
    /// `Greet` tells a peer that this node has the map open. Without it, a flush on that peer would not wait
    /// for this node.
    async fn greet_expected_holders(&self) {
        let mut expected = Vec::new();
        for (id, holder) in &self.map.holders.borrow().all {
            if !holder.is_member() {
                expected.push(id.clone());
            }
        }
        if expected.is_empty() {
            return;
        }

        push_pull_now(&self.map.node.shared).await;
        // A holder that is still not a member has left.
        let members = expected.iter().filter(|id| self.map.node.core.live_member(id).is_some());
        join_all(members.map(|id| self.greet(id))).await;
    }

    /// Starts a push/pull with peer `id` if the peer is slow to respond to a `Greet` request. The returned future
    /// never completes.
    ///
    /// A peer postpones its response if it missed the gossip about this node's join. The push/pull informs the
    /// peer of this node. Without it, a flush on that peer would not wait for this node.
    async fn introduce_if_unanswered(&self, id: &NodeId) -> Infallible {
        sleep(self.map.node.core.config.probe_timeout / 2).await;
        let is_unanswered = self.map.holder(id).is_some_and(|holder| holder.copy_id().is_none());
        if is_unanswered && let Some(member) = self.map.node.core.live_member(id) {
            push_pull_with(&self.map.node.shared, &member).await;
        }
        pending().await
    }

    /// Adds the result of greeting peer `id` to the `findings`.
    fn record_finding(&self, id: &NodeId, result: Result<(), PullError>, findings: &mut Findings) {
        let is_unsynced_holder = || self.map.holder(id).is_some_and(|holder| !holder.is_required());
        let is_gone = || self.map.node.core.live_member(id).is_none();

        match result {
            Ok(()) => findings.fetched_holders += 1,
            // A pull fails in this way if the clocks differ by more than the TTL.
            Err(PullError::Refused(MissingReason::Expired)) if is_unsynced_holder() => {
                findings.skewed_holders += 1;
            }
            Err(PullError::NotOpen | PullError::OtherTypes { is_open: false, .. }) => {}
            Err(PullError::OtherTypes { why, is_open: true }) => {
                let holder = logs::node(id).to_string();
                let why = logs::text(why).to_string();
                findings.type_error = Some(ShareError::OtherTypes { name: self.map.name(), holder, why });
            }
            Err(PullError::Ask(_)) if is_gone() => {}
            Err(PullError::Ask(_) | PullError::Interrupted | PullError::Refused(_) | PullError::Endless) => {
                findings.has_failures = true;
            }
        }
    }

    /// Asks a member whether it has the map open, and fetches its entries if so. The member stays in
    /// `unasked` unless it responds.
    async fn greet(&self, id: &NodeId) -> Result<(), PullError> {
        let result = tokio::select! {
            biased;
            result = self.puller.pull(id) => result,
            never = self.introduce_if_unanswered(id) => match never {},
        };
        let is_unanswered = matches!(result, Err(PullError::Ask(_)));
        if !is_unanswered || self.map.node.core.live_member(id).is_none() {
            self.stop_asking(id);
        }
        result
    }

    async fn greet_unasked(&self) {
        let mut members: Vec<_> = self.unasked.borrow().iter().cloned().collect();
        members.shuffle(&mut *lock(&self.map.node.core.shared_rng));

        let greetings = futures_util::stream::iter(members).map(async |id| {
            // With many holders, only a few need to greet the member. Those few tell the member about the
            // remaining holders.
            let is_greeter =
                self.map.holders.borrow().draw_sample(MAX_DIRECT_HOLDERS, &self.map.node.shared.core);
            if is_greeter {
                let _ = self.greet(&id).await;
            } else {
                self.stop_asking(&id);
            }
        });
        greetings.buffer_unordered(MAX_CONCURRENT_GREETINGS).collect::<()>().await;
    }

    /// Broadcasts that this node has opened the map. Errors are ignored, because the search also queries members
    /// individually.
    fn announce(&self) {
        let announcement = Announce { name: self.map.name(), opening: self.map.local.map_id };
        if let Ok(bytes) = peer_message::encode(&announcement) {
            let _ = self.map.node.messaging.broadcast(Announce::KIND, Broadcast::new(bytes));
        }
    }
}
