//! The discovery task, which queries a source for seeds and joins the seeds that are not yet members.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::snapshot::Peer;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::pace::{Progress, SearchPace};
use super::seed_watch::SeedWatch;
use super::source_thread::{SourceResult, SourceThread};
use super::{Discover, MAX_SEEDS};
use crate::context::NodeLocal;
use crate::joining::JoiningNode;
use crate::joining::attempts::JoinRequester;
use crate::joining::health::JoinHealth;
use crate::joining::join;
use crate::joining::search_result::SearchResult;
use crate::joining::seed::each;
use crate::metrics::{DropReason, up};
use crate::public_types::errors::Refusal;
use crate::public_types::{JoinError, Joined};
use crate::runtime::{Core, LogLine, Subject, ThreadError, log, logs};

/// The minimum timeout of one attempt to reconnect to a seed that has left or failed. The timeout is short,
/// so that an unresponsive host does not delay the next attempt. If a seed needs more time than this, the
/// periodic seed search joins it instead.
const MIN_RETRY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct SeedSource {
    /// The name of the source in logs.
    name: Arc<str>,
    /// The seeds, if the source has a fixed list. Empty otherwise.
    fixed: Vec<String>,
    /// The source to query, if its seeds may change. `None` for a fixed list.
    changing: Option<Box<dyn Discover>>,
}

impl SeedSource {
    pub(crate) fn new<D: Discover>(source: D) -> Self {
        let name = logs::text(source.called()).to_string().into();
        match source.fixed() {
            Some(seeds) => Self { name, fixed: each(seeds), changing: None },
            None => Self { name, fixed: Vec::new(), changing: Some(Box::new(source)) },
        }
    }

    /// Returns true if this seed source never yields a seed, for example because it comes from an unset
    /// environment variable.
    pub(crate) fn is_empty(&self) -> bool {
        self.fixed.is_empty() && self.changing.is_none()
    }

    pub(crate) fn fixed(&self) -> &[String] {
        &self.fixed
    }

    /// Starts the source, spawning a thread for it if its seeds may change. `limit` is the timeout of each
    /// query.
    pub(crate) fn start(self, limit: Duration) -> io::Result<RunningSource> {
        let seeds = match self.changing {
            None => SourceSeeds::Fixed(self.fixed),
            Some(source) => SourceSeeds::Thread(Mutex::new(SourceThread::start(source)?)),
        };
        let (warned, watch) = (Cell::new(false), SeedWatch::default());
        Ok(RunningSource { name: self.name, limit, interval: None, seeds, warned, watch })
    }
}

/// A seed source of a running node.
pub(crate) struct RunningSource {
    name: Arc<str>,
    limit: Duration,
    /// Overrides `Config::discover_interval` for this source.
    interval: Option<Duration>,
    seeds: SourceSeeds,
    /// If true, suppresses the log line that all of this source's seeds point to the local node.
    warned: Cell<bool>,
    watch: SeedWatch,
}

enum SourceSeeds {
    Fixed(Vec<String>),
    /// A seed source that runs on its own thread. Both the periodic search and the attempts to reconnect to a
    /// lost seed query the source. The lock prevents them from doing so concurrently.
    Thread(Mutex<SourceThread>),
    Snapshot(Vec<Peer>),
}

impl RunningSource {
    /// Creates a seed source from the members listed in the rejoin file. The node contacts these members only
    /// while it has no peers.
    pub(crate) fn from_snapshot(peers: Vec<Peer>, limit: Duration) -> Self {
        let (interval, seeds) = (Some(Duration::ZERO), SourceSeeds::Snapshot(peers));
        let (warned, watch) = (Cell::new(true), SeedWatch::default());
        Self { name: "the rejoin file".into(), limit, interval, seeds, warned, watch }
    }

    /// Returns the `JoinRequester` that identifies this seed source in join attempts. `number` is the
    /// source's index among the node's seed sources.
    pub(crate) fn requester(&self, number: usize) -> JoinRequester {
        match self.seeds {
            SourceSeeds::Fixed(_) | SourceSeeds::Snapshot(_) => JoinRequester::Source(number),
            SourceSeeds::Thread(_) => JoinRequester::Changing(number),
        }
    }

    fn subject(&self) -> Subject {
        Subject::Source(self.name.clone())
    }
}

/// Returns true if a seed rejected the join because this node's name is in use.
///
/// This happens after a restart, until the seed detects that this node's previous instance has failed. In the
/// meantime, this node may be in contact with other nodes that were also rejected. Those nodes are not the
/// cluster that this node is trying to join.
fn is_name_taken(failed: &[(String, JoinError)]) -> bool {
    failed.iter().any(|(_, error)| *error == JoinError::Refused(Refusal::NameTaken))
}

/// Spawns the discovery task for one source.
pub(crate) fn spawn_search(
    local: &NodeLocal,
    joining: Arc<JoiningNode>,
    source: RunningSource,
    requester: JoinRequester,
    rng: Xoshiro256PlusPlus,
) {
    local.spawn_restarting("seeds", async move || {
        let retries = async {
            if joining.core.config.discover_interval.is_zero() {
                return;
            }
            let join_peer = async |addr: SocketAddr| {
                // `Changing` prevents the address from being remembered as a seed.
                let (seeds, limit) = ([addr.to_string()], retry_timeout(&joining.core));
                join::retry_seeds(joining.clone(), &seeds, JoinRequester::Changing(0), limit).await;
            };
            tokio::join!(
                source.watch.join_former_peers(&joining, join_peer),
                source
                    .watch
                    .run(&joining.core, rng.clone(), async || retry(&joining, &source, requester).await),
            );
        };
        tokio::join!(search(&joining, &source, requester, rng.clone()), retries);
    });
}

fn retry_timeout(core: &Core) -> Duration {
    MIN_RETRY_TIMEOUT.max(core.config.probe_timeout * 2)
}

/// Makes one attempt to reconnect to the seeds of `source` that have left or failed. Returns true if a seed
/// was reached. This function does not log failures, because the periodic search logs them.
async fn retry(node: &Arc<JoiningNode>, source: &RunningSource, requester: JoinRequester) -> bool {
    up(&node.core.counters.discoveries);
    // Query the source again, because an address that it has stopped listing may belong to another cluster.
    let Ok(seeds) = seeds_of(&node.core, source).await else {
        up(&node.core.counters.discoveries_failed);
        return false;
    };
    let seeds = limited(&node.core, source, each(seeds));
    let (reached, addrs) =
        join::retry_seeds(node.clone(), &seeds, requester, retry_timeout(&node.core)).await;
    source.watch.update(&node.core.view.borrow(), &addrs, &reached);
    !reached.is_empty()
}

/// Queries one source repeatedly until the node stops.
async fn search(
    node: &Arc<JoiningNode>,
    source: &RunningSource,
    requester: JoinRequester,
    rng: Xoshiro256PlusPlus,
) {
    let mut view = node.core.view.follow();
    let mut pace = SearchPace::new(source.interval.unwrap_or(node.core.config.discover_interval), rng);
    let (mut due, mut name_taken) = (true, false);
    loop {
        // The node may have left during the delay.
        if due && Progress::of(&view.see()) != Progress::Left {
            let search = search_once(node, source, requester);
            (name_taken, ()) = tokio::join!(search, join::check_members(node));
        }
        let progress = Progress::of(&view.see());
        let searches_with_peers = progress == Progress::Joined && node.attempts.is_searching();
        let pause = pace.pause(match progress {
            Progress::Joined | Progress::Alone if name_taken => Progress::Refused,
            // Keep searching often if the only peers are nodes that are looking for the same seeds.
            Progress::Joined if searches_with_peers => Progress::Refused,
            _ => progress,
        });
        let pause = pause.map(|pause| node.attempts.shorten_pause(pause));
        let changed = view.until(|view| Progress::of(view) != progress);
        due = match pause {
            None => {
                let _ = changed.await;
                false
            }
            Some(pause) => {
                let has_elapsed = timeout(pause, changed).await.is_err();
                // A searching node also searches after a membership change, because the new member may be a seed. If a
                // peer's report has ended the search in the meantime, the short pause no longer applies.
                node.attempts.is_searching() || has_elapsed && (name_taken || !searches_with_peers)
            }
        };
    }
}

/// Queries a seed source once, and joins the seeds that are not yet members. Returns true if a seed rejected
/// this node because the node's name is in use.
async fn search_once(node: &Arc<JoiningNode>, source: &RunningSource, requester: JoinRequester) -> bool {
    up(&node.core.counters.discoveries);
    let seeds = match seeds_of(&node.core, source).await {
        Ok(seeds) => limited(&node.core, source, each(seeds)),
        Err(trouble) => {
            report_source_error(node, source, requester, trouble);
            return false;
        }
    };
    let joined = match &source.seeds {
        SourceSeeds::Snapshot(peers) => {
            let peers: Vec<_> =
                peers.iter().filter(|peer| !node.shared.is_declared_gone(&peer.name)).cloned().collect();
            if peers.is_empty() {
                node.attempts.record(&node.shared, requester, SearchResult::new());
                return false;
            }
            join::join_peers(node.clone(), &peers, requester).await
        }
        SourceSeeds::Fixed(_) | SourceSeeds::Thread(_) => {
            let (joined, addrs) = join::join_and_list_addrs(node.clone(), seeds, requester).await;
            let reached = joined.as_ref().map_or(&[][..], |joined| &joined.reached);
            source.watch.update(&node.core.view.borrow(), &addrs, reached);
            joined
        }
    };
    match joined {
        Ok(joined) => report_partial_join(&node.core, source, &joined),
        Err(JoinError::Stopped) => false,
        Err(error) => report_failed_join(node, source, requester, &error),
    }
}

/// Queries a source for its seeds. If the source blocks, logs a warning and keeps waiting, so that queries
/// never overlap.
async fn seeds_of(core: &Core, source: &RunningSource) -> SourceResult {
    match &source.seeds {
        SourceSeeds::Fixed(seeds) => Ok(seeds.clone()),
        // `search_once` joins these members by name and address, not as seed strings.
        SourceSeeds::Snapshot(_) => Ok(Vec::new()),
        SourceSeeds::Thread(thread) => {
            let thread = thread.lock().await;
            let ask = thread.ask(source.limit);
            tokio::pin!(ask);
            tokio::select! {
                biased;
                answer = &mut ask => answer,
                () = sleep(source.limit * 2) => {
                    log!(
                        core,
                        LogLine::SourceSilent.of(source.subject()),
                        warn,
                        source = %source.name,
                        "seed source is blocking its thread; it will not be queried again until the \
                            call returns"
                    );
                    ask.await
                }
            }
        }
    }
}

fn limited(core: &Core, source: &RunningSource, mut seeds: Vec<String>) -> Vec<String> {
    if seeds.len() > MAX_SEEDS {
        core.counters.drop_many(DropReason::TooManySeeds, seeds.len() - MAX_SEEDS);
        let (n, max) = (seeds.len(), MAX_SEEDS);
        log!(
            core,
            LogLine::TooManySeeds.of(source.subject()),
            warn,
            source = %source.name,
            seeds = n,
            max,
            "seed source returned too many seeds; ignoring the excess"
        );
        seeds.truncate(MAX_SEEDS);
    }
    seeds
}

fn report_source_error(
    node: &JoiningNode,
    source: &RunningSource,
    requester: JoinRequester,
    trouble: ThreadError,
) {
    up(&node.core.counters.discoveries_failed);
    let line = match trouble {
        ThreadError::Failed(_) | ThreadError::Gone => LogLine::SourceFailed,
        ThreadError::Late(_) => LogLine::SourceLate,
        ThreadError::Panicked(_) => LogLine::SourcePanicked,
    };
    let result =
        SearchResult::of_failed_source(source.name.to_string(), JoinError::Source(trouble.to_string()));
    node.attempts.record(&node.shared, requester, result);
    let trouble = logs::text(trouble);
    log!(
        node.core, line.of(source.subject()), warn, source = %source.name, %trouble,
        "seed source failed; will retry"
    );
}

/// Logs the individual seeds that failed during an otherwise successful search. Returns true if a seed
/// rejected this node because the node's name is in use.
fn report_partial_join(core: &Core, source: &RunningSource, joined: &Joined) -> bool {
    if joined.reached.is_empty() && joined.failed.is_empty() && !source.warned.get() {
        let view = core.view.borrow().clone();
        // The node is alone although no seed failed, so there was no other node to try.
        if Progress::of(&view) == Progress::Alone {
            source.warned.set(true);
            let addr = view.local().addr;
            log!(
                core, LogLine::OnlySelf, info, source = %source.name, %addr,
                "all seeds point to this node; it is the first node of its cluster, or the seeds are \
                    wrong"
            );
        }
    }
    for (seed, error) in &joined.failed {
        let (seed, error) = (logs::name(seed), logs::text(error));
        log!(core, LogLine::SeedNotJoined, debug, source = %source.name, %seed, %error, "failed to join seed");
    }
    is_name_taken(&joined.failed)
}

/// Logs that the node could not join any seed. Returns true if a seed rejected this node because the node's
/// name is in use.
fn report_failed_join(
    node: &JoiningNode,
    source: &RunningSource,
    requester: JoinRequester,
    error: &JoinError,
) -> bool {
    if *error == JoinError::NoSeeds {
        // If the source lists no seeds, there is nothing to search for until the next query.
        node.attempts.record(&node.shared, requester, SearchResult::new());
    }
    log_failed_join(node, source, error);

    match error {
        JoinError::NoneReached(failed) => is_name_taken(failed),
        error => *error == JoinError::Refused(Refusal::NameTaken),
    }
}

fn log_failed_join(node: &JoiningNode, source: &RunningSource, error: &JoinError) {
    const MESSAGE: &str = "failed to join any seed of the source; will retry";
    let is_empty = *error == JoinError::NoSeeds;
    let subject = source.subject();
    let source = &source.name;
    let error = logs::text(error);

    match node.attempts.health(&node.core, &node.core.view()) {
        // The start has logged the cause.
        _ if is_empty && node.attempts.lacks_seeds() => {}
        JoinHealth::Starting => {
            log!(node.core, LogLine::NoneJoinedYet.of(subject), info, %source, %error, "{MESSAGE}")
        }
        _ if is_empty => log!(node.core, LogLine::NoSeeds.of(subject), warn, %source, %error, "{MESSAGE}"),
        // A seed that keeps failing gets a warning of its own.
        JoinHealth::Healthy | JoinHealth::Left => {
            log!(node.core, LogLine::SeedNotJoined, debug, %source, %error, "failed to join seed");
        }
        _ => log!(node.core, LogLine::NoneJoined.of(subject), warn, %source, %error, "{MESSAGE}"),
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn pauses(interval: u64, progress: Progress, n: usize) -> Vec<f64> {
        let rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut pace = SearchPace::new(Duration::from_secs(interval), rng);
        (0..n).map_while(|_| pace.pause(progress)).map(|pause| pause.as_secs_f64()).collect()
    }

    fn about(pauses: &[f64], expected: &[f64]) {
        assert_eq!(pauses.len(), expected.len(), "{pauses:?}");
        for (pause, expected) in pauses.iter().zip(expected) {
            assert!((expected * 0.75..expected * 1.25).contains(pause), "{pause} for {expected}");
        }
    }

    #[test]
    fn search_pause_grows_up_to_a_limit_while_alone() {
        about(&pauses(30, Progress::Alone, 7), &[1.0, 2.0, 4.0, 8.0, 10.0, 10.0, 10.0]);
        about(&pauses(3, Progress::Alone, 4), &[1.0, 2.0, 3.0, 3.0]);
        about(&pauses(0, Progress::Alone, 5), &[1.0, 2.0, 4.0, 8.0, 10.0]);
    }

    #[test]
    fn search_pause_is_short_while_the_name_is_taken() {
        about(&pauses(30, Progress::Refused, 5), &[1.0, 2.0, 4.0, 5.0, 5.0]);
        about(&pauses(0, Progress::Refused, 5), &[1.0, 2.0, 4.0, 5.0, 5.0]);
    }

    #[test]
    fn search_pause_of_a_joined_node_is_its_interval_with_jitter() {
        let found = pauses(30, Progress::Joined, 50);
        about(&found, &[30.0; 50]);
        let (least, most) = found.iter().fold((f64::MAX, 0.0_f64), |(l, m), p| (l.min(*p), m.max(*p)));
        assert!(most - least > 10.0, "no jitter: {least} to {most}");
        assert_eq!(pauses(0, Progress::Joined, 1), Vec::<f64>::new());
        assert_eq!(pauses(30, Progress::Left, 1), Vec::<f64>::new());
    }

    #[test]
    fn search_pause_is_short_again_for_a_node_that_was_joined() {
        let mut pace = SearchPace::new(Duration::from_secs(30), Xoshiro256PlusPlus::seed_from_u64(1));
        for _ in 0..5 {
            pace.pause(Progress::Alone);
        }
        pace.pause(Progress::Joined);
        assert!(pace.pause(Progress::Alone).is_some_and(|pause| pause < Duration::from_millis(1300)));
    }
}
