//! The released `#[cluster_test]` must not read variables such as `SEED`, which may belong to the application.

use proc_macro::TokenStream;

#[path = "../../../derive/src/cluster_test.rs"]
mod expansion;

/// Like `actix_memberlist::cluster_test`, with the variables and the report of `memberlist_tests::campaign`.
#[proc_macro_attribute]
pub fn cluster_test(arguments: TokenStream, function: TokenStream) -> TokenStream {
    let runner = quote::quote!(::memberlist_tests::campaign::run_cluster_test);
    let test = expansion::expand(&runner, arguments.into(), function.into());
    test.unwrap_or_else(syn::Error::into_compile_error).into()
}
