//! `#[derive(PeerMessage)]` and `#[cluster_test]`, which `actix_memberlist` exports.
//!
//! Programs depend on [actix-memberlist](https://github.com/actix-memberlist/actix-memberlist), not on this crate.
//! [`PeerMessage`] lists the attributes.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{DeriveInput, Error, Ident, LitInt, LitStr, Result, parse_macro_input};

mod cluster_test;

/// The longest KIND of a handler with a number, in bytes, and the longest of all.
const MAX_NUMBERED_KIND: usize = 46;
const MAX_KIND: usize = 64;

/// Implements `PeerMessage`, with a KIND made of the package, the type and its version: `my-app.Lookup/1`.
///
/// | attribute | |
/// |---|---|
/// | `#[peer_message(version = 2)]` | the version: raise it whenever the fields change |
/// | `#[peer_message(kind = "cache.lookup/1")]` | the whole KIND, for a type that has one already, or to rename the type or the package |
/// | `#[peer_message(lane = Urgent)]` | the `Lane`: `Urgent`, `Ordered` or `Bulk` |
#[proc_macro_derive(PeerMessage, attributes(peer_message))]
pub fn peer_message(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    // That of the crate which has the type.
    let package = std::env::var("CARGO_PKG_NAME").ok();
    expand(&input, package.as_deref()).unwrap_or_else(Error::into_compile_error).into()
}

/// Turns `async fn name(cluster: TestCluster)` into a test that runs in virtual time. The function returns nothing, or a
/// `Result`.
///
/// `#[cluster_test(seeds = 50)]` runs the test with the seeds 0 to 49; the default is one seed. A failure prints its seed.
/// To run only that seed, set the environment variable `MEMBERLIST_TEST_SEED`.
// Not named `test`: `use actix_memberlist::*` would then make every plain `#[test]` ambiguous.
#[proc_macro_attribute]
pub fn cluster_test(
    arguments: proc_macro::TokenStream,
    function: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    cluster_test::expand(arguments.into(), function.into()).unwrap_or_else(Error::into_compile_error).into()
}

#[derive(Default)]
struct Attributes {
    kind: Option<LitStr>,
    version: Option<LitInt>,
    lane: Option<Ident>,
}

impl Attributes {
    fn of(input: &DeriveInput) -> Result<Self> {
        let mut attributes = Self::default();
        for attribute in input.attrs.iter().filter(|attribute| attribute.path().is_ident("peer_message")) {
            attribute.parse_nested_meta(|meta| {
                if meta.path.is_ident("kind") {
                    attributes.kind = Some(meta.value()?.parse()?);
                } else if meta.path.is_ident("version") {
                    attributes.version = Some(meta.value()?.parse()?);
                } else if meta.path.is_ident("lane") {
                    attributes.lane = Some(meta.value()?.parse()?);
                } else {
                    return Err(meta.error("there are `version`, `kind` and `lane`"));
                }
                Ok(())
            })?;
        }
        Ok(attributes)
    }
}

fn expand(input: &DeriveInput, package: Option<&str>) -> Result<TokenStream> {
    let Attributes { kind, version, lane } = Attributes::of(input)?;
    let name = &input.ident;
    if !input.generics.params.is_empty() {
        let why =
            "a KIND names one type, and this one stands for many: implement `PeerMessage` for each by hand";
        return Err(Error::new_spanned(&input.generics, why));
    }
    let kind = match (kind, version, package) {
        (Some(_), Some(version), _) => {
            return Err(Error::new_spanned(version, "`kind` is the whole KIND: write the version into it"));
        }
        (Some(kind), None, _) => {
            let len = kind.value().len();
            if len == 0 || len > MAX_KIND {
                return Err(Error::new_spanned(kind, format!("a KIND has 1 to {MAX_KIND} bytes, not {len}")));
            }
            kind.value()
        }
        (None, version, Some(package)) => {
            let version = version.map_or(Ok(1), |version| version.base10_parse::<u32>())?;
            let kind = format!("{package}.{name}/{version}");
            if kind.len() > MAX_NUMBERED_KIND {
                let why = format!(
                    "the KIND {kind:?} has {} bytes, and at most {MAX_NUMBERED_KIND} fit: choose one with \
                     `#[peer_message(kind = \"..\")]`",
                    kind.len()
                );
                return Err(Error::new_spanned(name, why));
            }
            kind
        }
        (None, _, None) => {
            let why = "without cargo the package has no name: write `#[peer_message(kind = \"..\")]`";
            return Err(Error::new_spanned(name, why));
        }
    };
    let lane = lane.map(|lane| {
        quote! { const LANE: ::actix_memberlist::Lane = ::actix_memberlist::Lane::#lane; }
    });
    Ok(quote! {
        #[automatically_derived]
        impl ::actix_memberlist::PeerMessage for #name {
            const KIND: &'static str = #kind;
            #lane
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a panic here is a test that fails")]

    use super::*;

    fn expanded(text: &str) -> std::result::Result<String, String> {
        let input = syn::parse_str::<DeriveInput>(text).unwrap();
        let tokens = expand(&input, Some("my-app")).map_err(|error| error.to_string())?;
        Ok(tokens.to_string())
    }

    #[test]
    fn a_kind_is_made_of_the_package_the_type_and_its_version_unless_it_is_given() {
        let kind = |text: &str| expanded(text).unwrap().split('"').nth(1).unwrap().to_owned();
        assert_eq!(kind("struct Lookup;"), "my-app.Lookup/1");
        assert_eq!(kind("#[peer_message(version = 2)] enum Lookup { A }"), "my-app.Lookup/2");
        assert_eq!(
            kind("#[peer_message(kind = \"cache.lookup/7\")] struct Lookup { key: u8 }"),
            "cache.lookup/7"
        );
        let urgent = expanded("#[peer_message(version = 3, lane = Urgent)] struct Stop;").unwrap();
        assert!(urgent.contains("my-app.Stop/3") && urgent.ends_with("Lane :: Urgent ; }"), "{urgent}");
    }

    #[test]
    fn what_makes_no_kind_is_an_error_that_says_what_to_do() {
        let long = format!("struct {};", "L".repeat(40));
        for (text, why) in [
            (&*long, "has 49 bytes, and at most 46 fit: choose one with `#[peer_message(kind"),
            ("struct Of<T>(T);", "implement `PeerMessage` for each by hand"),
            ("#[peer_message(kind = \"\")] struct A;", "a KIND has 1 to 64 bytes, not 0"),
            ("#[peer_message(kind = \"a/1\", version = 2)] struct A;", "write the version into it"),
            ("#[peer_message(name = \"a\")] struct A;", "there are `version`, `kind` and `lane`"),
        ] {
            let error = expanded(text).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
        assert!(expand(&syn::parse_str("struct A;").unwrap(), None).is_err());
    }
}
