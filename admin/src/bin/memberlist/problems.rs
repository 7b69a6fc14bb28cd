//! Parses an agent's settings file and reports all problems together, each with its line number and a
//! suggested correction. Messages never include a value that could be a secret.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use actix_memberlist::config::{ConfigError, Preset};
use actix_memberlist::internal::read_text_file;
use actix_memberlist::{Config, RestartPolicy, VersionRange, without_secrets};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue, Deserializer, Error};

use crate::file::{File, Http, TlsFiles};
use crate::output::Failure;
use crate::startup;

/// Maximum number of problems reported.
const MAX_PROBLEMS: usize = 50;

/// Reads a settings file. Returns the valid settings, the raw TOML table, and a list of the problems with the
/// invalid settings.
pub(crate) fn read(path: &Path, preset: Option<Preset>) -> Result<(File, toml::Table, Problems), Failure> {
    let text = read_text_file(path)
        .map_err(|error| startup::io_failure(&error, format!("{}: {error}", path.display())))?;
    let text = text.trim_start_matches('\u{feff}');
    let (mut table, errors) = DeTable::parse_recoverable(text);
    let mut problems = Problems::of(path, text, table.get_ref());
    errors.iter().take(MAX_PROBLEMS).for_each(|error| problems.add_syntax(text, error));
    let all = toml::Table::deserialize(Deserializer::from(table.clone())).unwrap_or_default();
    let (mut file, mut preset) = (File::default(), preset);
    // Remove invalid settings one at a time until the rest deserializes.
    loop {
        let should_continue = match File::deserialize(Deserializer::from(table.clone())) {
            Err(error) => problems.add_invalid(table.get_mut(), &error),
            Ok(read) => {
                file = read;
                match (preset.take(), file.cluster.validate()) {
                    // The given preset overrides the file's preset. The file's other settings still apply.
                    (Some(preset), _) => {
                        set_preset(table.get_mut(), preset);
                        true
                    }
                    (None, Err(error)) => problems.add_out_of_range(table.get_mut(), &error),
                    (None, Ok(())) => false,
                }
            }
        };
        if !should_continue {
            break;
        }
    }
    Ok((file, all, problems))
}

fn set_preset(table: &mut DeTable<'_>, preset: Preset) {
    let new = |value| Spanned::new(0..0, value);
    let cluster = table.entry(Spanned::new(0..0, "cluster".into()));
    if let DeValue::Table(cluster) = cluster.or_insert_with(|| new(DeValue::Table(DeTable::new()))).get_mut()
    {
        let name = format!("{preset:?}").to_lowercase();
        cluster.insert(Spanned::new(0..0, "preset".into()), new(DeValue::String(name.into())));
    }
}

/// The problems found in the settings so far.
#[derive(Debug, Default)]
pub(crate) struct Problems {
    file: PathBuf,
    /// The byte offset of each line of the file.
    lines: Vec<usize>,
    /// The byte offset of each setting in the file, keyed by the setting's full name, such as
    /// `cluster.probe_interval`.
    offsets: BTreeMap<String, usize>,
    /// The line number and message of each problem. The line is 0 if the problem is not in the file.
    found: Vec<(usize, String)>,
    /// The number of problems in `found` that may end by themselves, such as an I/O error.
    transient: usize,
}

impl Problems {
    fn of(file: &Path, text: &str, table: &DeTable<'_>) -> Self {
        let lines = std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        let mut offsets = BTreeMap::new();
        add_offsets(table, "", &mut offsets);
        Self { file: file.to_owned(), lines, offsets, found: Vec::new(), transient: 0 }
    }

    fn line(&self, at: usize) -> usize {
        self.lines.partition_point(|begin| *begin <= at)
    }

    /// Records a problem with a setting. Pass an empty `setting` if the value came from a flag or an
    /// environment variable.
    pub(crate) fn add(&mut self, setting: &str, why: impl Display) {
        match self.offsets.get(setting) {
            Some(at) => self.found.push((self.line(*at), format!("{}: {why}", display_name(setting)))),
            None => self.found.push((0, why.to_string())),
        }
    }

    /// Records a problem that was caused by `error`.
    pub(crate) fn add_io(&mut self, setting: &str, error: &std::io::Error, why: impl Display) {
        self.transient += usize::from(startup::is_transient(error));
        self.add(setting, why);
    }

    /// Returns the value if `read` is `Ok`. Otherwise, records the error as a problem with `setting` and
    /// returns `None`.
    pub(crate) fn check<T, E: Display>(&mut self, setting: &str, read: Result<T, E>) -> Option<T> {
        read.map_err(|why| self.add(setting, why)).ok()
    }

    fn add_syntax(&mut self, text: &str, error: &Error) {
        let line = self.line(error.span().map_or(0, |span| span.start));
        if self.found.iter().any(|(known, _)| *known == line) {
            return;
        }
        let written = text.lines().nth(line - 1).unwrap_or_default();
        let (name, value) = written.split_once('=').unwrap_or_default();
        let (name, value) = (name.trim(), value.trim());
        let is_known = tables().iter().any(|(_, names)| names.iter().any(|known| known == name));
        let is_text = !value.is_empty() && !value.starts_with(['"', '\'', '[', '{', '#']);
        let is_bare = is_text && written.parse::<toml::Table>().is_err();
        let why = if is_bare { "the value must be quoted" } else { error.message() };
        let why = if is_known { format!("{name}: {why}") } else { why.to_owned() };
        self.found.push((line, why));
    }

    /// Records a deserialization error and removes the offending setting from the TOML table. Returns whether
    /// deserialization should be retried to find more errors.
    fn add_invalid(&mut self, table: &mut DeTable<'_>, error: &Error) -> bool {
        let at = error.span().unwrap_or_default().start;
        let (line, setting) = (self.line(at), remove_at(table, at));
        // Further errors on a line with a syntax error would be misleading.
        if !self.found.iter().any(|(known, _)| *known == line) || setting.is_none() {
            let why = explain(setting.as_deref().unwrap_or_default(), error.message());
            self.found.push((line, why));
        }
        setting.is_some() && self.found.len() < MAX_PROBLEMS
    }

    /// Records that a cluster setting is out of range and removes the setting from the TOML table. Returns
    /// whether validation should be repeated to find more errors.
    fn add_out_of_range(&mut self, table: &mut DeTable<'_>, error: &ConfigError) -> bool {
        // If two settings conflict, the file may contain only one of them, so try every name in the message.
        let text = error.to_string();
        let named = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '.');
        let written =
            named.map(|name| format!("cluster.{name}")).find(|name| self.offsets.contains_key(name));
        let at = written.and_then(|setting| self.offsets.get(&setting).copied());
        self.found.push((at.map_or(0, |at| self.line(at)), format!("[cluster] {text}")));
        at.and_then(|at| remove_at(table, at)).is_some() && self.found.len() < MAX_PROBLEMS
    }

    /// Returns an error that lists all problems, if there are any.
    pub(crate) fn end(mut self) -> Result<(), Failure> {
        self.found.sort_by_key(|(line, _)| *line);
        let file = self.file.display();
        let messages =
            self.found.iter().take(MAX_PROBLEMS).map(|(line, why)| match (line, without_secrets(why)) {
                (0, why) => why,
                (line, why) => format!("{file}: line {line}: {why}"),
            });
        let messages: Vec<_> = messages.collect();
        let is_transient = self.transient == self.found.len();
        if messages.is_empty() { Ok(()) } else { Err(startup::failure(is_transient, messages.join("\n"))) }
    }
}

fn add_offsets(table: &DeTable<'_>, within: &str, offsets: &mut BTreeMap<String, usize>) {
    for (name, value) in table.iter() {
        let full = format!("{within}{}", name.get_ref());
        if let DeValue::Table(inner) = value.get_ref() {
            add_offsets(inner, &format!("{full}."), offsets);
        }
        offsets.insert(full, name.span().start);
    }
}

/// Formats a setting's name as it appears in the file, such as `[cluster] probe_interval`.
fn display_name(setting: &str) -> String {
    match setting.rsplit_once('.') {
        Some((table, name)) => format!("[{table}] {name}"),
        None => setting.to_owned(),
    }
}

/// Removes from the TOML table the most deeply nested setting that covers byte offset `at` of the file.
/// Returns the full name of that setting.
fn remove_at(table: &mut DeTable<'_>, at: usize) -> Option<String> {
    let mut found = None;
    for (name, value) in table.iter_mut() {
        let is_here = name.span().contains(&at) || value.span().contains(&at);
        match value.get_mut() {
            DeValue::Table(inner) => {
                if let Some(inner) = remove_at(inner, at) {
                    return Some(format!("{}.{inner}", name.get_ref()));
                }
            }
            DeValue::Array(list) if list.iter().any(|one| one.span().contains(&at)) => {
                let all = std::mem::replace(list, DeArray::new());
                *list = all.into_iter().filter(|one| !one.span().contains(&at)).collect();
                return Some(name.get_ref().to_string());
            }
            _ => {}
        }
        if is_here {
            found = Some(name.get_ref().to_string());
            break;
        }
    }
    let name = found?;
    table.remove(name.as_str());
    Some(name)
}

/// Rewrites a serde error message so that it makes sense to someone who is editing the settings file.
fn explain(setting: &str, message: &str) -> String {
    let (table, name) = setting.rsplit_once('.').unwrap_or(("", setting));
    if message.starts_with("unknown field") {
        return suggest(table, name);
    }
    if let Some(missing) = message.strip_prefix("missing field ") {
        let names = tables().into_iter().find(|(table, _)| *table == setting).unwrap_or_default().1;
        return format!("[{setting}] is missing {missing} (fields: {})", names.join(", "));
    }
    let place = if setting.is_empty() { String::new() } else { format!("{}: ", display_name(setting)) };
    let wanted = message.rsplit_once(", expected ").filter(|_| message.starts_with("invalid "));
    match wanted {
        // Do not use serde's message, because it would reveal the value, which could be a secret.
        Some((_, "a sequence")) => format!("{place}expected a list, such as [\"a\", \"b\"]"),
        Some((_, "a string" | "path string")) => format!("{place}expected a quoted string"),
        Some((_, "a boolean")) => format!("{place}expected true or false"),
        Some((_, "u8" | "u16" | "u32" | "u64" | "usize")) => format!("{place}expected an integer"),
        Some((_, "a map")) => format!("{place}expected a table, such as [{setting}]"),
        Some((_, table)) if table.starts_with("struct ") => {
            format!("{place}expected a table, such as [{setting}]")
        }
        Some((_, wanted)) => format!("{place}expected {wanted}"),
        None => format!("{place}{message}"),
    }
}

/// Returns the error for an unknown setting, with the closest known name as a suggestion.
fn suggest(within: &str, name: &str) -> String {
    // Other tools spell settings as `ProbeInterval` or `probe-interval`.
    let plain = |name: &str| name.replace(['_', '-'], "").to_lowercase();
    let wanted = plain(name);
    let distance = |known: &str| match known.strip_suffix("_file") {
        // Secrets are configured by path, so `key` should be `key_file`.
        Some(what) if plain(what) == wanted => 0,
        _ => strsim::osa_distance(&plain(known), &wanted),
    };
    let tables = tables();
    let all =
        tables.iter().flat_map(|(table, names)| names.iter().map(move |known| (*table, known.as_str())));
    let near = all.min_by_key(|(table, known)| (distance(known), *table != within));
    let unknown = match within {
        "" => format!("unknown field `{name}`"),
        table => format!("[{table}] unknown field `{name}`"),
    };
    let Some((table, known)) = near.filter(|(_, known)| distance(known) <= wanted.chars().count() / 3) else {
        return format!("{unknown}: run `memberlist init` to see the available settings");
    };
    // The name refers to a nested table.
    if let Some((nested, _)) = tables.iter().find(|(nested, _)| *nested == format!("{table}.{known}")) {
        return format!("{unknown}: write [{nested}]");
    }
    let place = match table {
        "" => "above the first table".to_owned(),
        table => format!("in [{table}]"),
    };
    match (table == within, known == name) {
        (true, _) => format!("{unknown}: did you mean `{known}`?"),
        (false, true) => format!("{unknown}: it belongs {place}"),
        (false, false) => format!("{unknown}: did you mean `{known}`, which belongs {place}?"),
    }
}

/// Returns the names of the settings that each table of the settings file accepts. The first entry lists the
/// top-level settings.
fn tables() -> [(&'static str, Vec<String>); 6] {
    // An optional list is serialized only if it has a value.
    let cluster = toml::Table::try_from(Config { cidrs_allowed: Some(Vec::new()), ..Config::lan() });
    let cluster = cluster.into_iter().flat_map(|settings| settings.into_iter().map(|(name, _)| name));
    [
        ("", names::<File>()),
        ("cluster", cluster.chain(["preset".to_owned()]).collect()),
        ("cluster.restarts", names::<RestartPolicy>()),
        ("cluster.delegate_version", names::<VersionRange>()),
        ("http", names::<Http>()),
        ("tls", names::<TlsFiles>()),
    ]
}

/// Returns the field names of a type, taken from serde's error for an unknown field.
fn names<T: DeserializeOwned>() -> Vec<String> {
    let error = toml::from_str::<T>("'' = 0").err();
    let message = error.as_ref().map_or("", Error::message);
    message.split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests;
