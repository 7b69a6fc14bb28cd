//! Access control for the routes: who may query and change a node over HTTP.

use std::any::Any;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use actix_web::HttpRequest;
use actix_web::dev::Extensions;
use actix_web::http::header::{AUTHORIZATION, HOST, HeaderMap, ORIGIN};
use actix_web::http::{Method, StatusCode};
use subtle::ConstantTimeEq;

use crate::hosts;
use crate::refused::Refused;
use crate::state::AdminState;

/// The shortest token. A random one of 16 characters cannot be guessed over a network.
const SHORTEST: usize = 16;

/// A secret that requests carry as `Authorization: Bearer TOKEN`.
#[derive(Clone)]
pub struct Token(Arc<str>);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// The reason why a text is not a valid token.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// It can be guessed.
    #[error("the token is too short (min {SHORTEST} characters); generate a token with `memberlist keygen`")]
    Short,
    /// No header can carry it.
    #[error("invalid token: use only printable ASCII characters, without spaces")]
    Characters,
}

actix_memberlist::debug_as_display!(TokenError);

impl FromStr for Token {
    type Err = TokenError;

    /// Reads a token, for instance from a file: blanks and line ends around it are ignored.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim_start_matches('\u{feff}').trim();
        if !text.chars().all(|c| c.is_ascii_graphic()) {
            return Err(TokenError::Characters);
        }
        if text.len() < SHORTEST { Err(TokenError::Short) } else { Ok(Self(text.into())) }
    }
}

/// Who may query and change a node. `livez` and `readyz` answer every request, but give reasons
/// only to those who have access.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Access {
    /// Requests that carry the token.
    Token(Token),
    /// All requests: the application has a check of its own in front of the routes. Browsers are
    /// accepted by an address, by a local name, over https, and by the names of
    /// [`Admin::with_host`](crate::Admin::with_host).
    Anybody,
    /// No requests, except over connections that [`trust_socket`] accepts.
    Nobody,
}

/// Marks a connection whose requests are all accepted.
struct Trusted;

/// Accepts all requests over a Unix socket, since the permissions of its file say who may connect.
/// Pass this to [`HttpServer::on_connect`](actix_web::HttpServer::on_connect) if no proxy forwards
/// requests of others over that socket.
pub fn trust_socket(connection: &dyn Any, of: &mut Extensions) {
    #[cfg(unix)]
    if connection.is::<actix_web::rt::net::UnixStream>() {
        of.insert(Trusted);
    }
    #[cfg(not(unix))]
    let _ = (connection, of);
}

/// Whether a request came over a connection that [`trust_socket`] has accepted.
pub(crate) fn is_trusted(request: &HttpRequest) -> bool {
    request.conn_data::<Trusted>().is_some()
}

impl Access {
    /// Checks whether the sender of a request may query and change the node.
    pub(crate) fn check(&self, request: &HttpRequest, admin: &AdminState) -> Result<(), Refused> {
        let (headers, is_trusted) = (request.headers(), is_trusted(request));
        self.check_headers(request.method(), headers, is_trusted)?;
        match self {
            Self::Anybody if !is_trusted => hosts::check(headers, |name| admin.is_called(name)),
            _ => Ok(()),
        }
    }

    fn check_headers(&self, method: &Method, headers: &HeaderMap, is_trusted: bool) -> Result<(), Refused> {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        // A page of another site can make a browser send requests here. The browser marks them with
        // that site's name.
        let foreign = text(ORIGIN).is_some_and(|origin| {
            let site = origin.split_once("://").map_or(origin, |(_, site)| site);
            text(HOST) != Some(site)
        });
        if foreign && *method != Method::GET {
            return Err(Refused(
                StatusCode::FORBIDDEN,
                "the request comes from a page of another site".into(),
            ));
        }
        if is_trusted {
            return Ok(());
        }
        let refused = |why: &str| Err(Refused(StatusCode::UNAUTHORIZED, why.into()));
        match self {
            Self::Anybody => Ok(()),
            Self::Nobody => refused("this node has no token: ask over its socket"),
            Self::Token(token) => {
                let given = text(AUTHORIZATION).and_then(|value| value.split_once(' '));
                match given.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) {
                    Some((_, given)) if bool::from(given.trim().as_bytes().ct_eq(token.0.as_bytes())) => {
                        Ok(())
                    }
                    Some(_) => refused("wrong token"),
                    None => refused("no token: send `Authorization: Bearer TOKEN`"),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::{HeaderName, HeaderValue};

    use super::*;

    const SECRET: &str = "0123456789abcdef-secret";

    fn check(access: &Access, method: Method, headers: &[(HeaderName, &str)]) -> u16 {
        let headers =
            headers.iter().map(|(name, value)| (name.clone(), HeaderValue::from_str(value).unwrap()));
        let headers: HeaderMap = headers.collect();
        access
            .check_headers(&method, &headers, false)
            .map_or_else(|Refused(status, _)| status.as_u16(), |()| 200)
    }

    #[test]
    fn token_is_read_as_files_have_it_and_never_shown() {
        let token: Token = format!("\u{feff}  {SECRET}\r\n").parse().unwrap();
        assert_eq!(
            (&*token.0, format!("{:?}", Access::Token(token.clone()))),
            (SECRET, "Token(Token(..))".into())
        );
        assert_eq!("short".parse::<Token>().unwrap_err(), TokenError::Short);
        assert_eq!("".parse::<Token>().unwrap_err(), TokenError::Short);
        assert_eq!("0123456789 abcdef".parse::<Token>().unwrap_err(), TokenError::Characters);
        assert_eq!("0123456789äbcdef".parse::<Token>().unwrap_err(), TokenError::Characters);
    }

    #[test]
    fn access_is_given_only_with_the_token() {
        let access = Access::Token(SECRET.parse().unwrap());
        let with = |value: &str| check(&access, Method::GET, &[(AUTHORIZATION, value)]);
        assert_eq!(with(&format!("Bearer {SECRET}")), 200);
        assert_eq!(with(&format!("bearer {SECRET}")), 200);
        for wrong in
            [SECRET, "Bearer", "Bearer ", "Bearer 0123456789abcdef-secreT", &format!("Basic {SECRET}")]
        {
            assert_eq!(with(wrong), 401, "{wrong}");
        }
        assert_eq!(check(&access, Method::GET, &[]), 401);
        assert_eq!(check(&Access::Nobody, Method::GET, &[(AUTHORIZATION, &format!("Bearer {SECRET}"))]), 401);
        assert_eq!(check(&Access::Anybody, Method::POST, &[]), 200);
    }

    #[test]
    fn request_from_a_page_of_another_site_changes_nothing() {
        let from = |origin| [(ORIGIN, origin), (HOST, "node:8946")];
        let post = |origin| check(&Access::Anybody, Method::POST, &from(origin));
        assert_eq!([post("http://node:8946"), post("https://node:8946")], [200, 200]);
        assert_eq!([post("http://evil.example"), post("http://node"), post("null")], [403; 3]);
    }
}
