//! The `keys` and `keygen` commands, and the output of cluster-wide key and label changes.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use actix_memberlist::internal::read_text_file;
use clap::Subcommand;
use rand::TryRng;
use serde_json::{Value, json};

use crate::client::Client;
use crate::output::{Failure, names, print, print_object, sanitize, table, text};

#[derive(Subcommand)]
pub(crate) enum Keys {
    /// List the keys and the nodes that have each key
    List,
    /// Install a key on this node only
    Install {
        /// File that contains the key
        file: PathBuf,
    },
    /// Encrypt with an installed key, on this node only
    Use {
        /// ID of the key, or a file that contains the key
        id: String,
    },
    /// Remove a key from this node only
    Remove {
        /// ID of the key, or a file that contains the key
        id: String,
    },
    /// Switch all nodes to a new key and remove the old keys
    Rotate {
        /// File that contains the new key; generated if it does not exist. Nodes added later need this key
        file: PathBuf,
        /// Force-leave this dead member first. Use this if the member will not return, or if you will give it
        /// the key manually
        #[arg(long, value_name = "NAME")]
        without: Vec<String>,
        /// Rotate even if some nodes have no keyring file. Update their key before they restart
        #[arg(long)]
        force: bool,
    },
}

pub(super) async fn keys(node: &Client, command: Keys, json: bool) -> Result<(), Failure> {
    match command {
        Keys::List => print_object(&node.get("/v1/keys").await?, json, key_list),
        Keys::Install { file } => {
            let answer = node.post("/v1/keys/install", &json!({ "key": read_key(&file)? })).await?;
            print_object(&answer, json, |answer| {
                format!("installed key {} on this node", text(&answer["installed"]))
            })
        }
        Keys::Use { id } => {
            let answer = node.post("/v1/keys/use", &json!({ "id": key_id(&id)? })).await?;
            print_object(&answer, json, |answer| {
                format!("this node encrypts with key {}", text(&answer["in_use"]))
            })
        }
        Keys::Remove { id } => {
            let answer = node.post("/v1/keys/remove", &json!({ "id": key_id(&id)? })).await?;
            print_object(&answer, json, |answer| {
                format!("removed key {} from this node", text(&answer["removed"]))
            })
        }
        Keys::Rotate { file, without, force } => {
            let key = match read_key(&file) {
                Ok(key) => key,
                Err(_) if !file.exists() => make_key(&file)?,
                Err(failure) => return Err(failure),
            };
            for name in without {
                node.post("/v1/force-leave", &json!({ "name": name })).await?;
            }
            let answer = node.post(&format!("/v1/keys/rotate?force={force}"), &json!({ "key": key })).await?;
            let advice = ". To rotate to a new key, name a file that does not exist yet";
            print_rollout(&answer, json, &format!("the key {}", text(&answer["key"])), advice)
        }
    }
}

/// Prints the outcome of a cluster-wide key or label change. `if_unchanged` is appended if the change had no
/// effect.
pub(super) fn print_rollout(
    answer: &Value,
    json: bool,
    what: &str,
    if_unchanged: &str,
) -> Result<(), Failure> {
    let (nodes, acknowledged) = (&answer["nodes"], &answer["acknowledged"]);
    if answer["done"] == true {
        let forgotten = names(&answer["forgotten_at"]);
        let outcome = match answer["changed"] == false {
            true => format!("nothing changed: all {nodes} nodes already use {what}{if_unchanged}"),
            false => format!("all {nodes} nodes have {what}"),
        };
        return print_object(answer, json, |_| match forgotten.is_empty() {
            true => outcome,
            false => format!(
                "{outcome}\nThese nodes do not persist the change and would \
                    revert after a restart: {forgotten}. Update their settings too"
            ),
        });
    }
    if json {
        print(&answer.to_string())?;
    }
    let failed = answer["failed"].as_object().into_iter().flatten();
    let failed: String = failed.map(|(name, why)| format!("\n  {}: {}", sanitize(name), text(why))).collect();
    let outcome = match answer["step"].as_str() {
        Some(step) => format!(
            "was not rolled out: step {step:?} succeeded on {acknowledged} of {nodes} nodes and \
                failed on:"
        ),
        None => "was not rolled out, because these nodes would be locked out:".to_owned(),
    };
    Err(Failure::refused(format!("{what} {outcome}{failed}\n{}", remedy(answer))))
}

fn remedy(answer: &Value) -> &'static str {
    if answer["needs_force"] != true {
        "Repeat the command when these nodes are back. If a node will not return, run `force-leave` for it first"
    } else if answer["key"].is_string() {
        "Rotate with three rollouts instead, which set MEMBERLIST_KEY or the key file to OLD,NEW, then to NEW,OLD, and \
         then to NEW. Or add --force, and update the key of these nodes before any of them restarts"
    } else {
        "Add --force, and update the label of these nodes before any of them restarts"
    }
}

fn key_list(answer: &Value) -> String {
    let mut rows = vec![["KEY", "NODES", "USED BY", "MISSING ON"].map(str::to_owned).to_vec()];
    rows.extend(answer["keys"].as_array().into_iter().flatten().map(|key| {
        let nodes = format!("{} of {}", key["nodes"], answer["nodes"]);
        vec![text(&key["id"]), nodes, names(&key["used_by"]), names(&key["missing_at"])]
    }));
    let unknown = names(&answer["unknown"]);
    let unknown = if unknown.is_empty() { String::new() } else { format!("\nunknown: {unknown}") };
    table(&rows) + &unknown
}

/// Resolves an argument to a key ID. The argument is either an ID from `keys list` or the path of a key file.
fn key_id(text: &str) -> Result<String, Failure> {
    let path = Path::new(text);
    if !path.is_file() {
        return Ok(text.to_owned());
    }
    let key = read_key(path)?.parse::<actix_memberlist::Key>();
    key.map(|key| key.id().to_string()).map_err(|error| Failure::usage(format!("{text}: {error}")))
}

fn read_key(path: &Path) -> Result<String, Failure> {
    read_text_file(path)
        .map(|text| text.as_str().to_owned())
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

/// Returns 32 random bytes in hexadecimal.
fn random() -> Result<String, Failure> {
    let mut bytes = [0; 32];
    rand::rngs::SysRng
        .try_fill_bytes(&mut bytes)
        .map_err(|error| Failure::refused(format!("cannot generate random bytes: {error}")))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Generates a key and writes it to a new file that only the current user can read.
fn make_key(path: &Path) -> Result<String, Failure> {
    let key = random()?;
    let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written = made.and_then(|mut file| writeln!(file, "{key}").and_then(|()| file.sync_all()));
    written.map_err(|error| match error.kind() {
        ErrorKind::NotFound => Failure::usage(format!("{}: the directory does not exist", path.display())),
        _ => Failure::usage(format!("{}: {error}", path.display())),
    })?;
    Ok(key)
}

pub(crate) fn keygen(file: Option<&Path>, json: bool) -> Result<(), Failure> {
    match file {
        Some(path) => {
            make_key(path)?;
            print_object(&json!({ "file": path }), json, |_| format!("wrote a new key to {}", path.display()))
        }
        None => print_object(&json!({ "key": random()? }), json, |object| text(&object["key"])),
    }
}
