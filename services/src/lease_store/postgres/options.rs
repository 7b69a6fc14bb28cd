//! The meaning of the options in a PostgreSQL connection string. They follow libpq, PostgreSQL's own client
//! library.
//!
//! An error never quotes a value, because an unescaped password can end up in any of them.

use std::error::Error;
use std::net::IpAddr;
use std::path::PathBuf;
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
    pub(super) has_sslmode: bool,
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
        let config = parsed.config()?;

        let has_default_host = servers.is_empty();
        if has_default_host {
            // A string that names no database or user either is probably an unset variable.
            if config.get_dbname().is_none() && parsed.user.is_none() {
                return Err("it names no host".into());
            }
            let port = parsed.ports.last().copied().unwrap_or(DEFAULT_PORT);
            servers.push(Server { host: default_host(), address: None, port });
        }

        let Parsed { connect_timeout, tls, repeats_host, has_sslmode, .. } = parsed;
        Ok(Self { config, servers, connect_timeout, tls, has_default_host, repeats_host, has_sslmode })
    }
}

/// Returns libpq's default host: the socket directory of Linux distributions, or else that of PostgreSQL.
#[cfg(unix)]
fn default_host() -> Host {
    let linux_directory = std::path::Path::new("/var/run/postgresql");
    if linux_directory.is_dir() { Host::Unix(linux_directory.into()) } else { Host::Unix("/tmp".into()) }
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
    fallback_application_name: Option<String>,
    connect_timeout: Option<Duration>,
    tls: TlsOptions,
    has_sslmode: bool,
}

impl Parsed {
    fn add(&mut self, pair: Pair) -> Result<(), String> {
        let key = canonical_key(&pair.key);
        let value = Value { key, bytes: &pair.value };

        match key {
            "host" => self.add_host(value, pair.continues_list)?,
            "hostaddr" => self.add_addresses(value)?,
            "port" => self.add_ports(value)?,
            "connect_timeout" => self.connect_timeout = value.timeout()?,

            "user" => self.user = value.non_empty_text()?.map(str::to_owned),
            "password" => self.password = Some(value.bytes.to_vec()),
            "fallback_application_name" => self.fallback_application_name = Some(value.text()?.into()),

            "sslmode" => {
                self.tls.mode = Some(value.tls_mode()?);
                self.has_sslmode = true;
            }
            "ssl" => {
                value.require_one_of(&["true"], "true; use `sslmode` for other modes")?;
                // This option must not weaken a mode that verifies the server.
                if self.tls.mode.is_none_or(|mode| mode < Mode::Require) {
                    self.tls.mode = Some(Mode::Require);
                }
            }
            "sslrootcert" => self.tls.roots = value.path()?,
            "sslcert" => self.tls.certificate = value.path()?,
            "sslkey" => self.tls.key = value.path()?,
            "sslsni" => {
                value.require_one_of(&["0", "1"], "0 or 1")?;
                self.tls.omits_sni = value.text()? == "0";
            }
            "ssl_min_protocol_version" => self.tls.min_version = Some(value.tls_version()?),
            "ssl_max_protocol_version" => self.tls.max_version = Some(value.tls_version()?),

            "gssencmode" => {
                let expected = "disable or prefer, because GSSAPI is not supported";
                value.require_one_of(&["disable", "prefer"], expected)?;
            }
            // Prisma prints this default. Another schema would select another table than on nodes that omit
            // the option, and each table would issue its own leases.
            "schema" => {
                let expected = "public; for another schema, set the role's `search_path`";
                value.require_one_of(&["public"], expected)?;
            }

            _ if has_word(DELEGATED, key) => {
                let escaped = value.text()?.replace('\\', r"\\").replace('\'', r"\'");
                self.delegated.push_str(&format!("{key}='{escaped}' "));
            }
            _ if has_word(IGNORED, key) => {}
            _ => return Err(unsupported_option_error(key, pair.may_be_secret)),
        }
        Ok(())
    }

    fn add_host(&mut self, value: Value<'_>, continues_list: bool) -> Result<(), String> {
        // A URL such as `postgres://:5433` leaves an empty host, which does not count.
        let has_earlier_host = self.hosts.iter().any(|host| *host != Host::Tcp(String::new()));
        if has_earlier_host && !continues_list {
            self.repeats_host = true;
        }

        self.hosts.push(value.host()?);
        Ok(())
    }

    fn add_addresses(&mut self, value: Value<'_>) -> Result<(), String> {
        let Some(list) = value.non_empty_text()? else { return Ok(()) };
        if !self.addresses.is_empty() {
            self.repeats_host = true;
        }

        for text in list.split(',') {
            let address = match text {
                "" => None,
                _ => Some(text.parse().map_err(|_| value.invalid("an IP address"))?),
            };
            self.addresses.push(address);
        }
        Ok(())
    }

    fn add_ports(&mut self, value: Value<'_>) -> Result<(), String> {
        for text in value.text()?.split(',') {
            let port = match text {
                "" => DEFAULT_PORT,
                _ => text.parse().map_err(|_| value.invalid("a number up to 65535"))?,
            };
            self.ports.push(port);
        }
        Ok(())
    }

    /// Combines the lists of hosts, addresses and ports by position.
    fn servers(&self) -> Result<Vec<Server>, String> {
        let host_count = self.hosts.len();
        let address_count = self.addresses.len();
        if host_count > 0 && address_count > 0 && host_count != address_count {
            return Err(format!("it has {host_count} values for `host`, but {address_count} for `hostaddr`"));
        }

        let server_count = host_count.max(address_count);
        let port_count = self.ports.len();
        if server_count > 1 && port_count > 1 && port_count != server_count {
            return Err(format!("it has {server_count} hosts, but {port_count} values for `port`"));
        }

        Ok((0..server_count).filter_map(|index| self.server(index, server_count)).collect())
    }

    /// Returns `None` if the position has neither a host nor an address.
    fn server(&self, index: usize, server_count: usize) -> Option<Server> {
        let address = self.addresses.get(index).copied().flatten();
        let host = match self.hosts.get(index) {
            Some(Host::Tcp(name)) if !name.is_empty() => Host::Tcp(name.clone()),
            #[cfg(unix)]
            Some(directory @ Host::Unix(_)) if address.is_none() => directory.clone(),
            // Without a host name, the address also serves as the name.
            _ => Host::Tcp(address?.to_string()),
        };

        // Unless each server has its own port, the last port applies. `?port=` therefore overrides the port of a URL's
        // only host.
        let has_port_per_server = self.ports.len() == server_count;
        let port = if has_port_per_server { self.ports.get(index) } else { self.ports.last() };
        Some(Server { host, address, port: port.copied().unwrap_or(DEFAULT_PORT) })
    }

    /// Returns the settings that all servers share.
    fn config(&self) -> Result<Config, String> {
        let mut config = self.delegated.parse::<Config>().map_err(|error| match error.source() {
            // All keys are known and all values are quoted, so the cause names only an option.
            Some(cause) => cause.to_string(),
            None => error.to_string(),
        })?;
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);

        if let Some(user) = &self.user {
            config.user(user);
        }
        if let Some(password) = &self.password {
            config.password(password);
        }
        if config.get_application_name().is_none() {
            config.application_name(self.fallback_application_name.as_deref().unwrap_or(APPLICATION_NAME));
        }

        match self.tls.mode() {
            Mode::Disable => config.ssl_mode(SslMode::Disable),
            // Direct negotiation cannot fall back to plaintext.
            Mode::Allow | Mode::Prefer => {
                config.ssl_mode(SslMode::Prefer).ssl_negotiation(SslNegotiation::Postgres)
            }
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => config.ssl_mode(SslMode::Require),
        };
        Ok(config)
    }
}

/// The value of an option, with its key for error messages.
#[derive(Clone, Copy)]
struct Value<'a> {
    key: &'a str,
    bytes: &'a [u8],
}

impl<'a> Value<'a> {
    fn invalid(self, expected: &str) -> String {
        format!("invalid value for option `{}`: expected {expected}", self.key)
    }

    fn text(self) -> Result<&'a str, String> {
        str::from_utf8(self.bytes).map_err(|_| self.invalid("UTF-8"))
    }

    fn non_empty_text(self) -> Result<Option<&'a str>, String> {
        let text = self.text()?;
        Ok(if text.is_empty() { None } else { Some(text) })
    }

    fn require_one_of(self, allowed: &[&str], expected: &str) -> Result<(), String> {
        if allowed.contains(&self.text()?) { Ok(()) } else { Err(self.invalid(expected)) }
    }

    fn path(self) -> Result<Option<PathBuf>, String> {
        Ok(self.non_empty_text()?.map(PathBuf::from))
    }

    /// A host that starts with a slash is the directory of a Unix socket.
    fn host(self) -> Result<Host, String> {
        #[cfg(unix)]
        if self.bytes.starts_with(b"/") {
            use std::os::unix::ffi::OsStrExt;
            let directory = std::ffi::OsStr::from_bytes(self.bytes);
            return Ok(Host::Unix(directory.into()));
        }
        Ok(Host::Tcp(self.text()?.into()))
    }

    /// Returns `None` for a number of seconds that is zero or negative.
    fn timeout(self) -> Result<Option<Duration>, String> {
        let seconds: i64 = self.text()?.parse().map_err(|_| self.invalid("a number of seconds"))?;
        Ok((seconds > 0).then(|| Duration::from_secs(seconds.unsigned_abs())))
    }

    fn tls_mode(self) -> Result<Mode, String> {
        let expected = "disable, allow, prefer, require, verify-ca or verify-full";
        Mode::parse(self.text()?).ok_or_else(|| self.invalid(expected))
    }

    fn tls_version(self) -> Result<Version, String> {
        Version::parse(self.text()?).ok_or_else(|| self.invalid("TLSv1.2 or TLSv1.3"))
    }
}

fn has_word(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

fn unsupported_option_error(key: &str, may_be_secret: bool) -> String {
    if has_word(KNOWN, key) {
        return format!("the lease store does not support the option `{key}`; remove it");
    }

    let mut known_keys = [DELEGATED, IGNORED, KNOWN].into_iter().flat_map(|list| list.split(' '));
    let similar_key = known_keys.find(|known| strsim::osa_distance(known, key) == 1);
    let advice = match similar_key {
        Some(known) => format!("did you mean `{known}`?"),
        None if may_be_secret => "remove the option, or escape the password".into(),
        None => "remove it".into(),
    };

    // A key with other characters is a piece of a string in another format, and may hold anything.
    let is_identifier =
        key.chars().all(|character| character.is_ascii_alphanumeric() || "_-.".contains(character));
    if may_be_secret || !is_identifier {
        format!("the lease store does not support an option whose name may be part of the password; {advice}")
    } else {
        format!("the lease store does not support the option `{key}`; {advice}")
    }
}

#[cfg(test)]
mod tests;
