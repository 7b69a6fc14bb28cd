//! Checks that imports between the directories of `actors/src` and of `services/src` follow ARCHITECTURE.md.

use std::fs::read_to_string;
use std::path::Path;

use memberlist_tests::sources::{root, rust_files};

/// The directories of a crate, from the top down. Each directory imports only from the rows below its own.
type Rows = &'static [&'static [&'static str]];

const NODE: Rows = &[
    &["testing"],
    &["assembly"],
    &["api"],
    &[
        "transport",
        "node_state",
        "failure_detector",
        "broadcast_queue",
        "delegates",
        "peer_link",
        "replicator",
    ],
    &["joining", "streams"],
    &["user_messages"],
    &["node_context"],
    &["actor_messages"],
    &["handlers"],
    &["send_queues"],
    &["network"],
    &["security"],
    &["runtime"],
    &["public_types"],
    &["metrics", "supervisor"],
    &["test_hooks"],
];

const SERVICES: Rows = &[
    &["start"],
    &["scheduler", "rate_limit"],
    &["keyed"],
    &["placement", "topic", "singleton", "lease_store", "session"],
    &["services", "eligibility"],
    &["registry"],
];

/// These files export items from any layer.
const EXPORTS: [&str; 4] = ["lib", "compat", "internal", "prelude"];

fn row(rows: Rows, folder: &str) -> usize {
    let row = rows.iter().position(|row| row.contains(&folder));
    row.unwrap_or_else(|| panic!("`{folder}` is in no layer; add it to this test and to ARCHITECTURE.md"))
}

/// Returns the first segment of each path that starts with `crate::`, with line numbers. The segment is empty
/// if a list in braces follows.
fn imports(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let code = text.split_once("#[cfg(test)]\nmod tests").map_or(text, |(code, _)| code);
    let lines = code.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//"));
    lines.flat_map(|(at, line)| {
        line.match_indices("crate::").map(move |(start, _)| {
            let rest = &line[start + "crate::".len()..];
            let end = rest.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(rest.len());
            (at + 1, &rest[..end])
        })
    })
}

/// Lists the imports in `directory` that do not come from a lower layer. Unless `allows_re_exports` is set, that
/// includes the re-exports at the crate root, which hide an item's layer.
fn wrong_imports(directory: &str, rows: Rows, allows_re_exports: bool) -> Vec<String> {
    let src = root().join(directory);
    let is_module = |name: &str| {
        name.starts_with(char::is_lowercase)
            && (src.join(name).exists() || src.join(format!("{name}.rs")).exists())
    };
    let mut all = rust_files(&src);
    // These files are compiled only for unit tests.
    all.retain(|path| !path.ends_with("tests.rs") && !path.ends_with("released.rs"));
    assert!(all.len() > 100, "too few source files found");
    let mut wrong = Vec::new();
    for file in all {
        let path = file.strip_prefix(&src).expect("a file of the crate");
        let first = path.iter().next().expect("a name").to_string_lossy();
        let folder = first.trim_end_matches(".rs");
        if EXPORTS.contains(&folder) {
            continue;
        }
        let own = row(rows, folder);
        for (line, imported) in imports(&read_to_string(&file).expect("a file")) {
            let is_allowed = if is_module(imported) {
                imported == folder || row(rows, imported) > own
            } else {
                allows_re_exports
            };
            if !is_allowed {
                wrong.push(format!(
                    "{}:{line} imports `crate::{imported}`",
                    Path::new(directory).join(path).display()
                ));
            }
        }
    }
    wrong
}

#[test]
fn directories_of_the_node_import_only_from_lower_layers() {
    let wrong = wrong_imports("actors/src", NODE, true);
    assert!(wrong.is_empty(), "see ARCHITECTURE.md, \"Layers of the node\":\n{}", wrong.join("\n"));
}

#[test]
fn directories_of_the_services_import_only_from_lower_layers() {
    let wrong = wrong_imports("services/src", SERVICES, false);
    assert!(wrong.is_empty(), "see ARCHITECTURE.md, \"Layers of the services\":\n{}", wrong.join("\n"));
}

#[test]
fn architecture_document_lists_the_layers() {
    let text = read_to_string(root().join("ARCHITECTURE.md")).expect("the architecture");
    for rows in [NODE, SERVICES] {
        let rows = rows.iter().map(|row| row.join("  ")).collect::<Vec<_>>().join("\n");
        assert!(text.contains(&rows), "ARCHITECTURE.md does not contain:\n{rows}");
    }
}
