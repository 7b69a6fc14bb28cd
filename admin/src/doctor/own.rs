//! The findings of a node about itself, and the checks that they are based on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::{JoinState, MemberState};
use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::finding::{Finding, finding};
use super::lately::{Counted, LATELY};
use super::paths::Over;
use super::reach::{Loss, Reach};
use super::{causes, jobs, maps};
use crate::logs::LogLine;
use crate::state::AdminState;

/// The health score above which a node cannot be relied on to judge others.
const UNHEALTHY: u8 = 3;

/// How many answers over TCP alone within a minute are a finding. Single datagrams are lost
/// anywhere, most of all when a host comes back.
const UDP_LOST: u64 = 3;

/// How many warnings of the log are reported, one of each kind, the newest first.
const WARNINGS: usize = 20;

/// How many refused peers are reported.
const REFUSED: usize = 10;

/// Log lines with these words are left out: refused peers, pauses, blocked paths, full or
/// differing maps, records of jobs and the certificate are findings of their own while they last.
const OF_FINDINGS: [&str; 11] = [
    "the record of a scheduled job is far ahead",
    "has reached 80 % of its budget",
    "copies of a shared value have differed",
    "packet dropped",
    "stream dropped",
    "refused a peer",
    "more like it in the last",
    "answers over a stream only",
    "had answered this node for",
    "others held this node for dead",
    "this node's own certificate",
];

/// For how many members a node reports lost pings, the worst first.
const LOSING: usize = 64;

/// After this time without an answer a node may be cut off, and not just busy.
const SILENT: Duration = Duration::from_secs(3);

/// The longest wait for a connection: one that loses the first packet is tried again after a second.
const PATIENCE: Duration = Duration::from_secs(3);

/// Records that the node runs. Returns true if it is time to [`look`].
pub(crate) fn tick(admin: &AdminState) -> bool {
    admin.lately().tick(Instant::now())
}

/// Records the counters of a node, and checks which members it can reach. The connections for that
/// are closed at once, and nothing is sent over them.
pub(crate) async fn look(admin: Arc<AdminState>) {
    count(&admin);
    let probes = admin.node.probe_stats().await.unwrap_or_default();
    let chosen = {
        let mut lately = admin.lately();
        lately.paths.note_pings(&probes, Instant::now());
        lately.paths.next(&admin.node.view())
    };
    let dials = chosen.iter().map(|(_, addr)| timeout(PATIENCE, TcpStream::connect(addr)));
    let dials = join_all(dials).await;
    let (mut lately, now) = (admin.lately(), Instant::now());
    for ((to, _), dialled) in chosen.iter().zip(dials) {
        lately.paths.note(to, Over::Tcp, matches!(dialled, Ok(Ok(_))), now);
    }
}

/// Records that another member has answered.
pub(crate) fn answered(admin: &AdminState) {
    admin.lately().answered(Instant::now());
}

fn count(admin: &AdminState) {
    let counted = Counted::of(&admin.node.metrics());
    admin.lately().note(Instant::now(), counted);
}

/// What a node reports of its paths to others.
pub(crate) async fn reach(admin: &AdminState) -> Reach {
    let probes = admin.node.probe_stats().await.unwrap_or_default();
    let mut losing: Vec<_> = probes.into_iter().filter(|(_, probes)| probes.loss > 0.0).collect();
    losing.sort_by(|(_, one), (_, other)| other.loss.total_cmp(&one.loss));
    losing.truncate(LOSING);
    let losses = losing
        .into_iter()
        .map(|(id, probes)| (id.name().to_owned(), Loss { share: probes.loss, missed: probes.missed }));
    let blocked = admin.lately().paths.blocked(&admin.node.view(), Instant::now());
    Reach { losses: losses.collect(), blocked }
}

/// The findings of a node about itself.
pub(crate) fn of_itself(admin: &AdminState) -> Vec<Finding> {
    count(admin);
    let node = &admin.node;
    let now = Instant::now();
    let (counted, still, silence) = {
        let lately = admin.lately();
        (lately.more(), lately.stood_still(now), lately.silence(now))
    };
    let mut found = Vec::new();
    let mut add = |about, text: String| found.push(finding(about, text));
    let state = node.join_state();
    let view = node.view();
    let has_lost = view.count(MemberState::Dead) > 1 && view.alive_count() == 1;
    match silence.filter(|silence| *silence > SILENT && (has_lost || !node.is_in_touch())) {
        Some(silence) => add("alone", format!("nobody has answered this node for {} s", silence.as_secs())),
        None if !state.is_ready() || matches!(state, JoinState::Alone { was_joined: true, .. }) => {
            add("join", state.to_string());
        }
        None => {}
    }
    if let Some((span, ago)) = still {
        add("paused", format!("stood still for {} s, {} s ago", span.as_secs(), ago.as_secs()));
    }
    if node.health() > UNHEALTHY {
        let score = node.health();
        add("health", format!("its score is {score}: it is overloaded, or hardly reaches others"));
    }
    let times = |times: u64| if times == 1 { "once".to_owned() } else { format!("{times} times") };
    if counted.udp_lost >= UDP_LOST {
        let lost = counted.udp_lost;
        let why = "UDP is blocked, or loses much";
        add("udp", format!("{lost} times in the last minute a member answered over TCP alone: {why}"));
    }
    if counted.file_failures > 0 {
        let times = times(counted.file_failures);
        add("files", format!("its rejoin file could not be read or written, {times}: see its log"));
    }
    if counted.panics > 0 {
        let times = times(counted.panics);
        add("panics", format!("its actors have panicked {times} in the last minute: see its log"));
    }
    let refused = node.refused_peers().into_iter().filter(|peer| peer.last.elapsed() < LATELY);
    found.extend(refused.take(REFUSED).map(|peer| finding("refused", peer.to_string())));
    let metrics = node.metrics();
    found.extend(jobs::findings(&metrics.schedules, node.now()));
    found.extend(maps::findings(&metrics.maps));
    found.extend(of_log(admin, state == JoinState::Joined));
    found.extend(node.certificate_warning().map(|warning| finding("certificate", warning)));
    found
}

/// The recent warnings of the log, one of each kind.
fn of_log(admin: &AdminState, has_joined: bool) -> Vec<Finding> {
    let warnings = admin.logs.get().map(|lines| lines.warnings()).unwrap_or_default();
    let is_left_out = |line: &LogLine| {
        // Seeds that could not be reached do not matter once the node has joined.
        has_joined && line.text.contains("::joining::")
            || OF_FINDINGS.iter().any(|words| line.text.contains(words))
    };
    let lines = warnings.iter().rev().filter(|line| is_recent(line) && !is_left_out(line));
    // Without time, level and module.
    let texts = lines.map(|line| line.text.split_once(": ").map_or(&*line.text, |(_, text)| text).trim());
    let mut told = BTreeSet::new();
    let new = texts.filter(|text| told.insert(causes::without_amounts(text)));
    new.take(WARNINGS).map(|text| finding("log", text)).collect()
}

/// Whether a line of the log is recent.
fn is_recent(line: &LogLine) -> bool {
    let time = line.text.split(' ').next().and_then(|time| humantime::parse_rfc3339(time).ok());
    time.and_then(|time| time.elapsed().ok()).is_none_or(|gone| gone < LATELY)
}
