//! Compares two versions of a small library, as the installed rustdoc describes them.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::json;

use super::*;

fn library(source: &str, features: &Value) -> Library {
    let mut rustdoc = Command::new("rustdoc")
        .args(["-", "--crate-name=memberlist_protocol", "--crate-type=lib", "--edition=2024", "--output=-"])
        .args(["-Zunstable-options", "--output-format=json", "--cap-lints=allow"])
        .args(["--document-private-items", "--document-hidden-items"])
        .env("RUSTC_BOOTSTRAP", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    rustdoc.stdin.take().unwrap().write_all(source.as_bytes()).unwrap();
    let output = rustdoc.wait_with_output().unwrap();
    assert!(output.status.success(), "{source}");

    let metadata = json!({ "packages": [{ "name": "memberlist-protocol", "features": features }] });
    Library::new(
        serde_json::from_slice(&output.stdout).unwrap(),
        "memberlist_protocol.json".as_ref(),
        &metadata,
    )
}

fn report(released: &Library, current: &Library, accepted: &[&str]) -> String {
    let released = facts::of(released, &Renames::new(), Aliases::Brief);
    let current = facts::of(current, &facts::renames(current, &released), Aliases::Full);
    differences("a", &released, &current, &accepted.iter().map(|line| (*line).to_owned()).collect())
}

/// Puts each version of each case into a module of its own, so that rustdoc runs only twice.
fn report_of_cases(cases: &[(&str, &str)]) -> String {
    let mut released = String::new();
    let mut current = String::new();
    for (n, (before, after)) in cases.iter().enumerate() {
        released += &format!("pub mod case{n} {{ {before} }}\n");
        current += &format!("pub mod case{n} {{ {after} }}\n");
    }
    report(&library(&released, &Value::Null), &library(&current, &Value::Null), &[])
}

#[test]
fn breaking_changes_are_reported() {
    let cases = [
        ("pub struct S; impl S { pub fn f() {} }", "pub struct S;"),
        ("pub struct S; impl S { #[doc(hidden)] pub fn f() {} }", "pub struct S; impl S { fn f() {} }"),
        ("pub fn f(_: &[u8]) {}", "pub fn f(_: &mut [u8]) {}"),
        ("pub fn f() -> Option<u8> { None }", "pub fn f() -> Option<u16> { None }"),
        ("pub fn f(_: std::io::Error) {}", "pub fn f(_: std::fmt::Error) {}"),
        ("pub fn f<T>(_: T) {}", "pub fn f<T: Send>(_: T) {}"),
        ("pub fn f(_: impl Fn(u8)) {}", "pub fn f(_: impl Fn(u8) + 'static) {}"),
        ("pub const fn f() {}", "pub fn f() {}"),
        ("type A = u8; pub fn f(_: A) {}", "type A = u16; pub fn f(_: A) {}"),
        ("#[derive(Clone)] pub struct S;", "pub struct S;"),
        ("pub struct S(u8);", "pub struct S(std::cell::Cell<u8>);"),
        ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, pub b: u8 }"),
        ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, b: u8 }"),
        ("pub enum E { A }", "pub enum E { A, B }"),
        ("pub enum E { A }", "#[non_exhaustive] pub enum E { A }"),
        ("pub enum E { A { a: u8 } }", "pub enum E { A { a: u8, b: u8 } }"),
        ("pub trait T {}", "pub trait T { fn f(&self); }"),
        ("pub trait T { fn f(&self) {} }", "pub trait T { fn f(&self); }"),
        ("pub trait T {}", "pub trait T { fn f<A>(&self) {} }"),
        ("pub trait T {} impl T for u8 {}", "pub trait T {}"),
        ("pub struct S; pub use S as Alias;", "pub struct S; pub struct Alias;"),
        ("pub struct Old;", "pub struct New;"),
    ];
    let report = report_of_cases(&cases);
    for (n, case) in cases.iter().enumerate() {
        assert!(report.contains(&format!("released: a::case{n}::")), "{case:?} is not in:\n{report}");
    }
}

#[test]
fn compatible_changes_are_not_reported() {
    let cases = [
        ("pub struct S;", "#[derive(Clone)] pub struct S; impl S { pub fn f() {} }"),
        ("pub fn f(a: u8) {}", "pub const fn f(b: u8) {}"),
        ("pub fn f<T: Send + Sync>(_: T) {}", "pub fn f<T: Sync>(_: T) where T: Send {}"),
        ("pub struct S; pub fn f(_: S) {}", "mod m { pub struct S; } pub use m::S; pub fn f(_: S) {}"),
        ("pub struct Old; pub fn f(_: Old) {}", "pub struct New; pub use New as Old; pub fn f(_: New) {}"),
        ("pub struct S { pub a: u8, b: u8 }", "pub struct S { pub a: u8, pub c: u8 }"),
        ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
        ("pub trait T {}", "pub trait T { fn f(&self) {} }"),
        ("trait Seal {} pub trait T: Seal {}", "trait Private {} pub trait T: Private { fn f(&self); }"),
    ];
    assert_eq!(report_of_cases(&cases), "");
}

#[test]
fn only_internal_modules_and_accepted_lines_may_change() {
    let released = library("pub mod internal { pub fn f() {} } pub fn g() {} pub fn h() {}", &Value::Null);
    let current = library("pub fn h(_: u8) {}", &Value::Null);
    assert_eq!(
        report(&released, &current, &["a::g: fn()"]),
        "released: a::h: fn()\n current: a::h: fn(u8)\n"
    );
}

#[test]
fn feature_must_still_enable_the_same_features() {
    let released = library("", &json!({ "default": ["dns"], "dns": ["dep:hickory"] }));
    let indirect = library("", &json!({ "default": ["net"], "net": ["dns"], "dns": [] }));
    let disabled = library("", &json!({ "default": [], "dns": [] }));
    assert_eq!(report(&released, &indirect, &[]), "");
    assert_eq!(report(&released, &disabled, &[]), "released: a::[default]: enables dns\n");
}

#[test]
fn unknown_format_is_not_recorded() {
    let library = Library::new(json!({ "format_version": 1 }), "a.json".as_ref(), &Value::Null);
    let error = record(&[library], &std::env::temp_dir()).unwrap_err().to_string();
    assert!(error.starts_with("cannot read the API: rustdoc writes JSON of format 1,"), "{error}");
}
