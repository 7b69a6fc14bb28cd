//! The meaning of the options in a connection string.

use std::error::Error;
use std::net::IpAddr;
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode, SslNegotiation, TargetSessionAttrs};

use super::syntax::{self, Pair};
use super::tls::{Mode, TlsOptions, Version};

const DEFAULT_PORT: u16 = 5432;
const APPLICATION_NAME: &str = "actix-memberlist";

/// The options that tokio-postgres parses and applies.
const DELEGATED: &str = "dbname options application_name channel_binding sslnegotiation \
    tcp_user_timeout keepalives keepalives_idle keepalives_interval keepalives_retries";

/// The options that have no effect. Most configure the pools and caches of other clients, such as Prisma, pgx
/// and sqlx. The lease store also chooses the server itself, and always uses UTF-8.
const IGNORED: &str = "pgbouncer connection_limit pool_timeout socket_timeout statement_cache_size \
    max_connection_lifetime max_idle_connection_lifetime statement-cache-capacity \
    pool_max_conns pool_min_conns pool_min_idle_conns pool_max_conn_lifetime pool_max_conn_lifetime_jitter \
    pool_max_conn_idle_time pool_health_check_period statement_cache_capacity description_cache_capacity \
    default_query_exec_mode supa workaround uselibpqcompat \
    target_session_attrs load_balance_hosts client_encoding sslcompression gsslib krbsrvname";

/// The other options that are known by name, whether supported or not. An error can safely name these.
const KNOWN: &str = "host hostaddr port user password connect_timeout fallback_application_name keepalives_count \
    sslmode sslrootcert sslcert sslkey sslsni ssl_min_protocol_version ssl_max_protocol_version gssencmode \
    passfile service replication requirepeer requiressl require_auth gssdelegation \
    sslpassword sslcrl sslcrldir sslcertmode sslkeylogfile sslaccept sslidentity";

pub(super) struct Options {
    /// The settings that all servers share.
    pub(super) config: Config,
    /// Never empty.
    pub(super) servers: Vec<Server>,
    pub(super) connect_timeout: Option<Duration>,
    pub(super) tls: TlsOptions,
    /// Whether the string names no host, so that the only server is the local one.
    pub(super) has_default_host: bool,
    /// Whether the string sets `host` or `hostaddr` twice. libpq would use only the last value.
    pub(super) repeats_host: bool,
}

pub(super) struct Server {
    pub(super) host: Host,
    /// The address from `hostaddr`. If it is present, `host` is only the name for TLS.
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
}

impl Options {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut parsed = Parsed::default();
        for pair in syntax::split(text)? {
            parsed.add(pair)?;
        }
        let mut servers = parsed.servers()?;
        let mut config = parsed.delegated.parse::<Config>().map_err(|error| {
            // All keys are known and all values are quoted, so the cause names only an option.
            error.source().map_or_else(|| error.to_string(), ToString::to_string)
        })?;
        let has_default_host = servers.is_empty();
        if has_default_host {
            // A string that names no database or user either is probably an unset variable.
            if config.get_dbname().is_none() && parsed.user.is_none() {
                return Err("it names no host".into());
            }
            let port = parsed.ports.last().copied().unwrap_or(DEFAULT_PORT);
            servers.push(Server { host: default_host(), address: None, port });
        }
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        if let Some(user) = &parsed.user {
            config.user(user);
        }
        if let Some(password) = &parsed.password {
            config.password(password);
        }
        if config.get_application_name().is_none() {
            config.application_name(parsed.fallback_name.as_deref().unwrap_or(APPLICATION_NAME));
        }
        match parsed.tls.mode() {
            Mode::Disable => config.ssl_mode(SslMode::Disable),
            // Direct negotiation cannot fall back to plaintext.
            Mode::Allow | Mode::Prefer => {
                config.ssl_mode(SslMode::Prefer).ssl_negotiation(SslNegotiation::Postgres)
            }
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => config.ssl_mode(SslMode::Require),
        };
        let Parsed { connect_timeout, tls, repeats_host, .. } = parsed;
        Ok(Self { config, servers, connect_timeout, tls, has_default_host, repeats_host })
    }
}

/// Returns libpq's default host: the socket directory of Linux distributions, or else that of PostgreSQL.
#[cfg(unix)]
fn default_host() -> Host {
    let packaged = std::path::Path::new("/var/run/postgresql");
    Host::Unix(if packaged.is_dir() { packaged.into() } else { "/tmp".into() })
}

#[cfg(not(unix))]
fn default_host() -> Host {
    Host::Tcp("localhost".into())
}

/// Returns this module's name for an option that libpq or sqlx spells differently.
fn canonical_key(key: &str) -> &str {
    match key {
        "keepalives_count" => "keepalives_retries",
        "ssl-mode" => "sslmode",
        "ssl-root-cert" | "ssl-ca" => "sslrootcert",
        "ssl-cert" => "sslcert",
        "ssl-key" => "sslkey",
        other => other,
    }
}

/// The options seen so far. Hosts, addresses and ports accumulate. Otherwise the last value wins.
#[derive(Default)]
struct Parsed {
    /// The [`DELEGATED`] options, as a connection string.
    delegated: String,
    hosts: Vec<Host>,
    addresses: Vec<Option<IpAddr>>,
    repeats_host: bool,
    ports: Vec<u16>,
    /// `None` stands for the user of the process.
    user: Option<String>,
    password: Option<Vec<u8>>,
    fallback_name: Option<String>,
    connect_timeout: Option<Duration>,
    tls: TlsOptions,
}

impl Parsed {
    fn add(&mut self, pair: Pair) -> Result<(), String> {
        let key = canonical_key(&pair.key);
        let invalid = |expected: &str| format!("invalid value for option `{key}`: expected {expected}");
        let text = || str::from_utf8(&pair.value).map_err(|_| invalid("UTF-8"));
        let path = || text().map(|path| (!path.is_empty()).then(|| path.into()));
        let version = || Version::parse(text()?).ok_or_else(|| invalid("TLSv1.2 or TLSv1.3"));
        if key == "host" && !pair.continues_list {
            self.repeats_host |= self.hosts.iter().any(|host| *host != Host::Tcp(String::new()));
        }
        match key {
            "user" => self.user = Some(text()?.to_owned()).filter(|user| !user.is_empty()),
            "password" => self.password = Some(pair.value.clone()),
            #[cfg(unix)]
            "host" if pair.value.starts_with(b"/") => {
                use std::os::unix::ffi::OsStrExt;
                self.hosts.push(Host::Unix(std::ffi::OsStr::from_bytes(&pair.value).into()));
            }
            "host" => self.hosts.push(Host::Tcp(text()?.into())),
            "hostaddr" if pair.value.is_empty() => {}
            "hostaddr" => {
                self.repeats_host |= !self.addresses.is_empty();
                for address in text()?.split(',') {
                    let address = (!address.is_empty()).then(|| address.parse()).transpose();
                    self.addresses.push(address.map_err(|_| invalid("an IP address"))?);
                }
            }
            "port" => {
                for port in text()?.split(',') {
                    let port = if port.is_empty() { Ok(DEFAULT_PORT) } else { port.parse() };
                    self.ports.push(port.map_err(|_| invalid("a number up to 65535"))?);
                }
            }
            "connect_timeout" => {
                let seconds: i64 = text()?.parse().map_err(|_| invalid("a number of seconds"))?;
                self.connect_timeout = (seconds > 0).then(|| Duration::from_secs(seconds.unsigned_abs()));
            }
            "fallback_application_name" => self.fallback_name = Some(text()?.into()),
            "sslmode" => {
                let expected = "disable, allow, prefer, require, verify-ca or verify-full";
                self.tls.mode = Some(Mode::parse(text()?).ok_or_else(|| invalid(expected))?);
            }
            "ssl" if text()? == "true" => self.tls.mode = self.tls.mode.max(Some(Mode::Require)),
            "ssl" => return Err(invalid("true; use `sslmode` for other modes")),
            "sslrootcert" => self.tls.roots = path()?,
            "sslcert" => self.tls.certificate = path()?,
            "sslkey" => self.tls.key = path()?,
            "sslsni" if matches!(text()?, "0" | "1") => self.tls.omits_sni = text()? == "0",
            "sslsni" => return Err(invalid("0 or 1")),
            "ssl_min_protocol_version" => self.tls.min_version = Some(version()?),
            "ssl_max_protocol_version" => self.tls.max_version = Some(version()?),
            "gssencmode" if matches!(text()?, "disable" | "prefer") => {}
            "gssencmode" => return Err(invalid("disable or prefer, because GSSAPI is not supported")),
            // Prisma prints this default. Another schema would select another table than on nodes that omit
            // the option, and each table would issue its own leases.
            "schema" if text()? == "public" => {}
            "schema" => return Err(invalid("public; for another schema, set the role's `search_path`")),
            _ if has_word(DELEGATED, key) => {
                let value = text()?.replace('\\', r"\\").replace('\'', r"\'");
                self.delegated.push_str(&format!("{key}='{value}' "));
            }
            _ if has_word(IGNORED, key) => {}
            _ => return Err(unsupported(key, pair.may_be_secret)),
        }
        Ok(())
    }

    fn servers(&self) -> Result<Vec<Server>, String> {
        let (hosts, addresses, ports) = (self.hosts.len(), self.addresses.len(), self.ports.len());
        let count = hosts.max(addresses);
        if hosts > 0 && addresses > 0 && hosts != addresses {
            return Err(format!("it has {hosts} values for `host`, but {addresses} for `hostaddr`"));
        }
        if count > 1 && ports > 1 && ports != count {
            return Err(format!("it has {count} hosts, but {ports} values for `port`"));
        }
        let server = |index: usize| {
            let address = self.addresses.get(index).copied().flatten();
            let host = match self.hosts.get(index) {
                Some(Host::Tcp(name)) if !name.is_empty() => Host::Tcp(name.clone()),
                #[cfg(unix)]
                Some(directory @ Host::Unix(_)) if address.is_none() => directory.clone(),
                _ => Host::Tcp(address?.to_string()),
            };
            // `?port=` overrides the port of a URL's only host.
            let port = if ports == count { self.ports.get(index) } else { self.ports.last() };
            Some(Server { host, address, port: port.copied().unwrap_or(DEFAULT_PORT) })
        };
        Ok((0..count).filter_map(server).collect())
    }
}

fn has_word(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

fn unsupported(key: &str, may_be_secret: bool) -> String {
    if has_word(KNOWN, key) {
        return format!("the lease store does not support the option `{key}`; remove it");
    }
    let mut known = [DELEGATED, IGNORED, KNOWN].into_iter().flat_map(|list| list.split(' '));
    let advice = match known.find(|known| strsim::osa_distance(known, key) == 1) {
        Some(known) => format!("did you mean `{known}`?"),
        None if may_be_secret => "remove the option, or escape the password".into(),
        None => "remove it".into(),
    };
    // A key with other characters is a piece of a string in another format, and may hold anything.
    if may_be_secret || !key.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c)) {
        format!("the lease store does not support an option whose name may be part of the password; {advice}")
    } else {
        format!("the lease store does not support the option `{key}`; {advice}")
    }
}

#[cfg(test)]
mod tests;
