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
use memberlist_protocol::keyring::Key;
use memberlist_protocol::membership::check_name;
use memberlist_protocol::util::secrets::without_secrets;
use memberlist_protocol::util::text::Shown;
use zeroize::Zeroizing;

use self::mistakes::{PREFIX, is_unknown_variable, stray_character};
use self::written_keys::WrittenKeys;
use crate::assembly::builder::ClusterBuilder;
use crate::assembly::state_settings::MACHINE_LIMIT;
use crate::runtime::text_file::read_text_file;

const NAME: &str = "MEMBERLIST_NAME";
const BIND: &str = "MEMBERLIST_BIND";
const ADVERTISE: &str = "MEMBERLIST_ADVERTISE";
const JOIN: &str = "MEMBERLIST_JOIN";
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
    /// | `MEMBERLIST_KEY` | the cluster's [key](Self::key), from `openssl rand -hex 32`; during a rotation, several keys separated by commas, of which the first encrypts | none, which is allowed only on loopback |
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
    /// An empty variable counts as unset, except that an empty key or key file is an error. With an empty
    /// `MEMBERLIST_JOIN` and no other seeds, a replica that is not on loopback logs a warning. It then stays unready
    /// until a ready peer finds it, for at most twice the [`discover_interval`](Config::discover_interval).
    ///
    /// A name, label or path is rejected if it is enclosed in quotes, or has leading or trailing whitespace.
    /// Unknown variables that start with `MEMBERLIST_` are logged as warnings. That includes the agent's
    /// variables for its settings file and log level, which do not apply to an application.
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
    all: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<ClusterBuilder, EnvError> {
    Variables::new(all).into_builder()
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
        let lines = self.problems.iter().map(|(variable, problem)| format!("{variable}: {problem}"));
        f.write_str(&lines.collect::<Vec<_>>().join("\n"))
    }
}

memberlist_protocol::debug_as_display!(EnvError);

impl std::error::Error for EnvError {}

/// Adds the name of the relevant environment variable to a startup error.
pub(super) fn name_variable(error: ConfigError) -> ConfigError {
    let variable = match error.field {
        "key" => {
            let value = "not set, but the node is reachable from other hosts";
            let limit =
                "the same key on all nodes, from `openssl rand -hex 32`, or a file in MEMBERLIST_KEY_FILE";
            return ConfigError::new(KEY, value, limit);
        }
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
struct Variables {
    unread: SortedMap<String, OsString>,
    problems: Vec<(&'static str, String)>,
}

impl Variables {
    fn new(all: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let all = all.into_iter().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
        let own = all.filter(|(name, _)| name.starts_with(PREFIX) || name == HOSTNAME);
        // Compose and Helm pass a variable without a value as an empty string. An empty key must not turn
        // encryption off, and empty seeds must not found a second cluster.
        let unread = own
            .filter(|(name, value)| [KEY, KEY_FILE, JOIN].contains(&name.as_str()) || !value.is_empty())
            .collect();
        Self { unread, problems: Vec::new() }
    }

    fn into_builder(mut self) -> Result<ClusterBuilder, EnvError> {
        let mut builder = ClusterBuilder::new(self.name().unwrap_or_default());
        builder.plan.is_from_env = true;
        if let Some(preset) = self.parse(PRESET, str::parse::<Preset>) {
            builder = builder.config(preset.into());
        }
        if let Some(dead_retention) = self.parse(DEAD_RETENTION, parse_dead_retention) {
            Arc::make_mut(&mut builder.plan.config).dead_retention = dead_retention;
        }
        if let Some(on) = self.parse(TCP_ONLY, parse::switch) {
            builder = builder.tcp_only(on);
        }
        if let Some(on) = self.parse(BOOTSTRAP, parse::switch) {
            builder = builder.bootstrap(on);
        }
        builder = self.address(BIND, builder, ClusterBuilder::bind_addr);
        builder = self.address(ADVERTISE, builder, ClusterBuilder::advertise_addr);
        builder.plan.expects_seeds = self.unread.contains_key(JOIN);
        if let Some(seeds) = self.parse(JOIN, Seed::list).filter(|seeds| !seeds.is_empty()) {
            builder = builder.seeds(seeds);
        }
        if let Some(label) = self.parse(LABEL, |label| check_ends(label).map(|()| label.to_owned())) {
            builder = builder.label(label);
        }
        if let Some(written) = self.key() {
            written.warn_if_phrase();
            builder = builder.keyring(written.keyring());
        }
        if let Some(path) = self.path(KEYRING_FILE) {
            builder = builder.keyring_file(path);
        }
        if let Some(path) = self.path(REJOIN_FILE) {
            builder = builder.rejoin_file(path);
        }
        if let Some(name) = self.parse(MACHINE, parse_machine) {
            builder = builder.machine(name);
        }
        if self.parse(ACCEPT_UNREADABLE_STATES, parse::switch) == Some(true) {
            builder = builder.accept_unreadable_states();
        }
        for variable in self.unknown() {
            tracing::warn!(variable, "unknown environment variable is ignored; see ClusterBuilder::from_env");
        }
        if self.problems.is_empty() { Ok(builder) } else { Err(EnvError { problems: self.problems }) }
    }

    fn name(&mut self) -> Option<String> {
        let checked = |name: &str| {
            check_ends(name)?;
            check_name(name).map(|()| name.to_owned()).map_err(|error| error.to_string())
        };
        if let Some(variable) = [NAME, HOSTNAME].into_iter().find(|name| self.unread.contains_key(*name)) {
            return self.parse(variable, checked);
        }
        // Shells set `HOSTNAME`, but do not export it.
        checked(&gethostname::gethostname().to_string_lossy())
            .ok()
            .or_else(|| self.reject(NAME, "not set; give each replica a name that is unique in the cluster"))
    }

    fn address(
        &mut self,
        variable: &'static str,
        builder: ClusterBuilder,
        set: fn(ClusterBuilder, BindAddr) -> ClusterBuilder,
    ) -> ClusterBuilder {
        let Some(address) = self.parse(variable, str::parse) else { return builder };
        let mut builder = set(builder, address);
        // The builder has resolved the host name, but would report a failure only from `start`.
        if let Some(error) = builder.plan.bad_argument.take() {
            self.reject::<()>(variable, error);
        }
        builder
    }

    fn key(&mut self) -> Option<WrittenKeys> {
        if !self.unread.contains_key(KEY_FILE) {
            return self.parse(KEY, str::parse);
        }
        self.unread.remove(KEY);
        let path = self.path(KEY_FILE)?;
        read_key(&path).map(Some).unwrap_or_else(|error| {
            let path = path.to_string_lossy();
            self.reject(KEY_FILE, format_args!("{}: {error}", Shown(&path, MAX_SHOWN_PATH_CHARS)))
        })
    }

    fn path(&mut self, variable: &'static str) -> Option<PathBuf> {
        let path = self.unread.remove(variable)?;
        match check_path(&path.to_string_lossy()) {
            Ok(()) => Some(path.into()),
            Err(problem) => self.reject(variable, problem),
        }
    }

    fn text(&mut self, variable: &'static str) -> Option<Zeroizing<String>> {
        match self.unread.remove(variable)?.into_string() {
            Ok(text) => Some(Zeroizing::new(text)),
            Err(_) => self.reject(variable, "not valid UTF-8"),
        }
    }

    fn parse<T, E: Display>(
        &mut self,
        variable: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        parse(&self.text(variable)?).map(Some).unwrap_or_else(|error| self.reject(variable, error))
    }

    fn reject<T>(&mut self, variable: &'static str, problem: impl Display) -> Option<T> {
        // Redact the message, because an encryption key may have been pasted into any variable by mistake.
        self.problems.push((variable, without_secrets(&problem.to_string())));
        None
    }

    /// Returns the names of unrecognized `MEMBERLIST_` variables, which are probably configuration mistakes.
    fn unknown(&self) -> impl Iterator<Item = &str> {
        self.unread.iter().filter(|(name, value)| is_unknown_variable(name, value)).map(|(name, _)| &**name)
    }
}

/// Parses a value for [`Config::dead_retention`].
///
/// # Errors
/// Fails if the text is not a duration within the setting's range.
pub fn parse_dead_retention(text: &str) -> Result<Duration, String> {
    let dead_retention = text.parse::<Span>().map_err(|error| error.to_string())?.0;
    let config = Config { dead_retention, ..Config::lan() };
    config.validate().map_err(|error| error.to_string())?;
    Ok(dead_retention)
}

fn parse_machine(name: &str) -> Result<String, String> {
    check_ends(name)?;
    check_name(name).map_err(|_| format!("has {} bytes, but must have {MACHINE_LIMIT}", name.len()))?;
    Ok(name.to_owned())
}

fn check_ends(value: &str) -> Result<(), &'static str> {
    match stray_character(value) {
        None => Ok(()),
        Some('"' | '\'') => Err("is enclosed in quotes, which would become part of the value; remove them"),
        Some(_) => Err("begins or ends with a space or a line break; remove it"),
    }
}

fn check_path(path: &str) -> Result<(), &'static str> {
    if path.is_empty() {
        Err("empty; set the path of a file, or unset it")
    // Many paths are also valid base64, so never treat a value that contains a slash as a key.
    } else if !path.contains('/') && path.parse::<Key>().is_ok() {
        Err("is a key; set the path of a file, and put the key into MEMBERLIST_KEY")
    } else {
        check_ends(path)
    }
}

fn read_key(path: &Path) -> io::Result<WrittenKeys> {
    read_text_file(path)?.parse().map_err(io::Error::other)
}

#[cfg(test)]
mod tests;
