//! Checks the links of documents, messages and alerts, and the tests that the page of guarantees links to.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use memberlist_tests::sources::root;

use super::text::{files, manual, prose, read, rows, tests};

/// The documents that are published with a crate, and therefore cannot use relative links.
const PACKAGED: [&str; 10] = [
    "actors/README.md",
    "actors/CHANGELOG.md",
    "admin/README.md",
    "derive/README.md",
    "raft/CHANGELOG.md",
    "raft/README.md",
    "services/CHANGELOG.md",
    "services/README.md",
    "src/README.md",
    "src/CHANGELOG.md",
];

/// The prefixes of absolute links to files in the repository.
const REPOSITORY: [&str; 2] = [
    concat!(env!("CARGO_PKG_REPOSITORY"), "/blob/main/"),
    concat!(env!("CARGO_PKG_REPOSITORY"), "/tree/main/"),
];

struct Link {
    target: String,
    title: String,
}

impl Link {
    fn parse(text: &str) -> Self {
        let (target, title) = text.split_once(' ').unwrap_or((text, ""));
        Self { target: target.to_owned(), title: title.trim_matches('"').to_owned() }
    }

    fn is_absolute(&self) -> bool {
        self.target.starts_with("https://")
    }
}

/// Returns the inline links, and the targets of the reference-style links.
fn links(text: &str) -> Vec<Link> {
    let text = prose(text);
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split_once(')'));
    targets.map(|(target, _)| Link::parse(target)).chain(definitions(&text).into_values()).collect()
}

/// Returns the lines of the form `[label]: target`, by label.
fn definitions(text: &str) -> BTreeMap<String, Link> {
    let text = prose(text);
    let lines = text.lines().filter_map(|line| line.strip_prefix('[')?.split_once("]: "));
    let definitions = lines.filter(|(label, _)| !label.contains(']'));
    definitions.map(|(label, target)| (label.to_owned(), Link::parse(target))).collect()
}

/// Returns the labels of the links of the form `[text][label]`.
fn references(text: &str) -> BTreeSet<String> {
    let without_code: String = prose(text).split('`').step_by(2).collect();
    let labels = without_code.split("][").skip(1).filter_map(|rest| rest.split_once(']'));
    labels.map(|(label, _)| label.to_owned()).collect()
}

fn documents() -> Vec<PathBuf> {
    let mut documents = files(&root());
    documents.retain(|path| path.extension() == Some("md".as_ref()));
    documents
}

/// Returns the path that follows each occurrence of `prefix`.
fn paths_after<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    let ends_path = |c: char| !c.is_alphanumeric() && !"/.#-_".contains(c);
    let paths = text.split(prefix).skip(1).filter_map(move |rest| rest.split(ends_path).next());
    paths.map(|path| path.trim_end_matches('.'))
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().to_lowercase().replace(' ', "-");
    kept.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

/// Returns whether a relative link in `document` leads to an existing file and heading.
fn resolves(document: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { document.to_owned() } else { document.with_file_name(file) };
    if fragment.is_empty() || !target.exists() {
        return target.exists();
    }

    let text = prose(&read(&target));
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    headings.any(|line| anchor(line.trim_start_matches('#')) == fragment)
}

#[test]
fn relative_links_resolve() {
    let mut count = 0;
    for document in &documents() {
        for link in links(&read(document)).iter().filter(|link| !link.is_absolute()) {
            assert!(resolves(document, &link.target), "{}: {}", document.display(), link.target);
            count += 1;
        }
    }
    assert!(count > 500, "{count}");
}

#[test]
fn reference_style_links_are_defined_and_their_definitions_are_used() {
    let mut count = 0;
    for document in documents() {
        let text = read(&document);
        let definitions = definitions(&text);
        for label in references(&text) {
            assert!(definitions.contains_key(&label), "{}: [{label}] is not defined", document.display());
            count += 1;
        }

        // A link may also consist of its label alone.
        for label in definitions.keys() {
            let is_used = text.matches(&format!("[{label}]")).count() > 1;
            assert!(is_used, "{}: [{label}] is not used", document.display());
        }
    }
    assert!(count > 50, "{count}");
}

#[test]
fn links_in_code_messages_alerts_and_packages_resolve() {
    let readme = root().join("README.md");
    let index = root().join("docs/README.md");

    let mut count = 0;
    for file in files(&root()) {
        // Pictures and some fixtures are not text.
        let Ok(text) = fs::read_to_string(&file) else { continue };
        for path in REPOSITORY.iter().flat_map(|prefix| paths_after(&text, prefix)) {
            assert!(resolves(&readme, path), "{}: {path}", file.display());
        }
        for page in paths_after(&text, "docs/").filter(|page| page.contains(".md")) {
            assert!(resolves(&index, page), "{}: {page}", file.display());
            count += 1;
        }
    }
    assert!(count > 100, "{count}");
}

#[test]
fn packaged_documents_have_only_absolute_links() {
    for document in PACKAGED {
        for link in links(&read(&root().join(document))) {
            assert!(link.is_absolute(), "{document}: {} leads nowhere on a registry's page", link.target);
        }
    }
}

#[test]
fn index_links_to_every_page() {
    let index = links(&read(&root().join("docs/README.md")));
    for page in manual() {
        let name = page.trim_start_matches("docs/");
        let is_listed = index.iter().any(|link| link.target.starts_with(name));
        assert!(is_listed || name == "README.md", "{page}");
    }
}

#[test]
fn each_guarantee_links_to_an_existing_test() {
    let page = root().join("docs/guarantees.md");
    let text = read(&page);
    let is_test = |link: &Link| link.target.ends_with(".rs");

    let table = rows(&text);
    assert!(table.len() > 10, "{} features", table.len());
    let definitions = definitions(&text);
    for cell in table.iter().flat_map(|row| &row[1..]) {
        let has_test = references(cell).iter().any(|label| definitions.get(label).is_some_and(is_test));
        assert!(has_test, "this cell has no test: {cell}");
    }

    for link in links(&text).into_iter().filter(is_test) {
        let source = read(&page.with_file_name(&link.target));
        assert!(tests(&source).contains(link.title.as_str()), "{} has no test {:?}", link.target, link.title);
    }
}
