//! Derives packet loss and blocked paths from the reports of all nodes. This module performs no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::finding::{Kind, Located, finding, list_names};
use super::paths::{Blocked, MIN_MISSED_PINGS, Over};

/// The threshold for reporting that a member loses packets. It applies to the fraction of lost pings to that
/// member, averaged over all peers. The threshold is needed because even a healthy path occasionally loses
/// one ping in eight.
pub(crate) const MIN_LOSS: f32 = 0.08;

/// The threshold for reporting packet loss if only two nodes have sent a report.
const MIN_LOSS_OF_TWO_NODES: f32 = 2.0 * MIN_LOSS;

/// The report of each node, by name.
type ReachByNode<'a> = BTreeMap<&'a str, Reach>;

/// The recent ping loss to one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// The fraction of recent pings that were lost.
    pub(crate) share: f32,
    /// The number of pings lost since the peer last answered.
    pub(crate) missed: u32,
}

/// One node's report about the network paths to its peers. It lists packet loss and blocked paths. Healthy
/// paths are omitted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Reach {
    pub(crate) losses: BTreeMap<String, Loss>,
    pub(crate) blocked: Vec<Blocked>,
    /// Whether the node is in TCP-only mode, in which its pings travel over TCP.
    pub(crate) tcp_only: bool,
    /// Whether the node has fallen back to TCP, so that it cannot observe packet loss. The queried node sets
    /// this from the node's findings.
    #[serde(skip)]
    pub(crate) has_fallen_back: bool,
}

impl Reach {
    /// Returns this report without the lost pings and blocked UDP paths to the peers that `is_explained`
    /// selects by name.
    pub(super) fn without_udp_to(&self, is_explained: impl Fn(&str) -> bool) -> Self {
        let mut remaining = self.clone();
        remaining.losses.retain(|peer, _| !is_explained(peer));
        remaining.blocked.retain(|path| path.over != Over::Udp || !is_explained(&path.to));
        remaining
    }

    fn loss_to(&self, peer: &str) -> Loss {
        self.losses.get(peer).copied().unwrap_or_default()
    }
}

/// Finds packet loss and blocked network paths in the nodes' reports. If one member has problems with several
/// peers, a single finding blames that member. The peers are then not reported separately.
pub(super) fn findings(reports: &ReachByNode<'_>) -> Vec<Located> {
    // A finding about loss is located at the lossy member. If most members are lossy, the network is at fault.
    let mut findings = loss_findings(reports);
    let lossy_members: BTreeSet<_> = findings.iter().map(|located| located.node.clone()).collect();
    let is_network_lossy = lossy_members.len() > 2 && lossy_members.len() * 2 > reports.len();
    if is_network_lossy {
        return vec![describe_lossy_network(&findings, reports.len())];
    }

    // Each round blames one node for all of its blocked paths, until no path is left.
    let mut paths = blocked_paths(reports, &lossy_members);
    while let Some(culprit) = most_blocked_node(&paths) {
        let culprit_paths: Vec<_> =
            paths.extract_if(.., |path| path.sender == culprit || path.receiver == culprit).collect();
        findings.push(describe_blocked_node(culprit, &culprit_paths, reports.len()));
    }
    findings
}

/// Returns a finding for each member that is losing packets.
fn loss_findings(reports: &ReachByNode<'_>) -> Vec<Located> {
    let reporters: Vec<_> = reports.keys().copied().collect();
    if let [first, second] = reporters[..] {
        return Vec::from_iter(loss_between_two_nodes(first, second, reports));
    }

    // The report of a lossy member often arrives too late, so every member that responds to some pings is a
    // candidate. A member that neither reports nor responds has a finding of its own.
    let mut candidates = BTreeSet::from_iter(reporters);
    for (name, loss) in reports.values().flat_map(|reach| &reach.losses) {
        if loss.missed < MIN_MISSED_PINGS {
            candidates.insert(name);
        }
    }
    candidates.into_iter().filter_map(|member| loss_of_member(member, reports)).collect()
}

/// Blames both nodes for the loss between them, because no third report shows which is at fault.
fn loss_between_two_nodes(first: &str, second: &str, reports: &ReachByNode<'_>) -> Option<Located> {
    let share = f32::max(reports[first].loss_to(second).share, reports[second].loss_to(first).share);
    let is_lossy = share >= MIN_LOSS_OF_TWO_NODES;
    let is_blocked = reports.values().any(|reach| !reach.blocked.is_empty());
    if !is_lossy || is_blocked {
        return None;
    }

    let text = format!("{first} and {second} lose {:.0} % of their pings", share * 100.0);
    let both = [first, second];
    let finding = finding(Kind::Loss, text).blaming_both(&both).involving(&[second]);
    Some(finding.reported_by(&both).located_at(first))
}

/// Returns a finding if the member responds to the pings of no peer at all (a blocked path), or if most of its peers
/// report lost pings to it (packet loss).
fn loss_of_member(member: &str, reports: &ReachByNode<'_>) -> Option<Located> {
    // A node that has fallen back to TCP cannot observe loss, so it does not count.
    let peers = reports.iter().filter(|(name, reach)| **name != member && !reach.has_fallen_back);
    let peer_count = peers.clone().count();
    let (reporters, losses): (Vec<&str>, Vec<Loss>) = peers
        .map(|(name, reach)| (*name, reach.loss_to(member)))
        .filter(|(_, loss)| loss.share > 0.0)
        .unzip();

    let reporter_count = reporters.len();
    let mean_share = losses.iter().map(|loss| loss.share).sum::<f32>() / peer_count as f32;
    let responds_to_no_peer = reporter_count == peer_count && losses.iter().all(|loss| loss.missed > 0);
    let is_reported_by_majority = reporter_count * 2 > peer_count;
    // Paths that pass no ping at all are blocked, which has another finding and another remedy.
    let passes_some_pings = losses.iter().any(|loss| loss.missed < MIN_MISSED_PINGS);

    let finding = if responds_to_no_peer && peer_count > 2 {
        let are_peers_tcp_only = reports.iter().all(|(name, reach)| *name == member || reach.tcp_only);
        let protocol = if are_peers_tcp_only { "TCP" } else { "UDP" };
        let text = format!("{member} answers no {protocol} pings from any of its {peer_count} peers");
        finding(Kind::Reach, text)
    } else if is_reported_by_majority && passes_some_pings && mean_share >= MIN_LOSS {
        let percent = mean_share * 100.0;
        let text = format!(
            "{member} loses {percent:.0} % of pings, as reported by {reporter_count} of {peer_count} peers"
        );
        finding(Kind::Loss, text)
    } else {
        return None;
    };
    Some(finding.blaming(&[member]).reported_by(&reporters).located_at(member))
}

/// Returns one finding without a culprit, which replaces the findings about the individual members.
fn describe_lossy_network(member_findings: &[Located], node_count: usize) -> Located {
    let is_total_loss = member_findings.iter().all(|located| located.finding.about == Kind::Reach);
    let (kind, symptom) =
        if is_total_loss { (Kind::Reach, "drops all pings") } else { (Kind::Loss, "loses pings") };

    let names: Vec<_> = member_findings.iter().map(|located| located.node.as_str()).collect();
    let text = format!("The network {symptom} to {} of {node_count} members", names.len());
    finding(kind, text).blaming(&[]).involving(&names).reported_by(&names).located_at(names[0])
}

/// A blocked path with both of its ends. The sender has reported it.
struct BlockedPath<'a> {
    sender: &'a str,
    receiver: &'a str,
    protocol: Over,
    seconds: u64,
}

/// Returns the blocked paths in all reports, except the paths from and to lossy members.
fn blocked_paths<'a>(reports: &'a ReachByNode<'_>, lossy_members: &BTreeSet<String>) -> Vec<BlockedPath<'a>> {
    let mut paths = Vec::new();
    for (&sender, reach) in reports {
        for Blocked { to: receiver, over, seconds } in &reach.blocked {
            if !lossy_members.contains(sender) && !lossy_members.contains(receiver) {
                paths.push(BlockedPath { sender, receiver, protocol: *over, seconds: *seconds });
            }
        }
    }
    paths
}

/// Returns the node that has blocked paths to or from the most peers. In a tie, prefers a node whose outgoing
/// traffic is blocked, and then the first name.
fn most_blocked_node<'a>(paths: &[BlockedPath<'a>]) -> Option<&'a str> {
    let mut blocked_peers = BTreeMap::<&str, BTreeSet<&str>>::new();
    for path in paths {
        blocked_peers.entry(path.sender).or_default().insert(path.receiver);
        blocked_peers.entry(path.receiver).or_default().insert(path.sender);
    }

    let senders: BTreeSet<_> = paths.iter().map(|path| path.sender).collect();
    let (name, _) = blocked_peers
        .into_iter()
        .max_by_key(|(name, peers)| (peers.len(), senders.contains(name), Reverse(*name)))?;
    Some(name)
}

/// Describes blocked paths that all start or end at `culprit`.
fn describe_blocked_node(culprit: &str, paths: &[BlockedPath<'_>], node_count: usize) -> Located {
    let mut peers = Vec::new();
    let mut reporters = Vec::new();
    for path in paths {
        peers.push(if path.sender == culprit { path.receiver } else { path.sender });
        reporters.push(path.sender);
    }
    for names in [&mut peers, &mut reporters] {
        names.sort_unstable();
        names.dedup();
    }

    let symptom = describe_directions(culprit, &peers, paths);
    let mut text = format!("{culprit} {symptom} over {}", describe_protocols(paths));
    let unaffected_count = node_count.saturating_sub(peers.len() + 1);
    if unaffected_count > 0 {
        text = format!("{text}; the other {unaffected_count} report no such problem");
    }

    // If only one path is blocked, either end may be at fault.
    let blamed = match peers[..] {
        [peer] => finding(Kind::Reach, text).blaming_both(&[culprit, peer]),
        _ => finding(Kind::Reach, text).blaming(&[culprit]),
    };
    let seconds = paths.iter().map(|path| path.seconds).max().unwrap_or_default();
    blamed
        .involving(&peers)
        .reported_by(&reporters)
        .with_age(Duration::from_secs(seconds))
        .located_at(culprit)
}

fn describe_directions(culprit: &str, peers: &[&str], paths: &[BlockedPath<'_>]) -> String {
    let is_outgoing_blocked = paths.iter().any(|path| path.sender == culprit);
    let is_incoming_blocked = paths.iter().any(|path| path.sender != culprit);
    let names = list_names(peers);

    if !is_incoming_blocked {
        format!("cannot reach {names}")
    } else if !is_outgoing_blocked {
        format!("cannot be reached by {names}")
    } else if peers.len() == 1 {
        format!("and {names} cannot reach each other")
    } else {
        format!("cannot reach or be reached by {names}")
    }
}

fn describe_protocols(paths: &[BlockedPath<'_>]) -> &'static str {
    if paths.iter().all(|path| path.protocol == Over::Udp) {
        "UDP"
    } else if paths.iter().all(|path| path.protocol == Over::Tcp) {
        "TCP"
    } else {
        "TCP and UDP"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers of the sender and the receiver of a blocked path, and its protocol.
    type TestPath = (usize, usize, Over);

    /// Returns the kind and the text of each finding in a cluster of the nodes `n1`, `n2` and so on. `loss`
    /// gives the share of lost pings from one node to another.
    fn found(node_count: usize, loss: impl Fn(usize, usize) -> f32, blocked: &[TestPath]) -> Vec<String> {
        let names: Vec<_> = (1..=node_count).map(|number| format!("n{number}")).collect();
        let mut reports = ReachByNode::new();
        for (sender, name) in (1..).zip(&names) {
            let mut reach = Reach::default();
            for (receiver, peer) in (1..).zip(&names) {
                let share = loss(sender, receiver);
                if receiver != sender && share > 0.0 {
                    reach.losses.insert(peer.clone(), Loss { share, missed: u32::from(share >= 1.0) });
                }
            }
            for &(_, receiver, over) in blocked.iter().filter(|(from, _, _)| *from == sender) {
                reach.blocked.push(Blocked { to: format!("n{receiver}"), over, seconds: 40 });
            }
            reports.insert(name, reach);
        }

        findings(&reports).iter().map(kind_and_text).collect()
    }

    fn kind_and_text(Located { finding, .. }: &Located) -> String {
        let kind = serde_json::json!(finding.about);
        format!("{} {}", kind.as_str().unwrap(), finding.text)
    }

    #[test]
    fn lossy_member_is_reported_once_and_its_peers_are_not() {
        let lossy = |by: usize, of: usize| if by == 5 || of == 5 { 0.19 } else { 0.0 };
        assert_eq!(found(7, lossy, &[]), ["loss n5 loses 19 % of pings, as reported by 6 of 6 peers"]);
        assert_eq!(
            found(3, |by, of| lossy(by + 2, of + 2), &[]),
            ["loss n3 loses 19 % of pings, as reported by 2 of 2 peers"]
        );
        assert_eq!(
            found(2, |_, _| 0.25, &[]),
            ["loss n1 and n2 lose 25 % of their pings; the side at fault is unknown"]
        );
        let mute = |by: usize, of: usize| if by == 5 || of == 5 { 1.0 } else { 0.0 };
        let blocked: Vec<_> = [1, 2, 3, 4, 6, 7].map(|other| (other, 5, Over::Udp)).into();
        assert_eq!(found(7, mute, &blocked), ["reach n5 answers no UDP pings from any of its 6 peers"]);
    }

    #[test]
    fn blocked_path_is_named_with_its_two_ends() {
        let blocked = |blocked: &[_]| found(7, |_, _| 0.0, blocked);
        assert_eq!(
            blocked(&[(1, 2, Over::Tcp)]),
            [
                "reach n1 cannot reach n2 over TCP; the other 5 report no such problem; the side at fault is unknown"
            ]
        );
        assert_eq!(
            blocked(&[(2, 1, Over::Tcp)]),
            [
                "reach n2 cannot reach n1 over TCP; the other 5 report no such problem; the side at fault is unknown"
            ]
        );
        assert_eq!(
            blocked(&[(1, 2, Over::Udp), (2, 1, Over::Tcp)]),
            ["reach n1 and n2 cannot reach each other over TCP and UDP; the other 5 \
                    report no such problem; the side at fault is unknown"]
        );
        assert_eq!(
            found(2, |_, _| 1.0, &[(2, 1, Over::Udp)]),
            ["reach n2 cannot reach n1 over UDP; the side at fault is unknown"]
        );
    }

    #[test]
    fn member_that_is_blocked_from_several_is_one_finding() {
        let blocked = |blocked: &[_]| found(7, |_, _| 0.0, blocked);
        let to_all: Vec<_> = [1, 2, 3, 5, 6, 7].map(|other| (4, other, Over::Tcp)).into();
        assert_eq!(blocked(&to_all), ["reach n4 cannot reach n1, n2, n3, n5, n6 and 1 more over TCP"]);
        assert_eq!(
            blocked(&[(1, 4, Over::Tcp), (2, 4, Over::Tcp), (6, 7, Over::Tcp)]),
            [
                "reach n4 cannot be reached by n1, n2 over TCP; the other 4 report no such \
                    problem",
                "reach n6 cannot reach n7 over TCP; the other 5 report no such problem; the side at fault is unknown"
            ]
        );
    }

    #[test]
    fn member_that_is_cut_off_from_most_peers_is_blocked_and_not_lossy() {
        let cut_off = Reach {
            losses: [("n4".to_owned(), Loss { share: 1.0, missed: MIN_MISSED_PINGS })].into(),
            blocked: vec![Blocked { to: "n4".to_owned(), over: Over::Udp, seconds: 40 }],
            ..Reach::default()
        };
        let reports =
            [("n1", cut_off.clone()), ("n2", cut_off), ("n3", Reach::default()), ("n4", Reach::default())];
        let found: Vec<_> = findings(&reports.into()).iter().map(kind_and_text).collect();
        assert_eq!(
            found,
            ["reach n4 cannot be reached by n1, n2 over UDP; the other 1 report no such problem"]
        );
    }

    #[test]
    fn lossy_member_is_reported_without_its_own_report() {
        let losses = [("n4".to_owned(), Loss { share: 0.2, missed: 0 })].into();
        let reach = Reach { losses, ..Reach::default() };
        let found = findings(&["n1", "n2", "n3"].map(|name| (name, reach.clone())).into());
        let texts: Vec<_> = found.iter().map(|located| located.finding.text.as_str()).collect();
        assert_eq!(texts, ["n4 loses 20 % of pings, as reported by 3 of 3 peers"]);
    }

    #[test]
    fn loss_between_all_members_is_one_finding() {
        assert_eq!(found(5, |_, _| 0.2, &[]), ["loss The network loses pings to 5 of 5 members"]);
        assert_eq!(found(5, |_, _| 1.0, &[]), ["reach The network drops all pings to 5 of 5 members"]);
    }

    #[test]
    fn occasional_ping_loss_is_not_reported() {
        assert!(found(7, |_, _| 0.0, &[]).is_empty());
        assert!(found(7, |by, of| if (by + of) % 7 == 0 { 0.125 } else { 0.0 }, &[]).is_empty());
        assert!(found(1, |_, _| 1.0, &[]).is_empty() && found(0, |_, _| 1.0, &[]).is_empty());
    }
}
