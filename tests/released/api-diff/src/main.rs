//! Fails if an item of a released API is missing, or has a different signature.
//!
//! ```text
//! memberlist-api-diff RELEASED.json CURRENT.json ACCEPTED.txt
//! ```
//!
//! The JSON files are the output of rustdoc, with private and hidden items. This program checks what
//! cargo-semver-checks does not: the types of parameters, results and fields, bounds, trait implementations,
//! re-exports from other crates, and hidden items. A type may be renamed if its released name stays an alias.
//! The other JSON files in the same two directories show which types the sibling crates have renamed.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

mod api;

use api::{Api, Renames};
use serde_json::Value;

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn read_json(path: &Path) -> Result<Value, String> {
    serde_json::from_str(&read(path)?).map_err(|error| format!("{}: {error}", path.display()))
}

/// Collects the renames of all crates whose descriptions are beside the two files.
fn read_renames(released: &Path, current: &Path) -> Result<Renames, Box<dyn Error>> {
    let mut renames = Renames::new();
    for file in fs::read_dir(released.with_file_name("."))? {
        let file = file?;
        renames.extend(api::renames(
            &read_json(&file.path())?,
            &read_json(&current.with_file_name(file.file_name()))?,
        ));
    }
    Ok(renames)
}

fn read_api(path: &Path, renames: &Renames) -> Result<Api, Box<dyn Error>> {
    let api = api::public_items(&read_json(path)?, renames);
    if api.len() < 2 {
        return Err(
            format!("{} has no public items; has the format of rustdoc changed?", path.display()).into()
        );
    }
    Ok(api)
}

/// Returns whether `accepted` has a line with this path, or with the path of an item that contains it.
fn is_accepted(path: &str, accepted: &str) -> bool {
    let paths = accepted.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    paths.filter_map(|prefix| path.strip_prefix(prefix)).any(|rest| rest.is_empty() || rest.starts_with("::"))
}

fn compare() -> Result<bool, Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [released, current, accepted_file] = &arguments[..] else {
        return Err("usage: memberlist-api-diff RELEASED.json CURRENT.json ACCEPTED.txt".into());
    };
    let (released, current) = (Path::new(released), Path::new(current));
    let released = read_api(released, &read_renames(released, current)?)?;
    let (current, accepted) = (read_api(current, &Renames::new())?, read(Path::new(accepted_file))?);
    let broken: Vec<_> =
        released.difference(&current).filter(|(path, _)| !is_accepted(path, &accepted)).collect();
    for (path, signature) in &broken {
        println!("{path} is missing or has changed\n    released: {signature}");
        for (_, replacement) in current.difference(&released).filter(|(other, _)| other == path) {
            println!("    current:  {replacement}");
        }
    }
    println!("{} released signatures, {} broken", released.len(), broken.len());
    if !broken.is_empty() {
        println!(
            "If all code for the release still compiles, add the path and the reason to {accepted_file}."
        );
    }
    Ok(broken.is_empty())
}

fn main() -> ExitCode {
    match compare() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::from(2)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::is_accepted;

    #[test]
    fn accepted_path_covers_its_members_but_not_longer_names() {
        let accepted = "# a::Other\n\n a::Map \r\n";
        assert!(is_accepted("a::Map", accepted) && is_accepted("a::Map::get", accepted));
        assert!(!is_accepted("a::MapEntry", accepted) && !is_accepted("a::Other", accepted));
    }
}
