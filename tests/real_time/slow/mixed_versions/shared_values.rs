//! Shared maps, sets, cells and counters in a cluster of the release and the current code.

use std::collections::BTreeMap;
use std::ops::Range;

use memberlist_tests::agents::name;
use serde_json::{Value, json};

use super::replicas::{REPLICAS, Replicas, Version, poll};

/// What the replicas have written so far.
#[derive(Default)]
struct Expected {
    /// The label of each replica's latest write. Each write removes the label of that replica's previous
    /// write.
    labels: BTreeMap<usize, String>,
    latest: Option<String>,
    writes: usize,
    /// The writes before the latest reset of the counter.
    cleared: usize,
}

impl Expected {
    fn write(&mut self, replicas: &mut Replicas, number: usize) {
        self.writes += 1;
        let label = format!("write {} by {number}", self.writes);
        let replaces = self.labels.insert(number, label.clone());
        replicas.call(number, json!({ "command": "write_shared", "label": label, "replaces": replaces }));
        self.latest = Some(label);
    }

    fn clear_counter(&mut self, replicas: &mut Replicas, number: usize) {
        replicas.call(number, json!({ "command": "clear_counter" }));
        self.cleared = self.writes;
        self.wait_for_all_copies(replicas);
    }

    fn wait_for_all_copies(&self, replicas: &mut Replicas) {
        let map: BTreeMap<_, _> = self.labels.values().map(|label| (label, label.len())).collect();
        let set: Vec<_> = map.keys().collect();
        let counter = self.writes - self.cleared;
        let expected = json!({ "map": map, "set": set, "cell": self.latest, "counter": counter });
        replicas.wait_until(&format!("all copies are {expected}"), "read_shared", |copies| {
            copies.iter().all(|copy| *copy == expected)
        });
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn shared_values_survive_a_rolling_upgrade_and_a_rollback() {
    let mut replicas = Replicas::default();
    let mut expected = Expected::default();
    for number in REPLICAS {
        replicas.start(number, Version::Released);
    }
    for version in [Version::Current, Version::Released] {
        for number in REPLICAS {
            // A write immediately before the leave must reach the peers too.
            expected.write(&mut replicas, number);
            replicas.leave(number);
            replicas.start(number, version);
            expected.wait_for_all_copies(&mut replicas);
            expected.clear_counter(&mut replicas, number);
            for writer in REPLICAS {
                expected.write(&mut replicas, writer);
                expected.wait_for_all_copies(&mut replicas);
            }
        }
    }
    replicas.assert_all_messages_were_decoded();
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn map_file_with_a_partly_traced_type_opens_after_an_upgrade_and_a_rollback() {
    // A replica has files only if it is a voter.
    let mut replicas = Replicas::with_voters();
    let mut expected = json!({});
    for (round, version) in [Version::Released, Version::Current, Version::Released].into_iter().enumerate() {
        replicas.start(0, version);
        assert_eq!(replicas.call(0, json!({ "command": "read_shared" }))["map"], expected);

        let label = format!("write {round}");
        replicas.call(0, json!({ "command": "write_shared", "label": label }));
        expected[&label] = label.len().into();
        replicas.leave(0);
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn partly_traced_type_travels_in_both_directions() {
    let mut replicas = Replicas::default();
    replicas.start(0, Version::Released);
    replicas.start(1, Version::Current);
    replicas.wait_for_slots();

    assert_eq!(replicas.call_all("send_entries"), [1, 1]);
    replicas.wait_until("all entries have arrived", "read_inbox", |inboxes| {
        inboxes.iter().all(|inbox| *inbox == json!([1, 2, 3, 4]))
    });
    replicas.assert_all_messages_were_decoded();
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn last_broadcast_of_a_replica_reaches_the_other_version() {
    for versions in [[Version::Released, Version::Current], [Version::Current, Version::Released]] {
        let mut replicas = Replicas::default();
        replicas.start(0, versions[0]);
        replicas.start(1, versions[1]);
        replicas.wait_for_slots();

        replicas.exit_with(1, "broadcast_and_exit");
        replicas.wait_until("the broadcast has arrived", "read_inbox", |inboxes| inboxes == [json!([5])]);
    }
}

/// The ways to open the map `sessions`.
#[derive(Clone, Copy, Debug)]
enum Holder {
    Released,
    Current,
    CurrentWithTtl,
}

/// The warning that a holder logs if no peer confirms a handoff.
const HANDOFF_WARNING: &str = "no member confirmed the handoff of a shared value";

fn sessions(replicas: &mut Replicas, number: usize, action: Value) -> Value {
    replicas.call(number, json!({ "command": "sessions", "action": action }))
}

fn start_holder(replicas: &mut Replicas, number: usize, holder: Holder) {
    let (version, open) = match holder {
        Holder::Released => (Version::Released, "open"),
        Holder::Current => (Version::Current, "open"),
        Holder::CurrentWithTtl => (Version::Current, "open_with_ttl"),
    };
    replicas.start(number, version);
    sessions(replicas, number, json!(open));
}

/// The keys of the map `sessions`. Each write inserts keys at the end, and removes some at the start.
#[derive(Default)]
struct Keys(Range<u32>);

impl Keys {
    fn write(&mut self, replicas: &mut Replicas, number: usize, count: u32) {
        let Range { start, end } = self.0;
        self.0 = start + count / 4..end + count;
        sessions(replicas, number, json!({ "insert": end..self.0.end }));
        sessions(replicas, number, json!({ "remove": start..self.0.start }));
    }

    fn is_on(&self, replicas: &mut Replicas, number: usize) -> bool {
        sessions(replicas, number, json!("read")) == json!(Vec::from_iter(self.0.clone()))
    }
}

/// Checks replication between two holders: `first` writes alone, `second` fetches a copy, both write, and
/// `first` hands the map off.
fn replicate(first: Holder, second: Holder) {
    let mut replicas = Replicas::default();
    let mut keys = Keys::default();
    start_holder(&mut replicas, 0, first);
    keys.write(&mut replicas, 0, 4_000);
    start_holder(&mut replicas, 1, second);
    assert!(keys.is_on(&mut replicas, 1), "{second:?} had an incomplete copy after opening the map");

    for (writer, reader, holder) in [(1, 0, second), (0, 1, first)] {
        // A few writes travel by gossip, and many over a link.
        for count in [4, 2_000] {
            keys.write(&mut replicas, writer, count);
            let what = format!("{count} writes of {holder:?} have arrived");
            poll(&what, || keys.is_on(&mut replicas, reader), |has_arrived| *has_arrived);

            keys.write(&mut replicas, writer, count);
            let report = sessions(&mut replicas, writer, json!("flush"));
            assert_eq!(report, json!({ "is_complete": true, "confirmed": [name(reader)] }));
            assert!(keys.is_on(&mut replicas, reader), "{count} flushed writes are missing");
        }
    }

    keys.write(&mut replicas, 0, 4_000);
    let warnings = replicas.leave(0);
    assert!(!warnings.contains(HANDOFF_WARNING), "{warnings}");
    assert!(keys.is_on(&mut replicas, 1), "the last writes of {first:?} are missing after its leave");
    replicas.assert_all_messages_were_decoded();
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn map_replicates_from_the_release_to_the_current_code() {
    replicate(Holder::Released, Holder::Current);
    replicate(Holder::Released, Holder::CurrentWithTtl);
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn map_replicates_from_the_current_code_to_the_release() {
    replicate(Holder::Current, Holder::Released);
    replicate(Holder::CurrentWithTtl, Holder::Released);
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn release_takes_over_a_map_with_old_tombstones_without_fetching_them() {
    let mut replicas = Replicas::default().with_short_retention();
    let mut keys = Keys::default();
    start_holder(&mut replicas, 0, Holder::Current);
    keys.write(&mut replicas, 0, 4_000);
    let tombstones = || sessions(&mut replicas, 0, json!("tombstones"));
    poll("all tombstones are old", tombstones, |state| {
        state[0] == 1_000 && state[1].as_u64() >= Some(173_000)
    });

    start_holder(&mut replicas, 1, Holder::Released);
    assert!(keys.is_on(&mut replicas, 1));
    assert_eq!(sessions(&mut replicas, 1, json!("tombstones")), json!([0, 0]));

    let warnings = replicas.leave(0);
    assert!(!warnings.contains("shared value"), "{warnings}");
    assert!(keys.is_on(&mut replicas, 1));
    replicas.assert_all_messages_were_decoded();
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn current_node_does_not_confirm_the_hand_over_of_a_map_that_it_has_not_opened() {
    let mut replicas = Replicas::default();
    replicas.start(0, Version::Current);
    start_holder(&mut replicas, 1, Holder::Released);
    Keys::default().write(&mut replicas, 1, 4);
    let warnings = replicas.leave(1);
    assert!(warnings.contains(HANDOFF_WARNING), "{warnings}");
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn flush_waits_for_a_released_holder_that_has_only_read_the_map() {
    let mut replicas = Replicas::default();
    let mut keys = Keys::default();
    start_holder(&mut replicas, 0, Holder::Current);
    start_holder(&mut replicas, 1, Holder::Released);
    keys.write(&mut replicas, 0, 4);
    let report = sessions(&mut replicas, 0, json!("flush"));
    assert_eq!(report, json!({ "is_complete": true, "confirmed": [name(1)] }));
    assert!(keys.is_on(&mut replicas, 1));
}
