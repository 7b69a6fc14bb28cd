//! Finds the KINDs that a crate's sources declare.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const PREFIXES: [&str; 4] = ["memberlist", "services", "raft", "admin"];

/// Returns the KINDs in the Rust files below a directory, without those of tests.
pub(crate) fn declared_in(directory: &Path) -> BTreeSet<String> {
    let mut kinds = BTreeSet::new();
    for entry in fs::read_dir(directory).expect("failed to list the sources") {
        let path = entry.expect("failed to list the sources").path();
        if path.file_stem().is_some_and(|stem| stem == "tests" || stem == "released") {
            continue;
        }
        if path.is_dir() {
            kinds.extend(declared_in(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            kinds.extend(in_source(&fs::read_to_string(&path).expect("failed to read a source file")));
        }
    }
    kinds
}

/// Returns the string literals that look like `services.release/2`.
///
/// # Panics
/// Panics if a message has a derived KIND, which no literal shows, and which changes when the type is renamed.
pub(crate) fn in_source(source: &str) -> Vec<String> {
    let product = source.lines().take_while(|line| *line != "mod tests {");
    let lines: Vec<_> = product.map(str::trim).filter(|line| !line.starts_with("//")).collect();

    for (index, line) in lines.iter().enumerate() {
        if line.starts_with("#[derive(") && line.contains("PeerMessage") {
            let mut attributes = lines[index..].iter().take_while(|line| line.starts_with("#["));
            let has_kind = attributes.any(|attribute| attribute.split('"').any(is_kind));
            assert!(has_kind, "give this message a KIND such as \"services.name/1\": {line}");
        }
    }
    lines.iter().flat_map(|line| line.split('"')).filter(|text| is_kind(text)).map(str::to_owned).collect()
}

fn is_kind(text: &str) -> bool {
    let Some((name, version)) = text.split_once('/') else { return false };
    let prefix = name.split('.').next().unwrap_or_default();
    PREFIXES.contains(&prefix) && !name.contains(' ') && version.parse::<u32>().is_ok()
}
