//! Encoding and parsing of the rejoin file.

use std::borrow::Cow;
use std::fmt::Write;
use std::str::FromStr;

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

/// The file version that is written when the cluster label was changed at runtime. An older release that
/// cannot read this version starts without a snapshot.
pub(super) const RELABELLED: &str = "2";

impl Snapshot {
    /// Encodes the snapshot in the rejoin file format.
    pub fn encode(&self) -> Bytes {
        self.encode_relabelled(None)
    }

    /// Encodes the snapshot, including the `labels` if they were changed at runtime.
    pub fn encode_relabelled(&self, labels: Option<&LabelChange>) -> Bytes {
        let version = if labels.is_some() { RELABELLED } else { VERSION };
        let mut text = format!("{MAGIC}{version}\nlabel {}\n", escaped(&self.label));
        if let Some(LabelChange { configured, last }) = labels {
            list(&mut text, "hears", &last.accepted);
            let _ = writeln!(text, "configured {}", escaped(&configured.own));
            list(&mut text, "accepted", &configured.accepted);
        }
        let (name, state) = (self.id.name(), if self.left { "left" } else { "running" });
        let (incarnation, run, written) = (self.incarnation, self.id.run(), self.written);
        // Writing to a string cannot fail.
        let _ = write!(
            text,
            "name {name}\nstate {state}\nincarnation {incarnation}\nrun {run:016x}\nwritten {written}\n"
        );
        for Peer { addr, name } in self.peers.iter().take(MAX_PEERS) {
            let _ = writeln!(text, "peer {addr} {name}");
        }
        let _ = writeln!(text, "crc32 {:08x}", crc32fast::hash(text.as_bytes()));
        text.into()
    }

    /// Parses a rejoin file. Memory use is a small multiple of the file size, which is limited to
    /// [`MAX_RECORD`].
    ///
    /// # Errors
    /// Returns [`SnapshotError::Torn`], [`SnapshotError::Other`] or [`SnapshotError::Version`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        Self::decode_relabelled(bytes).map(|(record, _)| record)
    }

    /// Parses a rejoin file, and also returns the labels if they were changed at runtime.
    ///
    /// # Errors
    /// Returns the same errors as [`decode`](Self::decode).
    pub fn decode_relabelled(bytes: &[u8]) -> Result<(Self, Option<LabelChange>), SnapshotError> {
        let (body, is_relabelled) = checked(bytes)?;
        let mut lines = Lines(body.split_terminator('\n').peekable());
        lines.0.next();
        let label = lines.label("label")?;
        let labels = if is_relabelled {
            let last = Labels { own: label.clone(), accepted: lines.labels("hears")? };
            let configured = Labels { own: lines.label("configured")?, accepted: lines.labels("accepted")? };
            Some(LabelChange { configured, last })
        } else {
            None
        };
        let name = lines.next("name")?;
        check_name(name).map_err(|_| Torn("name"))?;
        let left = match lines.next("state")? {
            "left" => true,
            "running" => false,
            _ => return Err(Torn("state")),
        };
        let incarnation = lines.number("incarnation")?;
        let run = u64::from_str_radix(lines.next("run")?, 16).map_err(|_| Torn("run"))?;
        let written = lines.number("written")?;
        let mut peers = Vec::new();
        while lines.0.peek().is_some() {
            let (addr, name) = lines.next("peer")?.split_once(' ').ok_or(Torn("peer"))?;
            let addr = canonical(addr.parse().map_err(|_| Torn("peer"))?);
            check_name(name).and_then(|()| check_addr(addr, addr)).map_err(|_| Torn("peer"))?;
            if peers.len() == MAX_PEERS {
                return Err(Torn("more than 64 peers"));
            }
            peers.push(Peer { addr, name: name.into() });
        }
        let record = Snapshot { label, id: NodeId::new(name, run), incarnation, left, written, peers };
        // Accept only the canonical encoding.
        if record.encode_relabelled(labels.as_ref()) == bytes {
            Ok((record, labels))
        } else {
            Err(Torn("non-canonical encoding"))
        }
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

/// Writes one line per label.
fn list(text: &mut String, key: &str, labels: &[String]) {
    for label in labels {
        let _ = writeln!(text, "{key} {}", escaped(label));
    }
}

fn unescaped(text: &str) -> Option<String> {
    let (mut label, mut chars) = (String::with_capacity(text.len()), text.chars());
    while let Some(c) = chars.next() {
        label.push(match c {
            '\\' => match chars.next()? {
                'n' => '\n',
                '\\' => '\\',
                _ => return None,
            },
            c => c,
        });
    }
    Some(label)
}

/// A line reader for the rejoin file. Carriage returns are not stripped.
struct Lines<'a>(std::iter::Peekable<std::str::SplitTerminator<'a, char>>);

impl<'a> Lines<'a> {
    /// Returns the value of the next line, which must start with `key`.
    fn next(&mut self, key: &'static str) -> Result<&'a str, SnapshotError> {
        let line = self.0.next().and_then(|line| line.strip_prefix(key)?.strip_prefix(' '));
        line.ok_or(Torn(key))
    }

    fn number<T: FromStr>(&mut self, key: &'static str) -> Result<T, SnapshotError> {
        self.next(key)?.parse().map_err(|_| Torn(key))
    }

    fn label(&mut self, key: &'static str) -> Result<String, SnapshotError> {
        let label = unescaped(self.next(key)?).filter(|label| label.len() <= MAX_LABEL);
        label.ok_or(Torn(key))
    }

    /// Returns the labels from all consecutive lines that start with `key`.
    fn labels(&mut self, key: &'static str) -> Result<Vec<String>, SnapshotError> {
        let mut labels = Vec::new();
        while self.0.peek().is_some_and(|line| line.split(' ').next() == Some(key)) {
            if labels.len() == MAX_LABELS {
                return Err(Torn(key));
            }
            labels.push(self.label(key)?);
        }
        Ok(labels)
    }
}

/// Checks the size, version and checksum. Returns the text without the checksum line, and whether the file
/// records a label change.
fn checked(bytes: &[u8]) -> Result<(&str, bool), SnapshotError> {
    if bytes.len() > MAX_RECORD {
        return Err(SnapshotError::Other);
    }
    let Some(rest) = bytes.strip_prefix(MAGIC.as_bytes()) else {
        // Some file systems leave zeros after an interrupted write.
        let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let begun = MAGIC.as_bytes().starts_with(&bytes[..written]);
        return Err(if begun { Torn("header") } else { SnapshotError::Other });
    };
    let version = rest.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let is_relabelled = version == RELABELLED.as_bytes();
    if version != VERSION.as_bytes() && !is_relabelled {
        let known = rest.contains(&b'\n') && version.len() < 20 && version.iter().all(u8::is_ascii_digit);
        let version = String::from_utf8_lossy(version).into_owned();
        return Err(if known && !version.is_empty() {
            SnapshotError::Version(version)
        } else {
            Torn("version")
        });
    }
    let text = std::str::from_utf8(bytes).map_err(|_| Torn("not UTF-8"))?;
    let end = text.strip_suffix('\n').and_then(|text| text.rfind('\n')).ok_or(Torn("crc32"))?;
    let (body, last) = text.split_at(end + 1);
    if last != format!("crc32 {:08x}\n", crc32fast::hash(body.as_bytes())) {
        return Err(Torn("crc32"));
    }
    Ok((body, is_relabelled))
}
