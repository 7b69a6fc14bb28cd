//! Output formatting and exit statuses.

use std::fmt;
use std::io::{ErrorKind, Write};
use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Value, json};

/// The width up to which a column is aligned, so that one long cell does not widen all rows.
const MAX_PADDED: usize = 200;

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
    pub(crate) fn report(self, json: bool) -> ExitCode {
        let (code, why) = match self {
            Self::Refused(why) => (1, why),
            Self::Usage(why) => (2, why),
            Self::NoNode(why) => (3, why),
            Self::Unhealthy => return ExitCode::FAILURE,
            Self::StdoutClosed => return ExitCode::SUCCESS,
        };
        let line = if json { json!({ "error": why }).to_string() } else { sanitize(&why) };
        // Ignore a write error, because there is nowhere left to report it.
        let _ = writeln!(std::io::stderr(), "{line}");
        ExitCode::from(code)
    }
}

/// Prints a string with exactly one trailing newline.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut stdout = std::io::stdout().lock();
    let printed = writeln!(stdout, "{}", text.trim_end_matches('\n')).and_then(|()| stdout.flush());
    printed.map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::StdoutClosed,
        _ => Failure::refused(format!("cannot write to standard output: {error}")),
    })
}

/// Prints an object as one line of JSON, or as the text that `to_text` returns.
pub(crate) fn print_object(
    object: &Value,
    json: bool,
    to_text: impl FnOnce(&Value) -> String,
) -> Result<(), Failure> {
    if json { print_json(&object.to_string()) } else { print(&to_text(object)) }
}

/// Prints JSON text. The characters that JSON allows in a string, but that could control the terminal, are escaped.
pub(crate) fn print_json(json: &str) -> Result<(), Failure> {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        if c > '~' && is_unsafe(c) { out += &format!("\\u{:04x}", u32::from(c)) } else { out.push(c) }
    }
    print(&out)
}

/// Returns whether a character is a control character or changes the direction of the text.
fn is_unsafe(c: char) -> bool {
    c.is_control() && c != '\n' || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters, so that a string from a node cannot control the terminal.
pub(crate) fn sanitize(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe(c) { out.extend(c.escape_default()) } else { out.push(c) }
    }
    out
}

/// Returns the text of a JSON string value, escaped so that it prints on one line. Returns an empty string if
/// the value is not a string.
pub(crate) fn text(field: &Value) -> String {
    field.as_str().map(|text| sanitize(text).replace('\n', "\\n")).unwrap_or_default()
}

/// Formats a list of names, separated by commas.
pub(crate) fn names(list: &Value) -> String {
    let names: Vec<_> = list.as_array().into_iter().flatten().map(text).collect();
    names.join(", ")
}

/// Formats a duration using its two largest units.
pub(crate) fn short_duration(seconds: &Value) -> String {
    let seconds = Duration::from_secs(seconds.as_f64().unwrap_or_default() as u64);
    let all = humantime::format_duration(seconds).to_string().replace("days", "d").replace("day", "d");
    all.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// Formats a number of bytes with a binary unit.
pub(crate) fn size(bytes: &Value) -> String {
    let bytes = bytes.as_u64().unwrap_or_default();
    let unit = [("GiB", 30), ("MiB", 20), ("KiB", 10)].into_iter().find(|(_, bits)| bytes >> bits > 0);
    unit.map_or_else(
        || format!("{bytes} B"),
        |(unit, bits)| format!("{:.1} {unit}", bytes as f64 / f64::from(1 << bits)),
    )
}

/// Aligns rows in columns.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let mut widths = Vec::new();
    for row in rows {
        widths.resize(row.len().max(widths.len()), 0);
        widths
            .iter_mut()
            .zip(row)
            .for_each(|(width, cell)| *width = cell.chars().count().min(MAX_PADDED).max(*width));
    }
    let line = |row: &Vec<String>| {
        let pad = |(cell, width): (&String, &usize)| {
            cell.clone() + &" ".repeat(width.saturating_sub(cell.chars().count()))
        };
        let cells = row.iter().zip(&widths).map(pad);
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_a_node_cannot_control_the_terminal() {
        assert_eq!(sanitize("a\u{1b}[2Jb\u{202e}c ä\nd"), "a\\u{1b}[2Jb\\u{202e}c ä\nd");
        assert_eq!(text(&json!("n1\nn2\r")), "n1\\nn2\\r");
        assert_eq!(names(&json!(["n1", "n2"])), "n1, n2");
    }

    #[test]
    fn durations_have_two_units_and_columns_are_aligned() {
        assert_eq!([0, 61, 90_061].map(|seconds| short_duration(&json!(seconds))), ["0s", "1m 1s", "1d 1h"]);
        let rows = [["NAME", "STATE"], ["äöü-1", "up"], ["b", ""]];
        let rows: Vec<_> =
            rows.iter().map(|row| row.iter().map(|cell| (*cell).to_owned()).collect()).collect();
        assert_eq!(table(&rows), "NAME   STATE\näöü-1  up\nb");
    }
}
