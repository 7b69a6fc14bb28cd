//! Raft replication between voters of the release and of the current code, and each version's use of the
//! other's files.

use memberlist_tests::agents::name;
use serde::Deserialize;
use serde_json::{Value, json};

use super::replicas::{REPLICAS, Replicas, Version};

/// A replicated list of the numbers from 0 to `length`.
struct Journal {
    replicas: Replicas,
    length: u64,
}

impl Journal {
    fn start(versions: [Version; 3]) -> Self {
        let mut replicas = Replicas::with_voters();
        for (number, version) in versions.into_iter().enumerate() {
            replicas.start(number, version);
        }
        replicas.wait_for_voters();
        Self { replicas, length: 0 }
    }

    fn append_through(&mut self, number: usize, count: u64) {
        let command = json!({ "command": "append", "from": self.length, "to": self.length + count });
        self.length += count;
        assert_eq!(self.replicas.call(number, command), self.length);
    }

    /// Appends entries until each running voter has compacted its current entries into a snapshot.
    fn append_until_compacted(&mut self, number: usize) {
        let names: Vec<_> = self.replicas.running().into_iter().map(name).collect();
        let logs = |status: &Value, end: &str| -> Vec<Option<u64>> {
            let voters = status["voters"].as_array().unwrap().iter();
            let running = voters.filter(|voter| names.iter().any(|name| voter["name"] == *name));
            running.map(|voter| voter["log"][end].as_u64()).collect()
        };
        let last = logs(&self.replicas.wait_for_voters(), "last").into_iter().flatten().max().unwrap();
        self.append_through(number, 60);
        self.replicas.wait_until("the logs are compacted", "raft_status", |replies| {
            logs(&replies[0][0], "first").iter().all(|first| *first > Some(last + 1))
        });
    }

    fn check(&mut self) {
        let expected: Value = (0..self.length).collect();
        for journal in self.replicas.call_all("read_journal") {
            assert_eq!(journal, expected);
        }
        self.replicas.assert_all_messages_were_decoded();
    }
}

/// Makes voter 0 the leader of voter 1, which needs a snapshot and then takes over.
fn replicate(leader: Version, follower: Version) {
    let mut journal = Journal::start([leader, follower, leader]);
    for number in REPLICAS {
        journal.append_through(number, 3);
    }
    journal.replicas.wait_for_voters();
    journal.replicas.leave(1);
    journal.append_until_compacted(0);
    journal.replicas.leave(2);

    // Voter 1 has missed entries, so it cannot win the election. Voter 0 needs its vote.
    journal.replicas.start(1, follower);
    assert_eq!(journal.replicas.wait_for_voters()["leader"], name(0));
    journal.append_through(1, 3);
    journal.check();

    // Voter 2 has missed entries, so all reads depend on the data that voter 1 received.
    journal.replicas.leave(0);
    journal.replicas.start(2, leader);
    assert_eq!(journal.replicas.wait_for_voters()["leader"], name(1));
    journal.check();
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn released_leader_replicates_its_log_and_snapshot_to_a_current_voter() {
    replicate(Version::Released, Version::Current);
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn current_leader_replicates_its_log_and_snapshot_to_a_released_voter() {
    replicate(Version::Current, Version::Released);
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn journal_keeps_each_entry_during_a_rolling_upgrade_and_a_rollback() {
    let mut replicas = Journal::start([Version::Released; 3]).replicas;
    let mut next = 0;
    // A leader that stops may leave the outcome of one write unknown. Such a number is in the journal at most once.
    let mut unknown = Vec::new();

    for version in [Version::Current, Version::Released] {
        for number in REPLICAS {
            let load = json!({ "command": "start_appends", "from": next });
            let written = replicas.under_load(number, load, |replicas| {
                replicas.leave(number);
                replicas.start(number, version);
            });
            let new_unknown = Vec::<u64>::deserialize(&written["unknown"]).unwrap();
            let end = written["next"].as_u64().unwrap();
            assert!(new_unknown.len() <= 1 && end > next + new_unknown.len() as u64, "{written}");
            unknown.extend(new_unknown);
            next = end;

            replicas.wait_for_voters();
            for journal in replicas.call_all("read_journal") {
                let journal = Vec::<u64>::deserialize(journal).unwrap();
                let is_expected = |entry: &u64| !unknown.contains(entry) || journal.contains(entry);
                assert_eq!(journal, Vec::from_iter((0..next).filter(is_expected)));
            }
        }
    }
    replicas.assert_all_messages_were_decoded();
}

/// Restarts all voters with the version `reader`, on the files that the version `writer` has left.
fn reopen(writer: Version, reader: Version) {
    let mut journal = Journal::start([writer; 3]);
    journal.append_until_compacted(0);
    journal.append_through(0, 3);
    let ids = |status: Value| -> Vec<Value> {
        status["voters"].as_array().unwrap().iter().map(|voter| voter["id"].clone()).collect()
    };
    let original_ids = ids(journal.replicas.wait_for_voters());

    // No process survives, so the files are the only source of the state.
    for number in REPLICAS {
        journal.replicas.kill(number);
    }
    for number in REPLICAS {
        journal.replicas.start(number, reader);
    }
    assert_eq!(ids(journal.replicas.wait_for_voters()), original_ids);
    journal.check();
    journal.append_through(1, 3);
    journal.check();
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn raft_files_of_the_release_keep_their_snapshot_log_and_voters() {
    reopen(Version::Released, Version::Current);
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn current_raft_files_keep_their_snapshot_log_and_voters_in_a_rollback() {
    reopen(Version::Current, Version::Released);
}
