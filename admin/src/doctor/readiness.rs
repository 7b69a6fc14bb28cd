//! Findings and hints about members whose readiness probe fails.
//!
//! Every deploy has unready replicas, so such a replica is only a hint at first. It becomes a finding if it stays
//! unready, or if no replica is ready, unless all of them are starting or stopping. The Prometheus alerts use the
//! same time limits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist::internal::DRAIN_TAG;
use actix_memberlist::{Member, Readiness, View};

use super::ReportsByName;
use super::causes::blamed;
use super::finding::{Finding, Kind, Located, MAX_NAMES, finding, list_names};
use crate::probe::{DRAINED, ProbeReport};
use crate::reports::Report;

/// The time after which Kubernetes considers a rollout as stalled, by default.
const MAX_UNREADY: Duration = Duration::from_secs(600);

/// A drain is intended, so it is a problem only when it may have been forgotten.
const MAX_DRAINED: Duration = Duration::from_secs(3600);

/// The critical findings that explain why their reporters are unready.
const CUT_OFF_KINDS: [Kind; 2] = [Kind::Join, Kind::Alone];

/// The findings that explain why a readiness check of their culprits fails.
const FAILED_CHECK_KINDS: [Kind; 2] = [Kind::MapUnsynced, Kind::UnreadableStates];

struct UnreadyMember<'v> {
    name: &'v str,
    reason: String,
    /// How long the member has been unready, if it reports that.
    seconds: Option<u64>,
    is_starting: bool,
}

impl UnreadyMember<'_> {
    fn is_starting_or_stopping(&self) -> bool {
        self.is_starting || self.reason == Readiness::ShuttingDown.to_string()
    }

    fn is_overdue(&self) -> bool {
        let limit = if self.reason == DRAINED { MAX_DRAINED } else { MAX_UNREADY };
        self.seconds.is_some_and(|seconds| seconds >= limit.as_secs())
    }

    fn describe(&self) -> Located {
        let kind = if self.reason == DRAINED { Kind::Drained } else { Kind::Unready };
        let state = if self.is_starting { "starting" } else { "not ready" };
        let text = format!("{state} ({})", self.reason);
        Finding { seconds: self.seconds, ..finding(kind, text) }.located_at(self.name)
    }
}

/// Adds the unready members to `findings` or to `hints`, unless a finding already has the cause.
pub(super) fn add_unready_members(
    view: &View,
    reports: &ReportsByName<'_>,
    findings: &mut Vec<Located>,
    hints: &mut Vec<Located>,
) {
    let mut unready = unready_members(view, reports);
    let cut_off = cut_off_members(findings);

    let is_none_ready = unready.len() == view.alive_count();
    let are_all_explained =
        unready.iter().all(|member| cut_off.contains(member.name) || member.is_starting_or_stopping());
    if is_none_ready && !are_all_explained {
        findings.push(describe_no_ready_replica(&unready).located_at(view.local().name()));
        return;
    }

    // A member that is cut off is omitted. A member whose failed check has its own finding remains a hint.
    unready.retain(|member| !cut_off.contains(member.name));
    let with_failed_check = blamed(findings, &FAILED_CHECK_KINDS);
    for member in unready {
        if member.is_overdue() && !with_failed_check.contains(member.name) {
            findings.push(member.describe());
        } else {
            hints.push(member.describe());
        }
    }
}

/// Returns the live members whose probe fails, sorted by name.
fn unready_members<'v>(view: &'v View, reports: &ReportsByName<'_>) -> Vec<UnreadyMember<'v>> {
    let mut unready = Vec::new();
    for member in view.alive() {
        let report = reports.get(member.name()).copied();
        let probe = probe_of(member, report);
        if let Some(reason) = probe.unready {
            unready.push(UnreadyMember {
                name: member.name(),
                reason,
                seconds: probe.seconds,
                is_starting: probe.is_starting,
            });
        }
    }

    unready.sort_by_key(|member| member.name);
    unready
}

/// Returns the result of a member's probe. If the member reports none, only its tags can show that it is drained.
fn probe_of(member: &Member, report: Option<&Report>) -> ProbeReport {
    if let Some(Report { probe: Some(probe), .. }) = report {
        return probe.clone();
    }

    let is_drained = member.tags().contains_key(DRAIN_TAG);
    ProbeReport { unready: is_drained.then(|| DRAINED.to_owned()), ..ProbeReport::default() }
}

/// Returns the members that are isolated or cannot join, according to the findings.
fn cut_off_members(findings: &[Located]) -> BTreeSet<String> {
    let mut members = BTreeSet::new();
    for Located { node, finding, .. } in findings {
        if CUT_OFF_KINDS.contains(&finding.about) {
            members.insert(node.clone());
            members.extend(finding.involves.iter().cloned());
        }
    }
    members
}

fn describe_no_ready_replica(unready: &[UnreadyMember<'_>]) -> Finding {
    let mut names_by_reason = BTreeMap::<_, Vec<_>>::new();
    for member in unready {
        names_by_reason.entry(&member.reason).or_default().push(member.name);
    }
    let reasons: Vec<_> = names_by_reason
        .iter()
        .take(MAX_NAMES)
        .map(|(reason, names)| format!("{} ({reason})", list_names(names)))
        .collect();

    let names: Vec<_> = unready.iter().map(|member| member.name).collect();
    // The problem began when the last member became unready.
    let seconds = unready.iter().filter_map(|member| member.seconds).min();
    let text = format!("no replica is ready: {}", reasons.join("; "));
    Finding { seconds, ..finding(Kind::NoReadyReplica, text).blaming(&names) }
}
