//! Raft replication between voters of a release and of the current code, and each version's use of the
//! other's files.

use memberlist_tests::agents::name;
use serde_json::{Value, json};

use super::replicas::{REPLICAS, Replicas, Version};

/// A replicated list of the numbers from 0 to `length`.
struct Journal {
    replicas: Replicas,
    length: u64,
}

impl Journal {
    fn start(release: &'static str, versions: [Version; 3]) -> Self {
        let mut replicas = Replicas::with_voters(release);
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
fn replicate(release: &'static str, leader: Version, follower: Version) {
    let mut journal = Journal::start(release, [leader, follower, leader]);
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

fn released_leader_replicates_its_log_and_snapshot_to_a_current_voter(release: &'static str) {
    replicate(release, Version::Released, Version::Current);
}

fn current_leader_replicates_its_log_and_snapshot_to_a_released_voter(release: &'static str) {
    replicate(release, Version::Current, Version::Released);
}

/// Restarts all voters with the version `reader`, on the files that the version `writer` has left.
fn reopen(release: &'static str, writer: Version, reader: Version) {
    let mut journal = Journal::start(release, [writer; 3]);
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

fn raft_files_of_the_release_keep_their_snapshot_log_and_voters(release: &'static str) {
    reopen(release, Version::Released, Version::Current);
}

fn current_raft_files_keep_their_snapshot_log_and_voters_in_a_rollback(release: &'static str) {
    reopen(release, Version::Current, Version::Released);
}

// The redb of 0.1.2 cannot open a file that a later version has created.
tests_against!(
    v0_1_2,
    "0.1.2",
    released_leader_replicates_its_log_and_snapshot_to_a_current_voter,
    current_leader_replicates_its_log_and_snapshot_to_a_released_voter,
    raft_files_of_the_release_keep_their_snapshot_log_and_voters,
);

since_0_1_3!(
    released_leader_replicates_its_log_and_snapshot_to_a_current_voter,
    current_leader_replicates_its_log_and_snapshot_to_a_released_voter,
    raft_files_of_the_release_keep_their_snapshot_log_and_voters,
    current_raft_files_keep_their_snapshot_log_and_voters_in_a_rollback,
);
