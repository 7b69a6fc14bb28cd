//! Derives packet loss and blocked paths from the reports of all nodes. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::causes::Located;
use super::finding::{Kind, finding, list_names};
use super::paths::{Blocked, MIN_MISSED_PINGS, Over};

/// The threshold for reporting that a member loses packets. It applies to the fraction of lost pings to that
/// member, averaged over all peers. The threshold is needed because even a healthy path occasionally loses
/// one ping in eight.
pub(crate) const MIN_LOSS: f32 = 0.08;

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
        let mut rest = self.clone();
        rest.losses.retain(|to, _| !is_explained(to));
        rest.blocked.retain(|path| path.over != Over::Udp || !is_explained(&path.to));
        rest
    }
}

/// The details of a blocked network path between two nodes.
#[derive(Default)]
struct Pair {
    over: BTreeSet<Over>,
    /// Whether each direction is blocked. Index 0 is from the first node to the second, and index 1 is the
    /// reverse.
    directions: [bool; 2],
    seconds: u64,
}

/// Finds packet loss and blocked network paths in the nodes' reports. `nodes` maps each node's name to its
/// report. If one member has problems with several peers, a single finding blames that member. The peers are
/// then not reported separately.
pub(super) fn unreached(nodes: &BTreeMap<&str, &Reach>) -> Vec<Located> {
    let mut found = lossy(nodes);
    let lossy: BTreeSet<_> = found.iter().map(|(name, _)| name.clone()).collect();
    if lossy.len() > 2 && lossy.len() * 2 > nodes.len() {
        return vec![lossy_network(&found, nodes.len())];
    }
    let mut pairs: BTreeMap<(&str, &str), Pair> = BTreeMap::new();
    for (from, path) in nodes.iter().flat_map(|(from, reach)| reach.blocked.iter().map(|path| (*from, path)))
    {
        if lossy.contains(from) || lossy.contains(&path.to) {
            continue;
        }
        let (ends, direction) =
            if from < &*path.to { ((from, &*path.to), 0) } else { ((&*path.to, from), 1) };
        let pair = pairs.entry(ends).or_default();
        pair.over.insert(path.over);
        pair.directions[direction] = true;
        pair.seconds = pair.seconds.max(path.seconds);
    }
    while let Some(culprit) = most_blocked(&pairs) {
        let (own, rest) =
            pairs.into_iter().partition(|((one, other), _)| culprit == *one || culprit == *other);
        pairs = rest;
        found.push(blocked(culprit, &own, nodes.len()));
    }
    found
}

/// Returns one finding without a culprit in place of the findings about most members.
fn lossy_network(members: &[Located], nodes: usize) -> Located {
    let names: Vec<_> = members.iter().map(|(name, _)| name.as_str()).collect();
    let (kind, what) = match members.iter().all(|(_, found)| found.about == Kind::Reach) {
        true => (Kind::Reach, "drops all pings"),
        false => (Kind::Loss, "loses pings"),
    };
    let text = format!("The network {what} to {} of {nodes} members", names.len());
    (members[0].0.clone(), finding(kind, text).blaming(&[]).involving(&names).reported_by(&names))
}

/// Returns the node that is involved in the most blocked paths. In a tie, prefers a node whose outgoing
/// traffic is blocked.
fn most_blocked<'a>(pairs: &BTreeMap<(&'a str, &'a str), Pair>) -> Option<&'a str> {
    let mut counts: BTreeMap<&str, (usize, bool)> = BTreeMap::new();
    for ((one, other), pair) in pairs {
        for (name, cannot_reach) in [(*one, pair.directions[0]), (*other, pair.directions[1])] {
            let (paths, blocked) = counts.entry(name).or_default();
            *paths += 1;
            *blocked |= cannot_reach;
        }
    }
    counts.into_iter().rev().max_by_key(|(_, count)| *count).map(|(name, _)| name)
}

fn blocked(culprit: &str, pairs: &BTreeMap<(&str, &str), Pair>, nodes: usize) -> Located {
    let (mut others, mut over, mut directions, mut seconds) = (Vec::new(), BTreeSet::new(), [false; 2], 0);
    let mut reporters = BTreeSet::new();
    for ((one, other), pair) in pairs {
        let ends = [*one, *other].into_iter().zip(pair.directions);
        reporters.extend(ends.filter_map(|(end, is_blocked)| is_blocked.then_some(end)));
        let is_first = culprit == *one;
        others.push(if is_first { *other } else { *one });
        over.extend(pair.over.iter().copied());
        let [there, back] = if is_first { pair.directions } else { [pair.directions[1], pair.directions[0]] };
        directions = [directions[0] || there, directions[1] || back];
        seconds = seconds.max(pair.seconds);
    }
    let names = list_names(&others);
    let what = match (directions, others.len()) {
        ([_, false], _) => format!("cannot reach {names}"),
        ([false, true], _) => format!("cannot be reached by {names}"),
        ([true, true], 1) => format!("and {names} cannot reach each other"),
        ([true, true], _) => format!("cannot reach or be reached by {names}"),
    };
    let over = match (over.contains(&Over::Tcp), over.contains(&Over::Udp)) {
        (true, true) => "TCP and UDP",
        (true, false) => "TCP",
        _ => "UDP",
    };
    let rest = match nodes.saturating_sub(others.len() + 1) {
        0 => String::new(),
        rest => format!("; the other {rest} report no such problem"),
    };
    // If only one path is blocked, either end may be at fault.
    let culprits = if let [other] = others[..] { vec![culprit, other] } else { vec![culprit] };
    let found = finding(Kind::Reach, format!("{culprit} {what} over {over}{rest}"))
        .blaming(&culprits)
        .involving(&others)
        .reported_by(&Vec::from_iter(reporters))
        .with_age(Duration::from_secs(seconds));
    (culprit.to_owned(), found)
}

/// Finds the members that are losing packets. A member is included if most of its peers report lost pings to
/// that member.
fn lossy(nodes: &BTreeMap<&str, &Reach>) -> Vec<Located> {
    let loss = |by: &str, of: &str| {
        nodes.get(by).and_then(|reach| reach.losses.get(of)).copied().unwrap_or_default()
    };
    if let [one, other] = nodes.keys().copied().collect::<Vec<_>>()[..] {
        let share = loss(one, other).share.max(loss(other, one).share);
        let is_blocked = nodes.values().any(|reach| !reach.blocked.is_empty());
        let text = format!("{one} and {other} lose {:.0} % of their pings", share * 100.0);
        return (share >= 2.0 * MIN_LOSS && !is_blocked)
            .then(|| {
                (one.to_owned(), finding(Kind::Loss, text).blaming(&[one, other]).reported_by(&[one, other]))
            })
            .into_iter()
            .collect();
    }
    // The report of a lossy member often arrives too late, so every member that answers some pings is a
    // candidate. A member that neither reports nor answers has a finding of its own.
    let losses = nodes.values().flat_map(|reach| &reach.losses);
    let answering = losses.filter(|(_, loss)| loss.missed < MIN_MISSED_PINGS).map(|(name, _)| name.as_str());
    let members: BTreeSet<_> = nodes.keys().copied().chain(answering).collect();
    let found = members.iter().filter_map(|member| {
        let observers = nodes.iter().filter(|(by, reach)| *by != member && !reach.has_fallen_back);
        let others = observers.clone().count();
        let peers = observers.map(|(by, _)| (*by, loss(by, member)));
        let (reporters, by): (Vec<_>, Vec<_>) = peers.filter(|(_, loss)| loss.share > 0.0).unzip();
        let share = by.iter().map(|loss| loss.share).sum::<f32>() / others as f32;
        let (kind, text) = if by.len() == others && by.iter().all(|loss| loss.missed > 0) && others > 2 {
            let is_tcp = nodes.iter().all(|(by, reach)| by == member || reach.tcp_only);
            let protocol = if is_tcp { "TCP" } else { "UDP" };
            (Kind::Reach, format!("answers no {protocol} pings from any of its {others} peers"))
        } else if by.len() * 2 > others && share >= MIN_LOSS {
            (
                Kind::Loss,
                format!(
                    "loses {:.0} % of pings, as reported by {} of {others} peers",
                    share * 100.0,
                    by.len()
                ),
            )
        } else {
            return None;
        };
        let found = finding(kind, format!("{member} {text}")).blaming(&[member]).reported_by(&reporters);
        Some(((*member).to_owned(), found))
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the findings for a test cluster of `nodes` nodes. `loss` gives the ping loss on each network
    /// path. `blocked` lists the blocked paths.
    fn found(
        nodes: usize,
        loss: impl Fn(usize, usize) -> f32,
        blocked: &[(usize, usize, Over)],
    ) -> Vec<String> {
        let names: Vec<_> = (1..=nodes).map(|n| format!("n{n}")).collect();
        let reach = |by: usize| {
            let losses = (1..=nodes).filter(|of| *of != by && loss(by, *of) > 0.0).map(|of| {
                let share = loss(by, of);
                (format!("n{of}"), Loss { share, missed: u32::from(share >= 1.0) })
            });
            let blocked = blocked.iter().filter(|(from, _, _)| *from == by);
            let blocked =
                blocked.map(|(_, to, over)| Blocked { to: format!("n{to}"), over: *over, seconds: 40 });
            Reach { losses: losses.collect(), blocked: blocked.collect(), ..Reach::default() }
        };
        let all: Vec<Reach> = (1..=nodes).map(reach).collect();
        let nodes = names.iter().map(String::as_str).zip(&all).collect();
        unreached(&nodes)
            .into_iter()
            .map(|(_, found)| format!("{} {}", serde_json::json!(found.about).as_str().unwrap(), found.text))
            .collect()
    }

    #[test]
    fn lossy_member_is_reported_once_and_its_peers_are_not() {
        let lossy = |by: usize, of: usize| if by == 5 || of == 5 { 0.19 } else { 0.0 };
        assert_eq!(found(7, lossy, &[]), ["loss n5 loses 19 % of pings, as reported by 6 of 6 peers"]);
        assert_eq!(
            found(3, |by, of| lossy(by + 2, of + 2), &[]),
            ["loss n3 loses 19 % of pings, as reported by 2 of 2 peers"]
        );
        assert_eq!(found(2, |_, _| 0.25, &[]), ["loss n1 and n2 lose 25 % of their pings"]);
        let mute = |by: usize, of: usize| if by == 5 || of == 5 { 1.0 } else { 0.0 };
        let blocked: Vec<_> = [1, 2, 3, 4, 6, 7].map(|other| (other, 5, Over::Udp)).into();
        assert_eq!(found(7, mute, &blocked), ["reach n5 answers no UDP pings from any of its 6 peers"]);
    }

    #[test]
    fn blocked_path_is_named_with_its_two_ends() {
        let blocked = |blocked: &[_]| found(7, |_, _| 0.0, blocked);
        assert_eq!(
            blocked(&[(1, 2, Over::Tcp)]),
            ["reach n1 cannot reach n2 over TCP; the other 5 report no such problem"]
        );
        assert_eq!(
            blocked(&[(2, 1, Over::Tcp)]),
            ["reach n2 cannot reach n1 over TCP; the other 5 report no such problem"]
        );
        assert_eq!(
            blocked(&[(1, 2, Over::Udp), (2, 1, Over::Tcp)]),
            ["reach n1 and n2 cannot reach each other over TCP and UDP; the other 5 \
                    report no such problem"]
        );
        assert_eq!(found(2, |_, _| 1.0, &[(2, 1, Over::Udp)]), ["reach n2 cannot reach n1 over UDP"]);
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
                "reach n6 cannot reach n7 over TCP; the other 5 report no such problem"
            ]
        );
    }

    #[test]
    fn lossy_member_is_reported_without_its_own_report() {
        let losses = [("n4".to_owned(), Loss { share: 0.2, missed: 0 })].into();
        let reach = Reach { losses, ..Reach::default() };
        let found = unreached(&["n1", "n2", "n3"].map(|name| (name, &reach)).into());
        let texts: Vec<_> = found.iter().map(|(_, found)| found.text.as_str()).collect();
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
