//! The file of a Raft voter, with a snapshot and a log. The fixtures are compressed with LZ4.

use std::fs;
use std::path::Path;

use actix_memberlist::Cluster;
use actix_memberlist_raft::internal::testing::redb::{
    Database, ReadableDatabase, ReadableTable, TableDefinition, TableHandle,
};
use actix_memberlist_raft::{RaftLeaseStore, RowChange, Voter};
use memberlist_tests::directory::Directory;

use super::{Files, TIMEOUT, in_real_time, lone_node, wait_until};

const FILE: &str = "register.raft.lz4";

/// The log holds about 15 entries, so the early rows are only in the snapshot.
const LOG_SIZE: usize = 4096;
const ROWS: u8 = 24;

/// The position of the version of redb's own format, in the first commit slot of the header.
const REDB_VERSION_OFFSET: usize = 64;

async fn start(path: &Path) -> (Cluster, RaftLeaseStore, Voter) {
    let node = lone_node().start().await.unwrap();
    let store = RaftLeaseStore::new(&node, ["a"]);
    let voter = store.voter(path).log_size(LOG_SIZE).start().await.unwrap();
    (node, store, voter)
}

async fn write() -> Vec<u8> {
    let directory = Directory::new();
    let path = directory.file("register");
    let (node, store, voter) = start(&path).await;
    let insert = async |row: u8| {
        let change = RowChange::CompareAndSwap(format!("row-{row}"), 0, vec![row; 3].into());
        assert_eq!(store.write(&change, TIMEOUT).await.unwrap(), Some(true));
    };

    for row in 1..ROWS {
        insert(row).await;
    }
    let log = async || store.voters().status(TIMEOUT).await.voters[0].log;
    wait_until("the log is compacted", async || log().await.is_some_and(|log| log.first > 0)).await;
    // This row is only in the log.
    insert(ROWS).await;

    voter.stop().await;
    node.shutdown().await;
    fs::read(path).unwrap()
}

/// What a release requires of a file. The fixture `raft.txt` describes the records.
struct Layout {
    redb_version: u8,
    tables: Vec<String>,
    format: Vec<u8>,
    meta_keys: Vec<String>,
}

impl Layout {
    fn of(file: &[u8]) -> Self {
        let directory = Directory::new();
        let database = Database::open(directory.write("copy", file)).unwrap();
        let transaction = database.begin_read().unwrap();

        // Opening a table fails if its types have changed.
        let meta = transaction.open_table(TableDefinition::<&str, &[u8]>::new("meta")).unwrap();
        let log = transaction.open_table(TableDefinition::<u64, &[u8]>::new("log")).unwrap();
        let snapshots =
            transaction.open_table(TableDefinition::<(u64, u64), &[u8]>::new("snapshots")).unwrap();
        assert!(log.first().unwrap().is_some() && snapshots.first().unwrap().is_some());

        Self {
            redb_version: file[REDB_VERSION_OFFSET],
            tables: transaction.list_tables().unwrap().map(|table| table.name().to_owned()).collect(),
            format: meta.get("format").unwrap().unwrap().value().to_vec(),
            meta_keys: meta.iter().unwrap().map(|row| row.unwrap().0.value().to_owned()).collect(),
        }
    }
}

#[test]
fn raft_files_of_each_release_restore_the_snapshot_and_the_log() {
    in_real_time(async {
        let written = write().await;
        let layout = Layout::of(&written);
        let current = Directory::new();
        current.write(FILE, lz4_flex::block::compress_prepend_size(&written));

        for files in Files::of_all(&current, &[FILE]) {
            let file = lz4_flex::block::decompress_size_prepended(&files.bytes(FILE)).unwrap();
            let released = Layout::of(&file);
            assert_eq!(layout.redb_version, released.redb_version);
            assert_eq!(layout.tables, released.tables);
            assert_eq!(layout.format, released.format);
            // Releases ignore added keys.
            assert!(
                released.meta_keys.iter().all(|key| layout.meta_keys.contains(key)),
                "{:?}",
                layout.meta_keys
            );

            let copy = Directory::new();
            let (node, store, voter) = start(&copy.write("register", file)).await;
            for row in 1..=ROWS {
                let found = store.read(&format!("row-{row}"), TIMEOUT).await.unwrap();
                assert_eq!(found, (1, vec![row; 3].into()));
            }
            voter.stop().await;
            node.shutdown().await;
        }
    });
}
