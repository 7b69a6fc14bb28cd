//! Voters with real files and threads, on loopback.

use std::fs;
use std::path::Path;
use std::time::Duration;

use actix_memberlist::{Cluster, Config};
use actix_memberlist_raft::RowChange::CompareAndSwap;
use actix_memberlist_raft::internal::testing::openraft::StorageError;
use actix_memberlist_raft::internal::testing::openraft::testing::log::{StoreBuilder, Suite};
use actix_memberlist_raft::internal::testing::redb::{Database, TableDefinition};
use actix_memberlist_raft::internal::testing::{self, Log, Machine, Types};
use actix_memberlist_raft::{RaftLeaseStore, Rows, Voter, VoterError};
use memberlist_tests::directory::Directory;
use memberlist_tests::loopback::{WAIT_LIMIT, local, patient, real, started};

use crate::group::assert_error_contains;

struct InFiles;

impl StoreBuilder<Types, Log, Machine, Directory> for InFiles {
    async fn build(&self) -> Result<(Directory, Log, Machine), StorageError<Types>> {
        let directory = Directory::new();
        let (_, log, machine) = testing::open::<Rows>(directory.file("voter"), "a").await.unwrap();
        Ok((directory, log, machine))
    }
}

#[test]
fn store_passes_the_suite_of_openraft() {
    memberlist_tests::paused(Suite::test_all(InFiles)).unwrap();
}

async fn start(node: &Cluster, file: &Path) -> Result<Voter, VoterError> {
    RaftLeaseStore::new(node, ["a"]).voter(file).start().await
}

async fn swap(register: &RaftLeaseStore, number: u64, value: &'static str) {
    assert_eq!(
        register.write(&CompareAndSwap("key".into(), number, value.into()), WAIT_LIMIT).await,
        Ok(Some(true))
    );
}

async fn read(register: &RaftLeaseStore) -> (u64, bytes::Bytes) {
    register.read(&"key".into(), WAIT_LIMIT).await.unwrap()
}

#[test]
fn file_and_directories_are_created_and_survive_a_restart() {
    real(async {
        let (directory, node) = (Directory::new(), started(local("a")).await);
        let (file, register) = (directory.file("new/folders/voter"), RaftLeaseStore::new(&node, ["a"]));
        let voter = start(&node, &file).await.unwrap();
        swap(&register, 0, "x").await;
        assert_error_contains(start(&node, &file).await, "voter is in use by another voter");
        voter.stop().await;
        #[cfg(unix)]
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&file.metadata().unwrap()) & 0o777, 0o600);
        let _voter = start(&node, &file).await.unwrap();
        assert_eq!(read(&register).await, (1, "x".into()));
    });
}

/// Writes rows into the tables of a voter's file.
fn write_rows(file: &Path, meta: &[(&str, &[u8])], log: &[(u64, &[u8])], pieces: &[((u64, u64), &[u8])]) {
    let database = Database::create(file).unwrap();
    let transaction = database.begin_write().unwrap();
    {
        let mut table = transaction.open_table(TableDefinition::<&str, &[u8]>::new("meta")).unwrap();
        for (key, value) in meta {
            table.insert(key, value).unwrap();
        }

        let mut table = transaction.open_table(TableDefinition::<u64, &[u8]>::new("log")).unwrap();
        for (key, value) in log {
            table.insert(key, value).unwrap();
        }

        let mut table =
            transaction.open_table(TableDefinition::<(u64, u64), &[u8]>::new("snapshots")).unwrap();
        for (key, value) in pieces {
            table.insert(key, value).unwrap();
        }
    }
    transaction.commit().unwrap();
}

#[test]
fn file_of_format_1_opens_only_if_it_is_complete() {
    real(async {
        let (directory, node) = (Directory::new(), started(local("a")).await);
        // Voter 7 of group 9, in term 2. The snapshot covers entries 0 to 3.
        let list = b"\x01\x01\x07\x01\x07\x01a\x09";
        let snapshot = [b"\x01\x02\x07\x03\x01\x00\x07\x00", &list[..], b"\x09"].concat();
        let meta: [(_, &[u8]); 5] = [
            ("format", b"\x01"),
            ("identity", b"\x07\x08register\x01a"),
            ("vote", b"\x02\x07\x01"),
            ("purged", b"\x02\x07\x03"),
            ("snapshot", &snapshot),
        ];
        let membership = [b"\x02\x07\x06\x02", &list[..]].concat();
        let log: [(_, &[u8]); 3] =
            [(4, b"\x02\x07\x04\x00"), (5, b"\x02\x07\x05\x01\x08\x00\x03key\x05\x01y"), (6, &membership)];
        let pieces: [(_, &[u8]); 2] = [((4, 0), b"\x01\x03key"), ((4, 5), b"\x05\x01x\x44")];

        write_rows(&directory.file("short"), &meta, &log, &pieces[..1]);
        assert_error_contains(
            start(&node, &directory.file("short")).await,
            "incomplete snapshot: 5 of 9 bytes",
        );
        write_rows(&directory.file("unnumbered"), &meta[1..], &log, &pieces);
        assert_error_contains(start(&node, &directory.file("unnumbered")).await, "missing format version");

        write_rows(&directory.file("voter"), &meta, &log, &pieces);
        let _voter = start(&node, &directory.file("voter")).await.unwrap();
        assert_eq!(read(&RaftLeaseStore::new(&node, ["a"])).await, (6, "y".into()));
    });
}

#[test]
fn unusable_file_is_reported_with_the_reason() {
    real(async {
        let directory = Directory::new();
        let node = started(local("a")).await;
        let file = directory.file("voter");
        let voter = start(&node, &file).await.unwrap();
        swap(&RaftLeaseStore::new(&node, ["a"]), 0, "a value to be damaged").await;
        voter.stop().await;
        let whole = fs::read(&file).unwrap();

        let other = started(local("b")).await;
        assert_error_contains(
            start(&other, &file).await,
            "belongs to the node \"a\" in the group \"register\"",
        );

        let mut flipped = whole.clone();
        for at in (0..whole.len() - 7).filter(|at| whole[*at..].starts_with(b"damaged")) {
            flipped[at] ^= 1;
        }
        for damaged in [&flipped[..], &whole[..whole.len() / 2], b"some text"] {
            assert_error_contains(
                start(&node, &directory.write("damaged", damaged)).await,
                "damaged is damaged",
            );
        }
        assert_eq!(fs::read(directory.file("damaged")).unwrap(), b"some text");
        assert_error_contains(start(&node, &directory.write("empty", "")).await, "empty is damaged");
    });
}

#[test]
fn path_that_cannot_be_a_file_is_reported() {
    real(async {
        let directory = Directory::new();
        let node = started(local("a")).await;
        let file = directory.write("voter", "some text");

        assert_error_contains(start(&node, directory.path()).await, "cannot be opened");
        assert_error_contains(start(&node, &file.join("below")).await, "below cannot be");
    });
}

#[test]
fn file_of_a_later_format_is_reported_with_both_versions() {
    real(async {
        let directory = Directory::new();
        let node = started(local("a")).await;
        write_rows(&directory.file("later"), &[("format", b"\x02")], &[], &[]);
        assert_error_contains(
            start(&node, &directory.file("later")).await,
            "has format version 2, but this release reads version 1",
        );
    });
}

#[test]
fn bad_setting_is_refused_before_a_file_is_made() {
    real(async {
        let (directory, node) = (Directory::new(), started(local("a")).await);
        let voter =
            |node, names: &str| RaftLeaseStore::new(node, names.split(',')).voter(directory.file("voter"));
        assert_error_contains(voter(&node, " ").start().await, "a group must have 1 to 7 voters, got 0");
        assert_error_contains(voter(&node, "a,b,c,d,e,f,g,h").start().await, "got 8");
        assert_error_contains(
            voter(&node, "a").heartbeat(Duration::ZERO).start().await,
            "the heartbeat interval must be 10ms to 10s",
        );
        let modest = started(local("a").config(Config { max_message_size: 100_000, ..patient() })).await;
        assert_error_contains(voter(&modest, "a").start().await, "max_message_size of at least 1048576");
        assert_error_contains(voter(&node, "a").recover().await, "voter does not exist");
        assert_error_contains(
            RaftLeaseStore::new(&node, [""]).read(&"key".into(), WAIT_LIMIT).await,
            "no voter of the group",
        );
        node.shutdown().await;
        assert_error_contains(voter(&node, "a").start().await, "the node has stopped");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    });
}

#[test]
fn group_is_recovered_from_the_last_file() {
    real(async {
        let (directory, mut nodes, mut voters) = (Directory::new(), Vec::<Cluster>::new(), Vec::new());
        let register = |node: &Cluster| RaftLeaseStore::new(node, ["a", "b", "c"]);
        for name in ["a", "b", "c"] {
            let node = started(local(name)).await;
            if let Some(first) = nodes.first() {
                node.join(&[&first.view().local().addr.to_string()]).await.unwrap();
            }
            voters.push(register(&node).voter(directory.file(name)).start().await.unwrap());
            nodes.push(node);
        }
        let client = register(&nodes[0]);
        // With the third voter stopped, the write must reach the first voter's file.
        read(&client).await;
        voters.pop().unwrap().stop().await;
        read(&client).await;
        swap(&client, 0, "x").await;
        for voter in voters.drain(..) {
            voter.stop().await;
        }

        client.voter(directory.file("a")).recover().await.unwrap();
        voters.push(client.voter(directory.file("a")).start().await.unwrap());
        assert_eq!(read(&client).await, (1, "x".into()));
        let old = register(&nodes[1]).voter(directory.file("b")).start().await.unwrap();
        assert_error_contains(
            client.voters().add("b", WAIT_LIMIT).await,
            "its file belongs to another group",
        );
        old.stop().await;
        for (node, name) in nodes[1..].iter().zip(["b", "c"]) {
            voters.push(register(node).voter(directory.file(&format!("new-{name}"))).start().await.unwrap());
            client.voters().add(name, WAIT_LIMIT).await.unwrap();
        }
        voters.remove(0).stop().await;
        assert_eq!(read(&client).await, (1, "x".into()));
    });
}
