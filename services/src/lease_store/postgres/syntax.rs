//! Splits a connection string into its options.
//!
//! tokio-postgres has a parser, but it fails on the first option that it lacks, such as `sslrootcert`. This
//! parser accepts every string that tokio-postgres accepts, because version 0.1.2 did. Its errors never quote
//! the string, because any part may belong to the password.

use percent_encoding::percent_decode_str;

const FORMATS: &str = "write it as postgres://USER:PASSWORD@HOST/DATABASE or as host=HOST user=USER ..";

/// One option. A list of hosts is split into one option for each host.
pub(super) struct Pair {
    pub(super) key: String,
    /// Bytes, because a URL can encode a password or a path that is not UTF-8.
    pub(super) value: Vec<u8>,
    /// Whether the key could be a fragment of a password that was not escaped.
    pub(super) may_be_secret: bool,
    /// Whether this host follows a comma.
    pub(super) continues_list: bool,
}

impl Pair {
    fn new(key: &str, value: impl Into<Vec<u8>>) -> Self {
        Self { key: key.into(), value: value.into(), may_be_secret: false, continues_list: false }
    }

    /// Returns the options for `key=value`. `decode` is applied after a list of hosts has been split.
    fn all(key: &str, value: &str, may_be_secret: bool, decode: fn(&str) -> Vec<u8>) -> Vec<Self> {
        let values = if key == "host" { value.split(',').collect() } else { vec![value] };
        let pair = |(index, value)| Self {
            may_be_secret,
            continues_list: index > 0,
            ..Self::new(key, decode(value))
        };
        values.into_iter().enumerate().map(pair).collect()
    }
}

pub(super) fn split(text: &str) -> Result<Vec<Pair>, String> {
    let text = unwrap(text);
    let mut pairs = match ["postgres://", "postgresql://"].iter().find_map(|scheme| text.strip_prefix(scheme))
    {
        Some(url) => split_url(url)?,
        None => reject_semicolons(split_keywords(text)?)?,
    };
    for pair in pairs.iter_mut().skip_while(|pair| pair.key != "password" || !pair.may_be_secret) {
        pair.may_be_secret = true;
    }
    Ok(pairs)
}

/// Rejects the format of ADO.NET and ODBC, whose first option would swallow the rest, including the
/// password.
fn reject_semicolons(pairs: Vec<Pair>) -> Result<Vec<Pair>, String> {
    let has_host = pairs.iter().any(|pair| matches!(&*pair.key, "host" | "hostaddr"));
    let has_swallowed = |Pair { key, value, .. }: &Pair| match &**key {
        _ if !value.contains(&b';') => false,
        "host" => !value.starts_with(b"/") || value.contains(&b'='),
        "hostaddr" | "port" => true,
        "password" => false,
        _ => !has_host,
    };
    if !pairs.iter().any(has_swallowed) {
        return Ok(pairs);
    }
    Err(format!("its options are separated by semicolons, as in ADO.NET and ODBC; {FORMATS}"))
}

/// Removes what consoles and environment files put around a connection string.
fn unwrap(text: &str) -> &str {
    let text = text.trim();
    let text = text.strip_prefix("psql ").unwrap_or(text).trim_start();
    let unquoted = ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
    unquoted.unwrap_or(text).trim()
}

fn decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

/// Splits `user:password@host:port,host:port/database?key=value&key=value`.
fn split_url(url: &str) -> Result<Vec<Pair>, String> {
    let mut pairs = Vec::new();
    let (credentials, rest) = split_credentials(url);
    if let Some(credentials) = credentials {
        let (user, password) = split_optional(credentials, ':');
        pairs.push(Pair::new("user", decode(user)));
        pairs.extend(password.map(|password| Pair::new("password", decode(password))));
    }
    let (location, query) = split_optional(rest, '?');
    let (hosts, database) = split_optional(location, '/');
    for (index, host) in hosts.split(',').filter(|_| !hosts.is_empty()).enumerate() {
        let (host, port) = match host.strip_prefix('[') {
            None => split_optional(host, ':'),
            Some(bracketed) => match bracketed.split_once(']') {
                Some((host, "")) => (host, None),
                Some((host, port)) if port.starts_with(':') => (host, Some(&port[1..])),
                _ => return Err("invalid value for option `host`".into()),
            },
        };
        pairs.push(Pair { continues_list: index > 0, ..Pair::new("host", decode(host)) });
        pairs.push(Pair::new("port", decode(port.unwrap_or_default())));
    }
    pairs.extend(database.filter(|name| !name.is_empty()).map(|name| Pair::new("dbname", decode(name))));

    let query = query.unwrap_or_default();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (key, value) = parameter.split_once('=').ok_or(
            "a URL parameter has no `=`; if the password contains special characters, percent-encode them",
        )?;
        let key = percent_decode_str(key).decode_utf8_lossy();
        // An `@` in the query may be the real end of the password.
        let may_be_secret = key == "password" || query.contains('@');
        pairs.extend(Pair::all(&key, value, may_be_secret, decode));
    }
    Ok(pairs)
}

/// Splits a URL at the `@` that ends the credentials. Consoles do not always escape the credentials, so these
/// may contain `/`, `?` and `@`.
fn split_credentials(url: &str) -> (Option<&str>, &str) {
    let Some(first) = url.find('@') else { return (None, url) };
    let (_, query) = split_optional(&url[..first], '?');
    let mut parameters = query.unwrap_or_default().split('&');
    if parameters.any(|parameter| parameter.starts_with("user=") || parameter.starts_with("password=")) {
        return (None, url);
    }
    let hosts_end = url[first..].find(['/', '?']).map_or(url.len(), |length| first + length);
    let last = url[..hosts_end].rfind('@').unwrap_or(first);
    (Some(&url[..last]), &url[last + 1..])
}

fn split_optional(text: &str, separator: char) -> (&str, Option<&str>) {
    text.split_once(separator).map_or((text, None), |(before, after)| (before, Some(after)))
}

/// Splits `key=value key = 'quoted value'`.
fn split_keywords(mut text: &str) -> Result<Vec<Pair>, String> {
    let mut pairs = Vec::new();
    loop {
        text = text.trim_start();
        let (key, rest) =
            text.split_at(text.find(|c: char| c == '=' || c.is_whitespace()).unwrap_or(text.len()));
        if key.is_empty() {
            return Ok(pairs);
        }
        if key.contains("://") {
            return Err(format!("the lease store does not support this URL scheme; {FORMATS}"));
        }
        let rest = rest.trim_start().strip_prefix('=').ok_or(FORMATS)?;
        let (value, rest) = take_value(rest.trim_start()).ok_or(FORMATS)?;
        pairs.extend(Pair::all(key, &value, key == "password", |value| value.into()));
        text = rest;
    }
}

/// Returns the value at the start of `text`, and the text after it. Fails if a quote is not closed.
fn take_value(text: &str) -> Option<(String, &str)> {
    let quoted = text.strip_prefix('\'');
    let mut characters = quoted.unwrap_or(text).chars();
    let mut value = String::new();
    loop {
        match characters.next() {
            None if quoted.is_some() => return None,
            None => break,
            Some('\\') => value.extend(characters.next()),
            Some('\'') if quoted.is_some() => break,
            Some(c) if c.is_whitespace() && quoted.is_none() => break,
            Some(c) => value.push(c),
        }
    }
    Some((value, characters.as_str()))
}
