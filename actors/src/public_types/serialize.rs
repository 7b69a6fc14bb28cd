//! `Serialize` implementations for events and join results. They are written by hand, because formats such as
//! MessagePack omit the field names of derived structs.

use serde::ser::{SerializeMap, SerializeStruct};
use serde::{Serialize, Serializer};

use crate::public_types::errors::JoinError;
use crate::public_types::events::{MemberEvent, NodeEvent};
use crate::public_types::join_state::{JoinState, Joined};

/// Serializes as an object such as `{"event":"joined","rev":5,"member":{..}}`.
///
/// - `updated` adds `before`, the previous member record.
/// - `suspected`, `unreachable`, `left` and `dead` add `why`, an [`Accusation`](crate::member_info::Accusation).
/// - `conflict` adds `other`, the address of the rejected node.
/// - In `reaped`, `member` has only `name` and `run`.
/// - `snapshot` has `view` instead of `member`.
impl Serialize for MemberEvent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut event = serializer.serialize_map(None)?;
        event.serialize_entry("event", self.kind())?;
        event.serialize_entry("rev", &self.rev())?;
        if let Some(member) = self.member() {
            event.serialize_entry("member", member)?;
        }

        match self {
            Self::Joined { .. } | Self::Refuted { .. } => {}
            Self::Snapshot(view) => event.serialize_entry("view", view)?,
            Self::Updated { before, .. } => event.serialize_entry("before", before)?,
            Self::Suspected { why, .. }
            | Self::Unreachable { why, .. }
            | Self::Left { why, .. }
            | Self::Dead { why, .. } => {
                event.serialize_entry("why", why)?;
            }
            Self::Reaped { id, .. } => event.serialize_entry("member", id)?,
            Self::Conflict { other, .. } => event.serialize_entry("other", other)?,
        }
        event.end()
    }
}

/// Serializes as an object such as `{"event":"stopped"}` or
/// `{"event":"stalled","actor":"Transport","seconds":5.0}`. The `event` field is the
/// [`kind`](NodeEvent::kind).
impl Serialize for NodeEvent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut event = serializer.serialize_map(None)?;
        event.serialize_entry("event", self.kind())?;

        match self {
            Self::Joined { members } => event.serialize_entry("members", members)?,
            Self::Alone { failed } => event.serialize_entry("failed", &Failures(failed))?,
            Self::Unreachable { why } => event.serialize_entry("why", why)?,
            Self::Oldest { member } => event.serialize_entry("member", member)?,
            Self::NotShared { key, len, max } => {
                event.serialize_entry("key", key)?;
                event.serialize_entry("len", len)?;
                event.serialize_entry("max", max)?;
            }
            Self::Restarted { actor, panic, nth } => {
                event.serialize_entry("actor", actor)?;
                event.serialize_entry("panic", panic)?;
                event.serialize_entry("nth", nth)?;
            }
            Self::Stalled { actor, since } => {
                event.serialize_entry("actor", actor)?;
                event.serialize_entry("seconds", &since.as_secs_f64())?;
            }
            Self::GaveUp { actor } => event.serialize_entry("actor", actor)?,
            Self::Reachable | Self::Stopped | Self::DeclaredDead => {}
        }
        event.end()
    }
}

/// Serializes seeds with their errors as `[{"seed":"10.0.0.9:7946","error":"timed out"}]`.
struct Failures<'a>(&'a [(String, JoinError)]);

impl Serialize for Failures<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Failed<'a> {
            seed: &'a str,
            error: &'a JoinError,
        }

        let Self(failures) = self;
        serializer.collect_seq(failures.iter().map(|(seed, error)| Failed { seed, error }))
    }
}

/// Serializes as an object such as
/// `{"reached":[{"name":"n1","run":".."}],"failed":[{"seed":"10.0.0.9:7946","error":"timed out"}]}`.
impl Serialize for Joined {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut joined = serializer.serialize_struct("Joined", 2)?;
        joined.serialize_field("reached", &self.reached)?;
        joined.serialize_field("failed", &Failures(&self.failed))?;
        joined.end()
    }
}

/// Serializes as an object with a `state` field. The state `alone` adds `failed`, and `unreachable` adds
/// `why`.
impl Serialize for JoinState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let state = match self {
            Self::Joining => "joining",
            Self::Joined => "joined",
            Self::Alone { .. } => "alone",
            Self::Unreachable { .. } => "unreachable",
            Self::Left => "left",
        };
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("state", state)?;

        match self {
            Self::Alone { failed, .. } => map.serialize_entry("failed", &Failures(failed))?,
            Self::Unreachable { why } => map.serialize_entry("why", why)?,
            Self::Joining | Self::Joined | Self::Left => {}
        }
        map.end()
    }
}

impl Serialize for JoinError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use memberlist_protocol::membership::MemberMap;
    use memberlist_protocol::membership::{Accusation, Evidence, Member, NodeId, View};
    use serde_json::{Value, json};

    use super::*;

    fn read(value: &impl Serialize) -> Value {
        serde_json::from_str(&serde_json::to_string(value).unwrap()).unwrap()
    }

    #[test]
    fn member_event_serializes_with_kind_number_member_and_details() {
        // A timestamp in the future makes all elapsed times zero.
        let (rev, later) = (5, Instant::now() + Duration::from_secs(3600));
        let addr = "10.0.0.4:7946".parse().unwrap();
        let member = Arc::new(Member::new(NodeId::new("n4", 7), addr, 3, later));
        let why = Accusation {
            by: "n3".into(),
            confirmed_by: vec!["n5".into()],
            evidence: Evidence::Refused,
            at: later,
        };
        let (before, view) = (member.clone(), View::new(rev, member.clone(), MemberMap::new(1)));
        let (record, accusation) = (read(&member), read(&why));
        let about = |kind: &str, key: &str, value: &Value| {
            let mut event = json!({ "event": kind, "rev": rev, "member": record });
            if !key.is_empty() {
                event[key] = value.clone();
            }
            event
        };
        let with_why = |kind| about(kind, "why", &accusation);
        for (event, json) in [
            (
                MemberEvent::Snapshot(view.clone()),
                json!({ "event": "snapshot", "rev": rev, "view": read(&view) }),
            ),
            (MemberEvent::Joined { rev, member: member.clone() }, about("joined", "", &Value::Null)),
            (
                MemberEvent::Updated { rev, member: member.clone(), before },
                about("updated", "before", &record),
            ),
            (MemberEvent::Suspected { rev, member: member.clone(), why: why.clone() }, with_why("suspected")),
            (MemberEvent::Refuted { rev, member: member.clone() }, about("refuted", "", &Value::Null)),
            (MemberEvent::Left { rev, member: member.clone(), why: why.clone() }, with_why("left")),
            (MemberEvent::Dead { rev, member: member.clone(), why }, with_why("dead")),
            (
                MemberEvent::Reaped { rev, id: member.id.clone() },
                json!({ "event": "reaped", "rev": rev, "member": { "name": "n4", "run": "0000000000000007" } }),
            ),
            (
                MemberEvent::Conflict { rev, kept: member.clone(), other: "10.0.0.9:7946".parse().unwrap() },
                about("conflict", "other", &json!("10.0.0.9:7946")),
            ),
        ] {
            assert_eq!(read(&event), json);
        }
    }

    #[test]
    fn join_state_serializes_with_state_and_failed_seeds() {
        let failed = vec![("db".to_owned(), JoinError::Timeout)];
        let failures = json!([{ "seed": "db", "error": "timed out" }]);
        assert_eq!(
            read(&JoinState::Alone { failed, was_joined: false }),
            json!({ "state": "alone", "failed": failures })
        );
        assert_eq!(read(&JoinState::Joined), json!({ "state": "joined" }));
    }

    #[test]
    fn node_event_serializes_with_kind_and_details() {
        let actor = "NodeState";
        let panic = "boom\n".to_owned();
        let since = Duration::from_millis(5_500);
        let failed = vec![("db".to_owned(), JoinError::Timeout)];
        let failures = json!([{ "seed": "db", "error": "timed out" }]);
        for (event, json) in [
            (NodeEvent::DeclaredDead, json!({ "event": "declared_dead" })),
            (NodeEvent::Joined { members: 3 }, json!({ "event": "found_cluster", "members": 3 })),
            (NodeEvent::Alone { failed }, json!({ "event": "alone", "failed": failures })),
            (NodeEvent::Oldest { member: None }, json!({ "event": "oldest", "member": null })),
            (
                NodeEvent::NotShared { key: "items/1", len: 9, max: 8 },
                json!({ "event": "not_shared", "key": "items/1", "len": 9, "max": 8 }),
            ),
            (
                NodeEvent::Restarted { actor, panic, nth: 2 },
                json!({ "event": "restarted", "actor": actor, "panic": "boom\n", "nth": 2 }),
            ),
            (
                NodeEvent::Stalled { actor, since },
                json!({ "event": "stalled", "actor": actor, "seconds": 5.5 }),
            ),
            (NodeEvent::GaveUp { actor }, json!({ "event": "gave_up", "actor": actor })),
            (NodeEvent::Stopped, json!({ "event": "stopped" })),
        ] {
            assert_eq!(read(&event), json);
        }
    }

    #[test]
    fn joined_serializes_reached_members_and_failed_seeds() {
        let failed = vec![("10.0.0.9:7946".to_owned(), JoinError::Timeout)];
        assert_eq!(
            read(&Joined { reached: vec![NodeId::new("n1", 1)], failed }),
            json!({
                "reached": [{ "name": "n1", "run": "0000000000000001" }],
                "failed": [{ "seed": "10.0.0.9:7946", "error": "timed out" }],
            })
        );
    }
}
