//! The discovery task, which queries a source for seeds and joins the seeds that are not yet members.
//!
//! [`SearchPace`] sets the pauses between the searches. In addition, the task reconnects quickly to seeds that have
//! left or failed, whenever its [`SeedWatch`] requests that.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::membership::View;
use memberlist_protocol::snapshot::Peer;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::pace::{Progress, SearchPace};
use super::seed_watch::SeedWatch;
use super::source_thread::{SourceResult, SourceThread};
use super::{Discover, MAX_SEEDS};
use crate::context::NodeLocal;
use crate::joining::JoiningContext;
use crate::joining::attempts::JoinRequester;
use crate::joining::health::JoinHealth;
use crate::joining::search_result::SearchResult;
use crate::joining::{join, seed};
use crate::metrics::{DropReason, increment};
use crate::public_types::errors::Refusal;
use crate::public_types::{JoinError, Joined};
use crate::runtime::{Core, Follower, LogLine, Subject, ThreadError, log, logs};

/// The minimum timeout of one attempt to reconnect to a seed that has left or failed. The timeout is short,
/// so that an unresponsive host does not delay the next attempt. If a seed needs more time than this, the
/// periodic seed search joins it instead.
const MIN_RETRY_TIMEOUT: Duration = Duration::from_secs(1);

/// A seed source of a node that has not started yet.
pub(crate) struct SeedSource {
    /// The name of the source in logs.
    name: Arc<str>,
    /// The seeds, if the source has a fixed list. Empty otherwise.
    fixed: Vec<String>,
    /// The source to query, if its seeds may change. `None` for a fixed list.
    dynamic: Option<Box<dyn Discover>>,
}

impl SeedSource {
    pub(crate) fn new<D: Discover>(source: D) -> Self {
        let name = logs::text(source.called()).to_string().into();
        match source.fixed() {
            Some(seeds) => Self { name, fixed: seed::split_all(seeds), dynamic: None },
            None => Self { name, fixed: Vec::new(), dynamic: Some(Box::new(source)) },
        }
    }

    /// Returns true if this seed source never yields a seed, for example because it comes from an unset
    /// environment variable.
    pub(crate) fn is_empty(&self) -> bool {
        self.fixed.is_empty() && self.dynamic.is_none()
    }

    pub(crate) fn fixed(&self) -> &[String] {
        &self.fixed
    }

    /// Starts the source, spawning a thread for it if its seeds may change.
    pub(crate) fn start(self, query_timeout: Duration) -> io::Result<RunningSource> {
        let seeds = match self.dynamic {
            None => SourceSeeds::Fixed(self.fixed),
            Some(source) => {
                let thread = SourceThread::start(source)?;
                SourceSeeds::Thread(Mutex::new(thread))
            }
        };

        Ok(RunningSource {
            name: self.name,
            query_timeout,
            interval: None,
            seeds,
            may_log_only_self: Cell::new(true),
            watch: SeedWatch::default(),
        })
    }
}

/// A seed source of a running node.
pub(crate) struct RunningSource {
    name: Arc<str>,
    query_timeout: Duration,
    /// Overrides `Config::discover_interval` for this source. With zero, a node that has joined does not search.
    interval: Option<Duration>,
    seeds: SourceSeeds,
    /// Whether the node may still log that all of this source's seeds point to the local node.
    may_log_only_self: Cell<bool>,
    watch: SeedWatch,
}

enum SourceSeeds {
    Fixed(Vec<String>),
    /// A seed source that runs on its own thread. Both the periodic search and the attempts to reconnect to a
    /// lost seed query the source. The lock prevents them from doing so concurrently.
    Thread(Mutex<SourceThread>),
    /// The members listed in the rejoin file.
    Snapshot(Vec<Peer>),
}

impl RunningSource {
    /// Creates a seed source from the members listed in the rejoin file. The node contacts these members only
    /// while it has no peers.
    pub(crate) fn from_snapshot(peers: Vec<Peer>, query_timeout: Duration) -> Self {
        Self {
            name: "the rejoin file".into(),
            query_timeout,
            interval: Some(Duration::ZERO),
            seeds: SourceSeeds::Snapshot(peers),
            may_log_only_self: Cell::new(false),
            watch: SeedWatch::default(),
        }
    }

    /// Returns the `JoinRequester` that identifies this seed source in join attempts. `index` is the
    /// source's position among the node's seed sources.
    pub(crate) fn requester(&self, index: usize) -> JoinRequester {
        match self.seeds {
            SourceSeeds::Fixed(_) | SourceSeeds::Snapshot(_) => JoinRequester::FixedSource(index),
            SourceSeeds::Thread(_) => JoinRequester::DynamicSource(index),
        }
    }

    fn log_subject(&self) -> Subject {
        Subject::Source(self.name.clone())
    }
}

/// Spawns the discovery task for one source.
pub(crate) fn spawn_search(
    local: &NodeLocal,
    node: Arc<JoiningContext>,
    source: RunningSource,
    requester: JoinRequester,
    rng: Xoshiro256PlusPlus,
) {
    local.spawn_restarting("seeds", async move || {
        tokio::join!(
            search_repeatedly(&node, &source, requester, rng.clone()),
            reconnect_quickly(&node, &source, requester, rng.clone()),
        );
    });
}

/// Queries one source repeatedly until the node stops.
async fn search_repeatedly(
    node: &Arc<JoiningContext>,
    source: &RunningSource,
    requester: JoinRequester,
    rng: Xoshiro256PlusPlus,
) {
    let mut views = node.core.view.follow();
    let interval = source.interval.unwrap_or(node.core.config.discover_interval);
    let mut pace = SearchPace::new(interval, rng);

    // A pause that is interrupted may be followed by another pause instead of a search. The result of the latest search
    // then still applies.
    let mut is_search_due = true;
    let mut is_name_taken = false;

    loop {
        // The node may have left during the pause.
        if is_search_due && Progress::of(&views.see()) != Progress::Left {
            // Meanwhile, a searching node asks a few other members whether they have found the cluster.
            let search = search_once(node, source, requester);
            (is_name_taken, ()) = tokio::join!(search, join::check_members(node));
        }
        is_search_due = pause_between_searches(node, &mut views, &mut pace, is_name_taken).await;
    }
}

/// Waits until the next pause is over, or until the node's [`Progress`] changes. Returns whether a search is then due.
/// If not, the caller begins a new pause. `is_name_taken` is the result of the latest search.
async fn pause_between_searches(
    node: &JoiningContext,
    views: &mut Follower<View>,
    pace: &mut SearchPace,
    is_name_taken: bool,
) -> bool {
    // `Progress::Joined` only means that the node has peers, which may all be looking for the same seeds.
    let progress = Progress::of(&views.see());
    let is_searching_with_peers = progress == Progress::Joined && node.attempts.is_searching();

    // Such a node gets the short pauses of `Progress::Refused`, and so does a node whose name is taken.
    let needs_short_pause = is_searching_with_peers || (is_name_taken && progress != Progress::Left);
    let progress_for_pace = if needs_short_pause { Progress::Refused } else { progress };
    let next_pause = pace.pause(progress_for_pace);

    let progress_change = views.until(|view| Progress::of(view) != progress);
    let Some(pause) = next_pause else {
        // No search is scheduled while the progress stays as it is.
        let _ = progress_change.await;
        return false;
    };
    let pause = node.attempts.shorten_pause(pause);
    let has_pause_elapsed = timeout(pause, progress_change).await.is_err();

    // A searching node also searches after a membership change, because the new member may be a seed.
    if node.attempts.is_searching() {
        return true;
    }
    // If the node has found its cluster during a pause that was short only because it was searching, a regular pause
    // follows.
    let is_pause_outdated = is_searching_with_peers && !is_name_taken;
    has_pause_elapsed && !is_pause_outdated
}

/// Queries a seed source once, and joins the seeds that are not yet members. Returns true if a seed rejected
/// this node because the node's name is in use.
async fn search_once(node: &Arc<JoiningContext>, source: &RunningSource, requester: JoinRequester) -> bool {
    increment(&node.core.counters.discoveries);
    let seeds = match query_seeds(&node.core, source).await {
        Ok(seeds) => seeds,
        Err(error) => {
            report_source_error(node, source, requester, error);
            return false;
        }
    };

    // The rejoin file yields no seed strings, because its members are joined by name and address.
    let outcome = match &source.seeds {
        SourceSeeds::Snapshot(peers) => {
            let peers: Vec<_> =
                peers.iter().filter(|peer| !node.shared.is_declared_gone(&peer.name)).cloned().collect();
            if peers.is_empty() {
                // Record an empty search, because the node's readiness waits for a result from each source.
                node.attempts.record(&node.shared, requester, SearchResult::new());
                return false;
            }
            join::join_peers(node.clone(), &peers, requester).await
        }
        SourceSeeds::Fixed(_) | SourceSeeds::Thread(_) => {
            let (outcome, addrs) = join::join_and_list_addrs(node.clone(), seeds, requester).await;

            // Tell the watch which members are seeds, so that it notices when they are lost.
            let reached = match &outcome {
                Ok(joined) => joined.reached.as_slice(),
                Err(_) => &[],
            };
            source.watch.update(&node.core.view.borrow(), &addrs, reached);
            outcome
        }
    };

    report_outcome(node, source, requester, &outcome);
    reports_taken_name(&outcome)
}

/// Returns true if a seed rejected the join because this node's name is in use.
///
/// This happens after a restart, until the seed detects that this node's previous instance has failed. In the
/// meantime, this node may be in contact with other nodes that were also rejected. Those nodes are not the
/// cluster that this node is trying to join.
fn reports_taken_name(outcome: &Result<Joined, JoinError>) -> bool {
    let name_taken = JoinError::Refused(Refusal::NameTaken);
    match outcome {
        Ok(Joined { failed, .. }) | Err(JoinError::NoneReached(failed)) => {
            failed.iter().any(|(_, error)| *error == name_taken)
        }
        Err(error) => *error == name_taken,
    }
}

/// Reconnects a restarted seed and its peers sooner than the periodic search would. This node may be either of them.
async fn reconnect_quickly(
    node: &Arc<JoiningContext>,
    source: &RunningSource,
    requester: JoinRequester,
    rng: Xoshiro256PlusPlus,
) {
    // A zero `discover_interval` also turns off the quick reconnects, even if the source has its own interval.
    if node.core.config.discover_interval.is_zero() {
        return;
    }

    let join_former_peer = async |addr: SocketAddr| {
        let seeds = [addr.to_string()];
        join::retry_seeds(node.clone(), &seeds, JoinRequester::ONE_OFF, retry_timeout(&node.core)).await;
    };
    let retry = async || retry_lost_seeds(node, source, requester).await;
    // The first future acts if this node is the restarted seed, and the second if this node has lost a seed.
    tokio::join!(
        source.watch.join_former_peers(node, join_former_peer),
        source.watch.run(&node.core, rng, retry),
    );
}

/// Makes one attempt to reconnect to the seeds of `source` that have left or failed. Returns true if a seed
/// was reached. This function does not log failures, because the periodic search logs them.
async fn retry_lost_seeds(
    node: &Arc<JoiningContext>,
    source: &RunningSource,
    requester: JoinRequester,
) -> bool {
    increment(&node.core.counters.discoveries);
    // Query the source again, because an address that it has stopped listing may belong to another cluster.
    let Ok(seeds) = query_seeds(&node.core, source).await else {
        increment(&node.core.counters.discoveries_failed);
        return false;
    };

    let time_limit = retry_timeout(&node.core);
    let (reached, addrs) = join::retry_seeds(node.clone(), &seeds, requester, time_limit).await;
    source.watch.update(&node.core.view.borrow(), &addrs, &reached);
    !reached.is_empty()
}

fn retry_timeout(core: &Core) -> Duration {
    MIN_RETRY_TIMEOUT.max(core.config.probe_timeout * 2)
}

/// Returns at most [`MAX_SEEDS`] seeds of a source, with one seed in each string.
async fn query_seeds(core: &Core, source: &RunningSource) -> SourceResult {
    let texts = match &source.seeds {
        SourceSeeds::Fixed(seeds) => seeds.clone(),
        SourceSeeds::Thread(thread) => query_thread(core, source, thread).await?,
        // `search_once` joins these members by name and address, not as seed strings.
        SourceSeeds::Snapshot(_) => Vec::new(),
    };

    let mut seeds = seed::split_all(texts);
    if seeds.len() > MAX_SEEDS {
        core.counters.count_drops(DropReason::TooManySeeds, seeds.len() - MAX_SEEDS);
        log!(
            core, LogLine::TooManySeeds.of(source.log_subject()), warn,
            source = %source.name, seeds = seeds.len(), max = MAX_SEEDS,
            "seed source returned too many seeds; ignoring the excess"
        );
        seeds.truncate(MAX_SEEDS);
    }
    Ok(seeds)
}

/// Queries a source that runs on its own thread. If the source blocks, logs a warning and keeps waiting, so that
/// queries never overlap.
async fn query_thread(core: &Core, source: &RunningSource, thread: &Mutex<SourceThread>) -> SourceResult {
    let thread = thread.lock().await;
    let mut query = pin!(thread.query(source.query_timeout));

    // The thread applies the timeout itself, so a much longer wait shows that the thread is blocked.
    tokio::select! {
        biased;
        response = &mut query => response,
        () = sleep(source.query_timeout * 2) => {
            log!(
                core, LogLine::SourceSilent.of(source.log_subject()), warn, source = %source.name,
                "seed source is blocking its thread; it will not be queried again until the call returns"
            );
            query.await
        }
    }
}

/// Records a search that has failed because the source could not list its seeds, and logs the error.
fn report_source_error(
    node: &JoiningContext,
    source: &RunningSource,
    requester: JoinRequester,
    error: ThreadError,
) {
    increment(&node.core.counters.discoveries_failed);
    let join_error = JoinError::Source(error.to_string());
    let result = SearchResult::of_failed_source(source.name.to_string(), join_error);
    node.attempts.record(&node.shared, requester, result);

    let line = match error {
        ThreadError::Failed(_) | ThreadError::Gone => LogLine::SourceFailed,
        ThreadError::Late(_) => LogLine::SourceLate,
        ThreadError::Panicked(_) => LogLine::SourcePanicked,
    };
    let error = logs::text(error);
    log!(
        node.core, line.of(source.log_subject()), warn, source = %source.name, trouble = %error,
        "seed source failed; will retry"
    );
}

/// Logs the outcome of a search. Also records a search without seeds, which the join itself does not record.
fn report_outcome(
    node: &JoiningContext,
    source: &RunningSource,
    requester: JoinRequester,
    outcome: &Result<Joined, JoinError>,
) {
    match outcome {
        Ok(joined) if joined.reached.is_empty() && joined.failed.is_empty() => {
            log_only_self(&node.core, source);
        }
        Ok(joined) => log_failed_seeds(&node.core, source, joined),
        Err(JoinError::Stopped) => {}
        Err(error) => {
            if *error == JoinError::NoSeeds {
                node.attempts.record(&node.shared, requester, SearchResult::new());
            }
            log_failed_join(node, source, error);
        }
    }
}

/// Handles a search in which no seed was reached and none has failed. If the node is alone, the source lists no other
/// node, which is logged once.
fn log_only_self(core: &Core, source: &RunningSource) {
    if !source.may_log_only_self.get() {
        return;
    }

    let view = core.view();
    if Progress::of(&view) == Progress::Alone {
        source.may_log_only_self.set(false);
        log!(
            core, LogLine::OnlySelf, info, source = %source.name, addr = %view.local().addr,
            "all seeds point to this node; it is the first node of its cluster, or the seeds are wrong"
        );
    }
}

/// Logs the individual seeds that failed during an otherwise successful search.
fn log_failed_seeds(core: &Core, source: &RunningSource, joined: &Joined) {
    for (seed, error) in &joined.failed {
        let seed = logs::name(seed);
        let error = logs::text(error);
        log!(core, LogLine::SeedNotJoined, debug, source = %source.name, %seed, %error, "failed to join seed");
    }
}

/// Logs that the node could not join any seed. The level depends on whether the failure needs attention.
fn log_failed_join(node: &JoiningContext, source: &RunningSource, error: &JoinError) {
    const MESSAGE: &str = "failed to join any seed of the source; will retry";
    let is_source_empty = *error == JoinError::NoSeeds;
    let health = node.attempts.health(&node.core, &node.core.view());
    let subject = source.log_subject();
    let source = &source.name;
    let error = logs::text(error);
    match health {
        JoinHealth::Starting => {
            log!(node.core, LogLine::NoneJoinedYet.of(subject), info, %source, %error, "{MESSAGE}");
        }
        _ if is_source_empty => {
            log!(node.core, LogLine::NoSeeds.of(subject), warn, %source, %error, "{MESSAGE}");
        }
        // A seed that keeps failing gets a warning of its own.
        JoinHealth::Healthy | JoinHealth::Left => {
            log!(node.core, LogLine::SeedNotJoined, debug, %source, %error, "failed to join seed");
        }
        _ => log!(node.core, LogLine::NoneJoined.of(subject), warn, %source, %error, "{MESSAGE}"),
    }
}
