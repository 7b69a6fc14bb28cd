//! Splits a PostgreSQL connection string into its options. The string is either a URL, or a list of
//! `key=value` pairs.
//!
//! tokio-postgres has a parser, but it fails on the first option that it lacks, such as `sslrootcert`. This
//! parser accepts every string that tokio-postgres accepts. Its errors never quote
//! the string, because any part may belong to the password.

use percent_encoding::percent_decode_str;

const FORMAT_ADVICE: &str = "write it as postgres://USER:PASSWORD@HOST/DATABASE or as host=HOST user=USER ..";

/// One option. A list of hosts is split into one option for each host.
pub(super) struct Pair {
    pub(super) key: String,
    /// Bytes, because a URL can encode a password or a path that is not UTF-8.
    pub(super) value: Vec<u8>,
    /// Whether the option lies where a password that was not escaped could be, so that errors must not quote
    /// its key. This includes a `password=` option itself, but not the `user:password@` of a URL.
    pub(super) may_be_secret: bool,
    /// Whether this host follows a comma.
    pub(super) continues_list: bool,
}

impl Pair {
    fn new(key: &str, value: impl Into<Vec<u8>>) -> Self {
        Self { key: key.into(), value: value.into(), may_be_secret: false, continues_list: false }
    }

    /// Returns one option for `key=value`, or one for each host in a list. `decode` is applied after the list
    /// has been split.
    fn expand(key: &str, value: &str, may_be_secret: bool, decode: fn(&str) -> Vec<u8>) -> Vec<Self> {
        let values = if key == "host" { value.split(',').collect() } else { vec![value] };

        let mut pairs = Vec::new();
        for (index, value) in values.into_iter().enumerate() {
            let continues_list = index > 0;
            pairs.push(Self { key: key.into(), value: decode(value), may_be_secret, continues_list });
        }
        pairs
    }
}

pub(super) fn split(text: &str) -> Result<Vec<Pair>, String> {
    let text = strip_wrapping(text);
    let after_scheme = text.strip_prefix("postgres://").or_else(|| text.strip_prefix("postgresql://"));
    let mut pairs = if let Some(url) = after_scheme {
        split_url(url)?
    } else {
        let pairs = split_keywords(text)?;
        reject_semicolons(&pairs)?;
        pairs
    };

    // In `password=two words=x`, the rest of the password looks like an option, so mark all that follows.
    // Testing `may_be_secret` skips the password of `user:password@`, for which `split_query` does the marking.
    let password_option_index = pairs.iter().position(|pair| pair.key == "password" && pair.may_be_secret);
    if let Some(index) = password_option_index {
        for pair in &mut pairs[index..] {
            pair.may_be_secret = true;
        }
    }
    Ok(pairs)
}

/// Removes what consoles and environment files put around a connection string: the command `psql`, and quotes.
fn strip_wrapping(text: &str) -> &str {
    let text = text.trim();
    let text = text.strip_prefix("psql ").unwrap_or(text).trim_start();
    let unquoted = ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    unquoted.unwrap_or(text).trim()
}

/// Splits `user:password@host:port,host:port/database?key=value&key=value`.
fn split_url(url: &str) -> Result<Vec<Pair>, String> {
    let (credentials, rest) = split_credentials(url);
    let (location, query) = split_optional(rest, '?');
    let (hosts, database) = split_optional(location, '/');

    let mut pairs = Vec::new();
    if let Some(credentials) = credentials {
        let (user, password) = split_optional(credentials, ':');
        pairs.push(Pair::new("user", percent_decode(user)));
        if let Some(password) = password {
            pairs.push(Pair::new("password", percent_decode(password)));
        }
    }

    if !hosts.is_empty() {
        for (index, host_and_port) in hosts.split(',').enumerate() {
            let (host, port) = split_port(host_and_port)?;
            pairs.push(Pair { continues_list: index > 0, ..Pair::new("host", percent_decode(host)) });
            pairs.push(Pair::new("port", percent_decode(port.unwrap_or_default())));
        }
    }

    if let Some(database) = database
        && !database.is_empty()
    {
        pairs.push(Pair::new("dbname", percent_decode(database)));
    }
    if let Some(query) = query {
        pairs.extend(split_query(query)?);
    }
    Ok(pairs)
}

/// Splits a URL at the `@` that ends the credentials. Consoles do not always escape the credentials, so these
/// may contain `/`, `?` and `@`.
///
/// | `url` | credentials | rest |
/// |---|---|---|
/// | `me:pw@host/db` | `me:pw` | `host/db` |
/// | `me:p/w?@host/db` | `me:p/w?` | `host/db` |
/// | `me@server:p@w@host/db` | `me@server:p@w` | `host/db` |
/// | `me:pw@host/db?options=a@b` | `me:pw` | `host/db?options=a@b` |
/// | `host/db?user=me@server` | none | the whole URL |
fn split_credentials(url: &str) -> (Option<&str>, &str) {
    let Some(first_at_sign) = url.find('@') else { return (None, url) };

    // In `host/database?user=name@server`, the `@` belongs to a parameter.
    let (_, query) = split_optional(&url[..first_at_sign], '?');
    let mut parameters = query.unwrap_or_default().split('&');
    if parameters.any(|parameter| parameter.starts_with("user=") || parameter.starts_with("password=")) {
        return (None, url);
    }

    // The hosts end at the first `/` or `?` that follows an `@`. A host contains no `@`, so the credentials
    // extend to the last `@` before that point.
    let hosts_end = match url[first_at_sign..].find(['/', '?']) {
        Some(offset) => first_at_sign + offset,
        None => url.len(),
    };
    let last_at_sign = url[..hosts_end].rfind('@').unwrap_or(first_at_sign);
    (Some(&url[..last_at_sign]), &url[last_at_sign + 1..])
}

/// Splits `host:port` or `[IPv6 address]:port`. The port is optional.
fn split_port(host_and_port: &str) -> Result<(&str, Option<&str>), String> {
    let Some(bracketed) = host_and_port.strip_prefix('[') else {
        return Ok(split_optional(host_and_port, ':'));
    };

    match bracketed.split_once(']') {
        Some((host, "")) => Ok((host, None)),
        Some((host, rest)) if rest.starts_with(':') => Ok((host, Some(&rest[1..]))),
        _ => Err("invalid value for option `host`".into()),
    }
}

/// Splits `key=value&key=value`.
fn split_query(query: &str) -> Result<Vec<Pair>, String> {
    let mut pairs = Vec::new();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (key, value) = parameter.split_once('=').ok_or(
            "a URL parameter has no `=`; if the password contains special characters, percent-encode them",
        )?;
        let key = percent_decode_str(key).decode_utf8_lossy();

        // An `@` in the query may be the real end of the password.
        let may_be_secret = key == "password" || query.contains('@');
        pairs.extend(Pair::expand(&key, value, may_be_secret, percent_decode));
    }
    Ok(pairs)
}

fn split_optional(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
}

fn percent_decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

/// Splits `key=value key = 'quoted value'`.
fn split_keywords(mut text: &str) -> Result<Vec<Pair>, String> {
    let mut pairs = Vec::new();
    loop {
        let (key, after_key) = take_key(text.trim_start());
        if key.is_empty() {
            return Ok(pairs);
        }
        if key.contains("://") {
            return Err(format!("the lease store does not support this URL scheme; {FORMAT_ADVICE}"));
        }

        let after_equals_sign = after_key.trim_start().strip_prefix('=').ok_or(FORMAT_ADVICE)?;
        let (value, after_value) = take_value(after_equals_sign.trim_start()).ok_or(FORMAT_ADVICE)?;
        text = after_value;

        let may_be_secret = key == "password";
        pairs.extend(Pair::expand(key, &value, may_be_secret, |value| value.as_bytes().to_vec()));
    }
}

/// Returns the key at the start of `text`, and the text after it.
fn take_key(text: &str) -> (&str, &str) {
    let key_end = text.find(|character: char| character == '=' || character.is_whitespace());
    text.split_at(key_end.unwrap_or(text.len()))
}

/// Returns the value at the start of `text`, and the text after it. Fails if a quote is not closed.
fn take_value(text: &str) -> Option<(String, &str)> {
    let after_quote = text.strip_prefix('\'');
    let is_quoted = after_quote.is_some();
    let mut characters = after_quote.unwrap_or(text).chars();

    let mut value = String::new();
    loop {
        match characters.next() {
            None if is_quoted => return None,
            None => break,
            Some('\\') => {
                if let Some(escaped) = characters.next() {
                    value.push(escaped);
                }
            }
            Some('\'') if is_quoted => break,
            Some(character) if character.is_whitespace() && !is_quoted => break,
            Some(character) => value.push(character),
        }
    }
    Some((value, characters.as_str()))
}

/// Rejects the format of ADO.NET and ODBC, `key=value;key=value`. Its first value would swallow the other
/// options, including the password.
fn reject_semicolons(pairs: &[Pair]) -> Result<(), String> {
    let has_host = pairs.iter().any(|pair| matches!(pair.key.as_str(), "host" | "hostaddr"));
    if pairs.iter().any(|pair| has_swallowed_options(pair, has_host)) {
        return Err(format!(
            "its options are separated by semicolons, as in ADO.NET and ODBC; {FORMAT_ADVICE}"
        ));
    }
    Ok(())
}

/// Returns whether a value has a semicolon that is probably meant to separate options.
fn has_swallowed_options(pair: &Pair, has_host: bool) -> bool {
    if !pair.value.contains(&b';') {
        return false;
    }

    match pair.key.as_str() {
        "host" => {
            let is_socket_directory = pair.value.starts_with(b"/") && !pair.value.contains(&b'=');
            !is_socket_directory
        }
        "hostaddr" | "port" => true,
        "password" => false,
        // Other values may contain a semicolon. If the string has no host, the host is probably part of this value.
        _ => !has_host,
    }
}
