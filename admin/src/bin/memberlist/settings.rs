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
use crate::file::{File, Http, TlsFiles};
use crate::output::Failure;
use crate::problems::{self, NOT_IN_FILE, ParsedFile, Problems};
use crate::seeds::CurrentSeeds;
use crate::tags::{PersistedTags, Tags};
use crate::variables;

/// The default log filter. It shows joins, leaves, deaths and warnings, but only warnings from the web
/// server.
const DEFAULT_LOG_FILTER: &str = "info,actix_server=warn";

/// The permission bit that lets all users read a file.
const WORLD_READABLE: u32 = 0o004;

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
    #[arg(long, env = "MEMBERLIST_JOIN", value_name = "SEEDS", value_parser = parse_seeds)]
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
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_tag)]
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
    fn read_file(&self) -> Result<ParsedFile, Failure> {
        let mut parsed = if let Some(path) = &self.config {
            problems::read(path, self.preset)?
        } else {
            let cluster = self.preset.unwrap_or_default().into();
            let file = File { cluster, ..File::default() };
            ParsedFile { file, ..ParsedFile::default() }
        };

        if let Some(dead_retention) = self.dead_retention {
            parsed.file.cluster.dead_retention = dead_retention;
        }
        Ok(parsed)
    }
}

/// The seeds in one `--join` option.
#[derive(Clone, Debug)]
struct Seeds(Vec<Seed>);

fn parse_seeds(text: &str) -> Result<Seeds, String> {
    Seed::list(text).map(Seeds).map_err(|error| error.to_string())
}

pub(crate) fn parse_tag(text: &str) -> Result<(String, String), &'static str> {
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
    fn new(options: &Options, file: &File) -> Self {
        let default_bind = (Ipv4Addr::LOCALHOST, DEFAULT_PORT).into();
        Self {
            bind: option_or_file(&options.bind, &file.bind).unwrap_or(default_bind),
            advertise: option_or_file(&options.advertise, &file.advertise),
        }
    }

    /// Returns whether the validity of `setting` depends on DNS or on the addresses of the host's interfaces.
    /// Both may become available after the agent has started.
    pub(crate) fn depends_on_network(&self, setting: &str) -> bool {
        let is_host_name = |BindAddr(addr): &BindAddr| matches!(addr.host, Host::Name(_));
        let is_wildcard =
            |BindAddr(addr): &BindAddr| matches!(addr.host, Host::Ip(ip) if ip.is_unspecified());
        match setting {
            "bind" => is_host_name(&self.bind),
            "advertise" | "cidrs_allowed" => match &self.advertise {
                Some(advertise) => is_host_name(advertise),
                None => is_wildcard(&self.bind) || is_host_name(&self.bind),
            },
            _ => false,
        }
    }
}

/// The effective settings of an agent.
pub(crate) struct Settings {
    /// The unprocessed contents of the settings file.
    pub(crate) file: toml::Table,
    pub(crate) seeds: CurrentSeeds,
    pub(crate) certificates: Option<Certificates>,
    pub(crate) tags: Tags,
    pub(crate) keys: Option<WrittenKeys>,
    pub(crate) leaves_on_terminate: bool,
    pub(crate) log_filter: Targets,
    /// The path of the Unix socket on which the agent accepts commands.
    pub(crate) socket: PathBuf,
    /// The address on which the agent serves the admin routes over HTTP.
    pub(crate) http: Option<SocketAddr>,
    /// The clients that may use the admin routes over HTTP.
    pub(crate) access: Access,
    pub(crate) addresses: Addresses,
    pub(crate) name: String,
    key_file: Option<PathBuf>,
    rejoin_file: Option<PathBuf>,
    /// A builder with all of the node's settings except its tags.
    builder: ClusterBuilder,
}

impl Settings {
    /// Reads the settings, or returns an error that lists all problems.
    pub(crate) fn load(options: Options, target: &Target) -> Result<Self, Failure> {
        let (settings, problems) = Self::load_with_problems(options, target)?;
        problems.into_result()?;
        Ok(settings)
    }

    /// Reads the agent's settings. Returns the valid settings, together with a list of the problems with the
    /// invalid settings.
    pub(crate) fn load_with_problems(options: Options, target: &Target) -> Result<(Self, Problems), Failure> {
        let ParsedFile { file, raw, mut problems } = options.read_file()?;
        let name = option_or_file(&options.name, &file.name).unwrap_or_else(host_name);
        let addresses = Addresses::new(&options, &file);
        let seeds = CurrentSeeds::new(choose_seeds(&options, &file));

        // These settings name files or need parsing, so they can add problems.
        let keys = read_keys(&options, &file, &mut problems);
        let (http, access) = read_http_settings(options.http, file.http.as_ref(), target, &mut problems);
        let certificates = file.tls.as_ref().and_then(|files| read_certificates(files, &mut problems));
        let log_filter = read_log_filter(&options, &file, &mut problems);

        let mut builder = node_builder(&name, &addresses, keys.as_ref(), &options, &file);
        if !seeds.is_empty() {
            builder = builder.seeds(seeds.clone());
        }
        if let Some(certificates) = &certificates {
            builder = builder.tls(certificates.tls.clone());
        }

        let mut tags = file.tags;
        tags.extend(options.tag);
        let settings = Self {
            file: raw,
            seeds,
            certificates,
            socket: option_or_file(&target.socket, &file.socket).unwrap_or_else(|| sockets::of(&name)),
            leaves_on_terminate: file.leave_on_terminate.unwrap_or(true),
            log_filter,
            tags,
            keys,
            http,
            access,
            addresses,
            name,
            key_file: options.key_file.or(file.key_file),
            rejoin_file: options.rejoin_file.or(file.rejoin_file),
            builder,
        };
        Ok((settings, problems))
    }

    /// Returns the path of the key file if all users can read it.
    pub(crate) fn world_readable_key_file(&self) -> Option<&Path> {
        let path = self.key_file.as_deref()?;
        let mode = std::fs::metadata(path).ok()?.mode();
        (mode & WORLD_READABLE != 0).then_some(path)
    }

    /// Returns the node's initial tags together with the file that persists them.
    pub(crate) fn persisted_tags(&self) -> PersistedTags {
        PersistedTags::open(&self.name, &self.tags, self.rejoin_file.as_deref())
    }

    /// Returns the builder of a node with these settings, which starts with `tags`.
    pub(crate) fn into_builder(self, tags: &Tags) -> ClusterBuilder {
        let mut builder = for_agent(self.builder);
        for (name, value) in tags {
            builder = builder.tag(name, value);
        }
        builder
    }
}

/// Returns the value of a flag or a variable, or else the value in the settings file.
fn option_or_file<T: Clone>(option: &Option<T>, file_setting: &Option<T>) -> Option<T> {
    option.as_ref().or(file_setting.as_ref()).cloned()
}

fn host_name() -> String {
    gethostname::gethostname().to_string_lossy().into_owned()
}

fn choose_seeds(options: &Options, file: &File) -> Vec<Seed> {
    let seeds: Vec<_> = options.join.iter().flat_map(|Seeds(seeds)| seeds).cloned().collect();
    if seeds.is_empty() { file.join.clone() } else { seeds }
}

/// Returns a builder with all settings except the seeds, the certificates and the tags.
fn node_builder(
    name: &str,
    addresses: &Addresses,
    keys: Option<&WrittenKeys>,
    options: &Options,
    file: &File,
) -> ClusterBuilder {
    let label = option_or_file(&options.label, &file.label).unwrap_or_default();
    let mut builder = Cluster::builder(name)
        .config(file.cluster.clone())
        .bind_addr(addresses.bind.clone())
        .label(label)
        .accept_labels(file.accept_labels.clone());

    if let Some(advertise) = &addresses.advertise {
        builder = builder.advertise_addr(advertise.clone());
    }
    if let Some(keys) = keys {
        builder = builder.keyring(keys.keyring());
    }
    if let Some(path) = option_or_file(&options.keyring_file, &file.keyring_file) {
        builder = builder.keyring_file(path);
    }
    if let Some(path) = option_or_file(&options.rejoin_file, &file.rejoin_file) {
        builder = builder.rejoin_file(path);
    }
    if options.plaintext || file.plaintext {
        builder = builder.plaintext();
    }

    let is_tcp_only = options.tcp_only.unwrap_or(file.tcp_only);
    builder.tcp_only(is_tcp_only).bootstrap(options.bootstrap.unwrap_or(false))
}

/// The places that a secret, such as a key or a token, can come from, in the order of their precedence.
struct SecretSources<'a> {
    /// The file that a command-line flag names.
    flag_path: Option<&'a Path>,
    /// The name of the environment variable that contains the secret itself.
    variable: &'a str,
    /// The file that the settings file names, in the setting called `setting`.
    setting_path: Option<&'a Path>,
    setting: &'a str,
}

enum Secret<T> {
    /// No source is configured.
    Unset,
    /// The secret is unreadable or invalid, which has been recorded as a problem.
    Invalid,
    Valid(T),
}

impl SecretSources<'_> {
    /// Reads the secret from the first source that is configured.
    fn read<T: FromStr<Err: Display>>(&self, problems: &mut Problems) -> Secret<T> {
        // A problem gets a line number only if the settings file is the source.
        let mut setting = NOT_IN_FILE;
        let (source, contents) = if let Some(path) = self.flag_path {
            (path.display().to_string(), read_text_file(path))
        } else if let Ok(value) = std::env::var(self.variable)
            && !variables::counts_as_unset(self.variable.as_ref())
        {
            (self.variable.to_owned(), Ok(value.into()))
        } else if let Some(path) = self.setting_path {
            setting = self.setting;
            (path.display().to_string(), read_text_file(path))
        } else {
            return Secret::Unset;
        };

        match contents.map(|text| text.parse()) {
            Ok(Ok(secret)) => return Secret::Valid(secret),
            Ok(Err(parse_error)) => problems.add(setting, format!("{source}: {parse_error}")),
            Err(io_error) => problems.add_io(setting, &io_error, format!("{source}: {io_error}")),
        }
        Secret::Invalid
    }
}

fn read_keys(options: &Options, file: &File, problems: &mut Problems) -> Option<WrittenKeys> {
    let sources = SecretSources {
        flag_path: options.key_file.as_deref(),
        variable: "MEMBERLIST_KEY",
        setting_path: file.key_file.as_deref(),
        setting: "key_file",
    };
    match sources.read(problems) {
        Secret::Valid(keys) => Some(keys),
        Secret::Unset | Secret::Invalid => None,
    }
}

/// Returns the HTTP address of the admin routes and their access policy. `flag` is the value of `--http`, and
/// `table` is the `[http]` table of the settings file.
fn read_http_settings(
    flag: Option<SocketAddr>,
    table: Option<&Http>,
    target: &Target,
    problems: &mut Problems,
) -> (Option<SocketAddr>, Access) {
    let sources = SecretSources {
        flag_path: target.token_file.as_deref(),
        variable: "MEMBERLIST_TOKEN",
        setting_path: table.and_then(|table| table.token_file.as_deref()),
        setting: "http.token_file",
    };
    let token = sources.read::<Token>(problems);

    let addr = flag.or(table.map(|table| table.bind));
    if let Some(addr) = addr
        && !addr.ip().is_loopback()
        && matches!(token, Secret::Unset)
    {
        let why = "a non-loopback address requires a token; set token_file, --token-file or \
                MEMBERLIST_TOKEN";
        if flag.is_some() {
            problems.add(NOT_IN_FILE, format!("--http {addr}: {why}"));
        } else {
            problems.add("http.bind", format!("{addr}: {why}"));
        }
    }

    let access = match token {
        Secret::Valid(token) => Access::Token(token),
        Secret::Unset | Secret::Invalid => Access::Nobody,
    };
    (addr, access)
}

fn read_certificates(files: &TlsFiles, problems: &mut Problems) -> Option<Certificates> {
    let error = match Certificates::read(files.clone()) {
        Ok(certificates) => return Some(certificates),
        Err(error) => error,
    };

    let setting = files.setting_for(&error);
    match &error {
        TlsError::Read(_, cause) => problems.add_io(setting, cause, &error),
        _ => problems.add(setting, &error),
    }
    None
}

fn read_log_filter(options: &Options, file: &File, problems: &mut Problems) -> Targets {
    // A value without any directive is treated as unset.
    let has_directive = |filter: &str| filter.split(',').any(|directive| !directive.trim().is_empty());
    let (setting, filter) = match (options.log.as_deref(), file.log.as_deref()) {
        (Some(filter), _) if has_directive(filter) => (NOT_IN_FILE, filter),
        (_, Some(filter)) if has_directive(filter) => ("log", filter),
        _ => (NOT_IN_FILE, DEFAULT_LOG_FILTER),
    };
    problems.check(setting, parse_log_filter(filter)).unwrap_or_default()
}

/// Parses a log filter, which is a list of directives that are separated by commas.
fn parse_log_filter(filter: &str) -> Result<Targets, String> {
    let mut directives = Vec::new();
    for directive in filter.split(',').map(str::trim) {
        if !directive.is_empty() {
            directives.push(normalize_log_directive(directive)?);
        }
    }
    directives.join(",").parse().map_err(|error| format!("invalid log filter: {error}"))
}

/// A directive must be a level or `module=level`. A bare module name is rejected, because a misspelt level would
/// otherwise be read as a module name and disable all logging.
fn normalize_log_directive(directive: &str) -> Result<String, String> {
    let (module, level) = directive.rsplit_once('=').unwrap_or(("", directive));
    let level = match level.trim().to_lowercase().as_str() {
        "warning" => "warn".to_owned(),
        level @ ("off" | "error" | "warn" | "info" | "debug" | "trace") => level.to_owned(),
        _ => {
            return Err(format!(
                "{directive:?} is not a log level; expected off, error, warn, info, debug or trace"
            ));
        }
    };
    if module.is_empty() { Ok(level) } else { Ok(format!("{}={level}", module.trim())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_levels_are_parsed_leniently_and_typos_are_rejected() {
        assert_eq!(parse_log_filter("warning").unwrap(), "warn".parse().unwrap());
        assert_eq!(
            parse_log_filter(" Info, actix_memberlist=DEBUG ").unwrap(),
            "info,actix_memberlist=debug".parse().unwrap()
        );
        assert!(parse_log_filter("verbose").is_err() && parse_log_filter("actix_memberlist").is_err());
    }

    #[test]
    fn empty_log_level_is_the_default() {
        for empty in [None, Some(""), Some(" , ")] {
            let options = Options { log: empty.map(str::to_owned), ..Options::default() };
            assert_eq!(
                Settings::load(options, &Target::default()).unwrap().log_filter,
                parse_log_filter(DEFAULT_LOG_FILTER).unwrap(),
                "{empty:?}"
            );
        }
    }
}
