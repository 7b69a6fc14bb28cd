//! Code shared by the examples: argument parsing, logging, signals and terminal input.

pub mod access;
pub mod options;
pub mod signals;
pub mod terminal;

use std::ffi::OsString;
use std::fmt::Display;
use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitCode;

use actix_memberlist::prelude::*;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt;
use tracing_subscriber::prelude::*;
// Only examples use these crates, but a development dependency cannot be optional.
#[cfg(feature = "web")]
use {actix_memberlist_admin as _, actix_ws as _};

/// Parses an option's value with `read`. The error does not add the value to `read`'s message, because the
/// value may be a key.
pub fn value<T, E: Display>(
    option: &str,
    value: OsString,
    read: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, lexopt::Error> {
    let text = value.to_str().ok_or_else(|| format!("--{option}: invalid UTF-8"))?;
    read(text).map_err(|error| format!("--{option}: {error}").into())
}

/// Returns the configuration of the named preset.
pub fn profile(name: &str) -> Result<Config, lexopt::Error> {
    value("profile", name.into(), str::parse::<Preset>).map(Config::from)
}

/// Loads the configuration from a file, or returns the defaults if there is no path. `preset` overrides the
/// preset in the file. An error gives the line number but not the line, which may contain the key.
pub fn settings(path: Option<&Path>, preset: Option<Preset>) -> Result<Config, String> {
    let Some(path) = path else { return Ok(preset.unwrap_or_default().into()) };
    let with_path = |why: String| format!("{}: {why}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| with_path(error.to_string()))?;

    let parse_error = |error: toml::de::Error| {
        let text_before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let line = text_before.matches('\n').count() + 1;
        with_path(format!("line {line}: {}", error.message()))
    };
    // Only the errors of this call have line numbers, so it runs even if the preset is then replaced.
    let config = toml::from_str(&text).map_err(parse_error)?;
    let Some(preset) = preset else { return Ok(config) };

    let mut table: toml::Table = text.parse().map_err(parse_error)?;
    table.insert("preset".into(), format!("{preset:?}").to_lowercase().into());
    table.try_into().map_err(parse_error)
}

/// Returns the parsed options, or prints the error and the usage and exits.
pub fn or_usage<T>(options: Result<T, lexopt::Error>, usage: &str) -> T {
    options.unwrap_or_else(|error| {
        eprintln!("{error}\n{usage}");
        std::process::exit(2);
    })
}

/// Converts a result to an exit status, printing the error if there is one.
pub fn exit_code(result: Result<(), Box<dyn std::error::Error>>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Parses a `NAME=VALUE` tag.
pub fn tag(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Prints the library's log to standard error. `RUST_LOG` sets the levels.
pub fn logs(default: &str) {
    let filter = filter_from_environment().or_else(|| default.parse().ok()).unwrap_or_default();
    let has_colours = std::io::stderr().is_terminal();
    let lines = fmt::layer().with_writer(std::io::stderr).with_ansi(has_colours);
    tracing_subscriber::registry().with(lines).with(filter).init();
}

fn filter_from_environment() -> Option<Targets> {
    let levels = std::env::var("RUST_LOG").ok()?;
    // Without this, `warning` or `INFO` would be parsed as a module name and disable all other logging.
    levels.to_lowercase().replace("warning", "warn").parse().ok()
}
