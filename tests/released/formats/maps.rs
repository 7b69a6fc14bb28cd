//! The files and journals of shared values.

use std::fs;
use std::time::Duration;

use actix_memberlist::internal::with_journal_from;
use actix_memberlist::{Cluster, MapOptions, SharedCell, SharedCounter, SharedMap, SharedSet};
use memberlist_protocol::sync::lww_map::LwwMap;
use memberlist_protocol::sync::map_file::MapFile;
use memberlist_protocol::sync::map_file::journal::{self, Replay};
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::description::Description;
use memberlist_tests::directory::Directory;

use super::{Files, TIMEOUT, in_real_time, lone_node, lone_node_at};

const VALUES: [&str; 4] = ["values.map", "values.set", "values.cell", "values.counter"];
const JOURNALED: [&str; 2] = ["journaled.map", "journaled.map.journal"];
const ALL_FIELDS: &str = "all-fields.map";
const ALL_RECORDS: &str = "all-records.journal";

/// Asserts that a release would accept the `current` file in place of the file that it has written.
pub(super) fn assert_same_form(current: &[u8], released: &[u8]) {
    let form = |bytes| {
        let file = MapFile::read(bytes).unwrap();
        // The name is the path of a type, which comparisons ignore.
        let Schema { message, result, .. } = Description::read(&file.types).unwrap().baseline;
        (file.name, file.label, file.ttl, message, result)
    };
    assert_eq!(form(current), form(released));
    assert_eq!(MapFile::read(released).unwrap().to_bytes(), released);
}

/// Returns the Unix time at which a file was written.
pub(super) fn written_at(file: &[u8]) -> Duration {
    let file = MapFile::read(file).unwrap();
    Duration::from_micros(file.writes.iter().map(|write| write.time()).fold(file.last_sync, u64::max))
}

struct Values {
    map: SharedMap<String, u32>,
    set: SharedSet<String>,
    cell: SharedCell<String>,
    counter: SharedCounter,
}

impl Values {
    async fn open(node: &Cluster, directory: &Directory) -> Self {
        let [map, set, cell, counter] = VALUES.map(|name| MapOptions::new().persist(directory.file(name)));
        Self {
            map: node.shared_map_with("map", map.ttl(Duration::from_secs(3600))).await.unwrap(),
            set: node.shared_set_with("set", set).await.unwrap(),
            cell: node.shared_cell_with("cell", cell).await.unwrap(),
            counter: node.shared_counter_with("counter", counter).await.unwrap(),
        }
    }
}

async fn write_values() -> Directory {
    let directory = Directory::new();
    let node = lone_node().start().await.unwrap();
    let Values { map, set, cell, counter } = Values::open(&node, &directory).await;
    for (key, value) in [("kept", 300), ("removed", 2)] {
        map.insert(key.to_owned(), value).unwrap();
        set.insert(key.to_owned()).unwrap();
    }
    map.remove("removed").unwrap();
    set.remove("removed").unwrap();
    cell.set("value".to_owned()).unwrap();
    counter.add(7).unwrap();
    counter.add(-2).unwrap();

    let reports =
        tokio::join!(map.close(TIMEOUT), set.close(TIMEOUT), cell.close(TIMEOUT), counter.close(TIMEOUT));
    for report in <[_; 4]>::from(reports) {
        assert_eq!(report.save_error, None);
    }
    node.shutdown().await;
    directory
}

#[test]
fn map_files_of_each_release_restore_each_kind_of_shared_value() {
    in_real_time(async {
        let current = write_values().await;
        for files in Files::of_all(&current, &VALUES) {
            for name in VALUES {
                assert_same_form(&fs::read(current.file(name)).unwrap(), &files.bytes(name));
            }

            let copy = files.copy(&VALUES);
            let node = lone_node_at(written_at(&files.bytes(VALUES[0]))).start().await.unwrap();
            let Values { map, set, cell, counter } = Values::open(&node, &copy).await;
            assert_eq!(map.to_vec(), [("kept".to_owned(), 300)]);
            assert_eq!(set.to_vec(), ["kept"]);
            assert_eq!(cell.get().as_deref(), Some("value"));
            assert_eq!(counter.get(), 5);
            node.shutdown().await;
        }
    });
}

async fn open_journaled(node: &Cluster, directory: &Directory) -> SharedMap<u32, String> {
    let options = MapOptions::new().persist(directory.file(JOURNALED[0]));
    node.shared_map_with("journaled", with_journal_from(options, 64)).await.unwrap()
}

/// Returns the files that a crash would leave. The journal replaces one entry, removes one and adds one.
async fn write_journaled() -> Directory {
    let live = Directory::new();
    let node = lone_node().start().await.unwrap();
    let map = open_journaled(&node, &live).await;
    let save = async || assert_eq!(map.flush(TIMEOUT).await.save_error, None);
    for key in 0..20 {
        map.insert(key, "base".to_owned()).unwrap();
    }
    save().await;
    map.insert(0, "replaced".to_owned()).unwrap();
    map.remove(&1).unwrap();
    save().await;
    map.insert(20, "added".to_owned()).unwrap();
    save().await;

    let written = Directory::new();
    for name in JOURNALED {
        fs::copy(live.file(name), written.file(name)).unwrap();
    }
    node.shutdown().await;
    written
}

#[test]
fn journals_of_each_release_restore_the_changes_after_the_base() {
    let mut expected = vec![(0, "replaced".to_owned())];
    expected.extend((2..20).map(|key| (key, "base".to_owned())));
    expected.push((20, "added".to_owned()));

    in_real_time(async {
        let current = write_journaled().await;
        for files in Files::of_all(&current, &JOURNALED) {
            let base = files.bytes(JOURNALED[0]);
            assert_same_form(&fs::read(current.file(JOURNALED[0])).unwrap(), &base);
            assert!(MapFile::read(&base).unwrap().writes.len() <= 20, "the base must lack the last change");

            let copy = files.copy(&JOURNALED);
            let node = lone_node_at(written_at(&base)).start().await.unwrap();
            let mut entries = open_journaled(&node, &copy).await.to_vec();
            entries.sort();
            assert_eq!(entries, expected);
            node.shutdown().await;
        }
    });
}

/// Returns a file in which each field has another value, so that two swapped fields change its bytes.
fn all_fields(first: u64) -> MapFile {
    let map = LwwMap::default();
    MapFile {
        name: "name".to_owned(),
        label: "label".to_owned(),
        types: b"types".to_vec(),
        ttl: Some(first),
        expired_before: first + 1,
        last_sync: first + 2,
        origin: first + 3,
        gap: Some((first + 4, first + 5)),
        writes: vec![map.write(b"key", Some(b"value"), first + 6), map.write(b"removed", None, first + 7)],
    }
}

#[test]
fn map_file_with_all_fields_has_the_bytes_of_each_release() {
    let bytes = all_fields(1).to_bytes();
    let current = Directory::new();
    current.write(ALL_FIELDS, &bytes);

    for files in Files::of_all(&current, &[ALL_FIELDS]) {
        let released = files.bytes(ALL_FIELDS);
        assert_eq!(MapFile::read(&released), Ok(all_fields(1)));
        assert_eq!(bytes, released);
    }
}

#[test]
fn journal_with_all_records_has_the_bytes_of_each_release() {
    let checksums = [all_fields(1), all_fields(11)].map(|base| journal::checksum_of(&base.to_bytes()));
    let changes = all_fields(21);
    let bytes =
        [journal::start(checksums[0]), journal::changes_record(&changes), journal::base_record(checksums[1])]
            .concat();
    let current = Directory::new();
    current.write(ALL_RECORDS, &bytes);

    for files in Files::of_all(&current, &[ALL_RECORDS]) {
        let released = files.bytes(ALL_RECORDS);
        for checksum in checksums {
            let mut replayed = MapFile::default();
            assert_eq!(journal::replay(&mut replayed, checksum, &released), Ok(Replay::Complete));
            assert_eq!(replayed, changes);
        }
        assert_eq!(bytes, released);
    }
}
