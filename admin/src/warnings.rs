//! Keeps the application's recent warnings with their fields, so that `doctor` does not have to parse log
//! lines.
//!
//! A warning also lists the peers that it mentions. Log events identify a peer by its name, its address or its
//! node ID. A node ID such as `n1#00af` consists of the name and an instance suffix.

use std::collections::VecDeque;
use std::fmt::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use actix_memberlist::internal::{LogCause, lock};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use crate::clock::now;

/// Maximum number of warnings kept.
const MAX_WARNINGS: usize = 256;

/// Maximum length of a warning's text, in bytes. Longer texts are truncated.
const MAX_TEXT_LEN: usize = 4096;

/// The number of hexadecimal digits after the `#` of a logged node ID.
const INSTANCE_DIGITS: usize = 4;

/// The fields in which this library's log events name a peer or its address.
const PEER_FIELDS: [&str; 7] = ["member", "peer", "holder", "voter", "to", "from", "addr"];

/// A log event at `warn` or `error` level.
#[derive(Clone, Debug)]
pub(crate) struct Warning {
    pub(crate) at: Instant,
    pub(crate) cause: Option<LogCause>,
    /// The message, followed by the fields.
    pub(crate) text: String,
    /// The names and addresses in the event's [`PEER_FIELDS`], and the names of the node IDs in its text.
    pub(crate) peers: Vec<String>,
}

/// A `tracing` layer that keeps the newest events. The caller filters them by level.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings {
    /// The warnings, oldest first.
    buffer: Arc<Mutex<VecDeque<Warning>>>,
}

impl Warnings {
    /// Returns the warnings that were logged after `start`, oldest first. `None` selects all warnings.
    pub(crate) fn after(&self, start: Option<Instant>) -> Vec<Warning> {
        let buffer = lock(&self.buffer);
        buffer.iter().filter(|warning| start.is_none_or(|start| warning.at > start)).cloned().collect()
    }
}

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let warning = Warning::from_event(event);

        let mut buffer = lock(&self.buffer);
        if buffer.len() == MAX_WARNINGS {
            buffer.pop_front();
        }
        buffer.push_back(warning);
    }
}

impl Warning {
    fn from_event(event: &Event<'_>) -> Self {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let text = truncated(fields.message + &fields.key_value_pairs);

        let mut peers = fields.peers;
        for name in names_of_ids(&text) {
            if !peers.iter().any(|peer| peer == name) {
                peers.push(name.to_owned());
            }
        }
        Self { at: now(), cause: LogCause::of(event.metadata()), text, peers }
    }
}

/// Collects the fields of a log event.
#[derive(Default)]
struct Fields {
    message: String,
    /// The other fields, each formatted as ` name=value`.
    key_value_pairs: String,
    /// The values of the [`PEER_FIELDS`].
    peers: Vec<String>,
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            // This field is omitted, so that `doctor` can merge equal warnings of all nodes. Its finding names the
            // reporting nodes anyway.
            "node" => {}
            name => {
                // Writing to a string cannot fail.
                let _ = write!(self.key_value_pairs, " {name}={value}");
                if PEER_FIELDS.contains(&name) {
                    let peer = without_instance(value).to_owned();
                    self.peers.push(truncated(peer));
                }
            }
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// Returns the name in a logged node ID such as `n1#00af`. Any other text is returned unchanged.
fn without_instance(peer: &str) -> &str {
    name_of_id(peer).unwrap_or(peer)
}

/// Returns the name in a node ID, or `None` if `word` is not a node ID.
fn name_of_id(word: &str) -> Option<&str> {
    let (name, suffix) = word.rsplit_once('#')?;
    let is_instance = suffix.len() == INSTANCE_DIGITS && suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_instance.then_some(name)
}

/// Returns the names of the node IDs in a text, such as an error. Unlike a name, an ID cannot be an ordinary word.
fn names_of_ids(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split([' ', '=']).map(|word| word.trim_end_matches([':', ',', ';']));
    words.filter_map(name_of_id)
}

/// Shortens a text to at most [`MAX_TEXT_LEN`] bytes, without splitting a character.
fn truncated(mut text: String) -> String {
    let end = (0..=MAX_TEXT_LEN).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text.truncate(end);
    text.shrink_to_fit();
    text
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;

    fn record(log: impl FnOnce()) -> Vec<Warning> {
        let warnings = Warnings::default();
        let subscriber = tracing_subscriber::registry().with(warnings.clone());
        tracing::subscriber::with_default(subscriber, log);
        warnings.after(None)
    }

    #[test]
    fn peers_come_from_fields_and_node_ids() {
        let kept = record(|| tracing::warn!(node = "n1", peer = %"n2#00af", len = 7, "n3 is mentioned"));
        assert_eq!(kept[0].text, "n3 is mentioned peer=n2#00af len=7");
        assert_eq!(kept[0].peers, ["n2"]);
        assert_eq!(record(|| tracing::warn!("no backup: n4#00af: timed out"))[0].peers, ["n4"]);
    }

    #[test]
    fn number_and_length_of_warnings_are_limited() {
        let long = format!("x{}", "ä".repeat(MAX_TEXT_LEN));
        let kept = record(|| {
            for _ in 0..2 * MAX_WARNINGS {
                tracing::warn!("{long}");
            }
        });
        assert_eq!((kept.len(), kept[0].text.len()), (MAX_WARNINGS, MAX_TEXT_LEN - 1));
    }
}
