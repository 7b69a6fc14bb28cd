//! Encoding and parsing of the rejoin file.
//!
//! After a header with the version, the file has `key value` lines in a fixed order, and ends with a checksum. The
//! error `Torn` reports a damaged file, and names the key or the part that is invalid.

use std::borrow::Cow;
use std::fmt::{Display, Write};
use std::iter::Peekable;
use std::str::{FromStr, SplitTerminator};

use bytes::Bytes;

use super::SnapshotError::Torn;
use super::{LabelChange, MAX_PEERS, MAX_RECORD, Peer, Snapshot, SnapshotError};
use crate::membership::member::check_addr;
use crate::membership::{NodeId, canonical, check_name};
use crate::wire::packet::header::MAX_LABEL;
use crate::wire::packet::{Labels, MAX_LABELS};

/// The prefix with which every rejoin file starts, regardless of its version.
const MAGIC: &str = "actix-memberlist rejoin ";

/// The default file version.
pub(super) const VERSION: &str = "1";

/// The file version that is written when the cluster label was changed at runtime.
pub(super) const RELABELLED: &str = "2";

impl Snapshot {
    /// Encodes the snapshot in the rejoin file format.
    pub fn encode(&self) -> Bytes {
        self.encode_relabelled(None)
    }

    /// Encodes the snapshot, including the `labels` if they were changed at runtime.
    pub fn encode_relabelled(&self, labels: Option<&LabelChange>) -> Bytes {
        let version = if labels.is_some() { RELABELLED } else { VERSION };
        let mut text = format!("{MAGIC}{version}\n");

        write_line(&mut text, "label", escaped(&self.label));
        if let Some(LabelChange { configured, last }) = labels {
            // `label` and `hears` hold the labels in use, and `configured` and `accepted` the configured ones.
            write_labels(&mut text, "hears", &last.accepted);
            write_line(&mut text, "configured", escaped(&configured.own));
            write_labels(&mut text, "accepted", &configured.accepted);
        }

        write_line(&mut text, "name", self.id.name());
        write_line(&mut text, "state", if self.left { "left" } else { "running" });
        write_line(&mut text, "incarnation", self.incarnation);
        write_line(&mut text, "run", format_args!("{:016x}", self.id.run()));
        write_line(&mut text, "written", self.written);
        for Peer { addr, name } in self.peers.iter().take(MAX_PEERS) {
            write_line(&mut text, "peer", format_args!("{addr} {name}"));
        }

        text += &checksum_line(&text);
        text.into()
    }

    /// Parses a rejoin file. Memory use is a small multiple of the file size, which is limited to
    /// [`MAX_RECORD`].
    ///
    /// # Errors
    /// Returns [`SnapshotError::Torn`], [`SnapshotError::Other`] or [`SnapshotError::Version`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        Self::decode_relabelled(bytes).map(|(snapshot, _)| snapshot)
    }

    /// Parses a rejoin file, and also returns the labels if they were changed at runtime.
    ///
    /// # Errors
    /// Returns the same errors as [`decode`](Self::decode).
    pub fn decode_relabelled(bytes: &[u8]) -> Result<(Self, Option<LabelChange>), SnapshotError> {
        let version = read_version(bytes)?;
        let mut lines = Lines::after_header(strip_checksum(bytes)?);

        let label = lines.label("label")?;
        let labels = if version == RELABELLED { Some(lines.label_change(&label)?) } else { None };

        let name = lines.value("name")?;
        check_name(name).map_err(|_| Torn("name"))?;
        let left = match lines.value("state")? {
            "left" => true,
            "running" => false,
            _ => return Err(Torn("state")),
        };
        let incarnation = lines.number("incarnation")?;
        let run = u64::from_str_radix(lines.value("run")?, 16).map_err(|_| Torn("run"))?;
        let written = lines.number("written")?;
        let peers = lines.peers()?;

        let snapshot = Snapshot { label, id: NodeId::new(name, run), incarnation, left, written, peers };
        // The parsers above also accept spellings that this library never writes, such as `+7` for a number.
        if snapshot.encode_relabelled(labels.as_ref()) != bytes {
            return Err(Torn("non-canonical encoding"));
        }
        Ok((snapshot, labels))
    }
}

/// Escapes newlines and backslashes in a label, because the format is line-based.
fn escaped(label: &str) -> Cow<'_, str> {
    if label.contains(['\\', '\n']) {
        label.replace('\\', "\\\\").replace('\n', "\\n").into()
    } else {
        label.into()
    }
}

fn unescaped(text: &str) -> Option<String> {
    let mut label = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            label.push(character);
            continue;
        }

        match characters.next()? {
            'n' => label.push('\n'),
            '\\' => label.push('\\'),
            _ => return None,
        }
    }
    Some(label)
}

fn write_line(text: &mut String, key: &str, value: impl Display) {
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{key} {value}");
}

/// Writes one line per label.
fn write_labels(text: &mut String, key: &str, labels: &[String]) {
    for label in labels {
        write_line(text, key, escaped(label));
    }
}

fn checksum_line(body: &str) -> String {
    format!("crc32 {:08x}\n", crc32fast::hash(body.as_bytes()))
}

/// A line reader for the rejoin file. Carriage returns are not stripped.
struct Lines<'a> {
    remaining: Peekable<SplitTerminator<'a, char>>,
}

impl<'a> Lines<'a> {
    fn after_header(text: &'a str) -> Self {
        let mut remaining = text.split_terminator('\n').peekable();
        remaining.next();
        Self { remaining }
    }

    /// Returns the value of the next line, which must start with `key`.
    fn value(&mut self, key: &'static str) -> Result<&'a str, SnapshotError> {
        let value = self.remaining.next().and_then(|line| line.strip_prefix(key)?.strip_prefix(' '));
        value.ok_or(Torn(key))
    }

    fn number<T: FromStr>(&mut self, key: &'static str) -> Result<T, SnapshotError> {
        self.value(key)?.parse().map_err(|_| Torn(key))
    }

    fn label(&mut self, key: &'static str) -> Result<String, SnapshotError> {
        let label = unescaped(self.value(key)?).filter(|label| label.len() <= MAX_LABEL);
        label.ok_or(Torn(key))
    }

    /// Returns the labels from all consecutive lines that start with `key`.
    fn labels(&mut self, key: &'static str) -> Result<Vec<String>, SnapshotError> {
        let mut labels = Vec::new();
        while self.remaining.peek().is_some_and(|line| line.split(' ').next() == Some(key)) {
            if labels.len() == MAX_LABELS {
                return Err(Torn(key));
            }
            labels.push(self.label(key)?);
        }
        Ok(labels)
    }

    /// Reads the lines that only the version [`RELABELLED`] has.
    fn label_change(&mut self, current_label: &str) -> Result<LabelChange, SnapshotError> {
        let last = Labels { own: current_label.to_owned(), accepted: self.labels("hears")? };
        let configured = Labels { own: self.label("configured")?, accepted: self.labels("accepted")? };
        Ok(LabelChange { configured, last })
    }

    /// Reads all remaining lines as peers.
    fn peers(&mut self) -> Result<Vec<Peer>, SnapshotError> {
        let mut peers = Vec::new();
        while self.remaining.peek().is_some() {
            let peer = parse_peer(self.value("peer")?).ok_or(Torn("peer"))?;
            if peers.len() == MAX_PEERS {
                return Err(Torn("more than 64 peers"));
            }
            peers.push(peer);
        }
        Ok(peers)
    }
}

fn parse_peer(text: &str) -> Option<Peer> {
    let (addr, name) = text.split_once(' ')?;
    let addr = canonical(addr.parse().ok()?);
    check_name(name).ok()?;
    // Passing the address as the local address too allows loopback, because the node's own address is unknown here.
    check_addr(addr, addr).ok()?;
    Some(Peer { addr, name: name.into() })
}

/// Checks that `bytes` is a rejoin file, and returns its version if that is supported.
fn read_version(bytes: &[u8]) -> Result<&'static str, SnapshotError> {
    if bytes.len() > MAX_RECORD {
        return Err(SnapshotError::Other);
    }
    let Some(rest) = bytes.strip_prefix(MAGIC.as_bytes()) else {
        return Err(if is_partial_header(bytes) { Torn("header") } else { SnapshotError::Other });
    };

    let line_end = rest.iter().position(|byte| *byte == b'\n');
    let version = &rest[..line_end.unwrap_or(rest.len())];
    if let Some(supported) = [VERSION, RELABELLED].into_iter().find(|known| known.as_bytes() == version) {
        return Ok(supported);
    }

    // A complete line with another number comes from another release. Anything else is damage.
    let is_number = (1..20).contains(&version.len()) && version.iter().all(u8::is_ascii_digit);
    if is_number && line_end.is_some() {
        Err(SnapshotError::Version(String::from_utf8_lossy(version).into_owned()))
    } else {
        Err(Torn("version"))
    }
}

/// Returns whether a write was interrupted within the [`MAGIC`]. Some file systems then leave zeros.
fn is_partial_header(bytes: &[u8]) -> bool {
    let written_len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    MAGIC.as_bytes().starts_with(&bytes[..written_len])
}

/// Verifies the checksum in the last line, and returns the text before that line.
fn strip_checksum(bytes: &[u8]) -> Result<&str, SnapshotError> {
    let text = std::str::from_utf8(bytes).map_err(|_| Torn("not UTF-8"))?;
    let body_end = text.strip_suffix('\n').and_then(|text| text.rfind('\n')).ok_or(Torn("crc32"))?;
    let (body, last_line) = text.split_at(body_end + 1);
    if last_line != checksum_line(body) {
        return Err(Torn("crc32"));
    }
    Ok(body)
}
