//! The settings of an agent. Flags take precedence over environment variables, which take precedence over the
//! settings file.

use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use actix_memberlist::config::address::Host;
use actix_memberlist::config::{Preset, parse};
use actix_memberlist::internal::{WrittenKeys, for_agent, parse_dead_retention, read_text_file};
use actix_memberlist::tls::TlsError;
use actix_memberlist::{BindAddr, Cluster, ClusterBuilder, DEFAULT_PORT, Seed};
use actix_memberlist_admin::internal::sockets;
use actix_memberlist_admin::{Access, Token};
use clap::Args;
use tracing_subscriber::filter::Targets;

use crate::certificates::Certificates;
use crate::client::Target;
use crate::file::{File, Http};
use crate::output::Failure;
use crate::problems::{self, Problems};
use crate::seeds::CurrentSeeds;
use crate::tags::{PersistedTags, Tags};
use crate::variables;

/// The default log filter. It shows joins, leaves, deaths and warnings, but only warnings from the web
/// server.
const DEFAULT_LOG_FILTER: &str = "info,actix_server=warn";

/// The options of `memberlist agent`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Options {
    /// Settings file in TOML format
    #[arg(long, env = "MEMBERLIST_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Unique name of the node [default: the host name]
    #[arg(long, env = "MEMBERLIST_NAME")]
    name: Option<String>,
    /// Address to listen on, for both UDP and TCP [default: 127.0.0.1:7946]
    #[arg(long, env = "MEMBERLIST_BIND", value_name = "ADDR")]
    bind: Option<BindAddr>,
    /// Address that peers use to reach this node, if it differs from --bind
    #[arg(long, env = "MEMBERLIST_ADVERTISE", value_name = "ADDR")]
    advertise: Option<BindAddr>,
    /// Addresses or host names of the seeds; retried for as long as the node runs
    #[arg(long, env = "MEMBERLIST_JOIN", value_name = "SEEDS", value_parser = seeds)]
    join: Vec<Seeds>,
    /// Cluster label. Nodes with different labels ignore each other
    #[arg(long, env = "MEMBERLIST_LABEL")]
    label: Option<String>,
    /// File that contains the cluster's encryption key. Alternatively, put the key in MEMBERLIST_KEY. No flag
    /// accepts the key itself, because other users could see it
    #[arg(long, env = "MEMBERLIST_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// File in which the node persists its keys across restarts
    #[arg(long, env = "MEMBERLIST_KEYRING_FILE", value_name = "FILE")]
    keyring_file: Option<PathBuf>,
    /// File in which the node saves its peers, to rejoin after a restart. Tags set by commands are saved next
    /// to it
    #[arg(long, env = "MEMBERLIST_REJOIN_FILE", value_name = "FILE")]
    rejoin_file: Option<PathBuf>,
    /// Tag to advertise to peers
    #[arg(long, value_name = "NAME=VALUE", value_parser = tag)]
    tag: Vec<(String, String)>,
    /// Timing preset for the network: lan, wan or local
    #[arg(long, env = "MEMBERLIST_PRESET")]
    preset: Option<Preset>,
    /// How long to remember a dead member, such as 1h [default: 3days]
    #[arg(long, env = "MEMBERLIST_DEAD_RETENTION", value_name = "DURATION", value_parser = parse_dead_retention)]
    dead_retention: Option<Duration>,
    /// Send all traffic over TCP, for networks without UDP. Set this on all nodes
    #[arg(long, env = "MEMBERLIST_TCP_ONLY", value_name = "BOOL", value_parser = parse::switch)]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    tcp_only: Option<bool>,
    /// Become ready even if the seeds are unreachable or refuse this node. Use this for one start only
    #[arg(long, env = "MEMBERLIST_BOOTSTRAP", value_name = "BOOL", value_parser = parse::switch)]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    bootstrap: Option<bool>,
    /// Allow listening on a non-loopback address without encryption
    #[arg(long)]
    plaintext: bool,
    /// Also serve the admin routes over HTTP on this address. A non-loopback address requires a token
    #[arg(long, env = "MEMBERLIST_HTTP", value_name = "ADDR")]
    http: Option<SocketAddr>,
    /// Log filter: a level, or levels per module [default: info]
    #[arg(long, env = "MEMBERLIST_LOG", value_name = "LEVEL")]
    log: Option<String>,
}

impl Options {
    /// Returns the options of an agent that is started with only `--config`.
    pub(crate) fn with_only(config: &Path) -> Self {
        Self { config: Some(config.to_owned()), ..Self::default() }
    }

    /// Reads the settings file, if there is one, and applies the options that change its `[cluster]` table.
    fn read_file(&self) -> Result<(File, toml::Table, Problems), Failure> {
        let (mut file, table, problems) = match &self.config {
            Some(path) => problems::read(path, self.preset)?,
            None => {
                let cluster = self.preset.unwrap_or_default().into();
                (File { cluster, ..File::default() }, toml::Table::new(), Problems::default())
            }
        };

        if let Some(dead_retention) = self.dead_retention {
            file.cluster.dead_retention = dead_retention;
        }
        Ok((file, table, problems))
    }
}

#[derive(Clone, Debug)]
struct Seeds(Vec<Seed>);

fn seeds(text: &str) -> Result<Seeds, String> {
    Seed::list(text).map(Seeds).map_err(|error| error.to_string())
}

pub(crate) fn tag(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.trim().to_owned(), value.to_owned()))
}

/// The configured addresses of a node.
#[derive(Clone)]
pub(crate) struct Addresses {
    pub(crate) bind: BindAddr,
    pub(crate) advertise: Option<BindAddr>,
}

impl Addresses {
    /// Returns whether the validity of `setting` depends on DNS or on the addresses of the host's interfaces.
    /// Both may become available after the agent has started.
    pub(crate) fn depends_on_network(&self, setting: &str) -> bool {
        let is_name = |addr: &BindAddr| matches!(addr.0.host, Host::Name(_));
        let is_wildcard = matches!(self.bind.0.host, Host::Ip(ip) if ip.is_unspecified());
        match setting {
            "bind" => is_name(&self.bind),
            "advertise" | "cidrs_allowed" => {
                self.advertise.as_ref().map_or(is_wildcard || is_name(&self.bind), is_name)
            }
            _ => false,
        }
    }
}

pub(crate) struct Settings {
    /// The unprocessed contents of the settings file.
    pub(crate) file: toml::Table,
    pub(crate) seeds: CurrentSeeds,
    pub(crate) tls: Option<Certificates>,
    pub(crate) tags: Tags,
    pub(crate) key: Option<WrittenKeys>,
    pub(crate) leaves: bool,
    pub(crate) log: Targets,
    pub(crate) socket: PathBuf,
    pub(crate) http: Option<SocketAddr>,
    pub(crate) access: Access,
    pub(crate) addresses: Addresses,
    pub(crate) name: String,
    key_file: Option<PathBuf>,
    rejoin_file: Option<PathBuf>,
    builder: ClusterBuilder,
}

impl Settings {
    /// Reads the settings, or returns an error that lists all problems.
    pub(crate) fn of(options: Options, target: &Target) -> Result<Self, Failure> {
        let (settings, problems) = Self::read(options, target)?;
        problems.end()?;
        Ok(settings)
    }

    /// Reads the agent's settings. Returns the valid settings, together with a list of the problems with the
    /// invalid settings.
    pub(crate) fn read(options: Options, target: &Target) -> Result<(Self, Problems), Failure> {
        let (file, table, mut problems) = options.read_file()?;
        let name = options
            .name
            .or(file.name)
            .unwrap_or_else(|| gethostname::gethostname().to_string_lossy().into_owned());
        let mut tags = file.tags;
        tags.extend(options.tag);
        let mut join: Vec<Seed> = options.join.into_iter().flat_map(|Seeds(seeds)| seeds).collect();
        if join.is_empty() {
            join = file.join;
        }
        let file_of_key = ("key_file", file.key_file.as_deref());
        let key =
            secret::<WrittenKeys>(options.key_file.as_deref(), "MEMBERLIST_KEY", file_of_key, &mut problems)
                .flatten();
        let key_file = options.key_file.or(file.key_file);
        let (http, access) = http(options.http, file.http, target, &mut problems);

        let bind = options.bind.or(file.bind).unwrap_or((Ipv4Addr::LOCALHOST, DEFAULT_PORT).into());
        let addresses = Addresses { bind, advertise: options.advertise.or(file.advertise) };
        let mut builder = Cluster::builder(&name).config(file.cluster).bind_addr(addresses.bind.clone());
        builder =
            builder.label(options.label.or(file.label).unwrap_or_default()).accept_labels(file.accept_labels);
        if let Some(advertise) = addresses.advertise.clone() {
            builder = builder.advertise_addr(advertise);
        }
        if let Some(written) = &key {
            builder = builder.keyring(written.keyring());
        }
        if let Some(path) = options.keyring_file.or(file.keyring_file) {
            builder = builder.keyring_file(path);
        }
        let rejoin_file = options.rejoin_file.or(file.rejoin_file);
        if let Some(path) = &rejoin_file {
            builder = builder.rejoin_file(path);
        }
        if options.plaintext || file.plaintext {
            builder = builder.plaintext();
        }
        builder = builder.tcp_only(options.tcp_only.unwrap_or(file.tcp_only));
        builder = builder.bootstrap(options.bootstrap.unwrap_or(false));
        let seeds = CurrentSeeds::new(join);
        let tls = file.tls.and_then(|files| {
            let add = |error: TlsError| match &error {
                TlsError::Read(_, cause) => problems.add_io(files.setting_for(&error), cause, &error),
                _ => problems.add(files.setting_for(&error), &error),
            };
            Certificates::read(files.clone()).map_err(add).ok()
        });
        if !seeds.is_empty() {
            builder = builder.seeds(seeds.clone());
        }
        if let Some(certificates) = &tls {
            builder = builder.tls(certificates.tls.clone());
        }
        // An empty value is treated as unset.
        let is_set = |log: &String| log.split(',').any(|part| !part.trim().is_empty());
        let (setting, log) = match (options.log.filter(is_set), file.log.filter(is_set)) {
            (Some(log), _) => ("", log),
            (None, Some(log)) => ("log", log),
            (None, None) => ("", DEFAULT_LOG_FILTER.to_owned()),
        };
        let log = problems.check(setting, levels(&log));
        let settings = Self {
            file: table,
            seeds,
            tls,
            socket: target.socket.clone().or(file.socket).unwrap_or_else(|| sockets::of(&name)),
            leaves: file.leave_on_terminate.unwrap_or(true),
            log: log.unwrap_or_default(),
            tags,
            key,
            http,
            access,
            addresses,
            name,
            key_file,
            rejoin_file,
            builder,
        };
        Ok((settings, problems))
    }

    /// Returns the path of the key file if it is world-readable.
    pub(crate) fn readable_key_file(&self) -> Option<&Path> {
        let path = self.key_file.as_deref()?;
        std::fs::metadata(path).is_ok_and(|file| file.mode() & 0o004 != 0).then_some(path)
    }

    /// Returns the node's initial tags together with the file that persists them.
    pub(crate) fn persisted_tags(&self) -> PersistedTags {
        PersistedTags::open(&self.name, &self.tags, self.rejoin_file.as_deref())
    }

    pub(crate) fn into_builder(self) -> ClusterBuilder {
        for_agent(self.builder)
    }
}

/// Reads a secret, such as a key or token. The sources are tried in this order: a file named by a
/// command-line flag, an environment variable, and a file named in the settings. Returns `None` if no source
/// is configured, and `Some(None)` if the secret is unreadable or invalid.
fn secret<T>(
    flag: Option<&Path>,
    variable: &str,
    (setting, file): (&str, Option<&Path>),
    problems: &mut Problems,
) -> Option<Option<T>>
where
    T: FromStr<Err: Display>,
{
    let value = std::env::var(variable).ok().filter(|_| !variables::counts_as_unset(variable.as_ref()));
    let (setting, from, text) = match (flag, value, file) {
        (Some(path), ..) => ("", path.display().to_string(), read_text_file(path)),
        (None, Some(secret), _) => ("", variable.to_owned(), Ok(secret.into())),
        (None, None, Some(path)) => (setting, path.display().to_string(), read_text_file(path)),
        (None, None, None) => return None,
    };
    let text = text.map_err(|error| problems.add_io(setting, &error, format!("{from}: {error}"))).ok();
    Some(
        text.and_then(|text| {
            problems.check(setting, text.parse().map_err(|error| format!("{from}: {error}")))
        }),
    )
}

/// Returns the HTTP address of the admin routes and their access policy.
fn http(
    flag: Option<SocketAddr>,
    file: Option<Http>,
    target: &Target,
    problems: &mut Problems,
) -> (Option<SocketAddr>, Access) {
    let (bind, token_file) = file.map_or((None, None), |http| (Some(http.bind), http.token_file));
    let file = ("http.token_file", token_file.as_deref());
    let token = secret::<Token>(target.token_file.as_deref(), "MEMBERLIST_TOKEN", file, problems);
    let (setting, addr) = if flag.is_some() { ("", flag) } else { ("http.bind", bind) };
    if let Some(addr) = addr.filter(|addr| !addr.ip().is_loopback() && token.is_none()) {
        let why = "a non-loopback address requires a token; set token_file, --token-file or \
                MEMBERLIST_TOKEN";
        let from = if flag.is_some() { "--http " } else { "" };
        problems.add(setting, format!("{from}{addr}: {why}"));
    }
    (addr, token.flatten().map_or(Access::Nobody, Access::Token))
}

/// Parses a log filter. Each directive in the filter must be a level or `module=level`. A bare module name is
/// rejected, because a misspelt level would otherwise be read as a module name and disable all logging.
fn levels(text: &str) -> Result<Targets, String> {
    let part = |part: &str| {
        let (module, level) = part.rsplit_once('=').map_or(("", part), |(module, level)| (module, level));
        let level = match level.trim().to_lowercase().as_str() {
            "warning" => "warn".to_owned(),
            level @ ("off" | "error" | "warn" | "info" | "debug" | "trace") => level.to_owned(),
            _ => {
                return Err(format!(
                    "{part:?} is not a log level; expected off, error, warn, info, debug or trace"
                ));
            }
        };
        Ok(if module.is_empty() { level } else { format!("{}={level}", module.trim()) })
    };
    let parts: Result<Vec<_>, _> =
        text.split(',').map(str::trim).filter(|text| !text.is_empty()).map(part).collect();
    parts?.join(",").parse().map_err(|error| format!("invalid log filter: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_levels_are_parsed_leniently_and_typos_are_rejected() {
        assert_eq!(levels("warning").unwrap(), "warn".parse().unwrap());
        assert_eq!(
            levels(" Info, actix_memberlist=DEBUG ").unwrap(),
            "info,actix_memberlist=debug".parse().unwrap()
        );
        assert!(levels("verbose").is_err() && levels("actix_memberlist").is_err());
    }

    #[test]
    fn empty_log_level_is_the_default() {
        for empty in [None, Some(""), Some(" , ")] {
            let options = Options { log: empty.map(str::to_owned), ..Options::default() };
            assert_eq!(
                Settings::of(options, &Target::default()).unwrap().log,
                levels(DEFAULT_LOG_FILTER).unwrap(),
                "{empty:?}"
            );
        }
    }
}
