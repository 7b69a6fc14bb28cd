//! Reads the settings of an `AdminServer` from the variables that the agent and the CLI also read.

use std::env::{VarError, var};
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
        Self::read(var)
    }

    fn read(var: impl Fn(&'static str) -> Result<String, VarError>) -> Result<Self, AdminServerError> {
        // Compose and Helm pass a variable without a value as an empty string.
        let text = |variable| match var(variable) {
            Ok(text) => Ok(Some(text.trim().to_owned()).filter(|text| !text.is_empty())),
            Err(VarError::NotPresent) => Ok(None),
            Err(VarError::NotUnicode(_)) => Err(invalid(variable, "not valid UTF-8")),
        };
        let token = match (text(TOKEN_FILE)?, text(TOKEN)?) {
            (Some(path), _) => Some(read_token(&path).map_err(|error| invalid(TOKEN_FILE, error))?),
            (None, token) => {
                token.map(|token| token.parse()).transpose().map_err(|error| invalid(TOKEN, error))?
            }
        };
        let http: Option<SocketAddr> = text(HTTP)?
            .map(|addr| addr.parse())
            .transpose()
            .map_err(|_| invalid(HTTP, "expected an IP address with a port, such as 0.0.0.0:7947"))?;
        if token.is_none() && http.is_some_and(|addr| !addr.ip().is_loopback()) {
            return Err(invalid(
                HTTP,
                format!("a non-loopback address requires a token; set {TOKEN} or {TOKEN_FILE}"),
            ));
        }
        Ok(Self {
            socket: text(SOCKET)?.map(PathBuf::from),
            http,
            access: token.map_or(Access::Nobody, Access::Token),
        })
    }
}

/// The error omits the path, because the variable may hold the token itself by mistake.
fn read_token(path: &str) -> Result<Token, String> {
    let text = read_text_file(path.as_ref()).map_err(|error| format!("cannot read the file: {error}"))?;
    text.parse::<Token>().map_err(|error| error.to_string())
}

pub(super) fn invalid(variable: &'static str, why: impl Display) -> AdminServerError {
    AdminServerError::Variable { variable, why: why.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "0123456789abcdef0123";

    fn read(variables: &[(&str, &str)]) -> Result<Settings, AdminServerError> {
        let find = |name| variables.iter().find(|(variable, _)| *variable == name);
        Settings::read(|name| find(name).map(|(_, value)| (*value).to_owned()).ok_or(VarError::NotPresent))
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
