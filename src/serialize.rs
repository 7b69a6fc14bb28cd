//! `Serialize` implementations of members, views and suspicions, for JSON. Instants are serialized as seconds
//! ago, and names as strings. The key `run` holds a node's instance ID, which changes each time the node starts.

use std::time::SystemTime;

use data_encoding::HEXLOWER;
use serde::ser::{SerializeMap, SerializeStruct};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::membership::accusation::{AccusationOutcome, MemberAccusations};
use crate::membership::{Accusation, Evidence, Member, MemberState, Name, NodeId, View};
use crate::util::elapsed::elapsed_seconds;

impl Serialize for Name {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(self)
    }
}

/// Serializes as `"alive"`, `"suspect"`, `"dead"` or `"left"`.
impl Serialize for MemberState {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

/// Serializes as `{"name":"n4","run":"00c5b1f20a7d93e4"}`.
impl Serialize for NodeId {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut node = to.serialize_struct("NodeId", 2)?;
        node.serialize_field("name", self.name())?;
        node.serialize_field("run", &format_run(self))?;
        node.end()
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(rename = "NodeId")]
        struct Fields {
            name: String,
            #[serde(deserialize_with = "parse_run")]
            run: u64,
        }

        Fields::deserialize(from).map(|Fields { name, run }| Self::new(name, run))
    }
}

fn parse_run<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    let digits = String::deserialize(from)?;
    u64::from_str_radix(&digits, 16)
        .map_err(|_| de::Error::custom("the run of a node must be a hexadecimal number of 64 bits"))
}

/// Formats the instance ID as 16 hexadecimal digits, because many JSON parsers lack 64-bit integers.
fn format_run(id: &NodeId) -> String {
    format!("{:016x}", id.run())
}

/// Serializes as
/// `{"name":"n4","addr":"10.0.0.4:7946","state":"dead","seconds_in_state":130.2,"phase":"serving","tags":{"role":"web"},
/// "meta":"v2","incarnation":3,"run":"00c5b1f20a7d93e4","protocol_version":1,"delegate_version":0}`.
///
/// If the member's start time is known, `started` holds it as Unix time in seconds. Metadata that is not
/// UTF-8 is in `meta_hex` instead of `meta`. Both keys are omitted if the metadata is empty.
impl Serialize for Member {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut member = to.serialize_map(None)?;
        member.serialize_entry("name", self.name())?;
        member.serialize_entry("addr", &self.addr)?;
        member.serialize_entry("state", &self.state)?;
        member.serialize_entry("seconds_in_state", &elapsed_seconds(self.since))?;
        member.serialize_entry("phase", &format_args!("{}", self.phase()))?;
        member.serialize_entry("tags", self.tags())?;

        match str::from_utf8(self.meta()) {
            Ok("") => {}
            Ok(text) => member.serialize_entry("meta", text)?,
            Err(_) => member.serialize_entry("meta_hex", &HEXLOWER.encode(self.meta()))?,
        }
        if let Some(started) = self.started() {
            let unix_time = started.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            member.serialize_entry("started", &unix_time.as_secs())?;
        }

        member.serialize_entry("incarnation", &self.incarnation)?;
        member.serialize_entry("run", &format_run(&self.id))?;
        member.serialize_entry("protocol_version", &self.versions.protocol.current)?;
        member.serialize_entry("delegate_version", &self.versions.delegate.current)?;
        member.end()
    }
}

/// Serializes as `{"rev":12,"local":"n1","members":[..]}`, with the members sorted by name.
impl Serialize for View {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut members: Vec<_> = self.all().collect();
        members.sort_unstable_by_key(|member| member.name());
        let mut view = to.serialize_struct("View", 3)?;
        view.serialize_field("rev", &self.rev())?;
        view.serialize_field("local", self.local().name())?;
        view.serialize_field("members", &members)?;
        view.end()
    }
}

/// Serializes as `{"kind":"no_answer","direct":true,"helpers":3,"nacks":2,"healthy":true,"text":".."}`.
///
/// The kind `unreachable` has the extra fields `at`, `here` and `port`. All other kinds have only `kind` and
/// `text`.
impl Serialize for Evidence {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut evidence = to.serialize_map(None)?;
        evidence.serialize_entry("kind", self.kind())?;

        if let Self::NoAnswer { direct, helpers, nacks, healthy } = self {
            evidence.serialize_entry("direct", direct)?;
            evidence.serialize_entry("helpers", helpers)?;
            evidence.serialize_entry("nacks", nacks)?;
            evidence.serialize_entry("healthy", healthy)?;
        }
        if let Self::Unreachable { at, here, port } = self {
            evidence.serialize_entry("at", at)?;
            evidence.serialize_entry("here", here)?;
            evidence.serialize_entry("port", port)?;
        }

        evidence.serialize_entry("text", &format_args!("{self}"))?;
        evidence.end()
    }
}

/// Serializes as `{"kind":"dead","seconds_ago":126.1}`. The kind `open` has no `seconds_ago`.
impl Serialize for AccusationOutcome {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let (kind, at) = match self {
            Self::Open => ("open", None),
            Self::Refuted(at) => ("refuted", Some(at)),
            Self::Dead(at) => ("dead", Some(at)),
            Self::Left(at) => ("left", Some(at)),
        };
        let mut outcome = to.serialize_map(None)?;
        outcome.serialize_entry("kind", kind)?;
        if let Some(at) = at {
            outcome.serialize_entry("seconds_ago", &elapsed_seconds(*at))?;
        }
        outcome.end()
    }
}

/// Serializes as `{"by":"n3","confirmed_by":["n5","n2"],"evidence":{..},"seconds_ago":130.2}`.
impl Serialize for Accusation {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Reported::new(self, None).serialize(to)
    }
}

/// Serializes as `{"member":{"name":"n4","run":".."},"accusations":[..]}`. The entries are ordered oldest
/// first, and each has an `outcome`.
impl Serialize for MemberAccusations {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let accusations: Vec<_> = self
            .accusations
            .iter()
            .map(|(accusation, outcome)| Reported::new(accusation, Some(outcome)))
            .collect();
        let mut history = to.serialize_struct("Why", 2)?;
        history.serialize_field("member", &self.member)?;
        history.serialize_field("accusations", &accusations)?;
        history.end()
    }
}

/// The serialized form of a suspicion, with an optional outcome.
#[derive(Serialize)]
struct Reported<'a> {
    by: &'a Name,
    confirmed_by: &'a [Name],
    evidence: Evidence,
    seconds_ago: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'a AccusationOutcome>,
}

impl<'a> Reported<'a> {
    fn new(accusation: &'a Accusation, outcome: Option<&'a AccusationOutcome>) -> Self {
        let Accusation { by, confirmed_by, evidence, at } = accusation;
        Self { by, confirmed_by, evidence: *evidence, seconds_ago: elapsed_seconds(*at), outcome }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use bytes::Bytes;
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};
    use serde_json::{Value, json};

    use super::*;
    use crate::membership::{MemberMap, Tags};

    fn member(name: &str) -> Member {
        let since = Instant::now() - Duration::from_millis(130_200);
        Member::new(NodeId::new(name, 0xc5b1), "10.0.0.4:7946".parse().unwrap(), 3, since)
    }

    /// Converts `value` to JSON, and removes the elapsed-time field named `span`. That field is returned
    /// separately, because its value depends on when the test runs.
    fn read(value: &impl Serialize, span: &str) -> (Value, f64) {
        let mut value: Value = serde_json::from_str(&serde_json::to_string(value).unwrap()).unwrap();
        let seconds = value.as_object_mut().unwrap().remove(span).unwrap();
        (value, seconds.as_f64().unwrap())
    }

    #[test]
    fn a_member_has_its_fields_by_name() {
        let mut member = member("n4").with_state(MemberState::Dead, 3, member("n4").since);
        member.tags = Tags::from([("role".into(), "web".into())]).into();
        let (value, seconds) = read(&Arc::new(member.clone()), "seconds_in_state");
        assert_eq!(
            value,
            json!({
                "name": "n4", "addr": "10.0.0.4:7946", "state": "dead", "tags": { "role": "web" }, "incarnation": 3,
                "run": "000000000000c5b1", "protocol_version": 1, "delegate_version": 0, "phase": "serving",
            })
        );
        assert!((130.2..190.0).contains(&seconds), "{seconds}");

        member.meta = Bytes::from_static(b"v2").into();
        assert_eq!(read(&member, "seconds_in_state").0["meta"], "v2");
        member.meta = Bytes::from_static(b"\xff\x00").into();
        let value = read(&member, "seconds_in_state").0;
        assert_eq!((&value["meta"], &value["meta_hex"]), (&Value::Null, &json!("ff00")));
    }

    #[test]
    fn evidence_and_outcomes_have_their_kinds_and_fields_by_name() {
        let unreachable = Evidence::Unreachable { at: "10.0.0.4:1".parse().unwrap(), here: true, port: 2 };
        let text = unreachable.to_string();
        assert_eq!(
            json!(unreachable),
            json!({ "kind": "unreachable", "at": "10.0.0.4:1", "here": true, "port": 2, "text": text })
        );
        assert_eq!(json!(Evidence::Replaced)["kind"], "replaced");
        assert_eq!(json!(Evidence::Probation)["kind"], "probation");
        assert_eq!(
            read(&AccusationOutcome::Left(Instant::now()), "seconds_ago").0,
            json!({ "kind": "left" })
        );
    }

    #[test]
    fn member_strings_round_trip() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for _ in 0..500 {
            let mut text =
                || -> String { (0..rng.random_range(1..20)).map(|_| rng.random::<char>()).collect() };
            let (name, key, value, meta) = (text(), text(), text(), text());
            let mut member = member(&name);
            member.tags = Tags::from([(key.clone(), value.clone())]).into();
            member.meta = Bytes::from(meta.clone()).into();
            let (read, _) = read(&member, "seconds_in_state");
            assert_eq!(
                (&read["name"], &read["tags"], &read["meta"]),
                (&json!(name), &json!({ key: value }), &json!(meta))
            );
        }
    }

    #[test]
    fn view_members_are_sorted_by_name() {
        let mut roster = MemberMap::new(1);
        for i in 0..100 {
            roster.put(Arc::new(member(&format!("n{i:02}"))));
        }
        let view = View::new(12, Arc::new(member("n07")), roster);
        let value = serde_json::to_value(&view).unwrap();
        assert_eq!((&value["rev"], &value["local"]), (&json!(12), &json!("n07")));
        let names =
            value["members"].as_array().unwrap().iter().map(|member| member["name"].as_str().unwrap());
        assert!(names.eq((0..100).map(|i| format!("n{i:02}"))));
        // A selection of members can be serialized too.
        let all = serde_json::to_value(view.all().collect::<Vec<_>>()).unwrap();
        assert_eq!(all.as_array().unwrap().len(), 100);
    }

    #[test]
    fn accusations_are_serialized_with_accuser_evidence_and_outcome() {
        // An instant in the future is serialized as 0 seconds ago.
        let later = Instant::now() + Duration::from_secs(3600);
        let accusation =
            |evidence| Accusation { by: "n3".into(), confirmed_by: vec!["n5".into()], evidence, at: later };
        let silent = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 2, healthy: true };
        let accusations = vec![
            (accusation(silent), AccusationOutcome::Refuted(later)),
            (accusation(Evidence::Refused), AccusationOutcome::Open),
        ];
        let refused = json!({ "kind": "refused", "text": "its host refused the connection" });
        assert_eq!(
            serde_json::to_value(&accusations[1].0).unwrap(),
            json!({ "by": "n3", "confirmed_by": ["n5"], "evidence": refused, "seconds_ago": 0.0 })
        );
        assert_eq!(
            serde_json::to_value(MemberAccusations { member: NodeId::new("n4", 1), accusations }).unwrap(),
            json!({
                "member": { "name": "n4", "run": "0000000000000001" },
                "accusations": [
                    {
                        "by": "n3", "confirmed_by": ["n5"], "seconds_ago": 0.0,
                        "evidence": {
                            "kind": "no_answer", "direct": true, "helpers": 3, "nacks": 2, "healthy": true,
                            "text": "no answer, and 2 of 3 indirect probes also failed",
                        },
                        "outcome": { "kind": "refuted", "seconds_ago": 0.0 },
                    },
                    {
                        "by": "n3", "confirmed_by": ["n5"], "seconds_ago": 0.0, "evidence": refused,
                        "outcome": { "kind": "open" },
                    },
                ],
            })
        );
    }
}
