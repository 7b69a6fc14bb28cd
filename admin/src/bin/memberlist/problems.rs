//! Parses an agent's settings file and reports all problems together, each with its line number and a
//! suggested correction. Messages never include a value that could be a secret.
//!
//! serde stops at the first error. To find all problems, the offending setting is removed from the parsed table,
//! and the rest is deserialized again. A setting's full name includes its table, as in `cluster.probe_interval`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use actix_memberlist::Config;
use actix_memberlist::config::{ConfigError, Preset};
use actix_memberlist::internal::{read_text_file, without_secrets};
use actix_memberlist::member_info::VersionRange;
use actix_memberlist::supervisor::RestartPolicy;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue, Deserializer, Error};

use crate::file::{File, Http, TlsFiles};
use crate::output::Failure;
use crate::startup;

/// Maximum number of problems reported.
const MAX_PROBLEMS: usize = 50;

/// Stands for the name of a setting if the value came from a flag or an environment variable.
pub(crate) const NOT_IN_FILE: &str = "";

/// The name of the table that contains the settings above the first table header.
const TOP_LEVEL: &str = "";

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The result of reading a settings file.
#[derive(Default)]
pub(crate) struct ParsedFile {
    /// The valid settings.
    pub(crate) file: File,
    /// The contents of the file, including the invalid settings.
    pub(crate) raw: toml::Table,
    pub(crate) problems: Problems,
}

/// Reads a settings file. `preset` overrides the file's preset, but the file's other settings still apply.
pub(crate) fn read(path: &Path, preset: Option<Preset>) -> Result<ParsedFile, Failure> {
    let text = read_text_file(path)
        .map_err(|error| startup::io_failure(&error, format!("{}: {error}", path.display())))?;
    let text = text.trim_start_matches(BYTE_ORDER_MARK);

    let (table, syntax_errors) = DeTable::parse_recoverable(text);
    let mut problems = Problems::new(path, text, table.get_ref());
    for error in syntax_errors.iter().take(MAX_PROBLEMS) {
        problems.add_syntax_error(text, error);
    }

    let raw = deserialize(&table).unwrap_or_default();
    let file = valid_settings(table, preset, &mut problems);
    Ok(ParsedFile { file, raw, problems })
}

/// Removes invalid settings one at a time, and records them as problems, until the rest is valid.
fn valid_settings(
    mut table: Spanned<DeTable<'_>>,
    mut preset: Option<Preset>,
    problems: &mut Problems,
) -> File {
    // Each iteration changes the table and starts again. `file` is the last version that could be deserialized.
    let mut file = File::default();
    loop {
        match deserialize(&table) {
            Ok(deserialized) => file = deserialized,
            Err(error) => {
                let should_retry = problems.remove_invalid(table.get_mut(), &error);
                if should_retry {
                    continue;
                }
                return file;
            }
        }

        // The allowed ranges depend on the preset, so the override is applied once, before the first validation.
        if let Some(preset) = preset.take() {
            set_preset(table.get_mut(), preset);
            continue;
        }

        let Err(error) = file.cluster.validate() else { return file };
        let should_retry = problems.remove_out_of_range(table.get_mut(), &error);
        if !should_retry {
            return file;
        }
    }
}

fn deserialize<T: DeserializeOwned>(table: &Spanned<DeTable<'_>>) -> Result<T, Error> {
    T::deserialize(Deserializer::from(table.clone()))
}

fn set_preset(table: &mut DeTable<'_>, preset: Preset) {
    let empty_table = without_position(DeValue::Table(DeTable::new()));
    let cluster = table.entry(without_position("cluster".into())).or_insert(empty_table);
    if let DeValue::Table(cluster) = cluster.get_mut() {
        let name = format!("{preset:?}").to_lowercase();
        let value = DeValue::String(name.into());
        cluster.insert(without_position("preset".into()), without_position(value));
    }
}

/// Wraps a key or a value that is not from the file.
fn without_position<T>(value: T) -> Spanned<T> {
    Spanned::new(0..0, value)
}

#[derive(Debug)]
struct Problem {
    /// The line number, or `None` if the problem is not in the file.
    line: Option<usize>,
    message: String,
}

/// The problems found in the settings so far.
#[derive(Debug, Default)]
pub(crate) struct Problems {
    path: PathBuf,
    /// The byte offset of each line of the file.
    line_offsets: Vec<usize>,
    /// The byte offset of each setting in the file, by the setting's full name.
    setting_offsets: BTreeMap<String, usize>,
    found: Vec<Problem>,
    /// The number of problems in `found` that may end by themselves, such as an I/O error.
    transient_count: usize,
}

impl Problems {
    fn new(path: &Path, text: &str, table: &DeTable<'_>) -> Self {
        let mut line_offsets = vec![0];
        line_offsets.extend(text.match_indices('\n').map(|(offset, _)| offset + 1));
        let mut setting_offsets = BTreeMap::new();
        add_offsets(table, "", &mut setting_offsets);
        Self { path: path.to_owned(), line_offsets, setting_offsets, found: Vec::new(), transient_count: 0 }
    }

    /// Records a problem with a setting, which is a full name or [`NOT_IN_FILE`].
    pub(crate) fn add(&mut self, setting: &str, why: impl Display) {
        let problem = match self.setting_offsets.get(setting) {
            Some(&offset) => Problem {
                line: Some(self.line_at(offset)),
                message: format!("{}: {why}", display_name(setting)),
            },
            None => Problem { line: None, message: why.to_string() },
        };
        self.found.push(problem);
    }

    /// Records a problem that was caused by `error`.
    pub(crate) fn add_io(&mut self, setting: &str, error: &std::io::Error, why: impl Display) {
        if startup::is_transient(error) {
            self.transient_count += 1;
        }
        self.add(setting, why);
    }

    /// Returns the value if `result` is `Ok`. Otherwise, records the error as a problem with `setting` and
    /// returns `None`.
    pub(crate) fn check<T, E: Display>(&mut self, setting: &str, result: Result<T, E>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(why) => {
                self.add(setting, why);
                None
            }
        }
    }

    /// Returns an error that lists all problems, if there are any.
    pub(crate) fn into_result(mut self) -> Result<(), Failure> {
        if self.found.is_empty() {
            return Ok(());
        }

        self.found.sort_by_key(|problem| problem.line);
        let mut messages = Vec::new();
        for problem in self.found.iter().take(MAX_PROBLEMS) {
            let message = without_secrets(&problem.message);
            messages.push(match problem.line {
                Some(line) => format!("{}: line {line}: {message}", self.path.display()),
                None => message,
            });
        }

        let are_all_transient = self.transient_count == self.found.len();
        Err(startup::failure(are_all_transient, messages.join("\n")))
    }

    /// Records a syntax error in `text`, unless its line already has a problem.
    fn add_syntax_error(&mut self, text: &str, error: &Error) {
        let line = self.line_at(offset_of(error));
        if self.has_problem_on(line) {
            return;
        }
        let line_text = text.lines().nth(line - 1).unwrap_or_default();
        self.found.push(Problem { line: Some(line), message: explain_syntax_error(line_text, error) });
    }

    /// Records a deserialization error and removes the offending setting from the TOML table. Returns whether
    /// deserialization should be retried to find more errors.
    fn remove_invalid(&mut self, table: &mut DeTable<'_>, error: &Error) -> bool {
        let offset = offset_of(error);
        let line = self.line_at(offset);
        let Some(setting) = remove_at(table, offset) else {
            self.found.push(Problem { line: Some(line), message: explain(TOP_LEVEL, error.message()) });
            return false;
        };

        // Further errors on a line with a syntax error would be misleading.
        if !self.has_problem_on(line) {
            self.found.push(Problem { line: Some(line), message: explain(&setting, error.message()) });
        }
        self.found.len() < MAX_PROBLEMS
    }

    /// Records that a cluster setting is out of range and removes the setting from the TOML table. Returns
    /// whether validation should be repeated to find more errors.
    fn remove_out_of_range(&mut self, table: &mut DeTable<'_>, error: &ConfigError) -> bool {
        // If two settings conflict, the file may contain only one of them, so try every word of the message.
        let message = error.to_string();
        let is_separator =
            |character: char| !character.is_ascii_alphanumeric() && !matches!(character, '_' | '.');
        let offset = message
            .split(is_separator)
            .find_map(|word| self.setting_offsets.get(&format!("cluster.{word}")))
            .copied();

        let line = offset.map(|offset| self.line_at(offset));
        self.found.push(Problem { line, message: format!("[cluster] {message}") });

        let Some(offset) = offset else { return false };
        let removed = remove_at(table, offset);
        removed.is_some() && self.found.len() < MAX_PROBLEMS
    }

    /// Returns the number of the line that contains a byte offset. The first line has the number 1.
    fn line_at(&self, offset: usize) -> usize {
        self.line_offsets.partition_point(|line_offset| *line_offset <= offset)
    }

    fn has_problem_on(&self, line: usize) -> bool {
        self.found.iter().any(|problem| problem.line == Some(line))
    }
}

fn offset_of(error: &Error) -> usize {
    error.span().map_or(0, |span| span.start)
}

/// Adds the byte offset of each setting in `table` and in its nested tables. `prefix` completes their names.
fn add_offsets(table: &DeTable<'_>, prefix: &str, offsets: &mut BTreeMap<String, usize>) {
    for (name, value) in table.iter() {
        let full_name = format!("{prefix}{}", name.get_ref());
        if let DeValue::Table(nested) = value.get_ref() {
            add_offsets(nested, &format!("{full_name}."), offsets);
        }
        offsets.insert(full_name, name.span().start);
    }
}

/// Formats a setting's name as it appears in the file, such as `[cluster] probe_interval`.
fn display_name(setting: &str) -> String {
    match setting.rsplit_once('.') {
        Some((table, name)) => format!("[{table}] {name}"),
        None => setting.to_owned(),
    }
}

/// Removes from the TOML table the most deeply nested setting or list item that covers a byte offset of the file.
/// Returns the full name of that setting.
fn remove_at(table: &mut DeTable<'_>, offset: usize) -> Option<String> {
    for (name, value) in table.iter_mut() {
        match value.get_mut() {
            DeValue::Table(nested) => {
                if let Some(nested_name) = remove_at(nested, offset) {
                    return Some(format!("{}.{nested_name}", name.get_ref()));
                }
            }
            DeValue::Array(list) if list.iter().any(|item| item.span().contains(&offset)) => {
                let items = std::mem::replace(list, DeArray::new());
                *list = items.into_iter().filter(|item| !item.span().contains(&offset)).collect();
                return Some(name.get_ref().to_string());
            }
            _ => {}
        }

        if name.span().contains(&offset) || value.span().contains(&offset) {
            let name = name.get_ref().to_string();
            table.remove(name.as_str());
            return Some(name);
        }
    }
    None
}

/// Describes a syntax error on a line. An unknown name is omitted, because it could be a secret.
fn explain_syntax_error(line: &str, error: &Error) -> String {
    let (name, value) = line.split_once('=').unwrap_or_default();
    let name = name.trim();
    let value = value.trim();

    let is_bare_word = !value.is_empty() && !value.starts_with(['"', '\'', '[', '{', '#']);
    let needs_quotes = is_bare_word && line.parse::<toml::Table>().is_err();
    let why = if needs_quotes { "the value must be quoted" } else { error.message() };

    let is_known = known_settings().iter().any(|known| known.name == name);
    if is_known { format!("{name}: {why}") } else { why.to_owned() }
}

/// Rewrites a serde error message so that it makes sense to someone who is editing the settings file.
fn explain(setting: &str, message: &str) -> String {
    if message.starts_with("unknown field") {
        let (table, name) = setting.rsplit_once('.').unwrap_or((TOP_LEVEL, setting));
        return explain_unknown_setting(table, name);
    }
    if let Some(missing) = message.strip_prefix("missing field ") {
        let fields: Vec<_> = known_settings()
            .into_iter()
            .filter(|known| known.table == setting)
            .map(|known| known.name)
            .collect();
        return format!("[{setting}] is missing {missing} (fields: {})", fields.join(", "));
    }

    let prefix = if setting.is_empty() { String::new() } else { format!("{}: ", display_name(setting)) };
    if message.starts_with("invalid ")
        && let Some((_, expected_type)) = message.rsplit_once(", expected ")
    {
        // Do not use serde's message, because it would reveal the value, which could be a secret.
        return format!("{prefix}expected {}", in_toml_terms(expected_type, setting));
    }
    format!("{prefix}{message}")
}

/// Translates serde's description of the type that `setting` must have.
fn in_toml_terms(expected_type: &str, setting: &str) -> String {
    if expected_type == "a map" || expected_type.starts_with("struct ") {
        return format!("a table, such as [{setting}]");
    }
    let description = match expected_type {
        "a sequence" => "a list, such as [\"a\", \"b\"]",
        "a string" | "path string" => "a quoted string",
        "a boolean" => "true or false",
        "u8" | "u16" | "u32" | "u64" | "usize" => "an integer",
        other => other,
    };
    description.to_owned()
}

/// Returns the error for an unknown setting, with the closest known name as a suggestion.
fn explain_unknown_setting(table: &str, name: &str) -> String {
    let problem = match table {
        TOP_LEVEL => format!("unknown field `{name}`"),
        table => format!("[{table}] unknown field `{name}`"),
    };
    let known_settings = known_settings();
    let Some(closest) = closest_setting(&known_settings, table, name) else {
        return format!("{problem}: run `memberlist init` to see the available settings");
    };

    let full_name = format!("{}.{}", closest.table, closest.name);
    let is_nested_table = known_settings.iter().any(|known| known.table == full_name);
    let place = match closest.table {
        TOP_LEVEL => "above the first table".to_owned(),
        table => format!("in [{table}]"),
    };

    if is_nested_table {
        format!("{problem}: write [{full_name}]")
    } else if closest.table == table {
        format!("{problem}: did you mean `{}`?", closest.name)
    } else if closest.name == name {
        format!("{problem}: it belongs {place}")
    } else {
        format!("{problem}: did you mean `{}`, which belongs {place}?", closest.name)
    }
}

/// Returns the setting whose name is most similar to `name`, unless more than a third of the characters differ.
/// In a tie, prefers a setting in `table`.
fn closest_setting<'a>(
    known_settings: &'a [KnownSetting],
    table: &str,
    name: &str,
) -> Option<&'a KnownSetting> {
    let name = normalize(name);
    let distance = |known: &KnownSetting| match known.name.strip_suffix("_file") {
        // Secrets are configured by path, so `key` should be `key_file`.
        Some(stem) if normalize(stem) == name => 0,
        _ => strsim::osa_distance(&normalize(&known.name), &name),
    };

    let closest = known_settings.iter().min_by_key(|known| (distance(known), known.table != table))?;
    let max_distance = name.chars().count() / 3;
    (distance(closest) <= max_distance).then_some(closest)
}

/// Removes case and separators, because other tools spell settings as `ProbeInterval` or `probe-interval`.
fn normalize(name: &str) -> String {
    name.replace(['_', '-'], "").to_lowercase()
}

/// A setting that the settings file accepts.
struct KnownSetting {
    table: &'static str,
    name: String,
}

fn known_settings() -> Vec<KnownSetting> {
    let names_by_table = [
        (TOP_LEVEL, field_names::<File>()),
        ("cluster", cluster_setting_names()),
        ("cluster.restarts", field_names::<RestartPolicy>()),
        ("cluster.delegate_version", field_names::<VersionRange>()),
        ("http", field_names::<Http>()),
        ("tls", field_names::<TlsFiles>()),
    ];

    let mut settings = Vec::new();
    for (table, names) in names_by_table {
        settings.extend(names.into_iter().map(|name| KnownSetting { table, name }));
    }
    settings
}

fn cluster_setting_names() -> Vec<String> {
    // An optional list is serialized only if it has a value.
    let config = Config { cidrs_allowed: Some(Vec::new()), ..Config::lan() };
    let serialized = toml::Table::try_from(config).unwrap_or_default();
    let mut names: Vec<_> = serialized.keys().cloned().collect();
    names.push("preset".to_owned());
    names
}

/// Returns the field names of a type, taken from serde's error for an unknown field.
fn field_names<T: DeserializeOwned>() -> Vec<String> {
    let unknown_field = "'' = 0";
    let Err(error) = toml::from_str::<T>(unknown_field) else { return Vec::new() };
    // The message quotes the unknown name in backticks, and then each expected name.
    let quoted_names = error.message().split('`').skip(1).step_by(2);
    quoted_names.skip(1).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests;
