//! Records the public API of the libraries as text, or fails if a recorded line no longer holds.
//!
//! `tests/released/api` runs this program. It covers what cargo-semver-checks does not: the types of parameters,
//! results and fields, bounds, trait implementations, re-exports from other crates, and hidden items. A type may
//! be renamed if its released name stays an alias.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

mod facts;
mod library;
mod render;

use facts::{Aliases, Facts};
use library::{KNOWN_FORMAT, Library};
use render::Renames;
use serde_json::Value;

const USAGE: &str = "usage: memberlist-api-diff RUSTDOC_DIRECTORY METADATA.json record RELEASE_DIRECTORY
       memberlist-api-diff RUSTDOC_DIRECTORY METADATA.json check FIXTURES_DIRECTORY ACCEPTED.txt";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        [rustdoc, metadata, "record", release] => {
            record(&read_libraries(rustdoc, metadata)?, release.as_ref())
        }
        [rustdoc, metadata, "check", fixtures, accepted] => {
            check(&read_libraries(rustdoc, metadata)?, fixtures.as_ref(), accepted.as_ref())
        }
        _ => Err(USAGE.into()),
    }
}

fn record(libraries: &[Library], release: &Path) -> Result<()> {
    require_known_format(libraries)?;
    let directory = release.join("api");
    fs::create_dir_all(&directory)?;

    for library in libraries {
        let facts = facts::of(library, &Renames::new(), Aliases::Brief);
        let text: String = facts.iter().map(|fact| format!("{fact}\n")).collect();
        fs::write(directory.join(format!("{}.txt", library.name())), text)?;
    }
    Ok(())
}

fn check(libraries: &[Library], fixtures: &Path, accepted_file: &Path) -> Result<()> {
    let accepted = read_lines(accepted_file)?;
    let mut releases = entries(fixtures)?;
    releases.retain(|release| release.join("api").is_dir());
    if releases.is_empty() {
        return Err(format!("no release in {} has fixtures of the API", fixtures.display()).into());
    }

    let mut report = String::new();
    for release in releases {
        report += &compare(libraries, &release, &accepted)?;
    }
    if report.is_empty() {
        return Ok(());
    }

    // Most new formats change nothing that this program reads, so the format matters only after a difference.
    require_known_format(libraries)?;
    let advice = "If all code for the release still compiles, add the `released` line and the reason to";
    Err(format!("The API of a release is broken.\n{report}{advice} {}.", accepted_file.display()).into())
}

/// Returns a description of the lines of one release that no longer hold.
fn compare(libraries: &[Library], release: &Path, accepted: &BTreeSet<String>) -> Result<String> {
    let mut pairs = Vec::new();
    for file in entries(&release.join("api"))? {
        let library = libraries.iter().find(|library| file.file_stem() == Some(library.name().as_ref()));
        let library = library.ok_or_else(|| format!("{}: this library is missing", file.display()))?;
        pairs.push((library, read_lines(&file)?));
    }

    // A signature can name a renamed type of another library.
    let renames = pairs.iter().flat_map(|(library, released)| facts::renames(library, released)).collect();

    let mut report = String::new();
    for (library, released) in &pairs {
        let current = facts::of(library, &renames, Aliases::Full);
        report += &differences(library.name(), released, &current, accepted);
    }
    let count: usize = pairs.iter().map(|(_, released)| released.len()).sum();
    println!("{}: compared {count} lines of {} libraries", release.display(), pairs.len());
    Ok(report)
}

/// Lists each released line that is missing, together with the new lines about the same item.
fn differences(library: &str, released: &Facts, current: &Facts, accepted: &BTreeSet<String>) -> String {
    let mut report = String::new();
    for fact in released.difference(current) {
        if accepted.contains(&format!("{library}::{fact}")) {
            continue;
        }
        report += &format!("released: {library}::{fact}\n");
        for new in current.difference(released).filter(|new| facts::path(new) == facts::path(fact)) {
            report += &format!(" current: {library}::{new}\n");
        }
    }
    report
}

fn require_known_format(libraries: &[Library]) -> Result<()> {
    let Some(format) = libraries.iter().map(Library::format).find(|format| **format != KNOWN_FORMAT.0) else {
        return Ok(());
    };
    let (known, rust) = KNOWN_FORMAT;
    Err(format!(
        "cannot read the API: rustdoc writes JSON of format {format}, and this program knows format {known}. \
         Use Rust {rust}, or update tests/released/api-diff and its KNOWN_FORMAT."
    )
    .into())
}

fn read_libraries(rustdoc: &str, metadata: &str) -> Result<Vec<Library>> {
    let metadata = read_json(metadata.as_ref())?;
    let files = entries(rustdoc.as_ref())?;
    files.iter().map(|file| Ok(Library::new(read_json(file)?, file, &metadata))).collect()
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

fn read(path: &Path) -> Result<String> {
    Ok(fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?)
}

fn read_lines(path: &Path) -> Result<BTreeSet<String>> {
    Ok(read(path)?.lines().map(|line| line.trim().to_owned()).collect())
}

fn read_json(path: &Path) -> Result<Value> {
    Ok(serde_json::from_str(&read(path)?).map_err(|error| format!("{}: {error}", path.display()))?)
}

#[cfg(test)]
mod tests;
