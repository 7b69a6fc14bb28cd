//! Output formatting and exit statuses.
//!
//! A node responds in JSON. A command prints that JSON if `--json` is given, and otherwise formats it with the
//! functions in this module. They treat a missing field as empty or zero, because the node may run another version.

use std::fmt;
use std::io::{ErrorKind, Write};
use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Value, json};

/// The width up to which a column is aligned, so that one long cell does not widen all rows.
const MAX_COLUMN_WIDTH: usize = 200;

/// The units for sizes, largest first, each with its number of bytes.
const SIZE_UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

/// The reason why a command failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The node refused the request, or the requested item does not exist.
    Refused(String),
    /// The command line, a file or the environment is invalid.
    Usage(String),
    /// The node could not be reached.
    NoNode(String),
    /// The cluster has a problem, which the command has printed as its result.
    Unhealthy,
    /// Standard output is closed.
    StdoutClosed,
}

impl Failure {
    pub(crate) fn refused(why: impl fmt::Display) -> Self {
        Self::Refused(why.to_string())
    }

    pub(crate) fn usage(why: impl fmt::Display) -> Self {
        Self::Usage(why.to_string())
    }

    pub(crate) fn why(&self) -> &str {
        match self {
            Self::Refused(why) | Self::Usage(why) | Self::NoNode(why) => why,
            Self::Unhealthy => "the cluster has a problem",
            Self::StdoutClosed => "standard output is closed",
        }
    }

    /// Prints the reason for the failure to standard error, and returns the exit status for the process.
    pub(crate) fn report(self, is_json: bool) -> ExitCode {
        let (code, why) = match self {
            Self::Refused(why) => (1, why),
            Self::Usage(why) => (2, why),
            Self::NoNode(why) => (3, why),
            Self::Unhealthy => return ExitCode::FAILURE,
            Self::StdoutClosed => return ExitCode::SUCCESS,
        };
        let line = if is_json { json!({ "error": why }).to_string() } else { sanitize(&why) };
        // Ignore a write error, because there is nowhere left to report it.
        let _ = writeln!(std::io::stderr(), "{line}");
        ExitCode::from(code)
    }
}

/// Prints a string with exactly one trailing newline.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut stdout = std::io::stdout().lock();
    let result = writeln!(stdout, "{}", text.trim_end_matches('\n')).and_then(|()| stdout.flush());
    result.map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::StdoutClosed,
        _ => Failure::refused(format!("cannot write to standard output: {error}")),
    })
}

/// Prints an object as one line of JSON, or as the text that `to_text` returns.
pub(crate) fn print_object(
    object: &Value,
    is_json: bool,
    to_text: impl FnOnce(&Value) -> String,
) -> Result<(), Failure> {
    if is_json { print_json(&object.to_string()) } else { print(&to_text(object)) }
}

/// Prints JSON text. The characters that JSON allows in a string, but that could control the terminal, are escaped.
pub(crate) fn print_json(json: &str) -> Result<(), Failure> {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        // The control characters below `~` are already escaped in a JSON string, and are whitespace outside of it.
        if character > '~' && can_control_terminal(character) {
            escaped += &format!("\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    print(&escaped)
}

/// Escapes control characters, so that a string from a node cannot control the terminal.
pub(crate) fn sanitize(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if can_control_terminal(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

fn can_control_terminal(character: char) -> bool {
    let is_control = character.is_control() && character != '\n';
    let changes_text_direction = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    is_control || changes_text_direction
}

/// Escapes control characters and line breaks.
pub(crate) fn sanitize_line(text: &str) -> String {
    sanitize(text).replace('\n', "\\n")
}

/// Returns the text of a JSON string value, escaped so that it prints on one line. Returns an empty string if
/// the value is not a string.
pub(crate) fn text(field: &Value) -> String {
    optional_text(field).unwrap_or_default()
}

/// Like [`text`], but returns `None` if the value is not a string.
pub(crate) fn optional_text(field: &Value) -> Option<String> {
    field.as_str().map(sanitize_line)
}

/// Returns the items of a JSON array, or no items if the value is not an array.
pub(crate) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the keys and values of a JSON object, or nothing if the value is not an object.
pub(crate) fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Formats a list of names, separated by commas.
pub(crate) fn format_names(list: &Value) -> String {
    let names: Vec<_> = items(list).iter().map(text).collect();
    names.join(", ")
}

/// Formats a duration using its two largest units.
pub(crate) fn short_duration(seconds: &Value) -> String {
    let whole_seconds = seconds.as_f64().unwrap_or_default() as u64;
    let formatted = humantime::format_duration(Duration::from_secs(whole_seconds)).to_string();
    let abbreviated = formatted.replace("days", "d").replace("day", "d");
    let largest_units: Vec<_> = abbreviated.split(' ').take(2).collect();
    largest_units.join(" ")
}

/// Formats a number of bytes with a binary unit.
pub(crate) fn format_size(bytes: &Value) -> String {
    let bytes = bytes.as_u64().unwrap_or_default();
    for (unit, unit_size) in SIZE_UNITS {
        if bytes >= unit_size {
            return format!("{:.1} {unit}", bytes as f64 / unit_size as f64);
        }
    }
    format!("{bytes} B")
}

/// Returns the first row of a table.
pub(crate) fn header_row(titles: &[&str]) -> Vec<String> {
    titles.iter().map(|title| (*title).to_owned()).collect()
}

/// Returns the contents of a table's cell, or a dash if the value is unknown.
pub(crate) fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".to_owned())
}

/// Aligns rows in columns.
pub(crate) fn format_table(rows: &[Vec<String>]) -> String {
    let widths = column_widths(rows);
    let lines: Vec<_> = rows.iter().map(|row| format_row(row, &widths)).collect();
    lines.join("\n")
}

fn column_widths(rows: &[Vec<String>]) -> Vec<usize> {
    let column_count = rows.iter().map(Vec::len).max().unwrap_or_default();
    let mut widths = vec![0; column_count];
    for row in rows {
        for (column, cell) in row.iter().enumerate() {
            let cell_width = cell.chars().count().min(MAX_COLUMN_WIDTH);
            widths[column] = widths[column].max(cell_width);
        }
    }
    widths
}

fn format_row(row: &[String], widths: &[usize]) -> String {
    let padded: Vec<_> = row.iter().zip(widths).map(|(cell, &width)| format!("{cell:<width$}")).collect();
    padded.join("  ").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_a_node_cannot_control_the_terminal() {
        assert_eq!(sanitize("a\u{1b}[2Jb\u{202e}c ä\nd"), "a\\u{1b}[2Jb\\u{202e}c ä\nd");
        assert_eq!(text(&json!("n1\nn2\r")), "n1\\nn2\\r");
        assert_eq!(format_names(&json!(["n1", "n2"])), "n1, n2");
    }

    #[test]
    fn durations_have_two_units_and_columns_are_aligned() {
        assert_eq!([0, 61, 90_061].map(|seconds| short_duration(&json!(seconds))), ["0s", "1m 1s", "1d 1h"]);
        let rows = [["NAME", "STATE"], ["äöü-1", "up"], ["b", ""]];
        let rows: Vec<_> =
            rows.iter().map(|row| row.iter().map(|cell| (*cell).to_owned()).collect()).collect();
        assert_eq!(format_table(&rows), "NAME   STATE\näöü-1  up\nb");
    }
}
