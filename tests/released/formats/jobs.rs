//! The record of a scheduled job, in a progress file and in a row of a lease store.

use std::time::{Duration, SystemTime};

use actix_memberlist::internal::decode_value;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, ClusterBuilder, Json, MapOptions};
use actix_memberlist_services::{MemoryLeaseStore, Run, Schedule, ScheduledJob, Services};
use memberlist_protocol::sync::map_file::MapFile;
use memberlist_tests::directory::Directory;
use memberlist_tests::{ms, paused, secs};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::maps::assert_same_form;
use super::{Files, TIMEOUT, lone_node, lone_node_at, rows};

const PROGRESS_FILE: &str = "report.progress";
const ROWS: &str = "report.rows";
const ROW_NAMES: [&str; 2] = ["schedule/report", "job/report"];

enum Storage {
    File(MemoryStore),
    Rows(MemoryLeaseStore),
}

/// A node with a job that is due every second.
struct Scheduler {
    runs: mpsc::UnboundedReceiver<Run>,
    _running: (Cluster, Services, ScheduledJob),
}

impl Scheduler {
    async fn start(builder: ClusterBuilder, storage: &Storage) -> Self {
        let node = builder.start().await.unwrap();
        let services = Services::start(&node).await.unwrap();
        let (sender, runs) = mpsc::unbounded_channel();
        let schedule = Schedule::every(secs(1));
        let job = match storage {
            Storage::File(store) => {
                let options = MapOptions::new().persist_in_memory(store.clone());
                let builder = services.schedule("report", schedule).progress_options(options);
                builder.catch_up(300).start(async move |run| _ = sender.send(run)).await
            }
            Storage::Rows(store) => {
                let builder = services.fenced(store.clone()).schedule("report", schedule);
                builder.catch_up(300).start(async move |run, _| _ = sender.send(run)).await
            }
        };
        Self { runs, _running: (node, services, job.unwrap()) }
    }

    async fn next_run(&mut self) -> Run {
        timeout(TIMEOUT, self.runs.recv()).await.unwrap().unwrap()
    }

    /// Returns between two runs, when the record is saved.
    async fn run_twice(&mut self) {
        self.next_run().await;
        self.next_run().await;
        sleep(ms(500)).await;
    }
}

/// Asserts that a new node continues with the occurrence after the last success in the record.
async fn assert_resumes(storage: Storage, record: &Value) {
    let success = Duration::from_millis(record["last_success"]["occurrence"].as_u64().unwrap());
    let mut scheduler = Scheduler::start(lone_node_at(success + secs(10)), &storage).await;
    let run = scheduler.next_run().await;
    assert_eq!(run.previous_success(), Some(SystemTime::UNIX_EPOCH + success));
    assert_eq!(run.scheduled_for(), SystemTime::UNIX_EPOCH + success + secs(1));
}

/// Asserts that `current` has each field of `released`. Only the numbers, which are mostly times, may differ.
fn assert_has_fields(current: &Value, released: &Value) {
    match released {
        Value::Object(fields) => {
            for (name, field) in fields {
                let found = current.get(name).unwrap_or_else(|| panic!("{current} lacks the field {name}"));
                assert_has_fields(found, field);
            }
        }
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(at, item)| assert_has_fields(&current[at], item))
        }
        Value::Number(_) => assert!(current.is_u64(), "{current} is not a number"),
        _ => assert_eq!(current, released),
    }
}

fn record_in_file(file: &[u8]) -> Value {
    let file = MapFile::read(file).unwrap();
    decode_value::<Json<Value>>(file.writes[0].value().unwrap()).unwrap().0
}

fn record_in_rows(text: &str) -> Value {
    serde_json::from_slice(&rows::parse(text)[0].value).unwrap()
}

#[test]
fn progress_files_of_each_release_resume_the_job() {
    let written = paused(async {
        let store = MemoryStore::new();
        let mut scheduler = Scheduler::start(lone_node(), &Storage::File(store.clone())).await;
        scheduler.run_twice().await;
        store.record().unwrap()
    });
    let current = Directory::new();
    current.write(PROGRESS_FILE, &written);

    for files in Files::of_all(&current, &[PROGRESS_FILE]) {
        let released = files.bytes(PROGRESS_FILE);
        let record = record_in_file(&released);
        assert_same_form(&written, &released);
        assert_has_fields(&record_in_file(&written), &record);

        let store = MemoryStore::new();
        store.put(Some(released));
        paused(assert_resumes(Storage::File(store), &record));
    }
}

#[test]
fn job_rows_of_each_release_resume_the_job() {
    let written = paused(async {
        let store = MemoryLeaseStore::default();
        let mut scheduler = Scheduler::start(lone_node(), &Storage::Rows(store.clone())).await;
        scheduler.run_twice().await;
        rows::dump(&store, &ROW_NAMES).await
    });
    let current = Directory::new();
    current.write(ROWS, &written);

    for files in Files::of_all(&current, &[ROWS]) {
        let released = files.text(ROWS);
        let record = record_in_rows(&released);
        assert_has_fields(&record_in_rows(&written), &record);
        paused(async { assert_resumes(Storage::Rows(rows::restore(&released).await), &record).await });
    }
}
