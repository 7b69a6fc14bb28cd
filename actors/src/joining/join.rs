//! Joins a cluster. Parses and resolves the seeds, and then runs a push/pull with all of their addresses
//! concurrently.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use memberlist_protocol::config::address::DEFAULT_PORT;
use memberlist_protocol::internal::{SortedSet, ignore_poison, lock, sort_by_key};
use memberlist_protocol::membership::{MemberState, NodeId, View, canonical};
use memberlist_protocol::snapshot::Peer;
use memberlist_protocol::sync::reconnect::SeedIdentity;
use rand::seq::{IteratorRandom, SliceRandom};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::context::NodeShared;
use crate::context::actor_messages::{JoinFailure, PushPull, ToState, ToTransport};
use crate::joining::JoiningNode;
use crate::joining::advertise::route;
use crate::joining::attempts::JoinRequester;
use crate::joining::lookup::look_up;
use crate::joining::search_result::SearchResult;
use crate::joining::seed::{Seed, names_no_port, parse};
use crate::metrics::DropReason;
use crate::public_types::{Awaited, Condition, JoinError, Joined};
use crate::runtime::{InboxRefusal, join_all};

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
const MAX_ADDRS: usize = 64;

/// Maximum number of members that a searching node checks in each search, in addition to its seeds.
const MAX_CHECKED_MEMBERS: usize = 3;

/// The largest group in which a searching node joins all of its seeds again in each search.
const MAX_REDIALLED_GROUP: usize = 16;

/// The interval at which an explicit join checks whether its peers have reported.
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state shared by all connection attempts of one join operation.
struct Joining {
    node: Arc<JoiningNode>,
    /// Limits the number of concurrent name lookups.
    resolving: Semaphore,
    dialling: Semaphore,
    /// Limits the number of slow connection attempts that are in flight.
    waiting: Semaphore,
    /// The addresses of current members. The join does not dial these addresses.
    known: SortedSet<SocketAddr>,
    deadline: Instant,
    result: Mutex<SearchResult>,
    requester: JoinRequester,
}

impl Joining {
    fn new(node: Arc<JoiningNode>, requester: JoinRequester) -> Self {
        let mut known = SortedSet::new();
        if requester != JoinRequester::Program && skips_members(&node) {
            let view = node.core.view.borrow();
            let others = view.alive().filter(|member| member.id != view.local().id);
            known.extend(others.map(|member| member.addr));
        }
        let [resolving, dialling] = [MAX_CONCURRENT_ATTEMPTS; 2].map(Semaphore::new);
        let waiting = Semaphore::new(MAX_SLOW_ATTEMPTS);
        let deadline = Instant::now() + node.core.config.join_timeout;
        Self {
            node,
            resolving,
            dialling,
            waiting,
            known,
            deadline,
            result: Mutex::new(SearchResult::new()),
            requester,
        }
    }

    fn into_resolved(self) -> SortedSet<SocketAddr> {
        ignore_poison(self.result.into_inner()).listed
    }

    async fn seed(&self, seed: Seed) -> Result<Vec<NodeId>, JoinError> {
        let (mut addrs, identity) = match seed {
            Seed::Addr(addr) => (vec![addr], SeedIdentity::Anybody),
            Seed::Host(host, port) => {
                (self.resolve(&host, port).await?, SeedIdentity::Host(host.into(), port))
            }
            Seed::Member(name, addr) => {
                let there = |view: &View| view.get(&name).is_some_and(|member| member.state.is_present());
                if there(&self.node.core.view.borrow()) {
                    self.note(addr, Ok(()));
                    return Ok(Vec::new());
                }
                (vec![addr], SeedIdentity::Member(name))
            }
        };

        lock(&self.result).listed.extend(addrs.iter().copied());
        addrs.iter().filter(|addr| self.known.contains(addr)).for_each(|addr| self.note(*addr, Ok(())));
        let all = addrs.len();
        addrs.retain(|addr| !self.known.contains(addr));
        let own = self.node.core.view.borrow().local().addr;
        if addrs.len() < all && addrs.iter().all(|addr| *addr == own) {
            addrs.iter().for_each(|own| self.note(*own, Err(JoinError::Oneself.into())));
            return Ok(Vec::new());
        }

        let attempt = async |addr: SocketAddr| {
            let outcome = timeout_at(self.deadline, self.attempt(addr, &identity)).await;
            let outcome = outcome.unwrap_or(Err(JoinError::Timeout.into()));
            self.note(addr, outcome.clone().map(drop));
            outcome
        };
        any_reached(addrs.into_iter().map(&attempt), self.wait_for_slow_addresses()).await
    }

    fn note(&self, addr: SocketAddr, outcome: Result<(), JoinFailure>) {
        lock(&self.result).outcomes.insert(addr, outcome);
    }

    /// Gives the remaining addresses of a seed time to respond, after one address has been reached. A searching node
    /// waits for all of them, because a slow address may belong to the running cluster.
    async fn wait_for_slow_addresses(&self) {
        sleep(SLOW_ATTEMPT_THRESHOLD).await;
        while self.requester != JoinRequester::Program && self.node.attempts.is_searching() {
            sleep(SLOW_ATTEMPT_THRESHOLD).await;
        }
    }

    async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, JoinError> {
        let lookup =
            timeout_at(self.deadline, self.limited(&self.resolving, look_up(&self.node, host, port)));
        let found = lookup.await.unwrap_or(Err(JoinError::Timeout.into()));
        lock(&self.result).note_lookup(host, &found);

        let mut addrs = found.map_err(|failure| failure.error)?;
        if addrs.len() > MAX_ADDRS {
            // Choose randomly, so that the same addresses are not skipped every time.
            let mut shared_rng = lock(&self.node.core.shared_rng);
            let (chosen, rest) = addrs.partial_shuffle(&mut *shared_rng, MAX_ADDRS);
            self.node.core.counters.drop_many(DropReason::TooManyAddrs, rest.len());
            addrs = chosen.to_vec();
        }
        Ok(addrs)
    }

    async fn attempt(&self, addr: SocketAddr, identity: &SeedIdentity) -> Result<NodeId, JoinFailure> {
        if addr == self.node.core.view.borrow().local().addr {
            return Err(JoinError::Oneself.into());
        }
        if !self.node.core.config.allows(addr.ip()) {
            return Err(JoinError::NotAllowed(addr).into());
        }
        // Remember a fixed source's seeds before they respond. An address passed to an explicit join may be
        // wrong, so it is remembered only after it has responded.
        if matches!(self.requester, JoinRequester::Source(_)) {
            self.node.seeds().note_as(addr, identity.clone());
        }
        route::delay_other_route(&self.node, addr).await;
        let mut reached = self.push_pull(addr, identity).await?;
        if self.node.core.view.borrow().get(reached.name()).is_none() {
            // Both nodes may have declared each other dead and then removed each other. The first exchange
            // made both refute, so a second exchange succeeds. If the peer has left instead, the second
            // exchange changes nothing.
            sleep(self.node.core.config.gossip_round()).await;
            reached = self.push_pull(addr, identity).await?;
        }
        if !matches!(self.requester, JoinRequester::Changing(_)) {
            self.node.seeds().note_as(addr, identity.clone());
        }
        Ok(reached)
    }

    /// Runs a push/pull with the node that is expected at `addr`.
    async fn push_pull(&self, addr: SocketAddr, identity: &SeedIdentity) -> Result<NodeId, JoinFailure> {
        let done = self.limited(&self.dialling, async {
            let (reply, answer) = oneshot::channel();
            let (whom, why) = match identity {
                SeedIdentity::Member(name) => (Some(name.clone()), PushPull::Rejoin),
                SeedIdentity::Anybody | SeedIdentity::Host(..) => (None, PushPull::Join),
            };
            let join = ToTransport::Join { addr, whom, why, reply };
            self.node.shared.mailboxes.transport.command(join).map_err(|refused| match refused {
                InboxRefusal::Busy => JoinError::Busy,
                InboxRefusal::Closed => JoinError::Stopped,
            })?;
            answer.await.unwrap_or(Err(JoinError::Lost.into()))
        });
        done.await
    }

    /// Acquires a permit from `permits` and runs `work`. If `work` turns out to be slow, the permit is
    /// released and `work` continues. If too many slow operations are already in flight, `work` is abandoned
    /// instead.
    async fn limited<T>(
        &self,
        permits: &Semaphore,
        work: impl Future<Output = Result<T, JoinFailure>>,
    ) -> Result<T, JoinFailure> {
        let permit = permits.acquire().await.map_err(|_| JoinError::Stopped)?;
        let mut work = pin!(work);
        // Raise the threshold on networks with long round trips.
        let slow = SLOW_ATTEMPT_THRESHOLD.max(self.node.core.config.probe_timeout / 2);
        if let Ok(done) = timeout(slow, &mut work).await {
            return done;
        }
        let _waiting = self.waiting.try_acquire().map_err(|_| JoinError::Timeout)?;
        drop(permit);
        work.await
    }
}

/// Returns whether a search leaves out the seeds that are members. A searching node needs their reports, but in a large
/// group a sample must do, because each report costs a full state exchange.
fn skips_members(node: &JoiningNode) -> bool {
    let is_large = node.core.view().alive_count() > MAX_REDIALLED_GROUP;
    !node.attempts.is_searching() || is_large && node.attempts.has_report()
}

/// Joins all seeds concurrently, and waits until every attempt has finished or timed out.
pub(crate) async fn join(
    node: Arc<JoiningNode>,
    seeds: Vec<String>,
    requester: JoinRequester,
) -> Result<Joined, JoinError> {
    join_and_list_addrs(node, seeds, requester).await.0
}

/// Joins the seeds like [`join`], and also returns the addresses that the seeds resolved to. The result
/// includes addresses that were not dialled.
pub(crate) async fn join_and_list_addrs(
    node: Arc<JoiningNode>,
    seeds: Vec<String>,
    requester: JoinRequester,
) -> (Result<Joined, JoinError>, SortedSet<SocketAddr>) {
    let parsed = seeds.iter().map(|seed| parse(seed, node.seed_port)).collect();
    let joining = Joining::new(node, requester);
    (join_parsed(&joining, seeds, parsed).await, joining.into_resolved())
}

/// Tries to reconnect to seeds that used to be members. `limit` is the timeout. Failures do not affect the
/// join state.
///
/// Returns two values: the IDs of the nodes that were reached, and all resolved addresses of the seeds.
pub(crate) async fn retry_seeds(
    node: Arc<JoiningNode>,
    seeds: &[String],
    requester: JoinRequester,
    limit: Duration,
) -> (Vec<NodeId>, SortedSet<SocketAddr>) {
    let mut joining = Joining::new(node.clone(), requester);
    // A suspect may have crashed and restarted already.
    for suspect in node.core.view.borrow().alive().filter(|member| member.state == MemberState::Suspect) {
        joining.known.remove(&suspect.addr);
    }
    let seeds = seeds.iter().filter_map(|seed| parse(seed, node.seed_port).ok());
    let outcomes = join_all(seeds.map(|seed| timeout(limit, joining.seed(seed)))).await;
    (outcomes.into_iter().flatten().flatten().flatten().collect(), joining.into_resolved())
}

/// Lets a searching node join a few members that its search leaves out, because they may have found the cluster.
pub(super) async fn check_members(node: &Arc<JoiningNode>) {
    let view = node.core.view();
    if view.alive_count() <= 1 || !node.attempts.is_searching() {
        return;
    }

    let dialled = if skips_members(node) { SortedSet::new() } else { node.attempts.listed_addrs() };
    let others =
        view.alive().filter(|member| member.id != view.local().id && !dialled.contains(&member.addr));
    let chosen = others.sample(&mut *lock(&node.core.shared_rng), MAX_CHECKED_MEMBERS);

    // `Changing` prevents the addresses from being remembered as seeds.
    let joining =
        Joining { known: SortedSet::new(), ..Joining::new(node.clone(), JoinRequester::Changing(0)) };
    join_all(chosen.into_iter().map(|member| joining.seed(Seed::Addr(member.addr)))).await;
}

/// Joins the members listed in a rejoin file. If a different node now uses a listed member's address, that
/// node is not joined.
pub(crate) async fn join_peers(
    node: Arc<JoiningNode>,
    peers: &[Peer],
    requester: JoinRequester,
) -> Result<Joined, JoinError> {
    let seeds = peers.iter().map(|peer| peer.addr.to_string()).collect();
    let parsed = peers.iter().map(|peer| Ok(Seed::Member(peer.name.clone(), canonical(peer.addr)))).collect();
    join_parsed(&Joining::new(node, requester), seeds, parsed).await
}

async fn join_parsed(
    joining: &Joining,
    seeds: Vec<String>,
    parsed: Vec<Result<Seed, JoinError>>,
) -> Result<Joined, JoinError> {
    let (node, requester) = (&joining.node, joining.requester);
    if seeds.is_empty() {
        return Err(JoinError::NoSeeds);
    }
    // A node that has left rejoins only at the application's request.
    if requester == JoinRequester::Program && parsed.iter().any(Result::is_ok) {
        rejoin(&node.shared).await?;
    }

    lock(&joining.result).unresolved += parsed.iter().filter(|seed| seed.is_err()).count();
    let attempts = parsed.into_iter().map(|parsed| async move { joining.seed(parsed?).await });
    let outcomes = join_all(attempts).await;
    let (mut joined, mut oneself) = (Joined { reached: Vec::new(), failed: Vec::new() }, None);
    // A seed that is already a member counts as found.
    let found = outcomes.iter().any(Result::is_ok);
    for (seed, outcome) in seeds.into_iter().zip(outcomes) {
        match outcome {
            Ok(reached) => joined.reached.extend(reached),
            // A source may list all nodes, including this node.
            Err(JoinError::Oneself) if requester != JoinRequester::Program => oneself = Some(seed),
            Err(error) => {
                let error = add_port_hint(&seed, node.seed_port, error);
                joined.failed.push((seed, error));
            }
        }
    }
    sort_by_key(&mut joined.reached, NodeId::clone);
    joined.reached.dedup();

    let result = SearchResult { failed: joined.failed.clone(), ..lock(&joining.result).clone() };
    node.attempts.record(&node.shared, requester, result);
    if requester == JoinRequester::Program {
        let _ = timeout_at(joining.deadline, wait_for_reports(node)).await;
    }

    // If all other seeds failed, report this node's own address too, because it may be listed by mistake.
    if !found
        && !joined.failed.is_empty()
        && let Some(seed) = oneself
    {
        joined.failed.insert(0, (seed, JoinError::Oneself));
    }
    match (joined.reached.is_empty(), &joined.failed[..]) {
        (false, _) | (true, []) => Ok(joined),
        // `Timeout` does not identify the seed, so return the list instead.
        (true, [(_, JoinError::Timeout)]) => Err(JoinError::NoneReached(joined.failed)),
        (true, [(_, error)]) => Err(error.clone()),
        (true, _) => Err(JoinError::NoneReached(joined.failed)),
    }
}

/// Waits for the running join checks, because the caller of a join expects the join state to reflect it.
async fn wait_for_reports(node: &JoiningNode) {
    while node.attempts.is_searching() && node.attempts.awaits_report() {
        sleep(REPORT_POLL_INTERVAL).await;
    }
}

/// Extends `error` with a hint that the seed may be listening on the default port.
///
/// If a seed has no port, this node dials the seed using its own port number, `own`. The hint is added only
/// for such a seed, and only if `own` differs from the default port.
fn add_port_hint(seed: &str, own: u16, error: JoinError) -> JoinError {
    match error {
        JoinError::Unreachable(addr, why)
            if addr.port() == own && own != DEFAULT_PORT && names_no_port(seed) =>
        {
            let why = format!(
                "{why}; the seed has no port, so this node's port was used (did you mean \
                    {DEFAULT_PORT}?)"
            );
            JoinError::Unreachable(addr, why)
        }
        error => error,
    }
}

/// Makes this node rejoin the cluster if it has left.
///
/// A leave request may still be waiting in the `NodeState` actor's inbox. This function therefore sends the
/// rejoin request even if the node does not appear to have left.
async fn rejoin(shared: &NodeShared) -> Result<(), JoinError> {
    let (reply, answer) = oneshot::channel();
    shared.mailboxes.state.command(ToState::Rejoin { reply }).map_err(|refused| match refused {
        InboxRefusal::Busy => JoinError::Busy,
        InboxRefusal::Closed => JoinError::Stopped,
    })?;
    answer.await.map_err(|_| JoinError::Lost)
}

/// Waits for the connection attempts to all addresses of one seed, and returns the nodes that were reached.
/// If all attempts failed, returns the most informative error. Once one attempt has succeeded, the remaining
/// attempts may run only until `grace_period` completes.
async fn any_reached(
    attempts: impl IntoIterator<Item = impl Future<Output = Result<NodeId, JoinFailure>>>,
    grace_period: impl Future<Output = ()>,
) -> Result<Vec<NodeId>, JoinError> {
    let reached = Mutex::new(Vec::new());
    let one = Notify::new();
    let attempts = attempts.into_iter().map(|attempt| async {
        let id = attempt.await?;
        lock(&reached).push(id);
        one.notify_one();
        Ok(())
    });
    let outcomes = tokio::select! {
        biased;
        outcomes = join_all(attempts) => outcomes,
        () = async { one.notified().await; grace_period.await } => Vec::new(),
    };
    let reached = ignore_poison(reached.into_inner());
    if !reached.is_empty() {
        return Ok(reached);
    }
    // A refusal is more informative than an unreachable address. A closed port stands for the whole seed only if
    // all of its ports are closed.
    let mut errors: Vec<_> = outcomes.into_iter().filter_map(Result::err).collect();
    sort_by_key(&mut errors, |failure: &JoinFailure| match failure.error {
        JoinError::Refused(_) => 0,
        JoinError::NoAnswer(_) | JoinError::Garbled(..) | JoinError::Tls(..) => 1,
        JoinError::Oneself => 4,
        _ if failure.is_absent => 3,
        _ => 2,
    });
    Err(errors.into_iter().next().map_or(JoinError::NoSeeds, |failure| failure.error))
}

/// Waits until the readiness condition `until` holds, or until the timeout `within` elapses. Returns true if
/// the condition holds.
pub(crate) async fn ready(node: Arc<JoiningNode>, Condition(until): Condition, within: Duration) -> bool {
    let mut view = node.core.view.follow();
    let wait = async {
        match until {
            Awaited::View(is_so) => view.until(is_so).await.is_ok(),
            Awaited::Settled(quiet) => loop {
                let rev = view.see().rev();
                let changed = view.until(|view| view.rev() != rev);
                match tokio::time::timeout(quiet, changed).await {
                    Err(_) => return true,
                    Ok(Err(_)) => return false,
                    Ok(Ok(_)) => {}
                }
            },
        }
    };
    tokio::time::timeout(within, wait).await.unwrap_or(false)
}
