//! Public errors do not derive `Debug`, because Rust prints `Debug` when `main` returns an error.

use std::fs::read_to_string;

use memberlist_full_tests::sources::{root, rust_files};

const LIBRARIES: [&str; 5] = ["src", "actors/src", "services/src", "raft/src", "admin/src"];

/// Returns the name of each public error type in a source file, and whether the type derives `Debug`. A type is an error
/// if it derives or implements `Error`, or if its name ends in `Error`.
fn public_errors(source: &str) -> Vec<(&str, bool)> {
    let (mut errors, mut attributes) = (Vec::new(), String::new());
    for line in source.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
        if line.starts_with("#[") || !attributes.is_empty() && !attributes.ends_with(']') {
            attributes += line;
            continue;
        }
        let derives = |name: &str| {
            let lists = attributes.split("derive(").skip(1).filter_map(|rest| rest.split(')').next());
            lists.flat_map(words).any(|word| word == name)
        };
        let name = match words(line).take(3).collect::<Vec<_>>()[..] {
            ["pub", "struct" | "enum", name] => Some(name),
            // The macro `reasons!` declares a public enum from its name alone.
            [name] if derives("Error") => Some(name),
            _ => None,
        };
        let is_error =
            |name: &&str| derives("Error") || name.ends_with("Error") || implements_error(source, name);
        errors.extend(name.filter(is_error).map(|name| (name, derives("Debug"))));
        attributes.clear();
    }
    errors
}

fn implements_error(source: &str, name: &str) -> bool {
    source.split("Error for ").skip(1).any(|rest| words(rest).next() == Some(name))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

#[test]
fn no_public_error_type_derives_debug() {
    let (mut count, mut wrong) = (0, Vec::new());
    for file in LIBRARIES.iter().flat_map(|library| rust_files(&root().join(library))) {
        let source = read_to_string(&file).expect("a source file");
        for (name, derives_debug) in public_errors(&source) {
            count += 1;
            wrong.extend(derives_debug.then(|| format!("{name} in {}", file.display())));
        }
    }
    assert!(count >= 45, "only {count} error types were found");
    assert!(wrong.is_empty(), "use `debug_as_display!` instead of `derive(Debug)`:\n{}", wrong.join("\n"));
}

#[test]
fn the_check_recognizes_each_form_of_an_error_type() {
    let source = r#"
        #[derive(Clone, Debug, thiserror::Error)]
        /// A comment between attributes.
        #[error(
            "a long message"
        )]
        pub struct Derived;

        #[derive(
            Debug,
        )]
        pub enum Implemented<T> {}
        impl<T> std::error::Error for Implemented<T> {}

        #[derive(Debug)]
        pub struct NamedError;

        #[derive(thiserror::Error)]
        pub enum Forwarding {}
        impl fmt::Debug for Forwarding {}

        reasons! {
            #[derive(Debug, thiserror::Error)]
            InMacro {
            }
        }

        #[derive(Debug, thiserror::Error)]
        pub(crate) enum PrivateError {}

        #[derive(Debug)]
        pub struct Report;
    "#;
    assert_eq!(
        public_errors(source),
        [
            ("Derived", true),
            ("Implemented", true),
            ("NamedError", true),
            ("Forwarding", false),
            ("InMacro", true)
        ]
    );
}
