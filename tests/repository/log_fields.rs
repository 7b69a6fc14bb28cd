//! Checks that the log field `node` has one form, so that one search finds all lines of a node.

use memberlist_tests::sources::{root, rust_files};
use proc_macro2::{TokenStream, TokenTree};

use crate::imports::{is, is_cfg_test, skip_item};
use crate::text::read;

/// `level` is the parameter of the macros that wrap the others.
const MACROS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "level"];

/// Returns the field `node` of each log event in `code`, outside its unit tests, without spaces.
fn node_fields(code: TokenStream) -> Vec<String> {
    let tokens: Vec<TokenTree> = code.into_iter().collect();
    let mut rest = &tokens[..];
    let mut found = Vec::new();
    while let [first, after @ ..] = rest {
        match rest {
            [TokenTree::Group(attribute), item @ ..] if is_cfg_test(attribute) => {
                rest = skip_item(item);
                continue;
            }
            [name, bang, TokenTree::Group(arguments), ..]
                if MACROS.iter().any(|known| is(name, known)) && is(bang, "!") =>
            {
                let arguments = arguments.stream().to_string().replace(char::is_whitespace, "");
                let is_node =
                    |field: &&str| field.trim_start_matches(['%', '?']).split('=').next() == Some("node");
                found.extend(arguments.split(',').find(is_node).map(str::to_owned));
            }
            _ => {}
        }

        if let TokenTree::Group(group) = first {
            found.extend(node_fields(group.stream()));
        }
        rest = after;
    }
    found
}

#[test]
fn field_node_is_logged_without_quotes() {
    let mut count = 0;
    for directory in ["actors/src", "services/src", "raft/src", "admin/src"] {
        for file in rust_files(&root().join(directory)) {
            for field in node_fields(read(&file).parse().unwrap()) {
                assert!(field == "%node" || field.starts_with("node=%"), "{}: {field}", file.display());
                count += 1;
            }
        }
    }
    assert!(count > 50, "{count}");
}
