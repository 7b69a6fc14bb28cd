//! Shared maps, sets, cells and counters in a cluster of release 0.1.2 and the current code.

use std::collections::BTreeMap;

use serde_json::json;

use super::replicas::{REPLICAS, Replicas, Version};

/// What the replicas have written so far.
#[derive(Default)]
struct Expected {
    /// The label of each replica's latest write, which removes the label of its previous write.
    labels: BTreeMap<usize, String>,
    latest: Option<String>,
    writes: usize,
}

impl Expected {
    fn write(&mut self, replicas: &mut Replicas, number: usize) {
        self.writes += 1;
        let label = format!("write {} by {number}", self.writes);
        let replaces = self.labels.insert(number, label.clone());
        replicas.call(number, json!({ "command": "write_shared", "label": label, "replaces": replaces }));
        self.latest = Some(label);
    }

    fn wait_for_all_copies(&self, replicas: &mut Replicas) {
        let map: BTreeMap<_, _> = self.labels.values().map(|label| (label, label.len())).collect();
        let set: Vec<_> = map.keys().collect();
        let expected = json!({ "map": map, "set": set, "cell": self.latest, "counter": self.writes });
        replicas.wait_until(&format!("all copies are {expected}"), "read_shared", |copies| {
            copies.iter().all(|copy| *copy == expected)
        });
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn shared_values_survive_a_rolling_upgrade_and_a_rollback() {
    let (mut replicas, mut expected) = (Replicas::default(), Expected::default());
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
            for writer in REPLICAS {
                expected.write(&mut replicas, writer);
                expected.wait_for_all_copies(&mut replicas);
            }
        }
    }
    replicas.assert_all_messages_were_decoded();
}
