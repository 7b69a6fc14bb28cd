//! Reads the settings of an `AdminServer` from the variables that the agent and the CLI also read.

use std::env::{self, VarError};
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;

use actix_memberlist::internal::read_text_file;

use super::AdminServerError;
use crate::access::{Access, Token};

pub(super) const HTTP: &str = "MEMBERLIST_HTTP";
const SOCKET: &str = "MEMBERLIST_SOCKET";
const TOKEN: &str = "MEMBERLIST_TOKEN";
const TOKEN_FILE: &str = "MEMBERLIST_TOKEN_FILE";

pub(super) struct Settings {
    #[cfg_attr(not(unix), expect(dead_code, reason = "only Unix has the socket"))]
    pub(super) socket: Option<PathBuf>,
    pub(super) http: Option<SocketAddr>,
    pub(super) access: Access,
}

impl Settings {
    pub(super) fn from_env() -> Result<Self, AdminServerError> {
        Self::read(env::var)
    }

    /// Reads the settings from the variables that `lookup` provides.
    fn read(lookup: impl Fn(&'static str) -> Result<String, VarError>) -> Result<Self, AdminServerError> {
        let token_file = read_variable(&lookup, TOKEN_FILE)?;
        let token_text = read_variable(&lookup, TOKEN)?;
        let token = match (token_file, token_text) {
            (Some(path), _) => Some(read_token_file(&path)?),
            (None, Some(text)) => Some(parse_token(TOKEN, &text)?),
            (None, None) => None,
        };

        let http = match read_variable(&lookup, HTTP)? {
            Some(text) => Some(parse_http_addr(&text)?),
            None => None,
        };
        let is_remotely_reachable = http.is_some_and(|addr| !addr.ip().is_loopback());
        if is_remotely_reachable && token.is_none() {
            let reason = format!("a non-loopback address requires a token; set {TOKEN} or {TOKEN_FILE}");
            return Err(invalid(HTTP, reason));
        }

        let socket = read_variable(&lookup, SOCKET)?.map(PathBuf::from);
        let access = token.map_or(Access::Nobody, Access::Token);
        Ok(Self { socket, http, access })
    }
}

/// Returns the value of a variable without surrounding whitespace, or `None` if it is unset or empty.
fn read_variable(
    lookup: impl Fn(&'static str) -> Result<String, VarError>,
    variable: &'static str,
) -> Result<Option<String>, AdminServerError> {
    match lookup(variable) {
        // Compose and Helm pass a variable without a value as an empty string.
        Ok(text) if text.trim().is_empty() => Ok(None),
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(invalid(variable, "not valid UTF-8")),
    }
}

fn read_token_file(path: &str) -> Result<Token, AdminServerError> {
    match read_text_file(path.as_ref()) {
        Ok(text) => parse_token(TOKEN_FILE, &text),
        // The error omits the path, because the variable may hold the token itself by mistake.
        Err(error) => Err(invalid(TOKEN_FILE, format!("cannot read the file: {error}"))),
    }
}

fn parse_token(variable: &'static str, text: &str) -> Result<Token, AdminServerError> {
    text.parse().map_err(|error| invalid(variable, error))
}

fn parse_http_addr(text: &str) -> Result<SocketAddr, AdminServerError> {
    text.parse().map_err(|_| invalid(HTTP, "expected an IP address with a port, such as 0.0.0.0:7947"))
}

/// Returns the error for a variable whose value cannot be used.
pub(super) fn invalid(variable: &'static str, reason: impl Display) -> AdminServerError {
    AdminServerError::Variable { variable, why: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "0123456789abcdef0123";

    fn read(variables: &[(&str, &str)]) -> Result<Settings, AdminServerError> {
        Settings::read(|name| match variables.iter().find(|(variable, _)| *variable == name) {
            Some((_, value)) => Ok((*value).to_owned()),
            None => Err(VarError::NotPresent),
        })
    }

    #[test]
    fn empty_variables_are_unset_and_line_endings_are_ignored() {
        let settings = read(&[(HTTP, ""), (TOKEN, ""), (SOCKET, "")]).unwrap();
        assert!(matches!(settings, Settings { socket: None, http: None, access: Access::Nobody }));
        let settings = read(&[(HTTP, "0.0.0.0:7947\r"), (TOKEN, SECRET)]).unwrap();
        assert!(matches!(settings, Settings { http: Some(_), access: Access::Token(_), .. }));
    }

    #[test]
    fn errors_name_the_variable_and_never_the_token() {
        for (variable, value) in
            [(HTTP, "0.0.0.0:7947"), (HTTP, SECRET), (TOKEN, &SECRET[..9]), (TOKEN_FILE, SECRET)]
        {
            let error = read(&[(variable, value)]).err().unwrap().to_string();
            assert!(error.starts_with(&format!("{variable}: ")) && !error.contains(&SECRET[..9]), "{error}");
        }
    }
}
