//! Checks that imports between the directories of `actors/src` follow ARCHITECTURE.md.

use std::fs::read_to_string;

use memberlist_full_tests::sources::{root, rust_files};

/// The directories, from the top down. Each directory imports only from the rows below its own.
const ROWS: [&[&str]; 16] = [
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

fn row(folder: &str) -> usize {
    let row = ROWS.iter().position(|row| row.contains(&folder));
    row.unwrap_or_else(|| panic!("`{folder}` is missing from ROWS; add it there and to ARCHITECTURE.md"))
}

/// Returns the directories that a file imports through `crate::..`, with line numbers.
fn imports(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let code = text.split_once("#[cfg(test)]\nmod tests").map_or(text, |(code, _)| code);
    let lines = code.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//"));
    lines.flat_map(|(at, line)| {
        line.match_indices("crate::").filter_map(move |(start, _)| {
            let rest = &line[start + "crate::".len()..];
            let end = rest.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(rest.len());
            // Capitalized names are re-exports at the crate root.
            Some((at + 1, &rest[..end])).filter(|(_, name)| name.starts_with(char::is_lowercase))
        })
    })
}

#[test]
fn directories_import_only_from_lower_layers() {
    let src = root().join("actors/src");
    let mut wrong = Vec::new();
    let mut all = rust_files(&src);
    all.retain(|path| !path.ends_with("tests.rs"));
    assert!(all.len() > 100, "too few source files found");
    for file in all {
        let path = file.strip_prefix(&src).expect("a file of the node");
        let first = path.iter().next().expect("a name").to_string_lossy();
        let folder = first.trim_end_matches(".rs");
        if ["lib", "compat"].contains(&folder) {
            continue;
        }
        for (line, imported) in imports(&read_to_string(&file).expect("a file")) {
            if imported != folder
                && src.join(imported).exists() | src.join(format!("{imported}.rs")).exists()
                && row(imported) <= row(folder)
            {
                wrong.push(format!("actors/src/{}:{line} imports `{imported}`", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "see ARCHITECTURE.md, \"Who imports whom\":\n{}", wrong.join("\n"));
}

#[test]
fn architecture_document_lists_the_layers() {
    let rows: Vec<_> = ROWS.iter().map(|row| row.join("  ")).collect();
    let text = read_to_string(root().join("ARCHITECTURE.md")).expect("the architecture");
    assert!(text.contains(&rows.join("\n")), "ARCHITECTURE.md does not contain:\n{}", rows.join("\n"));
}
