//! The findings of a node about itself, and the checks that they are based on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::{JoinState, LogCause, MemberState};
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
    let warnings = admin.logs.get().map(|lines| lines.warnings()).unwrap_or_default();
    found.extend(of_log(&warnings, state == JoinState::Joined));
    found.extend(node.certificate_warning().map(|warning| finding("certificate", warning)));
    found
}

/// Returns one finding for each kind of recent warning that no other finding covers.
fn of_log(warnings: &[LogLine], has_joined: bool) -> Vec<Finding> {
    let is_reported = |line: &LogLine| match line.cause {
        None => true,
        // Unreachable seeds no longer matter once the node has joined.
        Some(LogCause::Joining) => !has_joined,
        // These causes have findings of their own, which end when the problem does.
        Some(_) => false,
    };
    let lines = warnings.iter().rev().filter(|line| is_recent(line) && is_reported(line));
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

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;
    use crate::LogLines;

    #[test]
    fn log_findings_depend_on_the_cause_and_not_on_the_wording() {
        let lines = LogLines::default();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines.layer()), || {
            tracing::warn!(name: LogCause::RefusedPeer.event_name(), "any wording");
            tracing::warn!(target: "actix_memberlist::joining::discover", "no seed");
            tracing::warn!("packet dropped by the application");
        });
        let texts = |has_joined| -> Vec<_> {
            of_log(&lines.warnings(), has_joined).into_iter().map(|finding| finding.text).collect()
        };
        assert_eq!(texts(true), ["packet dropped by the application"]);
        assert_eq!(texts(false), ["packet dropped by the application", "no seed"]);
    }
}
