//! Decodes captured messages of HashiCorp's memberlist, and re-encodes them.
//!
//! ```text
//! cargo run -p memberlist-lab --bin wire -- --wire hashicorp < tests/support/vectors/hashicorp-memberlist-0.6.jsonl
//! ```
//!
//! Each input line is a JSON object. Only `hex` is required; the other fields may be missing or null.
//!
//! - `kind`: `packet` or `stream`.
//! - `hex`: the bytes sent.
//! - `reply`: the bytes received on a stream.
//! - `label`, `key`: the cluster's label and key.
//!
//! Each output line is an object with the input line number and the decoded `messages`. `reencoded` is true
//! if re-encoding reproduces the bytes inside the label, encryption and compression layers. A line that
//! cannot be decoded has `"ok":false` and an `error`.

use std::borrow::Cow;
use std::io::{BufRead, Write};
use std::process::ExitCode;

use data_encoding::HEXLOWER;
use lexopt::prelude::*;
use memberlist_protocol::keyring::Key;
use memberlist_protocol::wire::hashicorp::encryption::HashiCorpEncryption;
use memberlist_protocol::wire::hashicorp::framing::{
    checked, each_message, expanded, put_compound, split_label,
};
use memberlist_protocol::wire::hashicorp::messages::{RawMessage, kind, readable};
use memberlist_protocol::wire::hashicorp::push_pull::{PushPullHeader, StateMember, UserMessage};
use memberlist_protocol::wire::hashicorp::stream::{Arrived, Extent};
use serde::Deserialize;
use serde_json::{Value, json};

const USAGE: &str = "wire [--wire hashicorp] < LINES";

/// Maximum size of a decompressed message, in bytes.
const MAX_EXPANDED: usize = 40 << 20;

type Error = Box<dyn std::error::Error>;

#[derive(Deserialize)]
struct Row {
    kind: Option<String>,
    hex: String,
    reply: Option<String>,
    label: Option<String>,
    key: Option<String>,
}

/// The decoded messages as JSON, and whether re-encoding reproduces the input.
type Found = (Vec<Value>, bool);

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}\nusage: {USAGE}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether every line was decoded and re-encoded to identical bytes.
fn run() -> Result<bool, Error> {
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            Long("wire") => match args.value()?.string()?.as_str() {
                "hashicorp" => {}
                other => return Err(format!("--wire is {other}; allowed: hashicorp").into()),
            },
            Short('h') | Long("help") => {
                println!("{USAGE}");
                return Ok(true);
            }
            _ => return Err(arg.unexpected().into()),
        }
    }
    let (mut all, mut out) = (true, std::io::stdout().lock());
    for (row, line) in std::io::stdin().lock().lines().enumerate() {
        let line = line?;
        if line.trim().is_empty() {
            continue;
        }
        let row = row + 1;
        let told = match serde_json::from_str(&line).map_err(Error::from).and_then(|row| read(&row)) {
            Ok((messages, reencoded)) => {
                all &= reencoded;
                json!({ "row": row, "ok": true, "messages": messages, "reencoded": reencoded })
            }
            Err(error) => {
                all = false;
                json!({ "row": row, "ok": false, "error": error.to_string() })
            }
        };
        writeln!(out, "{told}")?;
    }
    Ok(all)
}

fn read(row: &Row) -> Result<Found, Error> {
    let (mut bytes, is_stream) = (digits(&row.hex)?, row.kind.as_deref() == Some("stream"));
    let (label, rest) = split_label(&bytes)?;
    if label != row.label.as_deref().unwrap_or_default().as_bytes() && !bytes.is_empty() {
        return Err(format!("unexpected label {:?}", String::from_utf8_lossy(label)).into());
    }
    let (label, at) = (label.to_vec(), bytes.len() - rest.len());
    let key = row.key.as_deref().filter(|key| !key.is_empty()).map(str::parse::<Key>).transpose()?;
    let mut seals = HashiCorpEncryption::new(key.as_slice(), 0);
    if !is_stream {
        if !seals.has_key() {
            return packet(&bytes[at..]);
        }
        // Some packets are plaintext while a cluster migrates to encryption.
        let plain = bytes[at..].to_vec();
        return match seals.open(&label, &mut bytes[at..]) {
            Ok(inside) => packet(inside),
            Err(error) => packet(&plain).map_err(|_| error.into()),
        };
    }
    let (mut messages, mut same) = stream(&mut bytes[at..], &label, &mut seals)?;
    if let Some(reply) = row.reply.as_deref() {
        let (answer, as_well) = stream(&mut digits(reply)?, &label, &mut seals)?;
        messages.extend(answer);
        same &= as_well;
    }
    Ok((messages, same))
}

fn digits(text: &str) -> Result<Vec<u8>, String> {
    HEXLOWER.decode(text.as_bytes()).map_err(|error| error.to_string())
}

fn packet(bytes: &[u8]) -> Result<Found, Error> {
    let bytes = expanded(checked(bytes)?, MAX_EXPANDED)?;
    let (mut messages, mut written, mut failed) = (Vec::new(), Vec::new(), None);
    each_message(&bytes, |message| match RawMessage::read(message) {
        Ok(body) => {
            let mut again = Vec::new();
            body.write(&mut again);
            messages.push(json!(body));
            written.push(again);
        }
        Err(error) => failed = Some(error),
    })?;
    if let Some(error) = failed {
        return Err(error.into());
    }
    let (written, mut again): (Vec<&[u8]>, _) = (written.iter().map(Vec::as_slice).collect(), Vec::new());
    Ok((messages, put_compound(&written, &mut again).is_some() && again == *bytes))
}

/// Decodes the bytes of one side of a stream, after the label.
fn stream(bytes: &mut [u8], label: &[u8], seals: &mut HashiCorpEncryption) -> Result<Found, Error> {
    if bytes.is_empty() {
        // The stream was opened, and nothing was sent.
        return Ok((Vec::new(), true));
    }
    match Extent::default().look(bytes)? {
        Arrived::Whole(len) if len == bytes.len() => {}
        Arrived::Whole(len) => return Err(format!("{} trailing bytes", bytes.len() - len).into()),
        Arrived::Missing(len) => return Err(format!("{len} bytes are missing").into()),
    }
    let message: Cow<'_, [u8]> = match bytes.split_first_chunk_mut::<5>() {
        Some((head, sealed)) if head[0] == kind::ENCRYPT => {
            Cow::Owned(seals.open(&[&head[..], label].concat(), sealed)?.to_vec())
        }
        _ => Cow::Borrowed(bytes),
    };
    let message = expanded(&message, MAX_EXPANDED)?;
    let mut again = Vec::new();
    let told = match *message {
        [kind::PUSH_PULL, ref rest @ ..] => {
            let mut rest = rest;
            let head = PushPullHeader::read(&mut rest)?;
            head.write(&mut again);
            let mut nodes = Vec::new();
            for _ in 0..head.nodes {
                let node = StateMember::read(&mut rest)?;
                node.write(&mut again);
                nodes.push(json!(node));
            }
            again.extend_from_slice(rest);
            json!({ "message": "push_pull", "join": head.join, "nodes": nodes, "user_state": readable(rest) })
        }
        [kind::USER, ref rest @ ..] => {
            let told = UserMessage::read(rest)?;
            told.write(&mut again);
            json!(RawMessage::User { bytes: told.bytes })
        }
        _ => {
            let body = RawMessage::read(&message)?;
            body.write(&mut again);
            json!(body)
        }
    };
    Ok((vec![told], again == *message))
}
