//! Findings about a node that is not in its cluster, and about its seeds.
//!
//! In a mismatch, two sides refuse each other because their keys, labels, versions or TLS settings differ. The odd
//! side is the side whose settings are probably wrong.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use actix_memberlist::discover::Refusal;
use actix_memberlist::internal::{
    DNS_ADVICE, JoinHealth, OddSide, absent_seeds, has_dns_failure, is_only_seed, is_stopping,
};
use actix_memberlist::{Cluster, MemberState, View};

use super::finding::{Finding, Kind, Located, finding, first_few, list_names, names_with_verb};

/// Maximum number of members on each side of a finding, which keeps the reports of a large cluster small.
const MAX_SIDE_SIZE: usize = 64;

/// Returns why the node is not in its cluster, unless that is normal or has another finding.
pub(super) fn failure(node: &Cluster, health: &JoinHealth) -> Option<Finding> {
    let view = node.view();
    // A failure blames either this node alone, or the whole group of nodes that it has joined so far.
    let culprits = match health {
        JoinHealth::Healthy | JoinHealth::Starting | JoinHealth::PeersDead => return None,
        JoinHealth::Left if is_stopping(node) => return None,
        JoinHealth::Mismatch { odd_side, seeds, why } => {
            let seed_names: Vec<_> = seeds.iter().map(|seed| name_or_address(&view, *seed)).collect();
            return Some(describe_mismatch(*odd_side, &view, &seed_names, why));
        }
        JoinHealth::TooOld(name) => {
            let text = format!("{} cannot join: {}", view.local().name(), Refusal::TooOld(name.clone()));
            let advice = health.advice().map(str::to_owned);
            return Some(Finding { advice, ..finding(Kind::Join, text).blaming(&[name]) });
        }
        JoinHealth::Left | JoinHealth::Unreachable | JoinHealth::NameTaken => vec![view.local().name()],
        JoinHealth::Refused | JoinHealth::NotInDns | JoinHealth::DnsFails | JoinHealth::SeedsDown(_) => {
            own_side(&view)
        }
    };

    let mut text = format!("{} {}", names_with_verb(&culprits, "is", "are"), node.join_state());
    // If a seed is a host name, its error may not say which of its addresses have failed.
    if let JoinHealth::SeedsDown(seeds) = health
        && seeds.iter().any(|seed| !text.contains(&seed.to_string()))
    {
        text = format!("{text}; no node responds at {}", list_addresses(seeds));
    }

    let mut finding = finding(Kind::Join, text).blaming(&culprits);
    finding.advice = health.advice().map(str::to_owned);
    Some(finding)
}

/// Returns a mismatch finding if this node is alone and refuses peers, so that its own settings may be the wrong ones.
/// `refused` has the names of those peers, and `why` is the reason for the refusal. If this returns `None`, the caller
/// reports each refused peer instead.
///
/// [`JoinHealth::Mismatch`] is not enough, because it covers only seeds, and only until the node has joined.
pub(super) fn outvoted(
    node: &Cluster,
    health: &JoinHealth,
    refused: &[String],
    why: &str,
) -> Option<Finding> {
    let view = node.view();
    if view.alive_count() > 1 || refused.is_empty() {
        return None;
    }

    let are_several_refused = refused.len() > 1;
    let were_all_members = refused.iter().all(|name| view.get(name).is_some());
    let odd_side = match health {
        // The node has not joined, so its side has size 1. It ties with one refused peer, and loses against several.
        JoinHealth::Starting | JoinHealth::DnsFails | JoinHealth::SeedsDown(_) => {
            OddSide::by_size(1, refused.len())
        }
        // Several former peers look dead but are running, so it is probably this node whose settings differ.
        JoinHealth::PeersDead if are_several_refused && were_all_members => OddSide::Own,
        // A node without other seeds is healthy whatever its settings are, so either side may be right.
        JoinHealth::Healthy if are_several_refused && is_only_seed(node) => OddSide::Unknown,
        _ => return None,
    };
    Some(describe_mismatch(odd_side, &view, refused, why))
}

/// Describes a mismatch between this node's side and `other_side`. The finding involves the members of this
/// node's side. If that side is `a, b` and the other side is `x`, the result is:
///
/// | `odd_side` | text | blames |
/// |---|---|---|
/// | `Own` | a, b do not match the other members: WHY | a, b |
/// | `Other` | x does not match a, b, which therefore stay unready: WHY | x |
/// | `Unknown` | a, b do not match x: WHY | a, b, x |
fn describe_mismatch(odd_side: OddSide, view: &View, other_side: &[String], why: &str) -> Finding {
    let own_side = own_side(view);
    let other_side: Vec<_> = other_side.iter().map(String::as_str).take(MAX_SIDE_SIZE).collect();
    let own_names = list_names(&own_side);
    let other_names = list_names(&other_side);

    let (subjects, counterpart) = match odd_side {
        OddSide::Own => (&own_side, "the other members".to_owned()),
        OddSide::Other => (&other_side, format!("{own_names}, which therefore stay unready")),
        OddSide::Unknown => (&own_side, other_names.clone()),
    };
    let text = format!("{} not match {counterpart}: {why}", names_with_verb(subjects, "does", "do"));

    let culprits = match odd_side {
        OddSide::Own => own_side.clone(),
        OddSide::Other => other_side,
        OddSide::Unknown => [own_side.as_slice(), other_side.as_slice()].concat(),
    };
    let advice = odd_side.advice(&own_names, &other_names);
    finding(Kind::Join, text).blaming(&culprits).involving(&own_side).with_advice(advice)
}

/// Returns the sorted names of the node and its peers, so that all of them report the same cause.
fn own_side(view: &View) -> Vec<&str> {
    let names: BTreeSet<_> = view.alive().map(|member| member.name()).collect();
    names.into_iter().take(MAX_SIDE_SIZE).collect()
}

/// Returns the name of the member that last had this address, or else the address.
fn name_or_address(view: &View, addr: SocketAddr) -> String {
    let latest = view.all().filter(|member| member.addr == addr).max_by_key(|member| member.since);
    match latest {
        Some(member) => member.name().to_owned(),
        None => addr.to_string(),
    }
}

fn list_addresses(addrs: &[SocketAddr]) -> String {
    let formatted: Vec<_> = addrs.iter().map(SocketAddr::to_string).collect();
    let borrowed: Vec<_> = formatted.iter().map(String::as_str).collect();
    list_names(&borrowed)
}

/// Keeps one cause for a group of members that cannot join because of a mismatch.
///
/// The members have searched for the cluster at different times, so they may report different causes. The mismatch
/// with the largest group wins, and the findings of that group which it explains are dropped.
pub(super) fn keep_one_cause(findings: &mut Vec<Located>) {
    let largest_mismatch = findings
        .iter()
        .map(|located| &located.finding)
        .filter(|finding| is_mismatch(finding))
        .max_by_key(|finding| finding.involves.len());
    let Some(cause) = largest_mismatch.cloned() else { return };

    findings.retain(|Located { node, finding, .. }| {
        // `involves` lists the group, which is the side that has reported the mismatch.
        let is_from_group = cause.involves.contains(node);
        if !is_from_group {
            return true;
        }
        match finding.about {
            // Keep only the reports of the same mismatch.
            Kind::Join => is_mismatch(finding) && finding.culprits == cause.culprits,
            // These are symptoms: the mismatch makes the other side look refused, dead or unreachable.
            Kind::Refused | Kind::Dead | Kind::Cut | Kind::Unreachable => false,
            _ => true,
        }
    });
}

/// Returns whether the finding is from [`describe_mismatch`]. No other `Join` finding involves members.
fn is_mismatch(finding: &Finding) -> bool {
    finding.about == Kind::Join && !finding.involves.is_empty()
}

/// Returns the hints about seeds that keep failing. A dead member and a refused peer have findings instead.
pub(super) fn hints(node: &Cluster) -> Vec<Finding> {
    let view = node.view();
    let refused = node.refused_peers();
    let is_explained = |seed: &str| {
        let Ok(addr) = seed.parse::<SocketAddr>() else { return false };
        let is_member = view.all().any(|member| member.addr == addr && member.state != MemberState::Left);
        is_member || refused.iter().any(|peer| peer.host == addr.ip())
    };

    let hints = absent_seeds(node).into_iter().filter(|seed| !is_explained(seed)).map(|seed| {
        if has_dns_failure(node) && seed.parse::<SocketAddr>().is_err() {
            return finding(Kind::AbsentSeed, format!("cannot look up the seed {seed}"))
                .with_advice(DNS_ADVICE);
        }
        let text = format!("{seed} is a seed, but has not joined");
        finding(Kind::AbsentSeed, text).blaming(&[&seed])
    });
    first_few(hints)
}
