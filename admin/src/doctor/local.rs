//! The checks that a node runs on itself, and the resulting findings.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::{AskError, JoinState, MemberState};
use futures_util::future::{join, join_all};

use super::finding::{Finding, Kind, finding};
use super::paths::{MIN_MISSED_PINGS, Over};
use super::reach::Reach;
use super::recent::{Counters, RECENT_WINDOW};
use super::warnings::NodeState;
use super::{jobs, keyed, maps, message_types, network, pings, raft, refusals, warnings};
use crate::clock::now;
use crate::state::AdminState;

/// Health score above which the node's failure detection is unreliable.
const MAX_HEALTHY_SCORE: u8 = 3;

/// The threshold for reporting UDP loss. `doctor` counts the probes in the last minute that were answered
/// over TCP but not over UDP. It ignores counts below this threshold, because every network loses a few
/// datagrams. Such losses are especially common when a host comes back online.
const MIN_UDP_LOST: u64 = 3;

/// If no peer has responded for this long, the node may be isolated rather than just busy.
const ISOLATION_THRESHOLD: Duration = Duration::from_secs(3);

/// Timeout for a test connection. If the first packet is lost, TCP retransmits it after one second. The
/// timeout leaves time for that retransmission.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Records a periodic tick, which shows that the process is not paused. Returns `true` if it is time to call
/// [`check`] again.
pub(crate) fn tick(admin: &AdminState) -> bool {
    if isolation(admin).is_some() {
        admin.recent().note_isolation(now());
    }
    admin.recent().tick(now())
}

/// Returns how long the node has been isolated, or `None` if peers respond to it.
fn isolation(admin: &AdminState) -> Option<Duration> {
    let view = admin.node.view();
    let has_lost = view.count(MemberState::Dead) > 1 && view.alive_count() == 1;
    let silence = admin.recent().silence(now());
    silence.filter(|silence| *silence > ISOLATION_THRESHOLD && (has_lost || !admin.node.is_in_touch()))
}

/// Records the node's counters and tests which peers it can reach. Each test connection is closed
/// immediately, without sending data.
pub(crate) async fn check(admin: Arc<AdminState>) {
    // This dates the problems that begin between two queries.
    findings(&admin);
    join(test_connections(&admin), test_pings(&admin)).await;
}

async fn test_connections(admin: &AdminState) {
    let chosen = admin.recent().paths.next(&admin.node.view());
    let dials = join_all(chosen.iter().map(|(_, addr)| admin.node.can_connect(*addr, DIAL_TIMEOUT))).await;
    for ((to, _), dialled) in chosen.iter().zip(dials) {
        if let Ok(is_open) = dialled {
            admin.recent().paths.note(to, Over::Tcp, is_open, now());
        }
    }
}

async fn test_pings(admin: &AdminState) {
    let Ok(probes) = admin.node.probe_stats().await else { return };
    let (node, view) = (&admin.node, admin.node.view());
    let chosen = admin.recent().pings.next(probes, &view);
    let series =
        chosen.iter().map(|(to, addr)| join_all((0..pings::series_len(&view)).map(|_| node.ping(to, *addr))));
    for ((to, _), outcomes) in chosen.iter().zip(join_all(series).await) {
        // A ping that the node was too busy to accept has not tested the network.
        let sent = outcomes.iter().filter(|outcome| !matches!(outcome, Err(AskError::Send(_))));
        let mut recent = admin.recent();
        let missed = recent.pings.note(to, &sent.map(Result::is_err).collect::<Vec<_>>());
        // In TCP-only mode, pings do not test UDP.
        recent.paths.note(to, Over::Udp, missed < MIN_MISSED_PINGS || node.is_tcp_only(), now());
    }
}

/// Records that a peer answered a ping.
pub(crate) fn answered(admin: &AdminState) {
    admin.recent().answered(now());
}

fn count(admin: &AdminState) {
    let counters = Counters::of(&admin.node.metrics());
    admin.recent().note(now(), counters);
}

/// Returns the packet loss and the blocked paths from this node to its peers.
pub(crate) fn reach(admin: &AdminState) -> Reach {
    let recent = admin.recent();
    let blocked = recent.paths.blocked(&admin.node.view(), now());
    Reach { losses: recent.pings.losses(), blocked, tcp_only: admin.node.is_tcp_only(), ..Reach::default() }
}

/// Returns the findings about this node.
pub(crate) fn findings(admin: &AdminState) -> Vec<Finding> {
    count(admin);
    let node = &admin.node;
    let now = now();
    let (counters, pause, is_recovering, loses_pings) = {
        let recent = admin.recent();
        let loses_pings = !recent.pings.losses().is_empty();
        (recent.increase(), recent.last_pause(now), recent.is_recovering(now), loses_pings)
    };
    let (state, view, sources) = (node.join_state(), node.view(), node.source_problems());
    let own = view.local().name();
    let about_self = |about, text: String| finding(about, format!("{own} {text}")).blaming(&[own]);
    let mut refused = node.refused_peers();
    // A refused proxy has a finding of its own.
    refused.retain(|peer| Some(peer.host) != sources.refused);
    let mut found = refusals::findings(&refused, &state, &view);
    match isolation(admin) {
        // A mismatch explains why the node has no peers.
        _ if view.alive_count() == 1 && found.iter().any(|found| found.about == Kind::Join) => {}
        Some(silence) => {
            found.push(
                about_self(Kind::Alone, "is isolated: no peer responds to it".into()).with_age(silence),
            );
        }
        None if !state.is_ready() || matches!(state, JoinState::Alone { was_joined: true, .. }) => {
            let advice = refusals::join_advice(&state, own);
            found.push(Finding { advice, ..about_self(Kind::Join, format!("is {state}")) });
        }
        None => {}
    }
    if let Some((span, ago)) = pause {
        found.push(
            about_self(Kind::Paused, format!("was paused for {} s", span.as_secs())).with_age(span + ago),
        );
    }
    let mut add = |about, text: String| found.push(finding(about, text));
    if node.health() > MAX_HEALTHY_SCORE && !is_recovering {
        let score = node.health();
        add(
            Kind::Health,
            format!("health score is {score}: the node is overloaded or has poor connectivity"),
        );
    }
    let times = |times: u64| if times == 1 { "once".to_owned() } else { format!("{times} times") };
    if counters.udp_lost >= MIN_UDP_LOST && loses_pings {
        let lost = counters.udp_lost;
        let why = "UDP is blocked or lossy";
        add(Kind::Udp, format!("{lost} probes in the last minute were answered only over TCP: {why}"));
    }
    if counters.file_failures > 0 {
        let times = times(counters.file_failures);
        add(Kind::Files, format!("reading or writing the rejoin file failed {times}"));
    }
    if counters.panics > 0 {
        let times = times(counters.panics);
        add(Kind::Panics, format!("actors panicked {times} in the last minute"));
    }
    let metrics = node.metrics();
    found.extend(network::findings(own, &metrics, &sources));
    found.extend(jobs::findings(&metrics.schedules, node.now()));
    found.extend(keyed::findings(&metrics.keyed, node.view().alive_count()));
    found.extend(keyed::recent_findings(&counters));
    found.extend(maps::findings(&metrics.maps));
    found.extend(message_types::findings(node, own));
    found.extend(raft::findings(node));
    if let Some(lines) = admin.logs.get() {
        let state =
            NodeState { has_joined: state == JoinState::Joined, has_fallen_back: metrics.udp_fallback > 0 };
        found.extend(warnings::findings(
            &lines.warnings().after(now.checked_sub(RECENT_WINDOW)),
            state,
            &view,
        ));
    }
    found.extend(node.certificate_warning().map(|warning| finding(Kind::Certificate, warning)));
    admin.onsets().date(&mut found, now);
    found
}
