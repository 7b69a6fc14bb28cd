//! Checks two rules for function bodies that clippy has no lint for. See CONTRIBUTING.md.

use std::path::Path;

use memberlist_tests::sources::{root, rust_files};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::imports::{is, is_cfg_test, skip_item};
use crate::text::read;

const DIRECTORIES: [&str; 7] =
    ["src", "actors/src", "services/src", "raft/src", "admin/src", "derive/src", "examples"];

/// Returns a description of each violation in `code`, outside its unit tests.
fn violations(code: TokenStream) -> Vec<String> {
    let tokens: Vec<TokenTree> = code.into_iter().collect();
    let mut rest = &tokens[..];
    let mut found = Vec::new();
    while let [first, after @ ..] = rest {
        match rest {
            [TokenTree::Group(attribute), item @ ..] if is_cfg_test(attribute) => {
                rest = skip_item(item);
                continue;
            }
            [keyword, pattern, equals, values, semicolon, ..]
                if is(keyword, "let")
                    && is_tuple(pattern)
                    && is(equals, "=")
                    && is_tuple(values)
                    && is(semicolon, ";") =>
            {
                found.push(format!("`let {pattern}` needs one statement for each binding"));
            }
            [dot, method, ..] if is(dot, ".") && (is(method, "for_each") || is(method, "try_for_each")) => {
                found.push(format!("`{method}` should be a `for` loop"));
            }
            _ => {}
        }

        if let TokenTree::Group(group) = first {
            found.extend(violations(group.stream()));
        }
        rest = after;
    }
    found
}

fn is_tuple(token: &TokenTree) -> bool {
    let TokenTree::Group(group) = token else { return false };
    group.delimiter() == Delimiter::Parenthesis && group.stream().into_iter().any(|token| is(&token, ","))
}

fn is_test_file(file: &Path) -> bool {
    file.iter().any(|part| part == "tests" || part.to_string_lossy().ends_with("tests.rs"))
}

#[test]
fn libraries_and_examples_have_one_binding_in_each_let_and_loops_for_side_effects() {
    let mut found = Vec::new();
    for directory in DIRECTORIES {
        for file in rust_files(&root().join(directory)) {
            let name = file.strip_prefix(root()).expect("a file of the repository");
            if !is_test_file(name) {
                let code = read(&file).parse().expect("Rust tokens");
                found.extend(
                    violations(code).iter().map(|violation| format!("{}: {violation}", name.display())),
                );
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn violations_are_found_in_nested_blocks_but_not_in_tests() {
    let count = |code: &str| violations(code.parse().expect("Rust tokens")).len();

    assert_eq!(count("fn f() { if x { let (a, mut b) = (1, 2); } }"), 1);
    assert_eq!(count("fn f() { items.iter().for_each(print); items.iter().try_for_each(write) }"), 2);
    assert_eq!(count("fn f() { let (a, b) = pair(); let pair = (a, b); let (c, d) = (a + b).split(); }"), 0);
    assert_eq!(count("#[cfg(test)] mod tests { fn f() { let (a, b) = (1, 2); } }"), 0);
}
