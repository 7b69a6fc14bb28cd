//! The `#[derive(PeerMessage)]` and `#[cluster_test]` macros, which `actix_memberlist` re-exports.
//!
//! Applications should depend on [actix-memberlist](https://github.com/actix-memberlist/actix-memberlist),
//! not on this crate. See [`PeerMessage`] for the supported attributes.

use proc_macro2::TokenStream;
use quote::{format_ident, quote, quote_spanned};
use syn::meta::ParseNestedMeta;
use syn::{DeriveInput, Error, Ident, LitInt, LitStr, Result, Token, parse_macro_input};

mod cluster_test;

/// Maximum length of a `KIND` that also fits a handler number, in bytes.
const MAX_NUMBERED_KIND: usize = 46;
const MAX_KIND: usize = 64;

/// Implements `PeerMessage`.
///
/// The generated `KIND` consists of the package name, the type name and a version, as in `my-app.Lookup/1`. If two
/// types of a crate get the same `KIND`, the compiler reports that a macro whose name ends in `_needs_its_own_kind` is
/// defined twice.
///
/// | attribute | effect |
/// |---|---|
/// | `#[peer_message(json)]` | Encodes the message and its result as JSON, so that a rolling deploy can add fields with defaults. Adding or removing this attribute requires a new version. |
/// | `#[peer_message(version = 2)]` | Sets the version. The default is 1. Increase it for an incompatible change of the fields. |
/// | `#[peer_message(kind = "cache.lookup/1")]` | Sets the whole `KIND`. Use it to keep the existing `KIND` when you rename the type or the package. |
/// | `#[peer_message(lane = Urgent)]` | Sets the `Lane`: `Urgent`, `Ordered` (the default) or `Bulk`. |
#[proc_macro_derive(PeerMessage, attributes(peer_message))]
pub fn peer_message(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    // This is the package that is being compiled, which defines the type.
    let package = std::env::var("CARGO_PKG_NAME").ok();
    expand(&input, package.as_deref()).unwrap_or_else(Error::into_compile_error).into()
}

/// Turns `async fn name(cluster: TestCluster)` into a test that runs in virtual time. The function may return
/// `()` or a `Result`.
///
/// `#[cluster_test(seeds = 50)]` runs the test with the random seeds 0 to 49. The default is one seed. A
/// failure prints its seed. To run only that seed, set the environment variable `MEMBERLIST_TEST_SEED`.
// Not named `test`: `use actix_memberlist::*` would then make every plain `#[test]` ambiguous.
#[proc_macro_attribute]
pub fn cluster_test(
    arguments: proc_macro::TokenStream,
    function: proc_macro::TokenStream,
) -> proc_macro::TokenStream {
    let runner = quote!(::actix_memberlist::testing::TestCluster::run_seeds);
    let test = cluster_test::expand(&runner, arguments.into(), function.into());
    test.unwrap_or_else(Error::into_compile_error).into()
}

#[derive(Default)]
struct Attributes {
    kind: Option<LitStr>,
    version: Option<LitInt>,
    lane: Option<Ident>,
    is_json: bool,
    /// Sets the hidden constant `IS_LIBRARY`.
    is_library: bool,
}

impl Attributes {
    fn of(input: &DeriveInput) -> Result<Self> {
        let mut attributes = Self::default();
        for attribute in input.attrs.iter().filter(|attribute| attribute.path().is_ident("peer_message")) {
            attribute.parse_nested_meta(|meta| attributes.add(&meta))?;
        }
        Ok(attributes)
    }

    fn add(&mut self, meta: &ParseNestedMeta<'_>) -> Result<()> {
        if meta.path.is_ident("kind") {
            self.kind = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("version") {
            self.version = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("lane") {
            self.lane = Some(meta.value()?.parse()?);
        } else if meta.path.is_ident("json") {
            if !meta.input.is_empty() && !meta.input.peek(Token![,]) {
                return Err(meta.error("`json` takes no value; write `#[peer_message(json)]`"));
            }
            self.is_json = true;
        } else if meta.path.is_ident("library") {
            self.is_library = true;
        } else {
            return Err(meta.error("unknown attribute; expected `json`, `version`, `kind` or `lane`"));
        }
        Ok(())
    }
}

fn explicit_kind(kind: &LitStr, version: Option<&LitInt>) -> Result<String> {
    if let Some(version) = version {
        let why = "`kind` and `version` cannot be combined; include the version in `kind`";
        return Err(Error::new_spanned(version, why));
    }

    let len = kind.value().len();
    if len == 0 || len > MAX_KIND {
        return Err(Error::new_spanned(kind, format!("KIND must be 1 to {MAX_KIND} bytes long, not {len}")));
    }
    Ok(kind.value())
}

fn generated_kind(package: Option<&str>, name: &Ident, version: Option<&LitInt>) -> Result<String> {
    let Some(package) = package else {
        let why =
            "cannot generate a KIND because CARGO_PKG_NAME is not set; add `#[peer_message(kind = \"..\")]`";
        return Err(Error::new_spanned(name, why));
    };
    let version: u32 = match version {
        Some(version) => version.base10_parse()?,
        None => 1,
    };

    let kind = format!("{package}.{name}/{version}");
    if kind.len() > MAX_NUMBERED_KIND {
        let why = format!(
            "the generated KIND {kind:?} is too long: {} bytes (max {MAX_NUMBERED_KIND}); \
             set a shorter KIND with `#[peer_message(kind = \"..\")]`",
            kind.len()
        );
        return Err(Error::new_spanned(name, why));
    }
    Ok(kind)
}

/// Returns an item that a crate can have only once for each generated `kind`. All exported macros share one namespace,
/// whatever their modules.
fn claim_kind(name: &Ident, kind: &str) -> TokenStream {
    let version = kind.rsplit('/').next().unwrap_or_default();
    let claim = format_ident!("{}_v{version}_needs_its_own_kind", name, span = name.span());
    quote_spanned! { name.span() =>
        #[doc(hidden)]
        #[macro_export]
        #[allow(non_local_definitions)]
        macro_rules! #claim { () => {}; }
    }
}

fn expand(input: &DeriveInput, package: Option<&str>) -> Result<TokenStream> {
    let Attributes { kind, version, lane, is_json, is_library } = Attributes::of(input)?;
    if !input.generics.params.is_empty() {
        let why = "cannot derive `PeerMessage` for a generic type, because a KIND names one type; \
                implement it manually for each concrete type";
        return Err(Error::new_spanned(&input.generics, why));
    }

    let name = &input.ident;
    let is_derived = kind.is_none();
    let kind = match kind {
        Some(kind) => explicit_kind(&kind, version.as_ref())?,
        None => generated_kind(package, name, version.as_ref())?,
    };
    let claim = is_derived.then(|| claim_kind(name, &kind));
    let derived_in = is_derived.then(|| {
        // A package's library and its binary may have the same crate name.
        let target = ["CARGO_CRATE_NAME", "CARGO_BIN_NAME"].map(|name| std::env::var(name).unwrap_or_default()).join("/");
        quote! { const DERIVED_IN: ::core::option::Option<&'static str> = ::core::option::Option::Some(#target); }
    });
    let lane = lane.map(|lane| {
        quote! { const LANE: ::actix_memberlist::peer_messages::Lane = ::actix_memberlist::peer_messages::Lane::#lane; }
    });
    let json = is_json.then(|| quote! { const IS_JSON: bool = true; });
    let library = is_library.then(|| quote! { const IS_LIBRARY: bool = true; });

    Ok(quote! {
        #[automatically_derived]
        impl ::actix_memberlist::PeerMessage for #name {
            const KIND: &'static str = #kind;
            #derived_in
            #json
            #lane
            #library
        }
        #claim
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a panic fails the test")]

    use super::*;

    fn expanded(text: &str) -> std::result::Result<String, String> {
        let input = syn::parse_str::<DeriveInput>(text).unwrap();
        let tokens = expand(&input, Some("my-app")).map_err(|error| error.to_string())?;
        Ok(tokens.to_string())
    }

    #[test]
    fn kind_defaults_to_package_type_and_version() {
        let kind = |text: &str| expanded(text).unwrap().split('"').nth(1).unwrap().to_owned();
        assert_eq!(kind("struct Lookup;"), "my-app.Lookup/1");
        assert_eq!(kind("#[peer_message(version = 2)] enum Lookup { A }"), "my-app.Lookup/2");
        assert_eq!(
            kind("#[peer_message(kind = \"cache.lookup/7\")] struct Lookup { key: u8 }"),
            "cache.lookup/7"
        );
        let urgent = expanded("#[peer_message(version = 3, lane = Urgent)] struct Stop;").unwrap();
        assert!(urgent.contains("my-app.Stop/3") && urgent.contains("Lane :: Urgent ; }"), "{urgent}");
    }

    #[test]
    fn invalid_input_reports_how_to_fix_it() {
        let long = format!("struct {};", "L".repeat(40));
        for (text, why) in [
            (&*long, "too long: 49 bytes (max 46); set a shorter KIND with `#[peer_message(kind"),
            ("#[peer_message(json = false)] struct A;", "`json` takes no value"),
            ("struct Of<T>(T);", "implement it manually for each concrete type"),
            ("#[peer_message(kind = \"\")] struct A;", "KIND must be 1 to 64 bytes long, not 0"),
            ("#[peer_message(kind = \"a/1\", version = 2)] struct A;", "include the version in `kind`"),
            ("#[peer_message(name = \"a\")] struct A;", "expected `json`, `version`, `kind` or `lane`"),
        ] {
            let error = expanded(text).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
        assert!(expand(&syn::parse_str("struct A;").unwrap(), None).is_err());
    }
}
