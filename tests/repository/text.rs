//! Reads the repository's documents and sources.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use memberlist_tests::sources::root;

pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the files below `directory`, without hidden files, build results and symbolic links.
pub fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        if name.starts_with('.') || name == "target" || path.is_symlink() {
            continue;
        }

        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found
}

/// Returns the paths of the README and of the manual's pages, relative to the repository.
pub fn manual() -> Vec<String> {
    let root = root();
    let relative = |path: PathBuf| path.strip_prefix(&root).unwrap().to_string_lossy().replace('\\', "/");
    let paths = files(&root.join("docs")).into_iter().map(relative);
    paths.filter(|path| path.ends_with(".md")).chain(["README.md".to_owned()]).collect()
}

/// Returns the names of all tests.
pub fn tests(sources: &str) -> HashSet<&str> {
    let marked =
        ["#[test]\n", "#[actix_rt::test]\n", "#[actix::test]\n", "#[tokio::test]\n", "\n#[cluster_test"];
    let after = marked.iter().flat_map(|mark| sources.split(mark).skip(1));
    after.filter_map(|rest| rest.split_once("fn ")?.1.split_once('(')).map(|(name, _)| name).collect()
}

/// Returns the text without its code blocks.
pub fn prose(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

/// Returns the cells of each table row, without headers and separators.
pub fn rows(text: &str) -> Vec<Vec<String>> {
    let text = text.replace("\\|", "/");
    let text: Vec<_> = text.lines().collect();
    let head = |i: usize| text.get(i + 1).is_some_and(|next| next.starts_with("|---"));
    let row = |i: usize| text[i].starts_with("| ") && !head(i);
    let cells = |i: usize| text[i].trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect();
    (0..text.len()).filter(|i| row(*i)).map(cells).collect()
}
