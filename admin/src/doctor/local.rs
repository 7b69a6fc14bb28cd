//! The checks that a node runs on itself, and the resulting findings.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::{
    JoinHealth, START_PERIOD, can_connect, is_certificate_invalid, is_new, join_health, source_problems,
};
use actix_memberlist::{AskError, MemberState};
use futures_util::future::{join, join_all};

use super::finding::{Finding, Kind, finding};
use super::paths::{MIN_MISSED_PINGS, Over};
use super::reach::Reach;
use super::recent::{Counters, RECENT_WINDOW};
use super::{jobs, joining, keyed, maps, message_types, network, pings, raft, refusals, warnings};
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

/// Records a periodic tick, which shows that the process is not paused. Also records whether the node is isolated.
/// Returns `true` if it is time to call [`check`] again.
pub(crate) fn tick(admin: &AdminState) -> bool {
    if isolated_for(admin).is_some() {
        admin.recent().record_isolation(now());
    }
    if lacks_descriptors() {
        admin.recent().last_descriptor_shortage = Some(now());
    }
    admin.recent().tick(now())
}

/// Returns whether the process has reached its limit of open files.
fn lacks_descriptors() -> bool {
    #[cfg(unix)]
    return std::os::fd::AsFd::as_fd(&std::io::stderr())
        .try_clone_to_owned()
        .is_err_and(|error| error.raw_os_error() == Some(nix::libc::EMFILE));
    #[cfg(not(unix))]
    false
}

/// Returns how long the node has been isolated, or `None` if peers respond to it.
fn isolated_for(admin: &AdminState) -> Option<Duration> {
    let view = admin.node.view();
    let silence = admin.recent().time_since_last_response(now())?;
    if silence <= ISOLATION_THRESHOLD {
        return None;
    }

    // `is_in_touch` is always true for a node without live peers, so that case needs its own test.
    let has_lost_all_peers = view.count(MemberState::Dead) > 1 && view.alive_count() == 1;
    let is_isolated = has_lost_all_peers || !admin.node.is_in_touch();
    is_isolated.then_some(silence)
}

/// Records that a peer responded to a ping.
pub(crate) fn record_ping_response(admin: &AdminState) {
    admin.recent().record_response(now());
}

/// Records the node's counters and tests which peers it can reach. Each test connection is closed
/// immediately, without sending data.
pub(crate) async fn check(admin: Arc<AdminState>) {
    // The findings are discarded. Computing them samples the counters, and records when each problem began, so that
    // the next query reports accurate ages.
    let _ = findings(&admin);
    join(test_connections(&admin), test_pings(&admin)).await;
}

async fn test_connections(admin: &AdminState) {
    let peers = admin.recent().paths.choose_peers(&admin.node.view());
    let dials = peers.iter().map(|(_, addr)| can_connect(&admin.node, *addr, DIAL_TIMEOUT));
    let outcomes = join_all(dials).await;

    for ((name, _), outcome) in peers.iter().zip(outcomes) {
        if let Ok(is_open) = outcome {
            admin.recent().paths.record(name, Over::Tcp, is_open, now());
        }
    }
}

async fn test_pings(admin: &AdminState) {
    let Ok(probes) = admin.node.probe_stats().await else { return };
    let view = admin.node.view();
    let peers = admin.recent().pings.choose_peers(probes, &view);
    let series_len = pings::series_len(&view);
    let series = peers.iter().map(|(name, addr)| ping_series(admin, name, *addr, series_len));
    let all_losses = join_all(series).await;

    for ((name, _), losses) in peers.iter().zip(all_losses) {
        let mut recent = admin.recent();
        let missed = recent.pings.record(name, &losses);
        // In TCP-only mode, pings do not test UDP.
        let is_open = missed < MIN_MISSED_PINGS || admin.node.is_tcp_only();
        recent.paths.record(name, Over::Udp, is_open, now());
    }
}

/// Sends `count` concurrent pings to a peer. Returns whether each ping was lost.
async fn ping_series(admin: &AdminState, name: &str, addr: SocketAddr, count: usize) -> Vec<bool> {
    let pings = (0..count).map(|_| admin.node.ping(name, addr));
    let outcomes = join_all(pings).await;

    // A ping that the node was too busy to accept has not tested the network.
    let sent = outcomes.iter().filter(|outcome| !matches!(outcome, Err(AskError::Send(_))));
    sent.map(Result::is_err).collect()
}

/// Returns the packet loss and the blocked paths from this node to its peers.
pub(crate) fn reach(admin: &AdminState) -> Reach {
    let recent = admin.recent();
    let blocked = recent.paths.blocked(&admin.node.view(), now());
    Reach { losses: recent.pings.losses(), blocked, tcp_only: admin.node.is_tcp_only(), ..Reach::default() }
}

/// Returns the findings about this node. Also samples the counters, and records when each problem began.
pub(crate) fn findings(admin: &AdminState) -> Vec<Finding> {
    let counters = Counters::of(&admin.node.metrics());
    admin.recent().record_counters(now(), counters);

    let health = join_health(&admin.node);
    let mut findings = membership_findings(admin, &health);
    findings.extend(process_findings(admin));
    findings.extend(feature_findings(admin));

    let is_cut_off = findings.iter().any(|finding| matches!(finding.about, Kind::Join | Kind::Alone));
    if is_cut_off || matches!(health, JoinHealth::Starting | JoinHealth::Left) {
        findings.retain(|finding| !finding.about.needs_cluster());
    }
    // After a stop of all replicas, a job is overdue until it has had the chance to run.
    if is_new(&admin.node) {
        let is_merely_overdue = |finding: &Finding| finding.job.as_ref().is_some_and(|job| !job.has_failures);
        findings.retain(|finding| !is_merely_overdue(finding));
    }

    // Every deploy causes some findings for a moment. They get their ages first, and are reported only if they last.
    admin.onsets().assign_ages(&mut findings, now());
    findings.retain(|finding| {
        let is_lasting = finding.seconds.is_some_and(|age| age >= START_PERIOD.as_secs());
        is_lasting || !finding.about.occurs_in_deploys()
    });
    findings
}

fn membership_findings(admin: &AdminState, health: &JoinHealth) -> Vec<Finding> {
    let node = &admin.node;
    let mut refused = node.refused_peers();
    // A refused proxy has a finding of its own.
    if let Some(proxy) = source_problems(node).refused {
        refused.retain(|peer| peer.host != proxy);
    }
    let mut findings = refusals::findings(node, health, &refused);

    // One explanation of why the node is not in its cluster is enough, and the refusals may already have given it.
    let has_join_finding = findings.iter().any(|finding| finding.about == Kind::Join);
    if !has_join_finding {
        if let Some(silence) = isolated_for(admin) {
            let isolation = about_this_node(admin, Kind::Alone, "is isolated: no peer responds to it");
            findings.push(isolation.with_age(silence));
        } else if let Some(join_failure) = joining::failure(node, health) {
            findings.push(join_failure);
        }
    }

    findings
}

fn process_findings(admin: &AdminState) -> Vec<Finding> {
    let recent = admin.recent();
    let mut findings = Vec::new();

    if let Some(pause) = recent.last_pause(now()) {
        let predicate = format!("was paused for {} s", pause.duration.as_secs());
        let age = pause.duration + pause.time_since_end;
        findings.push(about_this_node(admin, Kind::Paused, &predicate).with_age(age));
    }

    if recent.last_descriptor_shortage.is_some_and(|time| now() < time + RECENT_WINDOW) {
        findings.push(about_this_node(admin, Kind::OpenFiles, "has reached its limit of open files"));
    }

    let score = admin.node.health();
    if score > MAX_HEALTHY_SCORE && !recent.is_recovering(now()) {
        let text = format!("health score is {score}: the node is overloaded or has poor connectivity");
        findings.push(finding(Kind::Health, text));
    }

    let Counters { udp_lost, file_failures, panics, .. } = recent.increase();
    // The counter covers a whole minute. The pings show whether the loss continues.
    let involves: Vec<_> = recent.pings.losses().into_keys().collect();
    if udp_lost >= MIN_UDP_LOST && !involves.is_empty() {
        let text = format!(
            "{udp_lost} probes in the last minute were answered only over TCP: UDP is blocked or lossy"
        );
        findings.push(Finding { involves, ..finding(Kind::Udp, text) });
    }
    if file_failures > 0 {
        let text = format!("reading or writing the rejoin file failed {}", format_times(file_failures));
        findings.push(finding(Kind::Files, text));
    }
    if panics > 0 {
        let text = format!("actors panicked {} in the last minute", format_times(panics));
        findings.push(finding(Kind::Panics, text));
    }
    findings
}

fn feature_findings(admin: &AdminState) -> Vec<Finding> {
    let node = &admin.node;
    let metrics = node.metrics();
    let view = node.view();
    let local_name = view.local().name();

    let mut findings = network::findings(local_name, &metrics, &source_problems(node));
    findings.extend(jobs::findings(&metrics.schedules, node.now()));
    // A single replica cannot have backups, so it gives a hint instead.
    if view.alive_count() > 1 {
        findings.extend(keyed::unprotected(&metrics.keyed));
    }
    findings.extend(keyed::nearly_full(&metrics.keyed));
    let increase = admin.recent().increase();
    findings.extend(keyed::recent_findings(&increase));
    findings.extend(maps::findings(&metrics.maps));
    findings.extend(message_types::findings(node, local_name));
    findings.extend(raft::findings(node));

    if let Some(logs) = admin.logs.get() {
        let recent_warnings = logs.warnings().after(now().checked_sub(RECENT_WINDOW));
        let has_fallen_back = metrics.udp_fallback > 0;
        findings.extend(warnings::findings(&recent_warnings, has_fallen_back, &view));
    }
    if let Some(warning) = node.certificate_warning() {
        findings.push(finding(Kind::Certificate, warning).with_effect(is_certificate_invalid(node)));
    }
    findings
}

/// Returns the hints about this node.
pub(crate) fn hints(admin: &AdminState) -> Vec<Finding> {
    let metrics = admin.node.metrics();
    let mut hints = network::hints(&metrics);
    hints.extend(jobs::hints(&metrics.schedules));
    hints.extend(joining::hints(&admin.node));

    // A single replica cannot have backups, which must not make `memberlist status` fail.
    if admin.node.view().alive_count() == 1 {
        hints.extend(keyed::unprotected(&metrics.keyed));
    }
    hints
}

/// Creates a finding that blames this node. Its text is the node's name, followed by `predicate`.
fn about_this_node(admin: &AdminState, kind: Kind, predicate: &str) -> Finding {
    let view = admin.node.view();
    let name = view.local().name();
    finding(kind, format!("{name} {predicate}")).blaming(&[name])
}

fn format_times(count: u64) -> String {
    if count == 1 { "once".to_owned() } else { format!("{count} times") }
}
