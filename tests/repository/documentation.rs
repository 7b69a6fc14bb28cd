//! Checks that the names, tests and settings that the documentation mentions exist.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::process::Command;

use memberlist_tests::sources::{root, rust_files};

use super::text::{manual, prose, read, rows, tests};

const README: &str = include_str!("../../README.md");
const FROM_MEMBERLIST: &str = include_str!("../../docs/reference/from-memberlist.md");
const COVERAGE: &str = include_str!("../memberlist-map.md");

/// Returns the concatenated Rust sources in these directories.
fn sources(folders: &[&str]) -> String {
    folders.iter().flat_map(|folder| rust_files(&root().join(folder))).map(|path| read(&path)).collect()
}

/// Returns the first code block in `language`.
fn first_block<'a>(text: &'a str, language: &str) -> &'a str {
    let start = text.find(&format!("```{language}\n")).expect("a block");
    let end = text[start + 3..].find("```").expect("its end");
    &text[start..start + 3 + end]
}

/// Returns the number of words in the pages below `directory`, including their code.
fn words_below(directory: &str) -> usize {
    let pages = manual().into_iter().filter(|page| page.starts_with(directory));
    pages.map(|page| read(&root().join(page)).split_whitespace().count()).sum()
}

#[test]
fn guide_and_manual_stay_short() {
    for (directory, limit) in [("docs/guide/", 7_000), ("docs/", 50_000)] {
        let words = words_below(directory);
        assert!(words > limit / 2, "only {words} words were found below {directory}");
        assert!(
            words <= limit,
            "{directory} has {words} words (max {limit}); see \"The manual\" in CONTRIBUTING.md"
        );
    }
}

#[test]
fn rust_code_of_every_page_is_run() {
    // A script runs the tutorials, and the Raft crate has its page as a doctest.
    let elsewhere = ["docs/guide/hash-ring.md", "docs/services/tutorial-web.md", "docs/services/raft.md"];
    let mut pages = manual();
    pages.retain(|page| read(&root().join(page)).contains("```rust") && !elsewhere.contains(&page.as_str()));

    assert!(pages.len() > 15, "{pages:?}");
    for page in pages {
        let is_included = include_str!("doctests.rs").contains(&format!("\"../../{page}\""));
        assert!(is_included, "add {page} to doctests.rs");
    }
}

#[test]
fn crate_readme_has_the_example_of_the_main_readme() {
    let packaged = read(&root().join("actors/README.md"));
    assert_eq!(first_block(&packaged, "rust"), first_block(README, "rust"));
}

#[test]
fn examples_readme_names_each_example() {
    let index = read(&root().join("examples/README.md"));
    for entry in fs::read_dir(root().join("examples")).expect("examples") {
        let name = entry.expect("an entry").file_name().into_string().expect("a name");
        if let Some(name) = name.strip_suffix(".rs") {
            let row = format!("| [`{name}`]({name}.rs) |");
            assert!(index.contains(&row), "{name}");
        }
    }
}

#[test]
fn from_env_and_the_manual_have_the_agents_variables() {
    let variables = |text: &str| -> BTreeSet<String> {
        let words = text.split(|c: char| !c.is_ascii_uppercase() && c != '_');
        words
            .filter_map(|word| word.strip_prefix("MEMBERLIST_"))
            .filter(|rest| !rest.is_empty())
            .map(Into::into)
            .collect()
    };
    let [mut agent, library, shutdown] = [
        "admin/src/bin/memberlist/settings.rs",
        "actors/src/assembly/environment/mod.rs",
        "actors/src/cluster/shutdown/variables.rs",
    ]
    .map(|path| variables(&read(&root().join(path))));
    // These configure the agent's own process, and not its node.
    agent.retain(|name| !["CONFIG", "HTTP", "LOG", "TOKEN"].contains(&name.as_str()));
    // The agent hosts no keyed actors, so it has no use for these.
    agent.extend(["ACCEPT_UNREADABLE_STATES", "MACHINE"].map(String::from));

    let settings = read(&root().join("docs/reference/settings.md"));
    let section = settings.split("\n## ").find(|section| section.starts_with("Environment variables"));
    let manual = variables(section.expect("the section of variables"));
    assert_eq!((&library, &manual), (&agent, &(&agent | &shutdown)));
}

#[test]
fn each_package_has_the_text_of_its_licences() {
    for licence in ["LICENSE-MIT", "LICENSE-APACHE"] {
        let own = read(&root().join(licence));
        for package in ["actors", "admin", "derive", "raft", "services"] {
            let packaged = read(&root().join(package).join(licence));
            assert!(own.len() > 1000 && packaged == own, "{package}/{licence} is not the same as {licence}");
        }
    }
}

/// Parses a Rust version into comparable numbers.
fn rust(version: &str) -> Vec<u32> {
    version.split('.').map(|part| part.parse().expect("a number")).collect()
}

/// Returns the locked packages for this platform, each with its minimum Rust version. Packages for other
/// platforms may not have been downloaded.
fn locked_packages() -> Vec<(String, Vec<u32>)> {
    let output = |command: &mut Command| {
        let output = command.current_dir(root()).output().expect("a program of Rust");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    };
    let about = output(Command::new("rustc").arg("-vV"));
    let host = about.lines().find_map(|line| line.strip_prefix("host: ")).expect("the platform");
    let arguments = ["metadata", "--locked", "--offline", "--format-version", "1", "--filter-platform", host];
    let metadata = output(Command::new(env!("CARGO")).args(arguments));
    let metadata: serde_json::Value = serde_json::from_str(&metadata).expect("JSON");
    let packages = metadata["packages"].as_array().expect("packages").iter();
    let stated = packages.filter_map(|package| Some((package, package["rust_version"].as_str()?)));
    stated
        .map(|(package, version)| (format!("{} takes Rust {version}", package["id"]), rust(version)))
        .collect()
}

#[test]
fn locked_packages_support_the_stated_rust_version() {
    let stated = env!("CARGO_PKG_RUST_VERSION");
    assert!(
        README.contains(&format!("Requires Rust {stated} or later.")),
        "README.md states no Rust {stated}"
    );
    let packages = locked_packages();
    assert!(packages.len() > 100, "{} packages state one", packages.len());
    // 1.100 is older than 1.100.1, and the same as 1.100.0.
    let stated = [rust(stated), vec![0]].concat();
    let newer: Vec<_> = packages.iter().filter(|(_, version)| *version > stated).collect();
    assert!(newer.is_empty(), "the stated Rust is too old: {newer:#?}");
}

/// Returns the backquoted parts of `text`.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the subject and the list of tests from each row of `memberlist-map.md`.
fn coverage() -> impl Iterator<Item = (String, String)> {
    rows(COVERAGE).into_iter().map(|row| (row[0].trim_matches('`').to_owned(), row[row.len() - 1].clone()))
}

/// Returns a (subject, test name) pair for each test that `memberlist-map.md` names.
fn covering() -> Vec<(String, String)> {
    let is_test = |word: &&str| !word.contains(['.', '(']) && word.contains('_');
    let tests = |(row, here): (String, String)| -> Vec<_> {
        quoted(&here).filter(is_test).map(|name| (row.clone(), name.to_owned())).collect()
    };
    coverage().flat_map(tests).collect()
}

/// Returns the names of the items, fields, methods and variants that `sources` declares.
fn declared(sources: &str) -> HashSet<&str> {
    let name = |text: &str| text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    let mut names = HashSet::new();
    for line in sources.lines() {
        let words: Vec<_> = line.split_whitespace().collect();
        for pair in words.windows(2) {
            if ["struct", "enum", "trait", "type", "fn", "mod", "pub", "const"].contains(&pair[0]) {
                names.insert(&pair[1][..name(pair[1])]);
            }
        }
        // A row of the table of settings: `name: type = default;`.
        let setting = line.strip_prefix("    ").filter(|rest| rest.ends_with(';') && rest.contains(" = "));
        if let Some((setting, _)) = setting.and_then(|rest| rest.split_once(": ")) {
            names.insert(setting);
        }
        if let Some(variant) = line.strip_prefix("    ").filter(|rest| rest.starts_with(char::is_uppercase)) {
            names.insert(&variant[..name(variant)]);
        }
    }
    names
}

/// Whether each part of a path such as `Cluster::join`, `join` or `Cluster` is declared.
fn is_declared(path: &str, names: &HashSet<&str>) -> bool {
    path.split("::").all(|word| names.contains(word.trim_end_matches("()")))
}

#[test]
fn names_in_the_tables_of_features_and_delegates_are_declared() {
    let sources = sources(&["src", "actors/src"]);
    let names = declared(&sources);
    let (_, delegates) = FROM_MEMBERLIST.split_once("## Delegates").expect("the table of delegates");
    let (delegates, _) = delegates.split_once("## Settings").expect("its end");
    let features = rows(FROM_MEMBERLIST).into_iter().filter(|row| row.len() == 4).map(|row| row[3].clone());
    let delegates = rows(delegates).into_iter().map(|row| row[1].clone());
    let mut count = 0;
    for cell in features.chain(delegates) {
        for path in quoted(&cell) {
            assert!(is_declared(path.split('.').next().unwrap_or_default(), &names), "{path}: {cell}");
            count += 1;
        }
    }
    assert!(count > 40, "{count}");
    assert!(!is_declared("Cluster::no_such_thing", &names));
}

#[test]
fn names_settings_and_metrics_in_the_manual_exist() {
    let sources = sources(&["src", "actors/src", "admin/src", "raft/src", "services/src"]);
    let names = declared(&sources);
    // These types belong to other libraries.
    let foreign = [
        "HttpServer",
        "MailboxError",
        "Delegate",
        "EventDelegate",
        "AliveDelegate",
        "MergeDelegate",
        "ConflictDelegate",
    ];
    let mut count = 0;
    for page in manual() {
        let text = read(&root().join(&page));
        // The upgrade steps name the items that have been removed.
        let has_current_names = page != "docs/operations/upgrading.md";
        for word in quoted(&prose(&text)) {
            let is_path = word.split_once("::").is_some_and(|(first, rest)| {
                first.starts_with(char::is_uppercase)
                    && rest.chars().all(|c| c.is_alphanumeric() || "_:".contains(c))
            });
            if is_path && has_current_names && !foreign.iter().any(|name| word.starts_with(name)) {
                assert!(is_declared(word, &names), "{page}: {word}");
                count += 1;
            }
        }
        let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
        // This name is a PostgreSQL table, not a metric.
        let words = words.filter(|word| *word != "memberlist_register");
        for metric in words.filter(|word| word.starts_with("memberlist_") && !word.ends_with('_')) {
            let is_it = |known: &actix_memberlist::metrics::Described| metric.starts_with(known.name);
            let is_from_routes =
                include_str!("../../admin/src/exporter.rs").contains(&format!("gauge!({metric:?}"));
            assert!(is_from_routes || actix_memberlist::metrics::TABLE.iter().any(is_it), "{page}: {metric}");
            count += 1;
        }
    }
    assert!(count > 150, "{count}");
}

#[test]
fn every_test_that_the_coverage_names_exists() {
    let sources = sources(&["src", "actors/src", "lab", "tests"]);
    let covering = covering();
    let tests = tests(&sources);
    for (row, name) in &covering {
        assert!(tests.contains(name.as_str()), "{row}: there is no test {name}");
    }
    assert!(covering.len() > 150, "{} names were found", covering.len());
}
