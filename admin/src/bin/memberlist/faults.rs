//! Reads an agent's settings file, and reports all its faults at once, each with its line and the
//! setting that was probably meant. No fault shows a value that could be a secret.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use actix_memberlist::config::{ConfigError, Preset};
use actix_memberlist::{Config, RestartPolicy, VersionRange, without_secrets};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue, Deserializer, Error};

use crate::file::{File, Http, TlsFiles};
use crate::output::Failure;

/// How many faults are reported at the most.
const MOST: usize = 50;

/// Reads the valid settings of a file, and finds all faults.
pub(crate) fn read(path: &Path, preset: Option<Preset>) -> Result<(File, toml::Table, Faults), Failure> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    let text = text.trim_start_matches('\u{feff}');
    let (mut table, errors) = DeTable::parse_recoverable(text);
    let mut faults = Faults::of(path, text, table.get_ref());
    errors.iter().take(MOST).for_each(|error| faults.add_syntax(text, error));
    let all = toml::Table::deserialize(Deserializer::from(table.clone())).unwrap_or_default();
    let (mut file, mut preset) = (File::default(), preset);
    // Invalid settings are removed until the rest can be read.
    loop {
        let goes_on = match File::deserialize(Deserializer::from(table.clone())) {
            Err(error) => faults.add_unread(table.get_mut(), &error),
            Ok(read) => {
                file = read;
                match (preset.take(), file.cluster.validate()) {
                    // The preset replaces the one of the file. Its other settings stay.
                    (Some(preset), _) => {
                        set_preset(table.get_mut(), preset);
                        true
                    }
                    (None, Err(error)) => faults.add_out_of_range(table.get_mut(), &error),
                    (None, Ok(())) => false,
                }
            }
        };
        if !goes_on {
            break;
        }
    }
    Ok((file, all, faults))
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

/// The faults that were found so far.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    file: PathBuf,
    /// The offset at which each line of the file begins.
    lines: Vec<usize>,
    /// The offset of each setting in the file, by its full name, such as `cluster.probe_interval`.
    places: BTreeMap<String, usize>,
    /// Each fault with its line, or 0 if it is not in the file.
    found: Vec<(usize, String)>,
}

impl Faults {
    fn of(file: &Path, text: &str, table: &DeTable<'_>) -> Self {
        let lines = std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        let mut places = BTreeMap::new();
        add_places(table, "", &mut places);
        Self { file: file.to_owned(), lines, places, found: Vec::new() }
    }

    fn line(&self, at: usize) -> usize {
        self.lines.partition_point(|begin| *begin <= at)
    }

    /// Adds a fault of a setting in the file, or if the name is empty, of an option or a variable.
    pub(crate) fn add(&mut self, setting: &str, why: impl Display) {
        match self.places.get(setting) {
            Some(at) => self.found.push((self.line(*at), format!("{}: {why}", placed(setting)))),
            None => self.found.push((0, why.to_string())),
        }
    }

    /// Returns the value, or adds the error as a fault.
    pub(crate) fn good<T, E: Display>(&mut self, setting: &str, read: Result<T, E>) -> Option<T> {
        read.map_err(|why| self.add(setting, why)).ok()
    }

    /// Adds a syntax error.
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
        let why = if is_bare { "write its value in quotes" } else { error.message() };
        let why = if is_known { format!("{name}: {why}") } else { why.to_owned() };
        self.found.push((line, why));
    }

    /// Adds the error of a setting that cannot be read, and removes the setting from the table.
    /// Returns whether to look for more.
    fn add_unread(&mut self, table: &mut DeTable<'_>, error: &Error) -> bool {
        let at = error.span().unwrap_or_default().start;
        let (line, setting) = (self.line(at), take_out(table, at));
        // The rest of a line with a syntax error means nothing.
        if !self.found.iter().any(|(known, _)| *known == line) || setting.is_none() {
            let why = told(setting.as_deref().unwrap_or_default(), error.message());
            self.found.push((line, why));
        }
        setting.is_some() && self.found.len() < MOST
    }

    /// Adds the error of a cluster setting that is out of its range, and removes the setting from
    /// the table. Returns whether to look for more.
    fn add_out_of_range(&mut self, table: &mut DeTable<'_>, error: &ConfigError) -> bool {
        // If two settings contradict each other, the file may have only the other one.
        let text = error.to_string();
        let named = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '.');
        let written = named.map(|name| format!("cluster.{name}")).find(|name| self.places.contains_key(name));
        let at = written.and_then(|setting| self.places.get(&setting).copied());
        self.found.push((at.map_or(0, |at| self.line(at)), format!("[cluster] {text}")));
        at.and_then(|at| take_out(table, at)).is_some() && self.found.len() < MOST
    }

    /// Fails with all faults, if there are any.
    pub(crate) fn end(mut self) -> Result<(), Failure> {
        self.found.sort_by_key(|(line, _)| *line);
        let file = self.file.display();
        let told = self.found.iter().take(MOST).map(|(line, why)| match (line, without_secrets(why)) {
            (0, why) => why,
            (line, why) => format!("{file}: line {line}: {why}"),
        });
        let told: Vec<_> = told.collect();
        if told.is_empty() { Ok(()) } else { Err(Failure::usage(told.join("\n"))) }
    }
}

fn add_places(table: &DeTable<'_>, within: &str, places: &mut BTreeMap<String, usize>) {
    for (name, value) in table.iter() {
        let full = format!("{within}{}", name.get_ref());
        if let DeValue::Table(inner) = value.get_ref() {
            add_places(inner, &format!("{full}."), places);
        }
        places.insert(full, name.span().start);
    }
}

/// A setting as it stands in the file: `[cluster] probe_interval`.
fn placed(setting: &str) -> String {
    match setting.rsplit_once('.') {
        Some((table, name)) => format!("[{table}] {name}"),
        None => setting.to_owned(),
    }
}

/// Removes the innermost value at an offset of the text from a table. Returns its full name.
fn take_out(table: &mut DeTable<'_>, at: usize) -> Option<String> {
    let mut found = None;
    for (name, value) in table.iter_mut() {
        let is_here = name.span().contains(&at) || value.span().contains(&at);
        match value.get_mut() {
            DeValue::Table(inner) => {
                if let Some(inner) = take_out(inner, at) {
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

/// Explains why a setting cannot be read, in the terms of the file and not of serde.
fn told(setting: &str, message: &str) -> String {
    let (table, name) = setting.rsplit_once('.').unwrap_or(("", setting));
    if message.starts_with("unknown field") {
        return meant(table, name);
    }
    if let Some(missing) = message.strip_prefix("missing field ") {
        let names = tables().into_iter().find(|(table, _)| *table == setting).unwrap_or_default().1;
        return format!("[{setting}] has no {missing}: it takes {}", names.join(", "));
    }
    let place = if setting.is_empty() { String::new() } else { format!("{}: ", placed(setting)) };
    let wanted = message.rsplit_once(", expected ").filter(|_| message.starts_with("invalid "));
    match wanted {
        // serde's own message would show the value.
        Some((_, "a sequence")) => format!("{place}it takes a list, such as [\"a\", \"b\"]"),
        Some((_, "a string" | "path string")) => format!("{place}it takes a text in quotes"),
        Some((_, "a boolean")) => format!("{place}it takes true or false"),
        Some((_, "u8" | "u16" | "u32" | "u64" | "usize")) => format!("{place}it takes a whole number"),
        Some((_, "a map")) => format!("{place}it is a table, such as [{setting}]"),
        Some((_, table)) if table.starts_with("struct ") => {
            format!("{place}it is a table, such as [{setting}]")
        }
        Some((_, wanted)) => format!("{place}it takes {wanted}"),
        None => format!("{place}{message}"),
    }
}

/// Suggests which setting was probably meant by an unknown name.
fn meant(within: &str, name: &str) -> String {
    // Other tools write `ProbeInterval` or `probe-interval`.
    let plain = |name: &str| name.replace(['_', '-'], "").to_lowercase();
    let wanted = plain(name);
    let distance = |known: &str| match known.strip_suffix("_file") {
        // The file has the path of the key in place of the key.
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
        return format!("{unknown}: `memberlist init` prints a file with those that there are");
    };
    // The name is that of a table within another one.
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

/// The names of the settings in each table of the file. The first ones are those above all tables.
fn tables() -> [(&'static str, Vec<String>); 6] {
    // An optional list is only listed if it has a value.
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

/// The names of a type's fields, which serde lists in its error about an unknown one.
fn names<T: DeserializeOwned>() -> Vec<String> {
    let error = toml::from_str::<T>("'' = 0").err();
    let message = error.as_ref().map_or("", Error::message);
    message.split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests;
