//! Opens a map: reads its file, finds the members that have the map open, and fetches their entries. Once the
//! map is open, this module asks each newly joined member whether it also has the map open.
//!
//! When a node opens a map, it asks the cluster members, 32 at a time, whether they hold that map. The search
//! ends when the node finds a holder with a synced copy, or has asked every member. Each holder responds with
//! a list of the other holders that it knows, and the node contacts those as well. In a cluster of more than
//! 33 members, the node also broadcasts an announcement that it has opened the map. About three holders
//! respond to this announcement. If the map has many holders, the node asks at most about 128 members.
//!
//! The holders of a map also contact every member that joins the cluster or recovers from a failure. As a
//! result, holders on different sides of a partition find each other when the partition heals.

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

use super::holders::{Holder, MAX_DIRECT};
use super::job::Turn;
use super::replication::{Fill, Replication};
use super::transfer::PullError;
use super::wire::Announce;
use crate::joining::decision::{Basis, SEARCH_PERIOD};
use crate::joining::push_pull_now::{push_pull_now, push_pull_with};
use crate::messaging::own_broadcasts::Broadcast;
use crate::public_types::peer_message::{self, PeerMessage};
use crate::public_types::{JoinState, MissingReason, ShareError, SyncState};
use crate::runtime::{after, join_all, logs, now};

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
const MAX_CONCURRENT: usize = MAX_DIRECT;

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

/// How long this node polls a newly joined member that runs version 0.1.2. Each poll asks whether the member
/// has the map open. Polling is needed because that version does not notify peers when it opens a map.
const LEGACY_STARTUP_TIME: Duration = Duration::from_secs(30);

const MAX_SEARCH_BACKOFF: Duration = Duration::from_secs(10);

/// Replaces `MAX_SEARCH_BACKOFF` while the node has no peers. A search then sends nothing, and only checks whether the
/// node has become a cluster of its own.
const MAX_BACKOFF_ALONE: Duration = Duration::from_secs(1);

/// The combined results of one search for members that have the map open.
#[derive(Default)]
struct Findings {
    has_failures: bool,
    /// The number of holders whose entries were fetched.
    fetched: usize,
    /// The number of unsynced holders whose clock differs from this node's clock.
    skewed: usize,
    other_types: Option<ShareError>,
}

impl Replication {
    pub(super) fn plan_search(self: &Rc<Self>, turn: &mut Turn) {
        let mut search = self.search.borrow_mut();
        if !self.replica.is_open() && self.is_loaded() {
            let is_shutting_down = self.replica.common.is_shutting_down.load(SeqCst);
            let open_timeout = if is_shutting_down { SHUTDOWN_OPEN_TIMEOUT } else { OPEN_TIMEOUT };
            if turn.has_reached(*search.began.get_or_insert(turn.now) + open_timeout) {
                self.finish_opening(Ok(()));
            }
        }
        if !(self.replica.is_open() && self.replica.sync_state().is_synced()) {
            let is_alone = self.node.core.view.borrow().alive_count() == 1;
            let max_backoff = if is_alone { MAX_BACKOFF_ALONE } else { MAX_SEARCH_BACKOFF };
            if let Some(attempt) = search.job.try_start(turn, max_backoff) {
                self.spawn(attempt, Self::open);
            }
        } else if !search.unasked.is_empty()
            && let Some(attempt) = search.greetings.try_start(turn, MAX_SEARCH_BACKOFF)
        {
            self.spawn(attempt, Self::greet_unasked);
        }
    }

    /// Records that a member has joined or returned. The member may have opened the map on the other side of
    /// a partition.
    pub(super) fn member_joined(&self, id: &NodeId) {
        self.ask_member(id, after(LEGACY_STARTUP_TIME));
    }

    fn ask_member(&self, id: &NodeId, legacy_until: Instant) {
        let mut search = self.search.borrow_mut();
        search.unasked.insert(id.clone(), legacy_until);
        search.job.reset_backoff();
        search.greetings.reset_backoff();
    }

    pub(super) fn member_gone(&self, id: &NodeId) {
        self.search.borrow_mut().unasked.remove(id);
    }

    pub(super) fn has_unasked_members(&self) -> bool {
        !self.search.borrow().unasked.is_empty()
    }

    /// Asks all other members again whether they have the map open.
    pub(super) fn ask_all_members(&self) {
        self.other_members()
            .iter()
            .filter(|id| self.holder(id).is_none())
            .for_each(|id| self.ask_member(id, now()));
        self.replica.schedule();
    }

    async fn open(&self) {
        if let Err(error) = self.load().await {
            return self.finish_opening(Err(error));
        }
        self.replica.schedule();
        let is_first = self.search.borrow().searches == 0;
        if is_first {
            let _ = timeout(JOIN_TIMEOUT, self.wait_for_join()).await;
        }
        let _ = timeout(FOUNDING_TIMEOUT, self.wait_for_founding()).await;
        let had_joined = self.has_joined();
        let findings = self.search_members().await;
        if self.has_source() && !self.holders.borrow().are_many() {
            let _ = timeout(STRAGGLER_TIMEOUT, self.greet_expected_holders()).await;
        }
        let has_joined = had_joined && self.has_joined();
        let searches = {
            let mut search = self.search.borrow_mut();
            search.searches += 1;
            search.searches
        };
        if self.has_source() {
            self.become_synced(SyncState::Synced).await;
        } else if let Some(error) = findings.other_types.filter(|_| !self.replica.options.allows_other_types)
        {
            return self.finish_opening(Err(error));
        } else if has_joined && !findings.has_failures && self.fill.get() == Fill::Incomplete {
            self.become_synced(SyncState::First).await;
        } else if has_joined && searches < MAX_OPENING_SEARCHES {
            return;
        }
        self.finish_opening(Ok(()));
    }

    fn finish_opening(&self, result: Result<(), ShareError>) {
        if !self.replica.is_open() {
            let has_failed = result.is_err();
            // The name must be free before the caller sees the error.
            if has_failed {
                self.node.replicas.remove(&self.replica);
            }
            self.replica.status.modify(|status| status.opened = Some(result));
        }
    }

    fn uptime(&self) -> Duration {
        Duration::from_millis(self.node.core.clock.read())
    }

    /// Returns true if this node appears to have joined its intended cluster, so that its member list can be
    /// relied on.
    fn has_joined(&self) -> bool {
        let attempts = &self.node.joining.attempts;
        let view = self.node.core.view();
        let state = attempts.state(&view);
        if !matches!(state, JoinState::Alone { .. }) {
            return state.is_ready();
        }

        match attempts.basis_of_lone_node() {
            Some(Basis::NoSeeds | Basis::Bootstrap | Basis::OthersGone) => true,
            Some(Basis::MostSeeds | Basis::ReadyPeer) => self.uptime() >= REDISCOVERY_TIME,
            // Unless its peers have left or are gone, this node may be partitioned from them.
            Some(Basis::RejoinFile) | None => {
                let have_left = view.count(MemberState::Left) > 0 && view.count(MemberState::Dead) == 0;
                state.is_ready()
                    && (have_left || attempts.are_peers_gone(&view, self.node.core.config.count_refusals))
            }
        }
    }

    async fn wait_for_join(&self) {
        // Seeds that stay unreachable delay only the maps that are opened at startup.
        let is_trying = || self.node.joining.attempts.state(&self.node.core.view()) == JoinState::Joining;
        while !self.has_joined() && (self.uptime() < JOIN_TIMEOUT || is_trying()) {
            sleep(JOIN_POLL_INTERVAL).await;
        }
    }

    /// Suspends the timeout of the opening, because applications expect a synced copy on their first start.
    async fn wait_for_founding(&self) {
        while self.node.joining.attempts.may_be_founding(&self.node.core.view())
            && !self.replica.common.is_shutting_down.load(SeqCst)
        {
            self.search.borrow_mut().began = Some(now());
            sleep(FOUNDING_POLL_INTERVAL).await;
        }
    }

    fn other_members(&self) -> Vec<NodeId> {
        let view = self.node.core.view();
        view.alive().filter(|member| member.id != view.local().id).map(|member| member.id.clone()).collect()
    }

    /// Searches for a synced copy of the map. Fetches entries from the peers that are known to have the map
    /// open. Also queries random members until a synced copy is found.
    async fn search_members(&self) -> Findings {
        let mut members = self.other_members();
        members.shuffle(&mut *lock(&self.node.core.shared_rng));
        self.search.borrow_mut().unasked.clear();
        if members.len() > MAX_CONCURRENT {
            self.announce();
        }
        let (mut findings, mut asked, mut pulls) =
            (Findings::default(), SortedSet::new(), FuturesUnordered::new());
        let (mut deadline, mut holders_asked) = (None, 0);
        loop {
            let has_source = self.has_source();
            let has_asked_enough = asked.len() >= MAX_ASKED && self.holders.borrow().are_many();
            while pulls.len() < MAX_CONCURRENT && !has_asked_enough {
                // With many holders, the announcement introduces this node to the remaining holders.
                let wants_holder =
                    !has_source || holders_asked < MAX_DIRECT && !self.holders.borrow().are_many();
                let holder = wants_holder
                    .then(|| self.holders.borrow().pick(&self.node.shared.core, |id| !asked.contains(id)));
                let id = match holder.flatten() {
                    Some(holder) => {
                        holders_asked += 1;
                        holder
                    }
                    None if has_source => break,
                    None => {
                        let Some(member) = members.pop() else { break };
                        member
                    }
                };
                if asked.insert(id.clone()) {
                    self.search.borrow_mut().unasked.insert(id.clone(), now());
                    pulls.push(async move { (self.greet(&id).await, id) });
                }
            }
            deadline = has_source.then(|| deadline.unwrap_or_else(|| after(STRAGGLER_TIMEOUT)));
            match timeout_at(deadline.unwrap_or_else(|| after(Duration::MAX)).into(), pulls.next()).await {
                Ok(Some((result, id))) => self.record_answer(&id, result, &mut findings),
                // A holder that is still sending its entries may have older ones than the source.
                Err(_) if !self.has_source() => {}
                Ok(None) | Err(_) => break,
            }
        }
        // At a first start, the holders whose clocks are in the majority proceed without the rest.
        findings.has_failures |= findings.skewed > findings.fetched;
        // A holder that is not yet in this node's view may be the only holder with the entries.
        findings.has_failures |= self.holders.borrow().all.values().any(|holder| !holder.is_member());
        findings
    }

    /// Sends `Greet` to the peers that have the map open but are not yet in this node's member list. A
    /// push/pull runs first to update the member list.
    ///
    /// `Greet` tells a peer that this node has the map open. Without it, a flush on that peer would not wait
    /// for this node.
    async fn greet_expected_holders(&self) {
        let is_expected = |(id, holder): (&NodeId, &Holder)| (!holder.is_member()).then(|| id.clone());
        let expected: Vec<_> = self.holders.borrow().all.iter().filter_map(is_expected).collect();
        if !expected.is_empty() {
            push_pull_now(&self.node.shared).await;
            // A holder that is still not a member has left.
            let members = expected.iter().filter(|id| self.node.core.present(id).is_some());
            join_all(members.map(|id| self.greet(id))).await;
        }
    }

    /// Starts a push/pull with peer `id` if the peer is slow to answer a `Greet` request. The returned future
    /// never completes.
    ///
    /// A peer postpones its answer if it missed the gossip about this node's join. The push/pull informs the
    /// peer of this node. Without it, a flush on that peer would not wait for this node.
    async fn introduce_if_unanswered(&self, id: &NodeId) -> Infallible {
        sleep(self.node.core.config.probe_timeout / 2).await;
        let is_unanswered =
            self.holder(id).is_some_and(|holder| !holder.is_legacy && holder.opening().is_none());
        if let Some(member) = self.node.core.present(id).filter(|_| is_unanswered) {
            push_pull_with(&self.node.shared, &member).await;
        }
        pending().await
    }

    fn record_answer(&self, id: &NodeId, result: Result<(), PullError>, findings: &mut Findings) {
        match result {
            Ok(()) => findings.fetched += 1,
            Err(PullError::Refused(MissingReason::Expired))
                if self.holder(id).is_some_and(|holder| !holder.is_required()) =>
            {
                findings.skewed += 1;
            }
            Err(PullError::NotOpen | PullError::OtherTypes { is_open: false, .. }) => {}
            Err(PullError::OtherTypes { why, is_open: true }) => {
                let (holder, why) = (logs::node(id).to_string(), logs::text(why).to_string());
                findings.other_types = Some(ShareError::OtherTypes { name: self.name(), holder, why });
            }
            Err(PullError::Ask(_)) if self.node.core.present(id).is_none() => {}
            Err(PullError::Ask(_) | PullError::Interrupted | PullError::Refused(_) | PullError::Endless) => {
                findings.has_failures = true
            }
        }
    }

    /// Asks a member whether it has the map open, and fetches its entries if so. The member stays in
    /// `unasked` unless it responds.
    pub(super) async fn greet(&self, id: &NodeId) -> Result<(), PullError> {
        let result = tokio::select! {
            biased;
            result = self.pull(id) => result,
            never = self.introduce_if_unanswered(id) => match never {},
        };
        let asks_again = self.node.core.present(id).is_some_and(|member| match result {
            Err(PullError::Ask(_)) => true,
            Err(PullError::NotOpen) if !self.node.shared.both_have_version_4(&member) => {
                self.search.borrow().unasked.get(id).is_some_and(|until| now() < *until)
            }
            _ => false,
        });
        if !asks_again {
            self.member_gone(id);
        }
        result
    }

    async fn greet_unasked(&self) {
        let mut members: Vec<_> = self.search.borrow().unasked.keys().cloned().collect();
        members.shuffle(&mut *lock(&self.node.core.shared_rng));
        let greetings = futures_util::stream::iter(members).map(async |id| {
            // With many holders, only a few need to greet the member. Those few tell the member about the
            // remaining holders.
            let is_greeter = self.holders.borrow().is_one_of(MAX_DIRECT, &self.node.shared.core);
            if is_greeter { drop(self.greet(&id).await) } else { self.member_gone(&id) }
        });
        greetings.buffer_unordered(MAX_CONCURRENT).count().await;
    }

    fn announce(&self) {
        let announcement =
            peer_message::encode(&Announce { name: self.name(), opening: self.replica.number });
        // The announcement is only an optimization, because the search also queries members individually.
        let _ = announcement
            .and_then(|bytes| self.node.messaging.broadcast(Announce::KIND, Broadcast::new(bytes)));
    }
}
