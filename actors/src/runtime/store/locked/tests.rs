use memberlist_protocol::sync::map_file::MapFile;

use super::*;
use crate::runtime::store::MapStore;

/// A temporary directory that is removed at the end of the test.
struct Directory(PathBuf);

impl Directory {
    fn new(test: &str) -> Self {
        let path = std::env::temp_dir().join(format!("memberlist-locked-{test}-{}", std::process::id()));
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    fn store(&self, name: &str) -> LockedFile {
        LockedFile::new(self.0.join(name))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: io::Result<T>, expected: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

#[actix_rt::test]
async fn base_and_journal_are_private_and_survive_a_restart() {
    let directory = Directory::new("restart");
    let path = directory.0.join("map");
    let store = MapStore::on_disk(path.clone()).unwrap();
    assert_eq!(store.load(|base, journal| base.or(journal)).await.unwrap(), None);
    let contents = MapFile { name: "name".repeat(100_000), ..MapFile::default() };
    store.replace_base(MapFile::default()).await.unwrap();
    store.prepare_base(contents.clone()).await.unwrap();
    for change in [FileChange::ReplaceJournal(vec![1]), FileChange::Append(vec![2]), FileChange::SwitchBase] {
        store.change(change).await.unwrap();
    }
    drop(store);

    // The first store's thread releases the lock when it gets to run.
    let mut restarted = directory.store("map");
    let record = loop {
        match restarted.load() {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {}
            loaded => break loaded.unwrap(),
        }
    };
    assert!(record == Some(contents.to_bytes()));
    assert_eq!(restarted.load_journal().unwrap(), Some(vec![1, 2]));
    #[cfg(unix)]
    for path in [path.with_extension("journal"), path] {
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&fs::metadata(path).unwrap()) & 0o777, 0o600);
    }
}

#[test]
fn second_store_is_refused_until_the_first_is_dropped() {
    let directory = Directory::new("lock");
    let (mut first, mut second) = (directory.store("map"), directory.store("map"));
    first.load().unwrap();
    first.save(b"first").unwrap();
    assert_fails(second.load(), "in use by another process or map");
    assert_fails(second.save(b"second"), "has not been read");
    assert_eq!(directory.store("other map").load().unwrap(), None);
    assert_eq!(first.load().unwrap().unwrap(), b"first");
    drop(first);
    assert_eq!(second.load().unwrap().unwrap(), b"first");
}

#[test]
fn unusable_paths_name_the_cause() {
    let directory = Directory::new("paths");
    assert_fails(directory.store("missing/map").load(), "its directory does not exist");

    fs::create_dir(directory.0.join("directory")).unwrap();
    assert_fails(directory.store("directory").load(), "it is a directory");
    assert!(!directory.0.join("directory.lock").exists());

    fs::create_dir(directory.0.join("map.lock")).unwrap();
    assert_fails(directory.store("map").load(), "cannot lock");
}

#[test]
fn oversized_file_is_neither_loaded_nor_replaced() {
    let directory = Directory::new("size");
    let mut store = LockedFile { max_len: 4, ..directory.store("map") };
    store.load().unwrap();
    store.save(b"1234").unwrap();
    assert_fails(store.save(b"12345"), "5 bytes (max 4)");
    assert_eq!(store.load().unwrap().unwrap(), b"1234");

    fs::write(&store.path, b"1234567").unwrap();
    assert_fails(store.load(), "7 bytes (max 4)");
    assert_fails(store.save(b"1"), "has not been read");
    assert_eq!(fs::read(&store.path).unwrap(), b"1234567");
}

#[cfg(unix)]
#[test]
fn symbolic_link_is_followed_and_kept() {
    let directory = Directory::new("link");
    let (link, target) = (directory.0.join("link"), directory.0.join("map"));
    std::os::unix::fs::symlink(&target, &link).unwrap();
    let mut store = directory.store("link");
    assert_fails(store.load(), "cannot follow the symbolic link");
    assert_fails(store.save(b"new"), "has not been read");

    fs::write(&target, b"old").unwrap();
    assert_eq!(store.load().unwrap().unwrap(), b"old");
    store.save(b"new").unwrap();
    assert!(link.is_symlink());
    assert_eq!(fs::read(&target).unwrap(), b"new");
    assert!(File::open(directory.0.join("map.lock")).unwrap().try_lock().is_err());
}

#[cfg(unix)]
#[test]
fn missing_permissions_are_reported_and_the_file_is_kept() {
    use std::os::unix::fs::PermissionsExt;

    let directory = Directory::new("permissions");
    let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    let mut store = directory.store("map");
    fs::write(&store.path, b"old").unwrap();
    set_mode(&store.path, 0o000);
    if fs::read(&store.path).is_ok() {
        eprintln!("skipped: permissions do not apply to this user");
        return;
    }
    assert_fails(store.load(), "Permission denied");
    assert_fails(store.save(b"new"), "has not been read");

    set_mode(&store.path, 0o600);
    store.load().unwrap();
    set_mode(&directory.0, 0o500);
    let (saved, locked) = (store.save(b"new"), directory.store("other map").load());
    set_mode(&directory.0, 0o700);
    assert_fails(saved, "Permission denied");
    assert_fails(locked, "other map.lock: Permission denied");
    assert_eq!(fs::read(&store.path).unwrap(), b"old");
}
