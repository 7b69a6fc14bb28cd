//! Extracts a schedule from pasted text, which may also contain quotes, comments, a time zone prefix and a
//! command.

use super::error::Problem;
use super::field;

pub(super) const MAX_INPUT_BYTES: usize = 1_000;

const QUOTES: [char; 7] = ['"', '\'', '`', '\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}'];

/// The byte order mark and the zero-width space, which `char::is_whitespace` does not cover.
const INVISIBLE: [char; 2] = ['\u{feff}', '\u{200b}'];

/// The number of fields that precede the command in a crontab line.
const CRONTAB_FIELDS: usize = 5;

pub(super) struct Input {
    /// The length of the original text, in bytes.
    len: usize,
    zone: Option<String>,
    /// The words of the schedule, without the time zone prefix. Trailing text such as a command is excluded,
    /// because it may contain secrets.
    words: Vec<String>,
    has_extra_text: bool,
}

impl Input {
    pub(super) fn new(raw: &str) -> Self {
        let text = strip_comments(raw);
        let (zone, rest) = split_zone(unquote(&text));

        let words: Vec<&str> = unquote(rest).split_whitespace().collect();
        let (schedule_words, extra_words) = words.split_at(schedule_len(&words));
        Self {
            len: raw.len(),
            zone: zone.map(str::to_owned),
            words: schedule_words.iter().map(|&word| word.to_owned()).collect(),
            has_extra_text: !extra_words.is_empty(),
        }
    }

    pub(super) fn check(&self) -> Result<(), Problem> {
        if self.len > MAX_INPUT_BYTES {
            Err(Problem::TooLong { len: self.len, max: MAX_INPUT_BYTES })
        } else if self.starts_with("@reboot") {
            Err(Problem::Reboot)
        } else if self.has_extra_text {
            Err(Problem::ExtraText)
        } else {
            Ok(())
        }
    }

    pub(super) fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Returns the text after `@every`.
    pub(super) fn interval(&self) -> Option<String> {
        self.starts_with("@every").then(|| self.words[1..].join(" "))
    }

    /// Returns the fields of the cron expression. A shortcut such as `@daily` is expanded into its fields.
    pub(super) fn fields(&self) -> Result<Vec<&str>, Problem> {
        let first = self.words.first().ok_or(Problem::Empty)?;
        let expanded = match first.to_ascii_lowercase().as_str() {
            "@hourly" => "0 * * * *",
            "@daily" | "@midnight" => "0 0 * * *",
            "@weekly" => "0 0 * * 0",
            "@monthly" => "0 0 1 * *",
            "@yearly" | "@annually" => "0 0 1 1 *",
            other if other.starts_with('@') => return Err(Problem::UnknownShortcut),
            _ => return Ok(self.words.iter().map(String::as_str).collect()),
        };
        Ok(expanded.split(' ').collect())
    }

    /// Returns the part of the input that is safe to show in an error.
    pub(super) fn quotable(&self) -> String {
        let mut parts = Vec::new();
        if let Some(zone) = &self.zone {
            parts.push(format!("CRON_TZ={zone}"));
        }
        parts.extend_from_slice(&self.words);
        if self.has_extra_text {
            parts.push("...".to_owned());
        }
        parts.join(" ")
    }

    fn starts_with(&self, word: &str) -> bool {
        self.words.first().is_some_and(|first| first.eq_ignore_ascii_case(word))
    }
}

/// Returns the words of all lines without `#` comments, separated by single spaces.
fn strip_comments(raw: &str) -> String {
    let words = raw.lines().flat_map(|line| {
        line.split(is_separator).filter(|word| !word.is_empty()).take_while(|word| !word.starts_with('#'))
    });
    // An input with more words than this is too long anyway.
    let words: Vec<&str> = words.take(MAX_INPUT_BYTES).collect();
    words.join(" ")
}

fn is_separator(character: char) -> bool {
    character.is_whitespace() || INVISIBLE.contains(&character)
}

/// Removes surrounding quotes. The closing quote is optional, because it may already have been stripped as
/// part of a trailing `#` comment.
fn unquote(text: &str) -> &str {
    let Some(inner) = text.strip_prefix(QUOTES) else { return text.trim() };
    inner.strip_suffix(QUOTES).unwrap_or(inner).trim()
}

/// Splits `text` into the zone of a `CRON_TZ=` or `TZ=` prefix, if it has one, and the rest.
fn split_zone(text: &str) -> (Option<&str>, &str) {
    let Some((variable, value)) = text.split_once('=') else { return (None, text) };
    let is_zone = ["CRON_TZ", "TZ"].iter().any(|name| variable.trim_end().eq_ignore_ascii_case(name));
    if !is_zone {
        return (None, text);
    }

    let value = value.trim_start();
    let (zone, rest) = value.split_once(' ').unwrap_or((value, ""));
    (Some(unquote(zone)), rest)
}

/// Returns how many leading words belong to the schedule. The remaining words may be a command or a variable.
fn schedule_len(words: &[&str]) -> usize {
    match words {
        [first, rest @ ..] if first.eq_ignore_ascii_case("@every") => 1 + interval_len(rest),
        [shortcut, ..] if shortcut.starts_with('@') => 1,
        _ => expression_len(words),
    }
}

/// Returns how many leading words belong to an interval, such as `1h 30m`.
fn interval_len(words: &[&str]) -> usize {
    // After the first word, each word starts with a digit, except for a unit that follows its number, as in
    // `5 minutes`.
    let mut must_start_with_digit = false;
    for (index, word) in words.iter().enumerate() {
        let starts_with_digit = word.starts_with(|first: char| first.is_ascii_digit());
        let is_variable_or_path = word.contains(['=', '/']);
        if is_variable_or_path || (must_start_with_digit && !starts_with_digit) {
            return index;
        }
        must_start_with_digit = !word.ends_with(|last: char| last.is_ascii_digit());
    }
    words.len()
}

/// Returns how many leading words belong to a cron expression.
fn expression_len(words: &[&str]) -> usize {
    let has_command = words.iter().skip(CRONTAB_FIELDS).any(|word| !field::resembles_field(word));
    let has_variable = words.iter().any(|word| word.contains('='));
    if !has_command && !has_variable {
        return words.len();
    }

    // This is a crontab line, whose schedule has no field for the second. Stop at the first word that may be secret.
    words.iter().take(CRONTAB_FIELDS).take_while(|word| field::resembles_field(word)).count()
}
