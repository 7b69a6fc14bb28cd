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
const DELEGATED: &str = "user dbname options application_name channel_binding sslnegotiation \
    tcp_user_timeout keepalives keepalives_idle keepalives_interval keepalives_retries";

/// The options that have no effect. Most configure the pools and caches of other clients, such as Prisma and
/// pgx. The lease store also chooses the server itself, and always uses UTF-8.
const IGNORED: &str = "pgbouncer connection_limit pool_timeout socket_timeout statement_cache_size \
    pool_max_conns pool_min_conns supa workaround uselibpqcompat \
    target_session_attrs load_balance_hosts client_encoding sslcompression gsslib krbsrvname";

/// The other options that are known by name, whether supported or not. An error can safely name these.
const KNOWN: &str = "host hostaddr port password connect_timeout fallback_application_name keepalives_count \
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
        let servers = parsed.servers()?;
        let mut config = parsed.delegated.parse::<Config>().map_err(|error| {
            // All keys are known and all values are quoted, so the cause names only an option.
            error.source().map_or_else(|| error.to_string(), ToString::to_string)
        })?;
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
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
        Ok(Self { config, servers, connect_timeout: parsed.connect_timeout, tls: parsed.tls })
    }
}

/// The options seen so far. Hosts, addresses and ports accumulate. Otherwise the last value wins.
#[derive(Default)]
struct Parsed {
    /// The [`DELEGATED`] options, as a connection string.
    delegated: String,
    hosts: Vec<Host>,
    addresses: Vec<IpAddr>,
    ports: Vec<u16>,
    password: Option<Vec<u8>>,
    fallback_name: Option<String>,
    connect_timeout: Option<Duration>,
    tls: TlsOptions,
}

impl Parsed {
    fn add(&mut self, pair: Pair) -> Result<(), String> {
        let key = if pair.key == "keepalives_count" { "keepalives_retries" } else { pair.key.as_str() };
        let invalid = |expected: &str| format!("invalid value for option `{key}`: expected {expected}");
        let text = || str::from_utf8(&pair.value).map_err(|_| invalid("UTF-8"));
        let path = || text().map(|path| (!path.is_empty()).then(|| path.into()));
        let version = || Version::parse(text()?).ok_or_else(|| invalid("TLSv1.2 or TLSv1.3"));
        match key {
            "password" => self.password = Some(pair.value.clone()),
            #[cfg(unix)]
            "host" if pair.value.starts_with(b"/") => {
                use std::os::unix::ffi::OsStrExt;
                self.hosts.push(Host::Unix(std::ffi::OsStr::from_bytes(&pair.value).into()));
            }
            "host" => self.hosts.push(Host::Tcp(text()?.into())),
            "hostaddr" => {
                for address in text()?.split(',') {
                    self.addresses.push(address.parse().map_err(|_| invalid("an IP address"))?);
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
            let address = self.addresses.get(index).copied();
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
        let servers: Vec<_> = (0..count).filter_map(server).collect();
        if servers.is_empty() { Err("it names no host".into()) } else { Ok(servers) }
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
mod tests {
    use super::*;

    /// Describes the servers, the user, the password, the database and the TLS mode.
    fn summary(text: &str) -> String {
        let options = Options::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        let server = |server: &Server| match &server.host {
            Host::Tcp(name) => format!("{name}:{}", server.port),
            #[cfg(unix)]
            Host::Unix(directory) => format!("{}:{}", directory.display(), server.port),
        };
        format!(
            "{} {} {} {} {:?}",
            options.servers.iter().map(server).collect::<Vec<_>>().join(","),
            options.config.get_user().unwrap_or("-"),
            String::from_utf8_lossy(options.config.get_password().unwrap_or(b"-")),
            options.config.get_dbname().unwrap_or("-"),
            options.tls.mode()
        )
    }

    #[test]
    fn strings_in_the_formats_of_providers_are_parsed() {
        for (text, expected) in [
            (
                "host=rds port=5432 dbname=d user=u sslmode=verify-full sslrootcert=./global.pem password=p",
                "rds:5432 u p d VerifyFull",
            ),
            (
                "psql 'postgresql://u:p@neon/d?sslmode=require&channel_binding=require'\n",
                "neon:5432 u p d Require",
            ),
            (
                "postgres://u:p@neon/d?options=endpoint%3Dep-1&sslrootcert=system",
                "neon:5432 u p d VerifyFull",
            ),
            (
                "\"postgres://u.ref:p@supabase:6543/d?pgbouncer=true&connection_limit=1&supa=base-pooler.x\"",
                "supabase:6543 u.ref p d Prefer",
            ),
            ("postgres://u@server:p@ss@azure/d?ssl=true", "azure:5432 u@server p@ss d Require"),
            ("postgres://azure:6432/d?user=u@server&password=p", "azure:6432 u@server p d Prefer"),
            ("postgresql://u:p@/d?host=/cloudsql/a:b:c&schema=public", "/cloudsql/a:b:c:5432 u p d Prefer"),
            ("sslmode=verify-ca hostaddr=192.0.2.1 gssencmode=disable", "192.0.2.1:5432 - - - VerifyCa"),
            ("postgres://u:p@heroku/d?sslmode=no-verify", "heroku:5432 u p d Require"),
            ("user = u\npassword = p\nhost = ocean\nport = 25060", "ocean:25060 u p - Prefer"),
            ("postgres://h/d?port=6432&sslmode=verify-full&ssl=true", "h:6432 - - d VerifyFull"),
            ("postgres:///d?host=a,b&port=1,2&target_session_attrs=primary", "a:1,b:2 - - d Prefer"),
        ] {
            assert_eq!(summary(text), expected);
        }
    }

    /// Version 0.1.2 passed the string to tokio-postgres.
    #[test]
    fn strings_that_tokio_postgres_accepts_keep_their_meaning() {
        for text in [
            "postgres://u:a/b?c#d:e=f&g@h/d",
            "postgres://u%40x:%ff%00%zz@h:1,[::1],[::2]:3/d%2Fb?application_name=a+b%27%5C&",
            "postgresql://u:@h:?options=-c%20a=b&sslmode=require&sslnegotiation=direct",
            "postgres://%2Frun%2Fa%2Cb%ff:7?host=/tmp&user=u&dbname=d",
            "postgres://h/a?dbname=b&password=p%26q&channel_binding=disable",
            r"host=a,b host=c port=1,,3 password='a \' \\ b'user=u\ v dbname=''",
            "host = h\tpassword=a'b=c keepalives=0 keepalives_idle=1 keepalives_interval=2",
            "host=h hostaddr=::1 keepalives_retries=3 tcp_user_timeout=4 sslmode=disable =rest",
            "host=h password=postgres://x target_session_attrs=read-only",
        ] {
            let (mut released, options) = (text.parse::<Config>().unwrap(), Options::parse(text).unwrap());
            released.target_session_attrs(TargetSessionAttrs::ReadWrite);
            if released.get_application_name().is_none() {
                released.application_name(APPLICATION_NAME);
            }
            let mut config = options.config;
            for (index, server) in options.servers.iter().enumerate() {
                match &server.host {
                    Host::Tcp(name) => config.host(name),
                    #[cfg(unix)]
                    Host::Unix(directory) => config.host_path(directory),
                };
                if let Some(address) = server.address {
                    config.hostaddr(address);
                }
                let ports = released.get_ports();
                assert_eq!(server.port, *ports.get(index).or(ports.first()).unwrap_or(&DEFAULT_PORT));
            }
            for port in released.get_ports() {
                config.port(*port);
            }
            assert_eq!(config, released, "{text}");
        }
    }

    #[test]
    fn errors_name_the_option_but_no_part_of_the_password() {
        for (text, expected) in [
            ("postgres://u:herring@h/d?colour=red", "the option `colour`; remove it"),
            ("postgres://u:herring@h/d?sslmod=require", "`sslmod`; did you mean `sslmode`?"),
            ("host=h password=herring sslcrl=a", "the option `sslcrl`"),
            ("host=h password=herring sslmod=require", "did you mean `sslmode`?"),
            ("host=h password=red user=a herring=1", "may be part of the password"),
            ("postgres://u:red@x?herring=1@h/d", "may be part of the password"),
            ("postgres://h/d?password=red&herring=1", "may be part of the password"),
            ("postgres://h/d?password=red&herring", "percent-encode"),
            ("postgres:/u:herring@h/d?a=b", "may be part of the password"),
            ("jdbc:postgresql://h/d?password=herring", "URL scheme"),
            ("host=h sslmode=herring", "`sslmode`: expected disable,"),
            ("host=h channel_binding=herring", "option `channel_binding`"),
            ("host=h gssencmode=require", "`gssencmode`"),
            ("host=h schema=herring", "`search_path`"),
            ("host=a,b,c port=1,2", "3 hosts, but 2 values for `port`"),
            ("host=a,b hostaddr=::1", "`hostaddr`"),
            ("postgres://[herring/d", "`host`"),
            ("''", "names no host"),
        ] {
            let error = Options::parse(text).err().unwrap_or_else(|| panic!("{text} was accepted"));
            assert!(error.contains(expected) && !error.contains("herring"), "{text}: {error}");
        }
    }
}
