//! Reads and writes the fixtures, which are sorted text files with one fact on each line.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

pub(crate) type Facts = BTreeSet<String>;

/// Writes the fixture `name` if a release is being recorded. Returns whether it was written.
pub(crate) fn record(name: &str, facts: &Facts) -> bool {
    let Some(release) = std::env::var_os("RECORD_FIXTURES").filter(|path| !path.is_empty()) else {
        return false;
    };
    let directory = PathBuf::from(release).join("cli");
    assert!(directory.is_absolute(), "RECORD_FIXTURES must be an absolute path");
    assert!(!facts.is_empty(), "nothing to record in {name}");

    let text: String = facts.iter().map(|fact| format!("{fact}\n")).collect();
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join(name), text).unwrap();
    true
}

/// Returns the version and the fixture `name` of the latest release. While a release is being checked, its
/// predecessor still has fixtures too.
pub(crate) fn released(name: &str) -> Vec<(String, Facts)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/released/fixtures");
    let mut found = Vec::new();
    for release in fs::read_dir(&root).unwrap() {
        let release = release.unwrap();
        let directory = release.path().join("cli");
        if !directory.is_dir() {
            continue;
        }
        let path = directory.join(name);
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        found.push((release.file_name().into_string().unwrap(), text.lines().map(str::to_owned).collect()));
    }
    assert!(!found.is_empty(), "no release in {} has fixtures of the CLI", root.display());
    found
}

/// Fails if a fact of a release is not among the current facts of its fixture. New facts are allowed.
pub(crate) fn check(fixtures: &[(&str, &Facts)]) {
    let mut missing = String::new();
    for (name, current) in fixtures {
        if record(name, current) {
            continue;
        }
        for (version, facts) in released(name) {
            for fact in facts.iter().filter(|fact| !holds(fact, current)) {
                missing += &format!("\n{version}/cli/{name}: {fact}");
            }
        }
    }
    assert!(missing.is_empty(), "These facts of a release no longer hold:{missing}\n");
}

/// A JSON key of the type `any` matches that key with every type.
fn holds(fact: &str, current: &Facts) -> bool {
    match fact.strip_suffix(": any") {
        Some(key) => {
            let prefix = format!("{key}: ");
            current.range(prefix.clone()..).next().is_some_and(|next| next.starts_with(&prefix))
        }
        None => current.contains(fact),
    }
}

#[test]
fn key_of_any_type_must_still_exist() {
    let current = Facts::from(["info | .members: number".to_owned()]);
    assert!(holds("info | .members: number", &current));
    assert!(holds("info | .members: any", &current));
    assert!(!holds("info | .members: string", &current));
    assert!(!holds("info | .member: any", &current));
}
