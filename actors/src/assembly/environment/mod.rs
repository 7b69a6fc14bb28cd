//! Configures a builder from the environment variables that `memberlist agent` also reads.

pub(crate) mod mistakes;
pub(crate) mod written_keys;

use std::ffi::OsString;
use std::fmt::{self, Display};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::config::address::{BindAddr, Seed};
use memberlist_protocol::config::{Config, ConfigError, Preset, Span, parse};
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::internal::without_secrets;
use memberlist_protocol::keyring::Key;
use memberlist_protocol::membership::check_name;
use memberlist_protocol::util::text::Shown;
use zeroize::Zeroizing;

use self::mistakes::{AGENT_VARIABLES, JOIN, PREFIX, is_unknown_variable, stray_character};
use self::written_keys::WrittenKeys;
use crate::assembly::builder::{ClusterBuilder, MACHINE_LIMIT};
use crate::runtime::text_file::read_text_file;

const NAME: &str = "MEMBERLIST_NAME";
const BIND: &str = "MEMBERLIST_BIND";
const ADVERTISE: &str = "MEMBERLIST_ADVERTISE";
const LABEL: &str = "MEMBERLIST_LABEL";
const KEY: &str = "MEMBERLIST_KEY";
const KEY_FILE: &str = "MEMBERLIST_KEY_FILE";
const KEYRING_FILE: &str = "MEMBERLIST_KEYRING_FILE";
const REJOIN_FILE: &str = "MEMBERLIST_REJOIN_FILE";
const PRESET: &str = "MEMBERLIST_PRESET";
const DEAD_RETENTION: &str = "MEMBERLIST_DEAD_RETENTION";
const TCP_ONLY: &str = "MEMBERLIST_TCP_ONLY";
const BOOTSTRAP: &str = "MEMBERLIST_BOOTSTRAP";
const MACHINE: &str = "MEMBERLIST_MACHINE";
const ACCEPT_UNREADABLE_STATES: &str = "MEMBERLIST_ACCEPT_UNREADABLE_STATES";

/// The environment variable that provides the default node name. Container runtimes set it to a value that is
/// unique among the replicas.
const HOSTNAME: &str = "HOSTNAME";

/// The variables for which an empty value differs from an unset variable. An empty key must not turn encryption off,
/// and empty seeds must not found a second cluster.
const SIGNIFICANT_IF_EMPTY: [&str; 3] = [KEY, KEY_FILE, JOIN];

/// Maximum number of characters of a path that an error shows.
const MAX_SHOWN_PATH_CHARS: usize = 300;

impl ClusterBuilder {
    /// Returns a builder that is configured from environment variables. This is the usual way to configure a
    /// service.
    ///
    /// The variables have the same names and formats as for the `memberlist agent` command. Later builder
    /// calls override the variables. The exception is `seeds`, which adds to the seeds from the environment.
    /// [`config`](Self::config) replaces both the preset and the retention.
    ///
    /// | variable | value | default |
    /// |---|---|---|
    /// | `MEMBERLIST_NAME` | a name that is unique in the cluster | `HOSTNAME`, or else the host's name |
    /// | `MEMBERLIST_BIND` | the [address](Self::bind_addr) for UDP and TCP | `127.0.0.1:7946` |
    /// | `MEMBERLIST_ADVERTISE` | the [address](Self::advertise_addr) at which peers reach the node | derived from the bind address |
    /// | `MEMBERLIST_JOIN` | [seeds](Self::seeds), separated by commas or spaces | none |
    /// | `MEMBERLIST_KEY` | the cluster's [key](Self::key), from `openssl rand -hex 32`; during a rotation, several keys separated by commas, of which the first encrypts | none, which requires loopback or [`plaintext`](Self::plaintext) |
    /// | `MEMBERLIST_KEY_FILE` | a file that contains the key; overrides `MEMBERLIST_KEY` | none |
    /// | `MEMBERLIST_LABEL` | the cluster's [label](Self::label) | empty |
    /// | `MEMBERLIST_PRESET` | `lan`, `wan` or `local` | `lan` |
    /// | `MEMBERLIST_DEAD_RETENTION` | how long a [dead member is remembered](Config::dead_retention), such as `1h` | `3days` |
    /// | `MEMBERLIST_TCP_ONLY` | `true` if the network has [no UDP](Self::tcp_only) | `false` |
    /// | `MEMBERLIST_BOOTSTRAP` | `true` to become ready [without the seeds](Self::bootstrap) | `false` |
    /// | `MEMBERLIST_KEYRING_FILE` | a [keyring file](Self::keyring_file) | none |
    /// | `MEMBERLIST_REJOIN_FILE` | a [rejoin file](Self::rejoin_file) | none |
    /// | `MEMBERLIST_MACHINE` | the name of the [machine](Self::machine), so that backups prefer another machine | none |
    /// | `MEMBERLIST_ACCEPT_UNREADABLE_STATES` | `true` to become ready despite [unreadable states](Self::accept_unreadable_states) | `false` |
    ///
    /// An empty variable counts as unset, except that an empty key or key file is an error. A name, label or path is
    /// rejected if it is enclosed in quotes, or has leading or trailing whitespace. Unknown variables that start with
    /// `MEMBERLIST_` are logged as warnings.
    ///
    /// A node without any seeds does not start if `MEMBERLIST_JOIN` is empty and the node is not on loopback, or if an
    /// unknown variable is set. The variables of the CLI and Kubernetes' service links are exempt.
    ///
    /// ```no_run
    /// use actix_memberlist::ClusterBuilder;
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = ClusterBuilder::from_env()?.tag("role", "web").start().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns an [`EnvError`] that lists every missing or invalid variable. Problems that depend on later
    /// builder calls, such as a missing key, are reported by [`start`](Self::start) instead. That error also
    /// names the relevant variable.
    pub fn from_env() -> Result<Self, EnvError> {
        builder_from_variables(std::env::vars_os())
    }
}

/// Returns the builder that [`ClusterBuilder::from_env`] creates from these variables.
///
/// # Errors
/// Fails if a variable is missing or invalid.
pub fn builder_from_variables(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<ClusterBuilder, EnvError> {
    Variables::new(environment).into_builder()
}

/// The error returned by [`ClusterBuilder::from_env`]. The message has one line for each missing or invalid
/// variable, and never contains an encryption key.
#[derive(Clone, PartialEq, Eq)]
pub struct EnvError {
    problems: Vec<(&'static str, String)>,
}

impl EnvError {
    /// Returns the names of the missing or invalid variables.
    pub fn variables(&self) -> impl Iterator<Item = &str> {
        self.problems.iter().map(|(variable, _)| *variable)
    }
}

impl Display for EnvError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<_> =
            self.problems.iter().map(|(variable, problem)| format!("{variable}: {problem}")).collect();
        f.write_str(&lines.join("\n"))
    }
}

memberlist_protocol::debug_as_display!(EnvError);

impl std::error::Error for EnvError {}

/// Adds the name of the relevant environment variable to a startup error.
pub(super) fn mention_variable(error: ConfigError) -> ConfigError {
    // The builder's error suggests methods, so it is replaced entirely.
    if error.field == "key" {
        let value = "not set, but the node is reachable from other hosts";
        let limit =
            "the same key on all nodes, from `openssl rand -hex 32`, or a file in MEMBERLIST_KEY_FILE";
        return ConfigError::new(KEY, value, limit);
    }

    let variable = match error.field {
        "bind" => BIND,
        "advertise" => ADVERTISE,
        "seeds" => JOIN,
        "label" => LABEL,
        "tcp_only" => TCP_ONLY,
        _ => return error,
    };
    ConfigError::new(error.field, error.value, format!("{} (see {variable})", error.limit))
}

/// A parser for environment variables. It holds the variables that have not been read yet, and the errors
/// found so far.
///
/// The methods that read a variable return `None` if it is unset or invalid. They record an invalid value in
/// `problems`, so that all errors are reported together.
struct Variables {
    unread: SortedMap<String, OsString>,
    problems: Vec<(&'static str, String)>,
}

impl Variables {
    fn new(environment: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let mut unread = SortedMap::default();
        for (name, value) in environment {
            let Ok(name) = name.into_string() else { continue };
            let is_relevant = name.starts_with(PREFIX) || name == HOSTNAME;
            // Compose and Helm pass a variable without a value as an empty string.
            let counts_as_unset = value.is_empty() && !SIGNIFICANT_IF_EMPTY.contains(&name.as_str());
            if is_relevant && !counts_as_unset {
                unread.insert(name, value);
            }
        }
        Self { unread, problems: Vec::new() }
    }

    fn into_builder(mut self) -> Result<ClusterBuilder, EnvError> {
        let name = self.read_name().unwrap_or_default();
        let mut builder = ClusterBuilder::new(name);
        builder.plan.is_from_env = true;

        builder = self.apply_protocol_settings(builder);
        builder = self.apply_addresses(builder);
        builder = self.apply_credentials(builder);
        builder = self.apply_state_settings(builder);

        for variable in self.unknown() {
            tracing::warn!(variable, "unknown environment variable is ignored; see ClusterBuilder::from_env");
        }
        builder.plan.unknown_variable =
            self.unknown().find(|variable| !AGENT_VARIABLES.contains(variable)).map(str::to_owned);

        if self.problems.is_empty() { Ok(builder) } else { Err(EnvError { problems: self.problems }) }
    }

    fn apply_protocol_settings(&mut self, mut builder: ClusterBuilder) -> ClusterBuilder {
        if let Some(preset) = self.read(PRESET, str::parse::<Preset>) {
            builder = builder.config(preset.into());
            builder.plan.config_variables.push(PRESET);
        }
        if let Some(dead_retention) = self.read(DEAD_RETENTION, parse_dead_retention) {
            Arc::make_mut(&mut builder.plan.config).dead_retention = dead_retention;
            builder.plan.config_variables.push(DEAD_RETENTION);
        }
        if let Some(is_enabled) = self.read(TCP_ONLY, parse::switch) {
            builder = builder.tcp_only(is_enabled);
        }
        if let Some(is_enabled) = self.read(BOOTSTRAP, parse::switch) {
            builder = builder.bootstrap(is_enabled);
        }
        builder
    }

    fn apply_addresses(&mut self, mut builder: ClusterBuilder) -> ClusterBuilder {
        if let Some(address) = self.read(BIND, str::parse::<BindAddr>) {
            builder = builder.bind_addr(address);
            self.take_argument_error(BIND, &mut builder);
        }
        if let Some(address) = self.read(ADVERTISE, str::parse::<BindAddr>) {
            builder = builder.advertise_addr(address);
            self.take_argument_error(ADVERTISE, &mut builder);
        }

        // Even an empty variable shows that seeds were intended. Check before `read` removes the variable.
        builder.plan.expects_seeds = self.unread.contains_key(JOIN);
        if let Some(seeds) = self.read(JOIN, Seed::list)
            && !seeds.is_empty()
        {
            builder = builder.seeds(seeds);
        }
        builder
    }

    /// Records that the builder could not resolve the host name in `variable`. The builder would report that failure
    /// only from `start`.
    fn take_argument_error(&mut self, variable: &'static str, builder: &mut ClusterBuilder) {
        if let Some(error) = builder.plan.argument_error.take() {
            self.reject(variable, error);
        }
    }

    fn apply_credentials(&mut self, mut builder: ClusterBuilder) -> ClusterBuilder {
        if let Some(label) = self.read(LABEL, parse_label) {
            builder = builder.label(label);
        }
        if let Some(keys) = self.read_keys() {
            keys.warn_if_phrase();
            builder = builder.keyring(keys.keyring());
        }
        if let Some(path) = self.read_path(KEYRING_FILE) {
            builder = builder.keyring_file(path);
        }
        builder
    }

    fn apply_state_settings(&mut self, mut builder: ClusterBuilder) -> ClusterBuilder {
        if let Some(path) = self.read_path(REJOIN_FILE) {
            builder = builder.rejoin_file(path);
        }
        if let Some(name) = self.read(MACHINE, parse_machine) {
            builder = builder.machine(name);
        }
        if let Some(true) = self.read(ACCEPT_UNREADABLE_STATES, parse::switch) {
            builder = builder.accept_unreadable_states();
        }
        builder
    }

    /// Returns the node's name, which defaults to the name of the host.
    fn read_name(&mut self) -> Option<String> {
        for variable in [NAME, HOSTNAME] {
            if self.unread.contains_key(variable) {
                return self.read(variable, parse_name);
            }
        }

        // Shells set `HOSTNAME`, but do not export it.
        let host_name = gethostname::gethostname();
        let name = parse_name(&host_name.to_string_lossy()).ok();
        if name.is_none() {
            self.reject(NAME, "not set; give each replica a name that is unique in the cluster");
        }
        name
    }

    /// Returns the encryption keys. A key file overrides the keys in the variable.
    fn read_keys(&mut self) -> Option<WrittenKeys> {
        if !self.unread.contains_key(KEY_FILE) {
            return self.read(KEY, str::parse);
        }
        self.unread.remove(KEY);

        let path = self.read_path(KEY_FILE)?;
        match read_key_file(&path) {
            Ok(keys) => Some(keys),
            Err(error) => {
                let path = path.to_string_lossy();
                let shown_path = Shown(&path, MAX_SHOWN_PATH_CHARS);
                self.reject(KEY_FILE, format_args!("{shown_path}: {error}"));
                None
            }
        }
    }

    fn read_path(&mut self, variable: &'static str) -> Option<PathBuf> {
        let path = self.unread.remove(variable)?;
        if let Err(problem) = check_path(&path.to_string_lossy()) {
            self.reject(variable, problem);
            return None;
        }
        Some(path.into())
    }

    fn read<T, E: Display>(
        &mut self,
        variable: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let value = self.unread.remove(variable)?;
        let Ok(text) = value.into_string() else {
            self.reject(variable, "not valid UTF-8");
            return None;
        };

        // The text may be a key, so its memory is erased afterwards.
        let text = Zeroizing::new(text);
        match parse(&text) {
            Ok(parsed) => Some(parsed),
            Err(error) => {
                self.reject(variable, error);
                None
            }
        }
    }

    fn reject(&mut self, variable: &'static str, problem: impl Display) {
        // Redact the message, because an encryption key may have been pasted into any variable by mistake.
        let message = without_secrets(&problem.to_string());
        self.problems.push((variable, message));
    }

    /// Returns the names of unrecognized `MEMBERLIST_` variables, which are probably configuration mistakes.
    fn unknown(&self) -> impl Iterator<Item = &str> {
        self.unread
            .iter()
            .filter(|(name, value)| is_unknown_variable(name, value))
            .map(|(name, _)| name.as_str())
    }
}

/// Parses a value for [`Config::dead_retention`].
///
/// # Errors
/// Fails if the text is not a duration within the setting's range.
pub fn parse_dead_retention(text: &str) -> Result<Duration, String> {
    let Span(dead_retention) = text.parse::<Span>().map_err(|error| error.to_string())?;
    // Only a whole `Config` can check the range.
    let config = Config { dead_retention, ..Config::lan() };
    config.validate().map_err(|error| error.to_string())?;
    Ok(dead_retention)
}

fn parse_name(name: &str) -> Result<String, String> {
    check_ends(name)?;
    check_name(name).map_err(|error| error.to_string())?;
    Ok(name.to_owned())
}

fn parse_label(label: &str) -> Result<String, &'static str> {
    check_ends(label)?;
    Ok(label.to_owned())
}

fn parse_machine(name: &str) -> Result<String, String> {
    check_ends(name)?;
    check_name(name).map_err(|_| format!("has {} bytes, but must have {MACHINE_LIMIT}", name.len()))?;
    Ok(name.to_owned())
}

/// Rejects a value that is enclosed in quotes, or that begins or ends with whitespace.
fn check_ends(value: &str) -> Result<(), &'static str> {
    match stray_character(value) {
        None => Ok(()),
        Some('"' | '\'') => Err("is enclosed in quotes, which would become part of the value; remove them"),
        Some(_) => Err("begins or ends with a space or a line break; remove it"),
    }
}

fn check_path(path: &str) -> Result<(), &'static str> {
    if path.is_empty() {
        return Err("empty; set the path of a file, or unset it");
    }

    // Many paths are also valid base64, so never treat a value that contains a slash as a key.
    let is_key = !path.contains('/') && path.parse::<Key>().is_ok();
    if is_key {
        return Err("is a key; set the path of a file, and put the key into MEMBERLIST_KEY");
    }
    check_ends(path)
}

fn read_key_file(path: &Path) -> io::Result<WrittenKeys> {
    let text = read_text_file(path)?;
    text.parse().map_err(io::Error::other)
}

#[cfg(test)]
mod tests;
