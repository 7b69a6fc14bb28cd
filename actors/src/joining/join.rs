//! Joins a cluster. Parses and resolves the seeds, and then runs a push/pull with all of their addresses
//! concurrently.
//!
//! A join is *explicit* if the application requests it. The other joins belong to the node's searches. Until the node
//! has [found its cluster](super::decision), each peer that it joins sends a report.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use memberlist_protocol::config::address::DEFAULT_PORT;
use memberlist_protocol::internal::{SortedSet, ignore_poison, lock, sort_by_key};
use memberlist_protocol::membership::{MemberState, Name, NodeId, View, canonical};
use memberlist_protocol::snapshot::Peer;
use memberlist_protocol::sync::reconnect::SeedIdentity;
use rand::seq::{IteratorRandom, SliceRandom};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::context::NodeShared;
use crate::context::actor_messages::{JoinFailure, PushPull, ToState, ToTransport};
use crate::joining::JoiningContext;
use crate::joining::advertise::route;
use crate::joining::attempts::JoinRequester;
use crate::joining::lookup::look_up;
use crate::joining::search_result::SearchResult;
use crate::joining::seed::{Seed, lacks_port, parse};
use crate::metrics::DropReason;
use crate::public_types::{Awaited, Condition, JoinError, Joined};
use crate::runtime::{Follower, InboxRefusal, join_all};

/// Maximum number of seed addresses that one join operation dials concurrently.
const MAX_CONCURRENT_ATTEMPTS: usize = 64;

/// The time after which a connection attempt or name lookup is considered slow. A slow operation keeps
/// running, but does not count towards [`MAX_CONCURRENT_ATTEMPTS`].
const SLOW_ATTEMPT_THRESHOLD: Duration = Duration::from_millis(250);

/// Maximum number of slow connection attempts that may be in flight during a join. Each attempt occupies a
/// stream that the node needs for other work. Once this limit is reached, the node therefore abandons any
/// further attempt that becomes slow.
const MAX_SLOW_ATTEMPTS: usize = 256;

/// Maximum number of addresses tried per host name. A name may resolve to the whole cluster, and dialling
/// every member is unnecessary.
const MAX_ADDRS_PER_HOST: usize = 64;

/// Maximum number of members that a searching node checks in each search, in addition to its seeds.
const MAX_CHECKED_MEMBERS: usize = 3;

/// Maximum number of live members with which a searching node still joins all of its seeds again in each search.
const MAX_REDIALLED_GROUP: usize = 16;

/// The interval at which an explicit join checks whether its peers have reported.
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Joins all seeds concurrently, and waits until every attempt has finished or timed out.
pub(crate) async fn join(
    node: Arc<JoiningContext>,
    seeds: Vec<String>,
    requester: JoinRequester,
) -> Result<Joined, JoinError> {
    let (outcome, _addrs) = join_and_list_addrs(node, seeds, requester).await;
    outcome
}

/// Joins the seeds like [`join`], and also returns the addresses that the seeds resolved to. The result
/// includes addresses that were not dialled.
pub(crate) async fn join_and_list_addrs(
    node: Arc<JoiningContext>,
    seeds: Vec<String>,
    requester: JoinRequester,
) -> (Result<Joined, JoinError>, SortedSet<SocketAddr>) {
    let parsed_seeds = seeds.iter().map(|seed| parse(seed, node.seed_port)).collect();
    let operation = JoinOperation::new(node, requester);
    let outcome = operation.run(seeds, parsed_seeds).await;
    (outcome, operation.into_listed_addrs())
}

/// Joins the members listed in a rejoin file. If a different node now uses a listed member's address, that
/// node is not joined.
pub(crate) async fn join_peers(
    node: Arc<JoiningContext>,
    peers: &[Peer],
    requester: JoinRequester,
) -> Result<Joined, JoinError> {
    let seeds = peers.iter().map(|peer| peer.addr.to_string()).collect();
    let members = peers.iter().map(|peer| Seed::Member(peer.name.clone(), canonical(peer.addr)));
    let parsed_seeds = members.map(Ok).collect();
    JoinOperation::new(node, requester).run(seeds, parsed_seeds).await
}

/// Tries to reconnect to seeds that used to be members. Failures do not affect the join state.
///
/// Returns two values: the IDs of the nodes that were reached, and all resolved addresses of the seeds.
pub(crate) async fn retry_seeds(
    node: Arc<JoiningContext>,
    seeds: &[String],
    requester: JoinRequester,
    time_limit: Duration,
) -> (Vec<NodeId>, SortedSet<SocketAddr>) {
    let mut operation = JoinOperation::new(node.clone(), requester);
    // Suspects are dialled too, because a suspect may have crashed and restarted already.
    for member in node.core.view.borrow().alive() {
        if member.state == MemberState::Suspect {
            operation.skipped_addrs.remove(&member.addr);
        }
    }

    let valid_seeds = seeds.iter().filter_map(|seed| parse(seed, node.seed_port).ok());
    let attempts = valid_seeds.map(|seed| timeout(time_limit, operation.join_seed(seed)));
    let outcomes = join_all(attempts).await;

    let mut reached = Vec::new();
    for outcome in outcomes {
        if let Ok(Ok(ids)) = outcome {
            reached.extend(ids);
        }
    }
    (reached, operation.into_listed_addrs())
}

/// Lets a searching node join a few members that its search leaves out, because they may have found the cluster.
pub(super) async fn check_members(node: &Arc<JoiningContext>) {
    let view = node.core.view();
    if view.alive_count() <= 1 || !node.attempts.is_searching() {
        return;
    }

    // Leave out the members that the search itself dials as seeds. If the search skips members, it dials none of them.
    let dialled_addrs =
        if search_skips_members(node) { SortedSet::new() } else { node.attempts.listed_addrs() };
    let peers = view.alive().filter(|member| member.id != view.local().id);
    let undialled_peers = peers.filter(|peer| !dialled_addrs.contains(&peer.addr));
    let chosen_peers = undialled_peers.sample(&mut *lock(&node.core.shared_rng), MAX_CHECKED_MEMBERS);

    let mut operation = JoinOperation::new(node.clone(), JoinRequester::ONE_OFF);
    // An operation usually skips members, but here they are the targets.
    operation.skipped_addrs.clear();
    let attempts = chosen_peers.into_iter().map(|peer| operation.join_seed(Seed::Addr(peer.addr)));
    join_all(attempts).await;
}

/// Returns whether a search leaves out the seeds that are members. A searching node needs their reports, but in a large
/// cluster it uses only a sample, because each report costs a full state exchange.
fn search_skips_members(node: &JoiningContext) -> bool {
    let is_large = node.core.view().alive_count() > MAX_REDIALLED_GROUP;
    !node.attempts.is_searching() || (is_large && node.attempts.has_report())
}

/// The outcome of all seeds of one join operation.
struct Summary {
    joined: Joined,
    /// A seed that leads to this node. A seed source may list all nodes, so such a seed is no failure. In an explicit
    /// join it is one, and this field stays `None`.
    own_seed: Option<String>,
}

/// The state shared by all connection attempts of one join operation.
struct JoinOperation {
    node: Arc<JoiningContext>,
    /// Limits the number of concurrent name lookups.
    lookup_permits: Semaphore,
    /// Limits the number of concurrent connection attempts.
    dial_permits: Semaphore,
    /// Limits the number of slow lookups and connection attempts that are in flight.
    slow_permits: Semaphore,
    /// The addresses of current members. They count as reached without being dialled.
    skipped_addrs: SortedSet<SocketAddr>,
    deadline: Instant,
    /// Collects the outcome of each lookup and address, for the decision whether the node has found its cluster.
    result: Mutex<SearchResult>,
    requester: JoinRequester,
}

impl JoinOperation {
    fn new(node: Arc<JoiningContext>, requester: JoinRequester) -> Self {
        let mut skipped_addrs = SortedSet::new();
        if requester != JoinRequester::Application && search_skips_members(&node) {
            let view = node.core.view.borrow();
            let peers = view.alive().filter(|member| member.id != view.local().id);
            skipped_addrs.extend(peers.map(|peer| peer.addr));
        }

        let deadline = Instant::now() + node.core.config.join_timeout;
        Self {
            node,
            lookup_permits: Semaphore::new(MAX_CONCURRENT_ATTEMPTS),
            dial_permits: Semaphore::new(MAX_CONCURRENT_ATTEMPTS),
            slow_permits: Semaphore::new(MAX_SLOW_ATTEMPTS),
            skipped_addrs,
            deadline,
            result: Mutex::new(SearchResult::new()),
            requester,
        }
    }

    /// Joins all seeds, and updates the node's join state. `parsed_seeds` has one element for each of `seeds`.
    async fn run(
        &self,
        seeds: Vec<String>,
        parsed_seeds: Vec<Result<Seed, JoinError>>,
    ) -> Result<Joined, JoinError> {
        if seeds.is_empty() {
            return Err(JoinError::NoSeeds);
        }
        // A node that has left rejoins only at the application's request.
        if self.is_explicit() && parsed_seeds.iter().any(Result::is_ok) {
            rejoin(&self.node.shared).await?;
        }

        let invalid_count = parsed_seeds.iter().filter(|seed| seed.is_err()).count();
        lock(&self.result).unresolved_seeds += invalid_count;
        let attempts = parsed_seeds.into_iter().map(|seed| async move { self.join_seed(seed?).await });
        let outcomes = join_all(attempts).await;

        // A seed that is already a member succeeds too, although no node is reached through it.
        let has_any_succeeded = outcomes.iter().any(Result::is_ok);
        let Summary { mut joined, own_seed } = self.summarize(seeds, outcomes);

        // Pass the result on to the decision whether the node has found its cluster.
        let mut result = lock(&self.result).clone();
        result.failed_seeds = joined.failed.clone();
        self.node.attempts.record(&self.node.shared, self.requester, result);
        if self.is_explicit() {
            let _ = timeout_at(self.deadline, wait_for_reports(&self.node)).await;
        }

        // If all other seeds failed, report this node's own address too, because it may be listed by mistake.
        let have_others_failed = !has_any_succeeded && !joined.failed.is_empty();
        if have_others_failed && let Some(seed) = own_seed {
            joined.failed.insert(0, (seed, JoinError::Oneself));
        }
        fail_if_none_reached(joined)
    }

    /// Divides the outcomes of the seeds into reached nodes and failures.
    fn summarize(&self, seeds: Vec<String>, outcomes: Vec<Result<Vec<NodeId>, JoinError>>) -> Summary {
        let mut reached = Vec::new();
        let mut failed = Vec::new();
        let mut own_seed = None;
        for (seed, outcome) in seeds.into_iter().zip(outcomes) {
            match outcome {
                Ok(ids) => reached.extend(ids),
                Err(JoinError::Oneself) if !self.is_explicit() => own_seed = Some(seed),
                Err(error) => {
                    let error = add_port_hint(&seed, self.node.seed_port, error);
                    failed.push((seed, error));
                }
            }
        }

        sort_by_key(&mut reached, NodeId::clone);
        reached.dedup();
        Summary { joined: Joined { reached, failed }, own_seed }
    }

    /// Joins all addresses of one seed, and returns the nodes that were reached. The list is empty if the seed is
    /// already a member.
    async fn join_seed(&self, seed: Seed) -> Result<Vec<NodeId>, JoinError> {
        let (mut addrs, identity) = match seed {
            Seed::Addr(addr) => (vec![addr], SeedIdentity::Anybody),
            Seed::Host(host, port) => {
                let addrs = self.resolve(&host, port).await?;
                (addrs, SeedIdentity::Host(host.into(), port))
            }
            Seed::Member(name, addr) if self.is_member(&name) => {
                self.note_outcome(addr, Ok(()));
                return Ok(Vec::new());
            }
            Seed::Member(name, addr) => (vec![addr], SeedIdentity::Member(name)),
        };
        lock(&self.result).listed_addrs.extend(addrs.iter().copied());

        let lists_member = self.note_members_as_reached(&addrs);
        addrs.retain(|addr| !self.skipped_addrs.contains(addr));

        // A seed that lists only members and this node has not failed.
        let local_addr = self.node.core.view.borrow().local().addr;
        if lists_member && addrs.iter().all(|addr| *addr == local_addr) {
            for addr in addrs {
                self.note_outcome(addr, Err(JoinError::Oneself.into()));
            }
            return Ok(Vec::new());
        }

        let attempts = addrs.into_iter().map(|addr| self.attempt_until_deadline(addr, &identity));
        // This future does nothing until `collect_reached` polls it, after the first success.
        let grace_period = self.wait_for_slow_addresses();
        collect_reached(attempts, grace_period).await
    }

    /// Records a success for each address that is skipped because a member has it. Returns whether there was any.
    fn note_members_as_reached(&self, addrs: &[SocketAddr]) -> bool {
        let mut has_member = false;
        for addr in addrs {
            if self.skipped_addrs.contains(addr) {
                self.note_outcome(*addr, Ok(()));
                has_member = true;
            }
        }
        has_member
    }

    /// Looks up `host` and records the outcome. Returns at most [`MAX_ADDRS_PER_HOST`] of its addresses.
    async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, JoinError> {
        let lookup = self.with_permit(&self.lookup_permits, look_up(&self.node, host, port));
        let outcome = timeout_at(self.deadline, lookup).await.unwrap_or(Err(JoinError::Timeout.into()));
        lock(&self.result).note_lookup(host, &outcome);

        let mut addrs = outcome.map_err(|failure| failure.error)?;
        if addrs.len() > MAX_ADDRS_PER_HOST {
            // Choose randomly, so that the same addresses are not skipped every time.
            let mut shared_rng = lock(&self.node.core.shared_rng);
            let (chosen, excess) = addrs.partial_shuffle(&mut *shared_rng, MAX_ADDRS_PER_HOST);
            self.node.core.counters.count_drops(DropReason::TooManyAddrs, excess.len());
            addrs = chosen.to_vec();
        }
        Ok(addrs)
    }

    /// Gives the remaining addresses of a seed time to respond, after one address has been reached. A searching node
    /// waits for all of them, because a slow address may belong to the running cluster. An explicit join does not.
    async fn wait_for_slow_addresses(&self) {
        sleep(SLOW_ATTEMPT_THRESHOLD).await;
        while !self.is_explicit() && self.node.attempts.is_searching() {
            sleep(SLOW_ATTEMPT_THRESHOLD).await;
        }
    }

    /// Tries to join the node at `addr` before the deadline, and records the outcome.
    async fn attempt_until_deadline(
        &self,
        addr: SocketAddr,
        identity: &SeedIdentity,
    ) -> Result<NodeId, JoinFailure> {
        let attempt = timeout_at(self.deadline, self.attempt(addr, identity));
        let outcome = attempt.await.unwrap_or(Err(JoinError::Timeout.into()));
        match &outcome {
            Ok(_) => self.note_outcome(addr, Ok(())),
            Err(failure) => self.note_outcome(addr, Err(failure.clone())),
        }
        outcome
    }

    /// Joins the node at `addr`. Depending on the requester, also remembers the address as a seed.
    async fn attempt(&self, addr: SocketAddr, identity: &SeedIdentity) -> Result<NodeId, JoinFailure> {
        if addr == self.node.core.view.borrow().local().addr {
            return Err(JoinError::Oneself.into());
        }
        if !self.node.core.config.allows(addr.ip()) {
            return Err(JoinError::NotAllowed(addr).into());
        }

        // The node dials remembered seeds to heal a partition. A fixed source's seeds are remembered even if they
        // do not respond.
        if matches!(self.requester, JoinRequester::FixedSource(_)) {
            self.node.seeds().note_as(addr, identity.clone());
        }

        // A seed that would change this node's advertised address lets the other seeds go first.
        route::delay_other_route(&self.node, addr).await;
        let mut peer = self.push_pull(addr, identity).await?;
        let is_in_view = self.node.core.view.borrow().get(peer.name()).is_some();
        if !is_in_view {
            // Both nodes may have declared each other dead and then removed each other. The first exchange
            // made both refute, so a second exchange succeeds. If the peer has left instead, the second
            // exchange changes nothing.
            sleep(self.node.core.config.gossip_round()).await;
            peer = self.push_pull(addr, identity).await?;
        }

        // An address passed to an explicit join may be wrong, so it is remembered only now that it has responded. A
        // dynamic source's seeds are never remembered, because the node can query the source again.
        if !matches!(self.requester, JoinRequester::DynamicSource(_)) {
            self.node.seeds().note_as(addr, identity.clone());
        }
        Ok(peer)
    }

    /// Runs a push/pull with the node that is expected at `addr`.
    async fn push_pull(&self, addr: SocketAddr, identity: &SeedIdentity) -> Result<NodeId, JoinFailure> {
        let exchange = async {
            let (responder, response) = oneshot::channel();
            let (expected_name, purpose) = match identity {
                SeedIdentity::Member(name) => (Some(name.clone()), PushPull::Rejoin),
                SeedIdentity::Anybody | SeedIdentity::Host(..) => (None, PushPull::Join),
            };
            let command = ToTransport::Join { addr, expected_name, purpose, responder };
            self.node.shared.mailboxes.transport.command(command).map_err(inbox_error)?;
            response.await.unwrap_or(Err(JoinError::Lost.into()))
        };
        self.with_permit(&self.dial_permits, exchange).await
    }

    /// Acquires a permit from `permits` and runs `work`. If `work` turns out to be slow, the permit is
    /// released and `work` continues. If too many slow operations are already in flight, `work` is abandoned
    /// instead.
    async fn with_permit<T>(
        &self,
        permits: &Semaphore,
        work: impl Future<Output = Result<T, JoinFailure>>,
    ) -> Result<T, JoinFailure> {
        let permit = permits.acquire().await.map_err(|_| JoinError::Stopped)?;
        let mut work = pin!(work);

        // Raise the threshold on networks with long round trips.
        let slow_threshold = SLOW_ATTEMPT_THRESHOLD.max(self.node.core.config.probe_timeout / 2);
        if let Ok(outcome) = timeout(slow_threshold, &mut work).await {
            return outcome;
        }

        let _slow_permit = self.slow_permits.try_acquire().map_err(|_| JoinError::Timeout)?;
        drop(permit);
        work.await
    }

    fn is_explicit(&self) -> bool {
        self.requester == JoinRequester::Application
    }

    fn is_member(&self, name: &Name) -> bool {
        let view = self.node.core.view.borrow();
        view.get(name).is_some_and(|member| member.state.is_present())
    }

    fn note_outcome(&self, addr: SocketAddr, outcome: Result<(), JoinFailure>) {
        lock(&self.result).outcomes.insert(addr, outcome);
    }

    fn into_listed_addrs(self) -> SortedSet<SocketAddr> {
        ignore_poison(self.result.into_inner()).listed_addrs
    }
}

/// Makes this node rejoin the cluster if it has left.
///
/// A leave request may still be waiting in the `NodeState` actor's inbox. This function therefore sends the
/// rejoin request even if the node does not appear to have left.
async fn rejoin(shared: &NodeShared) -> Result<(), JoinError> {
    let (responder, response) = oneshot::channel();
    shared.mailboxes.state.command(ToState::Rejoin { responder }).map_err(inbox_error)?;
    response.await.map_err(|_| JoinError::Lost)
}

fn inbox_error(refusal: InboxRefusal) -> JoinError {
    match refusal {
        InboxRefusal::Busy => JoinError::Busy,
        InboxRefusal::Closed => JoinError::Stopped,
    }
}

/// Waits for the reports that are due, because the caller of a join expects the join state to reflect them.
async fn wait_for_reports(node: &JoiningContext) {
    while node.attempts.is_searching() && node.attempts.awaits_report() {
        sleep(REPORT_POLL_INTERVAL).await;
    }
}

/// Turns `joined` into an error if seeds have failed and no node was reached.
fn fail_if_none_reached(joined: Joined) -> Result<Joined, JoinError> {
    if !joined.reached.is_empty() {
        return Ok(joined);
    }

    match joined.failed.as_slice() {
        [] => Ok(joined),
        // `Timeout` does not identify the seed, so return the list instead.
        [(_, JoinError::Timeout)] => Err(JoinError::NoneReached(joined.failed)),
        [(_, only_error)] => Err(only_error.clone()),
        _ => Err(JoinError::NoneReached(joined.failed)),
    }
}

/// Extends `error` with a hint that the seed may be listening on the default port.
///
/// If a seed has no port, this node dials the seed using its own port number, `local_port`. The hint is added only
/// for such a seed, and only if `local_port` differs from the default port.
fn add_port_hint(seed: &str, local_port: u16, error: JoinError) -> JoinError {
    match error {
        JoinError::Unreachable(addr, reason)
            if addr.port() == local_port && local_port != DEFAULT_PORT && lacks_port(seed) =>
        {
            let reason = format!(
                "{reason}; the seed has no port, so this node's port was used (did you mean \
                    {DEFAULT_PORT}?)"
            );
            JoinError::Unreachable(addr, reason)
        }
        error => error,
    }
}

/// Waits for the connection attempts to all addresses of one seed, and returns the nodes that were reached.
/// If all attempts failed, returns the most informative error. Once one attempt has succeeded, the remaining
/// attempts may run only until `grace_period` completes.
async fn collect_reached(
    attempts: impl IntoIterator<Item = impl Future<Output = Result<NodeId, JoinFailure>>>,
    grace_period: impl Future<Output = ()>,
) -> Result<Vec<NodeId>, JoinError> {
    // Successes are collected outside of `join_all`, whose results are lost if the grace period cancels it.
    let reached = Mutex::new(Vec::new());
    let success = Notify::new();
    let attempts = attempts.into_iter().map(|attempt| async {
        let id = attempt.await?;
        lock(&reached).push(id);
        success.notify_one();
        Ok(())
    });
    let grace_period_end = async {
        success.notified().await;
        grace_period.await;
    };

    let outcomes = tokio::select! {
        biased;
        outcomes = join_all(attempts) => outcomes,
        // A node was reached, so the errors are not needed.
        () = grace_period_end => Vec::new(),
    };

    let reached = ignore_poison(reached.into_inner());
    if reached.is_empty() {
        let failures = outcomes.into_iter().filter_map(Result::err).collect();
        return Err(most_informative_error(failures));
    }
    Ok(reached)
}

/// Chooses the error that represents the failures at all addresses of one seed.
///
/// A refusal is more informative than an unreachable address. A closed port represents the whole seed only if all
/// of its ports are closed.
fn most_informative_error(mut failures: Vec<JoinFailure>) -> JoinError {
    // The lowest rank wins.
    sort_by_key(&mut failures, |failure| match failure.error {
        JoinError::Refused(_) => 0,
        JoinError::NoAnswer(_) | JoinError::Garbled(..) | JoinError::Tls(..) => 1,
        JoinError::Oneself => 4,
        // The port is closed.
        _ if failure.is_absent => 3,
        _ => 2,
    });
    failures.into_iter().next().map_or(JoinError::NoSeeds, |failure| failure.error)
}

/// Waits until `condition` holds, or until `time_limit` elapses. Returns true if the condition holds.
pub(crate) async fn wait_until(
    node: Arc<JoiningContext>,
    condition: Condition,
    time_limit: Duration,
) -> bool {
    let mut views = node.core.view.follow();
    let wait = async {
        match condition {
            Condition(Awaited::View(predicate)) => views.until(predicate).await.is_ok(),
            Condition(Awaited::Settled(quiet_period)) => wait_until_settled(&mut views, quiet_period).await,
        }
    };
    timeout(time_limit, wait).await.unwrap_or(false)
}

/// Waits until the view has not changed for `quiet_period`. Returns false if the node is dropped first.
async fn wait_until_settled(views: &mut Follower<View>, quiet_period: Duration) -> bool {
    loop {
        let revision = views.see().rev();
        let change = views.until(|view| view.rev() != revision);
        match timeout(quiet_period, change).await {
            Ok(Ok(())) => {}
            Ok(Err(_gone)) => return false,
            Err(_elapsed) => return true,
        }
    }
}
