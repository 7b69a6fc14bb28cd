//! The live page, which is served as one document so that it works under any path prefix.
//!
//! Membership changes appear immediately. An open page also runs `doctor`, which queries every member: every 10 s,
//! every 3 s while there is a problem, and after each membership change. The minimum interval is 1 s, plus 1 s per
//! 100 members.

use actix_web::HttpResponse;

/// The scripts form one JavaScript module and share its scope. `main.js` starts the page, so it comes last.
const PAGE: &str = concat!(
    "<!doctype html>\n<html lang=\"en\">\n<style>\n",
    include_str!("page/style.css"),
    "</style>\n",
    include_str!("page/body.html"),
    "<script type=\"module\">\n",
    include_str!("page/elements.js"),
    include_str!("page/format.js"),
    include_str!("page/node.js"),
    include_str!("page/problems.js"),
    include_str!("page/members.js"),
    include_str!("page/history.js"),
    include_str!("page/data.js"),
    include_str!("page/main.js"),
    "</script>\n"
);

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; connect-src 'self'; script-src 'unsafe-inline'; \
    style-src 'unsafe-inline'; frame-ancestors 'none'; form-action 'none'; base-uri 'none'";

/// Serves the live page. The page itself contains no cluster data, and prompts for the token if required.
pub(crate) async fn serve() -> HttpResponse {
    HttpResponse::Ok()
        .content_type("text/html; charset=utf-8")
        .insert_header(("content-security-policy", CONTENT_SECURITY_POLICY))
        .insert_header(("referrer-policy", "no-referrer"))
        .body(PAGE)
}
