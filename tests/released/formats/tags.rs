//! The `.tags` files of the CLI.

use std::fs;

use memberlist_tests::directory::Directory;

use self::cli::{PersistedTags, Tags};
use super::Files;

// The CLI has no library, and this module of it depends on no other.
#[allow(dead_code)]
#[path = "../../../admin/src/bin/memberlist/tags.rs"]
mod cli;

const TAGS: &str = "members.tags";

fn tags(pairs: &[(&str, &str)]) -> Tags {
    pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[test]
fn tags_files_of_each_release_restore_the_changes_of_commands() {
    let settings = tags(&[("role", "web"), ("zone", "x")]);
    let changed = tags(&[("drain", "true"), ("role", "db")]);
    let open = |directory: &Directory| PersistedTags::open("a", &settings, Some(&directory.file("members")));

    let current = Directory::new();
    open(&current).store(settings.clone(), changed.clone()).unwrap();

    for files in Files::of_all(&current, &[TAGS]) {
        assert_eq!(*open(&files.copy(&[TAGS])).tags(), changed);
        assert_eq!(fs::read_to_string(current.file(TAGS)).unwrap(), files.text(TAGS));
    }
}
