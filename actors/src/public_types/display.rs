//! `Display` implementations for events and join results, for logs and terminals.

use std::fmt;
use std::fmt::Display;

use memberlist_protocol::membership::{Accusation, Evidence, Member};
use memberlist_protocol::util::text::{Shown, list, name};

use crate::public_types::errors::failures;
use crate::public_types::events::{MemberEvent, NodeEvent};
use crate::public_types::join_state::{JoinState, Joined};

/// Maximum number of metadata characters to display.
const MAX_META_CHARS: usize = 80;

/// Maximum number of characters of a panic message to display. The limit is generous so that the source
/// location at the end of the message is not cut off.
const MAX_PANIC_CHARS: usize = 600;

/// Formats the event as one line of text that includes the member's name, such as
/// `n4 joined at 10.0.0.4:7946`.
impl Display for MemberEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The line starts with the member's name. `Snapshot` has none, and `Reaped` writes the name itself.
        if let Some(member) = self.member() {
            write!(f, "{} ", name(member.name()))?;
        }

        match self {
            Self::Snapshot(view) => Display::fmt(view, f),
            Self::Joined { member, .. } => write!(f, "joined at {}", member.addr),
            Self::Updated { member, before, .. } => f.write_str(&describe_update(before, member)),
            Self::Suspected { why, .. } => write!(f, "is suspected by {}: {}", name(&why.by), why.evidence),
            Self::Unreachable { why, .. } => write!(f, "is unreachable: {}", why.evidence),
            Self::Refuted { .. } => f.write_str("refuted the suspicion"),
            Self::Left { why, .. } => match why.evidence {
                Evidence::Announced => f.write_str("left"),
                Evidence::ForceLeave => write!(f, "left: {why}"),
                // A member that left was not suspected, so show only the evidence.
                evidence => write!(f, "left: {evidence}"),
            },
            Self::Dead { why, .. } => write!(f, "is dead: {why}"),
            Self::Reaped { id, .. } => write!(f, "{} was removed from the member list", name(id.name())),
            Self::Conflict { kept, other, .. } => {
                write!(f, "at {} keeps its name, which a node at {other} claims too", kept.addr)
            }
        }
    }
}

/// Describes the changes of a member, such as `changed its tags: role=web and no zone; its metadata: "v2"`.
fn describe_update(before: &Member, after: &Member) -> String {
    let mut parts = Vec::new();
    if after.addr != before.addr {
        parts.push(format!("its address: {}", after.addr));
    }
    if after.tags != before.tags {
        parts.push(format!("its tags: {}", describe_tag_changes(before, after)));
    }
    if after.meta != before.meta {
        parts.push(match str::from_utf8(after.meta()) {
            Ok(text) => format!("its metadata: \"{}\"", Shown(text, MAX_META_CHARS)),
            Err(_) => format!("its metadata: {} bytes", after.meta().len()),
        });
    }
    if after.versions != before.versions {
        let protocol = after.versions.protocol.current;
        let delegate = after.versions.delegate.current;
        parts.push(format!("its versions: protocol {protocol}, delegate {delegate}"));
    }

    if after.phase() != before.phase() {
        if parts.is_empty() {
            return format!("is {}", after.phase());
        }
        parts.push(format!("its phase: {}", after.phase()));
    }

    if parts.is_empty() {
        return "was updated".to_owned();
    }
    format!("changed {}", parts.join("; "))
}

/// Lists the tags that were set, followed by those that were removed, such as `role=web and no zone`.
fn describe_tag_changes(before: &Member, after: &Member) -> String {
    let mut changes = Vec::new();
    for (key, value) in after.tags() {
        if before.tags().get(key) != Some(value) {
            changes.push(format!("{}={}", name(key), name(value)));
        }
    }
    for key in before.tags().keys() {
        if !after.tags().contains_key(key) {
            changes.push(format!("no {}", name(key)));
        }
    }
    list(changes.iter())
}

/// Formats the event as one line of text, such as `this node has joined: it sees 3 members`.
impl Display for NodeEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joined { members } => write!(f, "this node has joined: it sees {members} members"),
            Self::Alone { failed } if failed.is_empty() => f.write_str("this node is alone"),
            Self::Alone { failed } => write!(f, "this node is alone: {}", failures(failed)),
            Self::Unreachable { why } => write!(f, "peers cannot reach this node: {}", Unreachable(why)),
            Self::Reachable => f.write_str("this node is reachable again"),
            Self::Oldest { member: Some(member) } => {
                write!(f, "{} is the oldest member", name(member.name()))
            }
            Self::Oldest { member: None } => f.write_str("no member is known to be the oldest"),
            Self::NotShared { key, len, max } => {
                write!(
                    f,
                    "{key} is no longer shared: {len} bytes exceed the remaining capacity (max {max} in \
                    total)"
                )
            }
            Self::Restarted { actor, panic, nth } => {
                let panic = Shown(panic, MAX_PANIC_CHARS);
                write!(f, "{actor} panicked and was restarted (panic {nth}): {panic}")
            }
            Self::Stalled { actor, since } => {
                write!(f, "a handler of {actor} has been running for {since:.1?}")
            }
            Self::GaveUp { actor } => write!(f, "the node is stopping: {actor} has panicked too often"),
            Self::Stopped => f.write_str("the node has stopped"),
            Self::DeclaredDead => f.write_str("peers had declared this node dead"),
        }
    }
}

impl Display for JoinState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Joining => f.write_str("joining"),
            Self::Joined => f.write_str("joined"),
            Self::Alone { failed, .. } if failed.is_empty() => f.write_str("alone, without other seeds"),
            Self::Alone { failed, .. } => write!(f, "alone: {}", failures(failed)),
            Self::Unreachable { why } => write!(f, "unreachable: {}", Unreachable(why)),
            Self::Left => f.write_str("left"),
        }
    }
}

/// Formats an explanation of why this node is unreachable. The text names the members that failed to reach
/// this node, and the address that they tried.
pub(crate) struct Unreachable<'a>(pub(crate) &'a Accusation);

impl Display for Unreachable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Accusation { by, confirmed_by, evidence, .. } = self.0;
        let names: Vec<_> = std::iter::once(by).chain(confirmed_by).map(|member| name(member)).collect();
        let count = names.len();
        let noun = if count == 1 { "member" } else { "members" };
        write!(f, "{count} {noun} failed to reach this node ({}); {evidence}", list(names.iter()))
    }
}

/// Formats the result as text such as `joined through n1 and n2; failed: 10.0.0.9:7946: timed out`.
impl Display for Joined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reached_names = self.reached.iter().map(|id| name(id.name()));
        write!(f, "joined through {}", list(reached_names))?;
        if !self.failed.is_empty() {
            write!(f, "; failed: {}", failures(&self.failed))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use bytes::Bytes;
    use memberlist_protocol::membership::MemberMap;
    use memberlist_protocol::membership::{NodeId, Tags, View};

    use super::*;
    use crate::public_types::errors::JoinError;

    fn member(name: &str) -> Member {
        Member::new(NodeId::new(name, 7), "10.0.0.4:7946".parse().unwrap(), 3, Instant::now())
    }

    fn why(by: &str, confirmed_by: &[&str], evidence: Evidence) -> Accusation {
        let confirmed_by = confirmed_by.iter().map(|name| (*name).into()).collect();
        Accusation { by: by.into(), confirmed_by, evidence, at: Instant::now() }
    }

    #[test]
    fn member_event_displays_as_a_sentence() {
        let (rev, member, other) = (5, Arc::new(member("n4")), "10.0.0.9:7946".parse().unwrap());
        let left =
            |evidence| MemberEvent::Left { rev, member: member.clone(), why: why("n1", &[], evidence) };
        let dead = |why| MemberEvent::Dead { rev, member: member.clone(), why };
        let silent = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 2, healthy: true };
        let mut roster = MemberMap::new(1);
        roster.put(member.clone());
        for (event, expected) in [
            (MemberEvent::Snapshot(View::new(rev, member.clone(), roster)), "1 member alive"),
            (MemberEvent::Joined { rev, member: member.clone() }, "n4 joined at 10.0.0.4:7946"),
            (
                MemberEvent::Suspected { rev, member: member.clone(), why: why("n3", &[], silent) },
                "n4 is suspected by n3: no answer, and 2 of 3 indirect probes also failed",
            ),
            (MemberEvent::Refuted { rev, member: member.clone() }, "n4 refuted the suspicion"),
            (
                MemberEvent::Unreachable {
                    rev,
                    member: member.clone(),
                    why: why("n3", &[], Evidence::Silent { helpers: 3 }),
                },
                "n4 is unreachable: its host is unresponsive: pings and connections timed out, also for 3 other members",
            ),
            (left(Evidence::Announced), "n4 left"),
            (left(Evidence::ForceLeave), "n4 left: forced to leave by an operator on n1"),
            (left(Evidence::PushPull), "n4 left: reported in a peer's push/pull state"),
            (
                dead(why("n3", &["n5", "n2"], Evidence::Refused)),
                "n4 is dead: suspected by n3, confirmed by n5 and n2: its host refused the connection",
            ),
            (
                dead(why("n4", &[], Evidence::Replaced)),
                "n4 is dead: replaced by a new instance with the same name",
            ),
            (MemberEvent::Reaped { rev, id: member.id.clone() }, "n4 was removed from the member list"),
            (
                MemberEvent::Conflict { rev, kept: member.clone(), other },
                "n4 at 10.0.0.4:7946 keeps its name, which a node at 10.0.0.9:7946 claims too",
            ),
        ] {
            assert_eq!(event.to_string(), expected);
        }
    }

    #[test]
    fn member_update_displays_what_has_changed() {
        let tags = |tags: &[(&str, &str)]| -> Tags {
            tags.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect()
        };
        let mut before = member("n4");
        before.tags = tags(&[("zone", "b"), ("rack", "7")]).into();
        let expected = |change: &dyn Fn(&mut Member)| {
            let mut member = before.clone();
            change(&mut member);
            MemberEvent::Updated { rev: 5, member: member.into(), before: before.clone().into() }.to_string()
        };
        assert_eq!(expected(&|_| ()), "n4 was updated");
        let more = tags(&[("zone", "b"), ("rack", "7"), ("role", "web")]);
        assert_eq!(expected(&|member| member.tags = more.clone().into()), "n4 changed its tags: role=web");
        let all = expected(&|member| {
            member.addr = "10.0.0.5:7946".parse().unwrap();
            member.tags = tags(&[("zone", "c\n")]).into();
            member.meta = Bytes::from("v2\u{1b}").into();
            member.versions.delegate.current = 2;
        });
        assert_eq!(
            all,
            "n4 changed its address: 10.0.0.5:7946; its tags: zone=c\\n and no rack; its metadata: \"v2\\u{1b}\"; \
             its versions: protocol 1, delegate 2"
        );
        let bytes = expected(&|member| member.meta = Bytes::from_static(b"\xff\x00").into());
        assert_eq!(bytes, "n4 changed its metadata: 2 bytes");
        let many: Tags = (0..40).map(|i| (format!("{i:02}"), "x".repeat(1000))).collect();
        let long = expected(&|member| member.tags = many.clone().into());
        assert!(long.len() < 500 && long.ends_with("… and 37 more"), "{} bytes: {long}", long.len());
    }

    #[test]
    fn node_event_displays_as_a_sentence() {
        let (actor, panic) = ("NodeState", "out of\nbounds at src/state.rs:7:1".to_owned());
        let failed = vec![("db".to_owned(), JoinError::Timeout)];
        let at = "10.0.0.2:7946".parse().unwrap();
        let misplaced = Evidence::Unreachable { at, here: false, port: 7946 };
        for (event, expected) in [
            (NodeEvent::Joined { members: 3 }, "this node has joined: it sees 3 members"),
            (NodeEvent::Alone { failed: Vec::new() }, "this node is alone"),
            (NodeEvent::Alone { failed }, "this node is alone: db: timed out"),
            (
                NodeEvent::Unreachable { why: why("n3", &["n5", "n2"], misplaced) },
                "peers cannot reach this node: 3 members failed to reach this node (n3, n5 and n2); \
                    peers try to reach it at 10.0.0.2:7946, which is not an address of this host",
            ),
            (NodeEvent::DeclaredDead, "peers had declared this node dead"),
            (NodeEvent::Reachable, "this node is reachable again"),
            (NodeEvent::Oldest { member: Some(member("n4").into()) }, "n4 is the oldest member"),
            (NodeEvent::Oldest { member: None }, "no member is known to be the oldest"),
            (
                NodeEvent::NotShared { key: "items/1", len: 9, max: 8 },
                "items/1 is no longer shared: 9 bytes exceed the remaining capacity (max 8 in total)",
            ),
            (
                NodeEvent::Restarted { actor, panic, nth: 2 },
                "NodeState panicked and was restarted (panic 2): out of\\nbounds at src/state.rs:7:1",
            ),
            (
                NodeEvent::Stalled { actor, since: Duration::from_millis(5_040) },
                "a handler of NodeState has been running for 5.0s",
            ),
            (NodeEvent::GaveUp { actor }, "the node is stopping: NodeState has panicked too often"),
            (NodeEvent::Stopped, "the node has stopped"),
        ] {
            assert_eq!(event.to_string(), expected);
        }
    }

    #[test]
    fn joined_displays_reached_members_and_failed_seeds() {
        let joined = |reached: &[&str], failed: usize| {
            let reached = reached.iter().map(|name| NodeId::new(*name, 7)).collect();
            let failed = (1..=failed).map(|i| (format!("10.0.0.{i}:7946"), JoinError::Timeout)).collect();
            Joined { reached, failed }.to_string()
        };
        assert_eq!(joined(&["n1"], 0), "joined through n1");
        assert_eq!(joined(&[], 0), "joined through nobody");
        assert_eq!(
            joined(&["n1", "n2\t"], 2),
            "joined through n1 and n2\\t; failed: 10.0.0.1:7946: timed out; 10.0.0.2:7946: timed out"
        );
        assert!(joined(&["n1"], 200).ends_with("10.0.0.10:7946: timed out; and 190 more"));
    }
}
