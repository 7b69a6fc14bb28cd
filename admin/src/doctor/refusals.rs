//! Findings about peers whose traffic this node refuses.
//!
//! A refused peer has no port if only its TCP streams were refused. If the peer has not sent its name, the name is
//! inferred from its address.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::discover::{Refusal, RefusedPeer};
use actix_memberlist::internal::JoinHealth;
use actix_memberlist::{Cluster, Member, MemberState, View};

use super::finding::{Finding, Kind, Located, finding};
use super::joining;
use crate::clock::since;

/// How long a refusal is reported. A refused node retries its join well within this time.
const REFUSAL_WINDOW: Duration = Duration::from_secs(45);

/// Maximum number of findings about refused peers.
const MAX_REFUSED: usize = 10;

/// Returns one finding for each peer that this node still refuses. If this node's own settings are more likely to
/// be wrong, returns a single finding about that instead. `refused` has the most frequently refused peer first.
pub(super) fn findings(node: &Cluster, health: &JoinHealth, refused: &[RefusedPeer]) -> Vec<Finding> {
    // The node then refuses every seed of that cluster, but only the old node is at fault, and has its own finding.
    if matches!(health, JoinHealth::TooOld(_)) {
        return Vec::new();
    }

    let described = describe_current_refusals(&node.view(), refused);

    // A duplicate name is not a mismatch of settings, so only the other refusals can suggest that this node is wrong.
    let mut mismatched_names = Vec::new();
    let mut first_reason = None;
    for (peer, finding) in &described {
        if finding.about == Kind::Refused {
            mismatched_names.extend(finding.culprits.iter().flatten().cloned());
            first_reason.get_or_insert(&peer.why);
        }
    }
    if let Some(reason) = first_reason
        && let Some(own_fault) = joining::outvoted(node, health, &mismatched_names, reason)
    {
        return vec![own_fault];
    }

    described.into_iter().map(|(_, finding)| finding).collect()
}

/// Drops the refusals that blame only an address, if another node knows the name of the member at that address.
pub(super) fn prefer_names(findings: &mut Vec<Located>) {
    let refusals = findings.iter().filter(|located| located.finding.about == Kind::Refused);
    let named_hosts: BTreeSet<_> = refusals.flat_map(|located| located.finding.involves.clone()).collect();
    let is_named = |located: &Located| located.culprits().iter().any(|host| named_hosts.contains(host));
    findings.retain(|located| !is_named(located) || !located.finding.involves.is_empty());
}

/// Returns the peers that this node still refuses, each with its finding. No two findings have the same cause.
fn describe_current_refusals<'a>(view: &View, refused: &'a [RefusedPeer]) -> Vec<(&'a RefusedPeer, Finding)> {
    let recent: Vec<_> = refused.iter().filter(|peer| since(peer.last) < REFUSAL_WINDOW).collect();

    let mut described = Vec::new();
    let mut seen_causes = BTreeSet::new();
    for &peer in &recent {
        let member = identify_sender(view, peer);
        let is_obsolete = member.is_some_and(|member| is_obsolete(peer, member));
        if is_obsolete || is_stream_of_datagram_sender(peer, &recent) {
            continue;
        }

        let finding = describe(peer, member, view.local());
        let is_new_cause = seen_causes.insert(finding.cause());
        if is_new_cause {
            described.push((peer, finding));
        }
        if described.len() == MAX_REFUSED {
            break;
        }
    }
    described
}

/// Returns whether the member's current state makes a finding about its refusal unnecessary.
fn is_obsolete(peer: &RefusedPeer, member: &Member) -> bool {
    match member.state {
        // The member has returned since the last refusal.
        MemberState::Alive => member.since >= peer.last,
        // A dead member that is still running is refused because of its death, which has the better finding.
        MemberState::Dead => peer.why == Refusal::Stranger.to_string(),
        _ => false,
    }
}

/// A stream has no source port that identifies its sender, so datagrams from the same host take precedence.
fn is_stream_of_datagram_sender(peer: &RefusedPeer, refused: &[&RefusedPeer]) -> bool {
    peer.port.is_none() && refused.iter().any(|other| other.host == peer.host && other.port.is_some())
}

/// Describes a refused peer. `member` is the entry in the view that matches the peer, and `local` is this node.
fn describe(peer: &RefusedPeer, member: Option<&Arc<Member>>, local: &Member) -> Finding {
    let host = peer.host.to_string();
    let addr = peer.port.map(|port| SocketAddr::new(peer.host, port));
    let source = match addr {
        Some(addr) => addr.to_string(),
        None => host.clone(),
    };

    let member_name = member.map(|member| member.name());
    let Some(name) = member_name.or(peer.name.as_deref()) else {
        let text = format!("{source} is refused: {}", peer.why);
        return finding(Kind::Refused, text).blaming(&[&host]);
    };
    if !peer.is_name_taken {
        let text = format!("{name} at {source} is refused: {}", peer.why);
        return finding(Kind::Refused, text).blaming(&[name]).involving(&[&host]);
    }

    // If the peer is the member itself, it has its own name, but knows a second node under this node's name.
    let is_member_itself = member.is_some_and(|member| Some(member.addr) == addr);
    if is_member_itself {
        let text = format!(
            "{} is the name of two nodes: one at {}, and another that {name} knows",
            local.name(),
            local.addr
        );
        return finding(Kind::DuplicateName, text).blaming(&[local.name()]);
    }

    let member_location = member.map_or_default(|member| format!(", at {}", member.addr));
    let text = format!(
        "{name} is the name of two nodes: the member{member_location}, and a refused node at {source}"
    );
    let advice = format!("Stop the node at {source}, or give it a unique name.");
    finding(Kind::DuplicateName, text).blaming(&[name]).with_advice(advice)
}

/// Returns the member that the refused traffic came from, if exactly one member can be the sender.
fn identify_sender<'a>(view: &'a View, peer: &RefusedPeer) -> Option<&'a Arc<Member>> {
    if let Some(name) = &peer.name {
        return view.get(name);
    }

    let local = view.local();
    let mut candidates: Vec<_> = view
        .all()
        .filter(|member| member.id != local.id && member.addr.ip() == peer.host)
        .filter(|member| peer.port.is_none_or(|port| port == member.addr.port()))
        .collect();
    // If this node's own host runs several nodes, the sender may be yet another node on it.
    let is_stream_from_own_host = peer.port.is_none() && peer.host == local.addr.ip();
    if candidates.len() > 1 || is_stream_from_own_host {
        // A member that has been alive since before the refusal is the least likely sender.
        candidates.retain(|member| member.state != MemberState::Alive || member.since >= peer.last);
    }

    match candidates[..] {
        [only] => Some(only),
        _ => None,
    }
}
