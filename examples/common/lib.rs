//! Code that the examples share: command lines, logs, signals and the terminal.

pub mod access;
pub mod options;
pub mod signals;
pub mod terminal;

use std::ffi::OsString;
use std::fmt::Display;
use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitCode;

use actix_memberlist::Config;
use actix_memberlist::config::Preset;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt;
use tracing_subscriber::prelude::*;

/// Reads the value of an option by a function of the library. The error shows no more of the value
/// than that of the library, since it may be a key.
pub fn value<T, E: Display>(
    option: &str,
    value: OsString,
    read: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, lexopt::Error> {
    let text = value.to_str().ok_or_else(|| format!("--{option}: it is no UTF-8"))?;
    read(text).map_err(|error| format!("--{option}: {error}").into())
}

/// The settings of a profile's name.
pub fn profile(name: &str) -> Result<Config, lexopt::Error> {
    value("profile", name.into(), str::parse::<Preset>).map(Config::from)
}

/// The settings in a file, or the defaults without one. `preset` replaces the profile in the file.
/// An error names the line, but does not show it, since it may contain the key.
pub fn settings(path: Option<&Path>, preset: Option<Preset>) -> Result<Config, String> {
    let Some(path) = path else { return Ok(preset.unwrap_or_default().into()) };
    let told = |why: String| format!("{}: {why}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| told(error.to_string()))?;
    let wrong = |error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        told(format!("line {}: {}", before.matches('\n').count() + 1, error.message()))
    };
    let config = toml::from_str(&text).map_err(wrong)?;
    let Some(preset) = preset else { return Ok(config) };
    let mut table: toml::Table = text.parse().map_err(wrong)?;
    table.insert("preset".into(), format!("{preset:?}").to_lowercase().into());
    table.try_into().map_err(wrong)
}

/// The options, if they could be read. If not, this prints the error and the usage, and ends the program.
pub fn or_usage<T>(options: Result<T, lexopt::Error>, usage: &str) -> T {
    options.unwrap_or_else(|error| {
        eprintln!("{error}\n{usage}");
        std::process::exit(2);
    })
}

/// The exit status of a program, whose error is printed.
pub fn exit_code(ended: Result<(), Box<dyn std::error::Error>>) -> ExitCode {
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Reads a tag.
pub fn tag(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write it as NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Prints the library's log to standard error. `RUST_LOG` sets the levels.
pub fn logs(default: &str) {
    // Otherwise `warning` or `INFO` would count as the name of a module, and switch off all others.
    let wanted = std::env::var("RUST_LOG").map(|wanted| wanted.to_lowercase().replace("warning", "warn"));
    let wanted = wanted.ok().and_then(|wanted| wanted.parse().ok());
    let filter: Targets = wanted.or_else(|| default.parse().ok()).unwrap_or_default();
    let colours = std::io::stderr().is_terminal();
    let lines = fmt::layer().with_writer(std::io::stderr).with_ansi(colours);
    tracing_subscriber::registry().with(lines).with(filter).init();
}
