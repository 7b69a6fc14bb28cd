//! Extracts a schedule from pasted text, which may also contain quotes, comments, a time zone prefix and a
//! command.

use super::error::Problem;
use super::field;

pub(super) const MAX_INPUT_BYTES: usize = 1_000;

const QUOTES: [char; 7] = ['"', '\'', '`', '\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}'];

/// The byte order mark and the zero-width space, which `char::is_whitespace` does not cover.
const INVISIBLE: [char; 2] = ['\u{feff}', '\u{200b}'];

pub(super) struct Input {
    len: usize,
    zone: Option<String>,
    /// The words of the schedule, without the time zone prefix. Trailing text such as a command is excluded,
    /// because it may contain secrets.
    words: Vec<String>,
    has_extra_text: bool,
}

impl Input {
    pub(super) fn new(raw: &str) -> Self {
        let is_separator = |c: char| c.is_whitespace() || INVISIBLE.contains(&c);
        let words = raw.lines().flat_map(|line| {
            line.split(is_separator).filter(|word| !word.is_empty()).take_while(|word| !word.starts_with('#'))
        });
        let text = words.take(MAX_INPUT_BYTES).collect::<Vec<_>>().join(" ");
        let (zone, rest) = split_zone(unquote(&text));
        let words: Vec<&str> = unquote(rest).split_whitespace().collect();
        let kept = schedule_len(&words);
        Self {
            len: raw.len(),
            zone: zone.map(str::to_owned),
            words: words[..kept].iter().map(|&word| word.to_owned()).collect(),
            has_extra_text: kept < words.len(),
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
        let zone = self.zone.iter().map(|zone| format!("CRON_TZ={zone}"));
        let omitted = self.has_extra_text.then(|| "...".to_owned());
        zone.chain(self.words.iter().cloned()).chain(omitted).collect::<Vec<_>>().join(" ")
    }

    fn starts_with(&self, word: &str) -> bool {
        self.words.first().is_some_and(|first| first.eq_ignore_ascii_case(word))
    }
}

/// Removes surrounding quotes. The closing quote is optional, because it may already have been stripped as
/// part of a trailing `#` comment.
fn unquote(text: &str) -> &str {
    text.strip_prefix(QUOTES).map_or(text, |inner| inner.strip_suffix(QUOTES).unwrap_or(inner)).trim()
}

fn split_zone(text: &str) -> (Option<&str>, &str) {
    let is_zone = |variable: &str| ["CRON_TZ", "TZ"].iter().any(|name| variable.eq_ignore_ascii_case(name));
    match text.split_once('=') {
        Some((variable, value)) if is_zone(variable.trim_end()) => {
            let value = value.trim_start();
            let (zone, rest) = value.split_once(' ').unwrap_or((value, ""));
            (Some(unquote(zone)), rest)
        }
        _ => (None, text),
    }
}

/// Returns how many leading words belong to the schedule. The remaining words may be a command or a variable.
fn schedule_len(words: &[&str]) -> usize {
    let is_extra = |word: &&str| !field::resembles_field(word);
    match words {
        [every, parts @ ..] if every.eq_ignore_ascii_case("@every") => {
            // Each part starts with a digit, except for a unit that follows its number, as in `5 minutes`.
            let mut expects_any = true;
            let is_part = |part: &&&str| {
                let is_part = expects_any || part.starts_with(|c: char| c.is_ascii_digit());
                expects_any = part.ends_with(|c: char| c.is_ascii_digit());
                is_part && !part.contains(['=', '/'])
            };
            1 + parts.iter().take_while(is_part).count()
        }
        [shortcut, ..] if shortcut.starts_with('@') => 1,
        _ if words.iter().skip(5).any(is_extra) || words.iter().any(|word| word.contains('=')) => {
            words.iter().take(5).take_while(|word| !is_extra(word)).count()
        }
        _ => words.len(),
    }
}
