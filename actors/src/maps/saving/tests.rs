use super::*;
use crate::runtime::store::{Base, MapStore, MemoryStore};

const KIB: usize = 1024;

fn file_with_revision(revision: u64) -> FileState {
    let store = MapStore::in_memory(MemoryStore::default(), "map");
    let file = FileState::new(store, 0, false, false);
    file.saved.set(SavedState { revision, ..SavedState::default() });
    file
}

fn intact_files(base_len: usize, journal_len: usize) -> Files {
    Files { base: Base { checksum: 0, len: base_len }, journal_len, is_intact: true, ..Files::default() }
}

#[test]
fn revision_is_saved_once_the_file_has_reached_it() {
    let file = file_with_revision(5);
    assert!(file.is_settled(5));
    assert_eq!(file.save_error(5), None);

    assert!(!file.is_settled(6));
    assert_eq!(file.save_error(6).unwrap(), "cannot save memory: timed out");
}

#[test]
fn failed_save_fails_the_later_revisions_unless_a_retry_is_running() {
    let file = file_with_revision(5);
    file.last_error.replace(Some("disk full".into()));
    assert!(file.is_settled(6));
    assert_eq!(file.save_error(6).unwrap(), "cannot save memory: disk full");
    assert_eq!(file.save_error(5), None);

    let _attempt = file.save_job.borrow_mut().try_start(&mut Turn::begin(), MAX_SAVE_BACKOFF);
    assert!(!file.is_settled(6));
}

#[test]
fn save_after_an_unfinished_save_rewrites_the_base() {
    let mut files = intact_files(0, 0);
    assert!(files.begin_save());
    assert!(!files.begin_save());
}

#[test]
fn journal_is_compacted_above_half_of_its_base_and_replaced_above_four_times_that() {
    for [base_len, limit] in [[0, 64 * KIB], [1000 * KIB, 500 * KIB]] {
        assert!(!intact_files(base_len, limit).needs_compaction());
        assert!(intact_files(base_len, limit + 1).needs_compaction());
        assert!(intact_files(base_len, 4 * limit).begin_save());
        assert!(!intact_files(base_len, 4 * limit + 1).begin_save());
    }

    let compacting = Files { records_during_compaction: Some(Vec::new()), ..intact_files(0, 65 * KIB) };
    assert!(!compacting.needs_compaction());
}

#[test]
fn last_sync_advances_only_in_a_synced_copy_and_only_to_the_first_absence() {
    let last_sync =
        |is_synced, absent_since| SavedState { revision: 0, is_synced, absent_since }.last_sync(10, 30);
    assert_eq!(last_sync(true, None), 30);
    assert_eq!(last_sync(true, Some(20)), 20);
    assert_eq!(last_sync(false, None), 10);
}
