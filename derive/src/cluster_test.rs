//! The expansion of `#[cluster_test]`. It works on tokens, because parsing whole functions would slow down every build.

use proc_macro2::{Span, TokenStream, TokenTree};
use quote::quote;
use syn::parse::Parser;
use syn::{Error, LitInt, Result};

/// `runner` is the path of the function that runs the seeds.
pub(crate) fn expand(
    runner: &TokenStream,
    arguments: TokenStream,
    function: TokenStream,
) -> Result<TokenStream> {
    let seeds = seeds(arguments)?;

    let tokens: Vec<_> = function.into_iter().collect();
    let is_async = |token: &TokenTree| matches!(token, TokenTree::Ident(word) if word == "async");
    let function_start = tokens.iter().position(is_async).unwrap_or(tokens.len());
    let (attributes, function) = tokens.split_at(function_start);
    let [_async, _fn, TokenTree::Ident(name), TokenTree::Group(parameters), result @ .., _body] = function
    else {
        return Err(usage());
    };
    if parameters.stream().is_empty() {
        return Err(usage());
    }

    let is_failure =
        if result.is_empty() { quote!(|_| false) } else { quote!(::core::result::Result::is_err) };
    Ok(quote! {
        #[::core::prelude::v1::test]
        #(#attributes)* fn #name() #(#result)* {
            #(#function)*
            #runner(#seeds, #name, #is_failure)
        }
    })
}

fn usage() -> Error {
    Error::new(Span::call_site(), "a cluster test has the form `async fn name(cluster: TestCluster)`")
}

fn seeds(arguments: TokenStream) -> Result<u64> {
    let mut seeds = 1;
    let parser = syn::meta::parser(|meta| {
        if !meta.path.is_ident("seeds") {
            return Err(meta.error("the only argument is `seeds = NUMBER`"));
        }
        seeds = meta.value()?.parse::<LitInt>()?.base10_parse()?;
        if seeds == 0 { Err(meta.error("a test needs at least one seed")) } else { Ok(()) }
    });
    parser.parse2(arguments)?;
    Ok(seeds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_use_reports_the_expected_form() {
        let valid = quote! { async fn a(cluster: TestCluster) {} };
        for (arguments, function, advice) in [
            (quote!(), quote! { fn a(cluster: TestCluster) {} }, "async fn name("),
            (quote!(), quote! { async fn a() {} }, "cluster: TestCluster"),
            (quote!(seed = 3), valid.clone(), "`seeds = NUMBER`"),
            (quote!(seeds = 0), valid, "at least one seed"),
        ] {
            let error = expand(&quote!(run), arguments, function).unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
    }
}
