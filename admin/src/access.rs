//! Access control for the admin routes: bearer tokens, trusted Unix sockets, and the rejection of cross-origin
//! requests.

use std::any::Any;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use actix_web::HttpRequest;
use actix_web::dev::Extensions;
use actix_web::http::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, ORIGIN};
use actix_web::http::{Method, StatusCode};
use subtle::ConstantTimeEq;

use crate::hosts;
use crate::refused::Refused;
use crate::state::AdminState;

/// Minimum token length. A random token of 16 characters cannot be guessed over a network.
const MIN_TOKEN_LEN: usize = 16;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// A secret that clients send as `Authorization: Bearer TOKEN`.
#[derive(Clone)]
pub struct Token {
    secret: Arc<str>,
}

impl Token {
    /// Checks that the `Authorization` header carries this token. The comparison takes constant time.
    fn verify(&self, headers: &HeaderMap) -> Result<(), Refused> {
        let Some(presented) = bearer_token(headers) else {
            return Err(Refused::unauthorized("missing token; send `Authorization: Bearer TOKEN`"));
        };
        let is_correct = bool::from(presented.as_bytes().ct_eq(self.secret.as_bytes()));
        if is_correct { Ok(()) } else { Err(Refused::unauthorized("wrong token")) }
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// The error returned when a string is not a valid [`Token`].
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The token is shorter than 16 characters, so it could be guessed.
    #[error(
        "the token is too short (min {MIN_TOKEN_LEN} characters); generate a token with `memberlist keygen`"
    )]
    Short,
    /// The token contains whitespace or characters other than printable ASCII.
    #[error("invalid token: use only printable ASCII characters, without spaces")]
    Characters,
}

actix_memberlist::internal::debug_as_display!(TokenError);

impl FromStr for Token {
    type Err = TokenError;

    /// Parses a token. Surrounding whitespace is ignored, so the contents of a file can be passed unchanged.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim_start_matches(BYTE_ORDER_MARK).trim();
        if !text.chars().all(|character| character.is_ascii_graphic()) {
            return Err(TokenError::Characters);
        }
        if text.len() < MIN_TOKEN_LEN {
            return Err(TokenError::Short);
        }
        Ok(Self { secret: text.into() })
    }
}

/// The authentication policy of the admin routes.
///
/// `/livez` and `/readyz` respond to every request, but include details only for authorized clients.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Access {
    /// Accepts requests that carry this token.
    Token(Token),
    /// Accepts requests without authentication. Use this if the application authenticates clients before
    /// their requests reach the admin routes.
    ///
    /// To prevent DNS rebinding, a browser must use an IP address, a local host name, HTTPS, or a host name
    /// added with [`Admin::with_host`](crate::Admin::with_host).
    Anybody,
    /// Rejects all requests, except on connections marked by [`trust_socket`].
    Nobody,
}

/// Marks a connection whose requests need no authentication.
struct Trusted;

/// Authorizes all requests that arrive over a Unix socket, because the socket's file permissions control who
/// can connect.
///
/// Pass this function to [`HttpServer::on_connect`](actix_web::HttpServer::on_connect). Do not use it if a
/// proxy forwards untrusted requests over the socket.
pub fn trust_socket(connection: &dyn Any, extensions: &mut Extensions) {
    #[cfg(unix)]
    if connection.is::<actix_web::rt::net::UnixStream>() {
        extensions.insert(Trusted);
    }
    #[cfg(not(unix))]
    let _ = (connection, extensions);
}

/// Returns whether the request arrived on a connection marked by [`trust_socket`].
pub(crate) fn is_trusted(request: &HttpRequest) -> bool {
    request.conn_data::<Trusted>().is_some()
}

impl Access {
    /// Checks that the client is authorized to query and change the node.
    pub(crate) fn check(&self, request: &HttpRequest, admin: &AdminState) -> Result<(), Refused> {
        let headers = request.headers();
        let is_trusted = is_trusted(request);
        self.check_origin_and_token(request.method(), headers, is_trusted)?;

        // Without a token, only the host name protects against DNS rebinding.
        if matches!(self, Self::Anybody) && !is_trusted {
            hosts::check(headers, |name| admin.is_own_host(name))?;
        }
        Ok(())
    }

    fn check_origin_and_token(
        &self,
        method: &Method,
        headers: &HeaderMap,
        is_trusted: bool,
    ) -> Result<(), Refused> {
        // This prevents cross-site request forgery.
        if is_cross_origin(headers) && *method != Method::GET {
            return Err(Refused::new(StatusCode::FORBIDDEN, "cross-origin request rejected"));
        }
        if is_trusted {
            return Ok(());
        }

        match self {
            Self::Anybody => Ok(()),
            Self::Nobody => {
                Err(Refused::unauthorized("this node has no token configured; use its Unix socket"))
            }
            Self::Token(token) => token.verify(headers),
        }
    }
}

/// Returns whether another site caused the request. Browsers name that site in the `Origin` header.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let Some(origin) = header_text(headers, ORIGIN) else { return false };
    let origin_host = origin.split_once("://").map_or(origin, |(_scheme, host)| host);
    header_text(headers, HOST) != Some(origin_host)
}

/// Returns the token in the header `Authorization: Bearer TOKEN`.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = header_text(headers, AUTHORIZATION)?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") { Some(token.trim()) } else { None }
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::HeaderValue;

    use super::*;

    const SECRET: &str = "0123456789abcdef-secret";

    /// Returns the HTTP status of a request on an untrusted connection.
    fn check(access: &Access, method: Method, headers: &[(HeaderName, &str)]) -> u16 {
        let mut header_map = HeaderMap::new();
        for (name, value) in headers {
            header_map.append(name.clone(), HeaderValue::from_str(value).unwrap());
        }

        let is_trusted = false;
        match access.check_origin_and_token(&method, &header_map, is_trusted) {
            Ok(()) => 200,
            Err(refused) => refused.status.as_u16(),
        }
    }

    #[test]
    fn token_ignores_surrounding_whitespace_and_is_redacted() {
        let token: Token = format!("\u{feff}  {SECRET}\r\n").parse().unwrap();
        assert_eq!(&*token.secret, SECRET);
        assert_eq!(format!("{:?}", Access::Token(token)), "Token(Token(..))");
    }

    #[test]
    fn short_or_unprintable_token_is_rejected() {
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
    fn cross_origin_post_is_rejected() {
        let from = |origin| [(ORIGIN, origin), (HOST, "node:8946")];
        let post = |origin| check(&Access::Anybody, Method::POST, &from(origin));
        assert_eq!([post("http://node:8946"), post("https://node:8946")], [200, 200]);
        assert_eq!([post("http://evil.example"), post("http://node"), post("null")], [403; 3]);
    }
}
