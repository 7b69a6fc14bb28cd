//! Protection against DNS rebinding.
//!
//! In this attack, another site temporarily resolves its own name to this node's address. The browser then
//! treats the node as part of that site, and lets the site's scripts query and change the node.

use std::net::IpAddr;

use actix_web::http::StatusCode;
use actix_web::http::header::{ACCEPT_LANGUAGE, HOST, HeaderMap, ORIGIN};
use actix_web::http::uri::Authority;

use crate::refused::Refused;

/// Top-level domains that cannot be registered publicly.
const LOCAL_DOMAINS: [&str; 3] = ["localhost", "local", "internal"];

/// Rejects browser requests whose host name could belong to another site. Only routes without a token need
/// this check, because the other site does not know the token.
///
/// Scripts, Prometheus and the CLI may use any host name. Browsers are recognized by headers that a page
/// cannot remove: `Accept-Language` on every request, and `Origin` on requests that change state. `Referer`
/// is unsuitable because a page can suppress it. `User-Agent` is unsuitable because pages and PowerShell can
/// set it.
pub(crate) fn check(headers: &HeaderMap, is_own_host: impl Fn(&str) -> bool) -> Result<(), Refused> {
    let is_browser = headers.contains_key(ACCEPT_LANGUAGE) || headers.contains_key(ORIGIN);
    // Pages cannot set this header, and browsers send it only over HTTPS or to the local host. Node.js always
    // sends it, together with `Accept-Language`.
    let is_secure_context = headers.contains_key("sec-fetch-mode");
    if !is_browser || is_secure_context {
        return Ok(());
    }

    let Some(header) = headers.get(HOST) else { return Ok(()) };
    let host = match Authority::try_from(header.as_bytes()) {
        Ok(authority) => authority.host().to_lowercase(),
        // An empty name is rejected below.
        Err(_) => String::new(),
    };
    let name = host.trim_end_matches('.');
    if is_ip_address(name) || is_local(name) || is_own_host(name) {
        return Ok(());
    }

    let message = format!(
        "host name {name:?} is rejected to prevent DNS rebinding; use an IP address or https, \
            require a token, or allow the name with Admin::with_host"
    );
    Err(Refused::new(StatusCode::MISDIRECTED_REQUEST, message))
}

fn is_ip_address(name: &str) -> bool {
    let without_brackets = name.trim_start_matches('[').trim_end_matches(']');
    without_brackets.parse::<IpAddr>().is_ok()
}

/// Returns whether the name is valid only in a local network.
fn is_local(name: &str) -> bool {
    match name.rsplit_once('.') {
        Some((_, top_level_domain)) => LOCAL_DOMAINS.contains(&top_level_domain),
        None => !name.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::{HeaderName, HeaderValue};

    use super::*;

    /// Returns whether a node named `Node.example` accepts a request with these headers.
    fn is_accepted(host: &str, other_headers: &[(&'static str, &str)]) -> bool {
        let mut headers = HeaderMap::new();
        headers.append(HOST, HeaderValue::from_str(host).unwrap());
        for (name, value) in other_headers {
            headers.append(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap());
        }
        check(&headers, |name| name.eq_ignore_ascii_case("Node.example")).is_ok()
    }

    #[test]
    fn browsers_must_use_an_address_or_a_local_or_known_name() {
        let browser = [("accept-language", "de")];
        for host in [
            "127.0.0.1:8946",
            "10.0.0.1",
            "[::1]:8946",
            "[::ffff:10.0.0.1]",
            "localhost:8946",
            "LOCALHOST",
            "node-7:8946",
            "node-7.local",
            "a.shop.svc.cluster.local.",
            "node.example:8946",
            "NODE.example.",
        ] {
            assert!(is_accepted(host, &browser), "{host}");
        }
        for host in [
            "evil.example:8946",
            "localhost.example",
            "127.0.0.1.example",
            "node.example.evil",
            "",
            ".",
            "a b",
        ] {
            assert!(!is_accepted(host, &browser), "{host}");
            assert!(!is_accepted(host, &[("origin", &format!("http://{host}"))]), "{host}");
            // A page can make this header empty, but cannot remove it.
            assert!(!is_accepted(host, &[("accept-language", "")]), "{host}");
        }
    }

    #[test]
    fn scripts_and_https_browsers_may_use_any_name() {
        let prometheus =
            [("user-agent", "Prometheus/3.5.0"), ("accept", "text/plain"), ("accept-encoding", "gzip")];
        let node_js = [("accept-language", "*"), ("sec-fetch-mode", "cors"), ("user-agent", "node")];
        let https =
            [("accept-language", "de"), ("sec-fetch-mode", "cors"), ("sec-fetch-site", "same-origin")];
        for headers in [&prometheus, &node_js, &https] {
            assert!(is_accepted("ops.shop.example", headers), "{headers:?}");
        }
    }
}
