//! Finds the paths by which the source files of a crate refer to the crate's other modules.

use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use memberlist_tests::sources::{root, rust_files};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The segments of a path, beginning below the crate's root.
pub(crate) type ItemPath = Vec<String>;

pub(crate) struct Import {
    /// The importing file, relative to the repository.
    pub(crate) file: PathBuf,
    pub(crate) from: ItemPath,
    pub(crate) to: ItemPath,
    /// Whether the code names a re-export at the crate's root. `to` is then the path behind that re-export.
    pub(crate) is_re_export: bool,
}

/// Returns the imports of the crate whose root is `root_file`, without those of its unit tests.
pub(crate) fn of_crate(root_file: &str) -> Vec<Import> {
    let root_file = root().join(root_file);
    let directory = root_file.parent().expect("a file has a directory");
    let exports: BTreeMap<String, ItemPath> = paths_in_file(&root_file, &[])
        .into_iter()
        .filter(|path| path.len() > 1)
        .map(|path| (path[path.len() - 1].clone(), path))
        .collect();

    let mut imports = Vec::new();
    for file in rust_files(directory) {
        let from = module_of(file.strip_prefix(directory).expect("a file of the crate"));
        let is_unit_test = from.iter().any(|name| name == "tests" || name == "released");
        if file == root_file || from[0] == "bin" || is_unit_test {
            continue;
        }

        for path in paths_in_file(&file, &from) {
            let export =
                path.first().filter(|name| !is_module(directory, name)).and_then(|name| exports.get(name));
            imports.push(Import {
                file: file.strip_prefix(root()).expect("a file of the repository").to_owned(),
                from: from.clone(),
                is_re_export: export.is_some(),
                to: export.cloned().unwrap_or(path),
            });
        }
    }
    imports
}

fn is_module(directory: &Path, name: &str) -> bool {
    // A file system may ignore case, and would then take the type `Cluster` for the module `cluster`.
    name.starts_with(char::is_lowercase)
        && (directory.join(name).is_dir() || directory.join(format!("{name}.rs")).is_file())
}

fn module_of(file: &Path) -> ItemPath {
    let file = file.with_extension("");
    file.iter().map(|name| name.to_string_lossy().into_owned()).filter(|name| name != "mod").collect()
}

fn paths_in_file(file: &Path, module: &[String]) -> Vec<ItemPath> {
    paths_in_text(&read_to_string(file).expect("a source file"), module)
}

fn paths_in_text(text: &str, module: &[String]) -> Vec<ItemPath> {
    let mut paths = Vec::new();
    scan(text.parse().expect("Rust tokens"), module, &mut paths);
    paths
}

/// Collects each path that follows `use`, or that begins with `crate` or `super`. This includes the arguments of macros.
fn scan(code: TokenStream, module: &[String], paths: &mut Vec<ItemPath>) {
    let tokens: Vec<TokenTree> = code.into_iter().collect();
    let mut rest = &tokens[..];
    loop {
        rest = match rest {
            [] => return,
            [TokenTree::Group(attribute), item @ ..] if is_cfg_test(attribute) => skip_item(item),
            [keyword, name, TokenTree::Group(body), after @ ..] if is(keyword, "mod") => {
                scan(body.stream(), &[module, &[name.to_string()]].concat(), paths);
                after
            }
            [keyword, tree @ ..] if is(keyword, "use") => read_tree(tree, module.to_vec(), paths),
            [first, colon, ..] if (is(first, "crate") || is(first, "super")) && is(colon, ":") => {
                read_tree(rest, module.to_vec(), paths)
            }
            [TokenTree::Group(group), after @ ..] => {
                scan(group.stream(), module, paths);
                after
            }
            [_, after @ ..] => after,
        };
    }
}

/// Reads a path that may end with a list in braces. Returns the tokens after it.
fn read_tree<'a>(
    mut tokens: &'a [TokenTree],
    mut path: ItemPath,
    paths: &mut Vec<ItemPath>,
) -> &'a [TokenTree] {
    while let [TokenTree::Ident(segment), after @ ..] = tokens {
        match segment.to_string().as_str() {
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" => {}
            name => path.push(name.to_owned()),
        }

        tokens = match after {
            [first, second, TokenTree::Group(list), after @ ..] if is(first, ":") && is(second, ":") => {
                let list: Vec<TokenTree> = list.stream().into_iter().collect();
                for branch in list.split(|token| is(token, ",")).filter(|branch| !branch.is_empty()) {
                    read_tree(branch, path.clone(), paths);
                }
                return after;
            }
            [first, second, after @ ..] if is(first, ":") && is(second, ":") => after,
            _ => {
                paths.push(path);
                return after;
            }
        };
    }

    // The path ends with `*` or with generic arguments.
    paths.push(path);
    tokens
}

pub(crate) fn skip_item(tokens: &[TokenTree]) -> &[TokenTree] {
    let is_end = |token: &TokenTree| match token {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        _ => is(token, ";") || is(token, ","),
    };
    tokens.iter().position(is_end).map_or(&[], |end| &tokens[end + 1..])
}

pub(crate) fn is_cfg_test(attribute: &proc_macro2::Group) -> bool {
    attribute.delimiter() == Delimiter::Bracket
        && attribute.stream().to_string().replace(' ', "") == "cfg(test)"
}

pub(crate) fn is(token: &TokenTree, text: &str) -> bool {
    match token {
        TokenTree::Ident(name) => name == text,
        TokenTree::Punct(sign) => text.chars().eq([sign.as_char()]),
        TokenTree::Group(_) | TokenTree::Literal(_) => false,
    }
}

/// Returns the paths that `text` would name in the module `top::middle::file`.
fn resolved(text: &str) -> Vec<String> {
    let module = ["top", "middle", "file"].map(String::from);
    paths_in_text(text, &module).iter().map(|path| path.join("::")).collect()
}

#[test]
fn super_is_resolved_in_files_and_in_inline_modules() {
    assert_eq!(resolved("use super::sibling::Item;"), ["top::middle::sibling::Item"]);
    assert_eq!(resolved("use super::super::super::other::*;"), ["other"]);
    assert_eq!(resolved("mod inner { use super::super::Item; }"), ["top::middle::Item"]);
}

#[test]
fn lists_in_braces_yield_each_of_their_paths() {
    assert_eq!(resolved("use crate::{a::{self, B as C}, d,};"), ["a", "a::B", "d"]);
}

#[test]
fn paths_in_expressions_and_macros_count() {
    assert_eq!(resolved("fn f() { log!(super::g::<u8>(crate::a::B)); }"), ["top::middle::g", "a::B"]);
}

#[test]
fn comments_strings_visibilities_and_unit_tests_do_not_count() {
    let text = r#"
        /// See [`crate::a`].
        pub(crate) const TEXT: &str = "crate::b";
        #[cfg(test)]
        mod tests { use crate::c; }
        pub(super) use crate::d;
    "#;
    assert_eq!(resolved(text), ["d"]);
}
