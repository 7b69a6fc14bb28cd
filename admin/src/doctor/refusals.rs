//! Findings about peers whose traffic this node refuses. A refusal is mutual, so these rules also decide which
//! side is at fault.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::{JoinError, JoinState, Member, MemberState, Refusal, RefusedPeer, View};

use super::finding::{Finding, Kind, finding};
use crate::clock::since;

/// How long a refusal is reported. A refused node retries its join well within this time.
const REFUSAL_WINDOW: Duration = Duration::from_secs(45);

/// Maximum number of findings about refused peers.
const MAX_REFUSED: usize = 10;

/// Returns one finding for each peer that this node still refuses. `refused` has the most frequently refused
/// peer first.
pub(super) fn findings(refused: &[RefusedPeer], state: &JoinState, view: &View) -> Vec<Finding> {
    let recent = refused.iter().filter(|peer| since(peer.last) < REFUSAL_WINDOW);
    let recent: Vec<_> = recent.map(|peer| (peer, member(view, peer))).collect();
    // A stream has no source port that identifies its sender, so datagrams from the same host take precedence.
    let has_port = |host| recent.iter().any(|(peer, _)| peer.host == host && peer.port.is_some());
    let current = recent.iter().filter(|(peer, member)| {
        let has_returned = member
            .is_some_and(|member| matches!(member.state, MemberState::Alive) && member.since >= peer.last);
        !has_returned && (peer.port.is_some() || !has_port(peer.host))
    });
    let mut seen = BTreeSet::new();
    let found = current.map(|(peer, member)| (peer, describe(peer, *member, view.local())));
    let found: Vec<_> = found.filter(|(_, finding)| seen.insert(finding.cause())).take(MAX_REFUSED).collect();
    // A node without peers is the odd one if it cannot join, or if several nodes agree against it.
    let is_odd = view.alive_count() == 1 && (!state.is_ready() || found.len() > 1);
    match found.first() {
        Some((peer, _)) if is_odd => {
            let own = view.local().name();
            let text = format!("{own} does not match the other members: {}", peer.why);
            vec![finding(Kind::Join, text).blaming(&[own]).with_advice(mismatch_advice(own))]
        }
        _ => found.into_iter().map(|(_, finding)| finding).collect(),
    }
}

/// Returns what to do if the seeds have refused this node, whose name is `own`.
pub(super) fn join_advice(state: &JoinState, own: &str) -> Option<String> {
    let JoinState::Alone { failed, .. } = state else { return None };
    failed.iter().find_map(|(_, error)| match error {
        JoinError::Refused(Refusal::Key | Refusal::Label | Refusal::Version | Refusal::Wire) => {
            Some(mismatch_advice(own))
        }
        JoinError::Refused(Refusal::NameTaken) => {
            Some("Stop this node, or give it a unique name.".to_owned())
        }
        _ => None,
    })
}

fn mismatch_advice(own: &str) -> String {
    format!("Correct the key, label or version of {own}. Do not change the other members.")
}

fn describe(peer: &RefusedPeer, member: Option<&Member>, local: &Member) -> Finding {
    let host = peer.host.to_string();
    let addr = peer.port.map(|port| SocketAddr::new(peer.host, port));
    let place = addr.map_or_else(|| host.clone(), |addr| addr.to_string());
    let name = member.map(Member::name).or(peer.name.as_deref());
    match name {
        // Such a peer has its own name, but knows a second node under this node's name.
        Some(name) if peer.is_name_taken && member.is_some_and(|member| Some(member.addr) == addr) => {
            let (own, at) = (local.name(), local.addr);
            let text = format!("{own} is the name of two nodes: one at {at}, and another that {name} knows");
            finding(Kind::DuplicateName, text).blaming(&[own])
        }
        Some(name) if peer.is_name_taken => {
            let holder = member.map(|member| format!(", at {}", member.addr)).unwrap_or_default();
            let text =
                format!("{name} is the name of two nodes: the member{holder}, and a refused node at {place}");
            let advice = format!("Stop the node at {place}, or give it a unique name.");
            finding(Kind::DuplicateName, text).blaming(&[name]).with_advice(advice)
        }
        Some(name) => {
            let text = format!("{name} at {place} is refused: {}", peer.why);
            finding(Kind::Refused, text).blaming(&[name]).involving(&[&host])
        }
        None => finding(Kind::Refused, format!("{place} is refused: {}", peer.why)).blaming(&[&host]),
    }
}

/// Returns the member that the refused traffic came from, if exactly one member can be the sender.
fn member<'a>(view: &'a View, peer: &RefusedPeer) -> Option<&'a Member> {
    if let Some(name) = &peer.name {
        return view.get(name).map(|member| &**member);
    }
    let on_host = view.all().filter(|member| {
        member.id != view.local().id
            && member.addr.ip() == peer.host
            && peer.port.is_none_or(|port| port == member.addr.port())
    });
    let on_host: Vec<&Member> = on_host.map(|member| &**member).collect();
    // A member that has been alive since before the refusal is the least likely sender.
    let is_likely = |member: &&Member| member.state != MemberState::Alive || member.since >= peer.last;
    let likely: Vec<_> = on_host.iter().copied().filter(is_likely).collect();
    // This node's own host runs several nodes, so the sender may be a further one.
    let is_shared = peer.port.is_none() && peer.host == view.local().addr.ip();
    match (&on_host[..], &likely[..]) {
        ([only], _) if !is_shared => Some(only),
        (_, [only]) => Some(only),
        _ => None,
    }
}
