//! The `keys` and `keygen` commands, and the output of cluster-wide key and label changes.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use actix_memberlist::Key;
use actix_memberlist::internal::read_text_file;
use clap::Subcommand;
use rand::TryRng;
use serde_json::{Value, json};

use crate::client::Client;
use crate::output::{
    Failure, entries, format_names, format_table, header_row, items, print, print_object, sanitize, text,
};

/// The length of a generated key, in bytes.
const KEY_LEN: usize = 32;

/// The permissions that let only the owner read and write a file.
const OWNER_ONLY: u32 = 0o600;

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

pub(super) async fn run(node: &Client, command: Keys, is_json: bool) -> Result<(), Failure> {
    match command {
        Keys::List => {
            let response = node.get("/v1/keys").await?;
            print_object(&response, is_json, describe_keys)
        }
        Keys::Install { file } => {
            let key = read_key_file(&file)?;
            let response = node.post("/v1/keys/install", &json!({ "key": key })).await?;
            let installed = text(&response["installed"]);
            print_object(&response, is_json, |_| format!("installed key {installed} on this node"))
        }
        Keys::Use { id } => {
            let id = resolve_key_id(&id)?;
            let response = node.post("/v1/keys/use", &json!({ "id": id })).await?;
            let in_use = text(&response["in_use"]);
            print_object(&response, is_json, |_| format!("this node encrypts with key {in_use}"))
        }
        Keys::Remove { id } => {
            let id = resolve_key_id(&id)?;
            let response = node.post("/v1/keys/remove", &json!({ "id": id })).await?;
            let removed = text(&response["removed"]);
            print_object(&response, is_json, |_| format!("removed key {removed} from this node"))
        }
        Keys::Rotate { file, without, force } => rotate(node, &file, &without, force, is_json).await,
    }
}

async fn rotate(
    node: &Client,
    key_file: &Path,
    members_to_remove: &[String],
    is_forced: bool,
    is_json: bool,
) -> Result<(), Failure> {
    let key = match read_key_file(key_file) {
        Ok(key) => key,
        Err(_) if !key_file.exists() => create_key_file(key_file)?,
        Err(failure) => return Err(failure),
    };
    for name in members_to_remove {
        node.post("/v1/force-leave", &json!({ "name": name })).await?;
    }

    let path = format!("/v1/keys/rotate?force={is_forced}");
    let response = node.post(&path, &json!({ "key": key })).await?;

    let setting = format!("the key {}", text(&response["key"]));
    let advice_if_unchanged = ". To rotate to a new key, name a file that does not exist yet";
    print_rollout(&response, &setting, advice_if_unchanged, is_json)
}

/// Prints the outcome of a rollout, which is a cluster-wide key or label change. `setting` names the new key or
/// label. `advice_if_unchanged` is appended if the change had no effect.
pub(super) fn print_rollout(
    response: &Value,
    setting: &str,
    advice_if_unchanged: &str,
    is_json: bool,
) -> Result<(), Failure> {
    if response["done"] == true {
        return print_object(response, is_json, |response| {
            describe_finished_rollout(response, setting, advice_if_unchanged)
        });
    }

    if is_json {
        print(&response.to_string())?;
    }
    Err(Failure::refused(describe_failed_rollout(response, setting)))
}

fn describe_finished_rollout(response: &Value, setting: &str, advice_if_unchanged: &str) -> String {
    let node_count = &response["nodes"];
    let outcome = if response["changed"] == false {
        format!("nothing changed: all {node_count} nodes already use {setting}{advice_if_unchanged}")
    } else {
        format!("all {node_count} nodes have {setting}")
    };

    let without_persistence = format_names(&response["forgotten_at"]);
    if without_persistence.is_empty() {
        return outcome;
    }
    format!(
        "{outcome}\nThese nodes do not persist the change and would \
            revert after a restart: {without_persistence}. Update their settings too"
    )
}

fn describe_failed_rollout(response: &Value, setting: &str) -> String {
    let outcome = match response["step"].as_str() {
        Some(step) => format!(
            "was not rolled out: step {step:?} succeeded on {} of {} nodes and failed on:",
            response["acknowledged"], response["nodes"]
        ),
        None => "was not rolled out, because these nodes would be locked out:".to_owned(),
    };
    let failed_nodes: String = entries(&response["failed"])
        .map(|(name, why)| format!("\n  {}: {}", sanitize(name), text(why)))
        .collect();
    format!("{setting} {outcome}{failed_nodes}\n{}", remedy(response))
}

/// Returns what to do after a failed rollout. Only the response to a key rotation has the field `key`.
fn remedy(response: &Value) -> &'static str {
    if response["needs_force"] != true {
        "Repeat the command when these nodes are back. If a node will not return, run `force-leave` for it first"
    } else if response["key"].is_string() {
        "Rotate with three rollouts instead, which set MEMBERLIST_KEY or the key file to OLD,NEW, then to NEW,OLD, and \
         then to NEW. Or add --force, and update the key of these nodes before any of them restarts"
    } else {
        "Add --force, and update the label of these nodes before any of them restarts"
    }
}

fn describe_keys(response: &Value) -> String {
    let mut rows = vec![header_row(&["KEY", "NODES", "USED BY", "MISSING ON"])];
    for key in items(&response["keys"]) {
        rows.push(vec![
            text(&key["id"]),
            format!("{} of {}", key["nodes"], response["nodes"]),
            format_names(&key["used_by"]),
            format_names(&key["missing_at"]),
        ]);
    }

    let mut output = format_table(&rows);
    let unknown = format_names(&response["unknown"]);
    if !unknown.is_empty() {
        output += &format!("\nunknown: {unknown}");
    }
    output
}

/// Resolves an argument to a key ID. The argument is either an ID from `keys list` or the path of a key file.
fn resolve_key_id(argument: &str) -> Result<String, Failure> {
    let path = Path::new(argument);
    if !path.is_file() {
        return Ok(argument.to_owned());
    }
    match read_key_file(path)?.parse::<Key>() {
        Ok(key) => Ok(key.id().to_string()),
        Err(error) => Err(Failure::usage(format!("{argument}: {error}"))),
    }
}

fn read_key_file(path: &Path) -> Result<String, Failure> {
    read_text_file(path)
        .map(|text| text.as_str().to_owned())
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

/// Runs the `keygen` command, which writes a new key to `file`, or else prints it.
pub(crate) fn keygen(file: Option<&Path>, is_json: bool) -> Result<(), Failure> {
    let Some(path) = file else {
        let key = generate_key()?;
        return print_object(&json!({ "key": key }), is_json, |_| key);
    };
    create_key_file(path)?;
    print_object(&json!({ "file": path }), is_json, |_| format!("wrote a new key to {}", path.display()))
}

/// Returns a random key in hexadecimal.
fn generate_key() -> Result<String, Failure> {
    let mut bytes = [0; KEY_LEN];
    rand::rngs::SysRng
        .try_fill_bytes(&mut bytes)
        .map_err(|error| Failure::refused(format!("cannot generate random bytes: {error}")))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Generates a key and writes it to a new file that only the current user can read. Returns the key.
fn create_key_file(path: &Path) -> Result<String, Failure> {
    let key = generate_key()?;
    write_private_file(path, &key).map_err(|error| match error.kind() {
        ErrorKind::NotFound => Failure::usage(format!("{}: the directory does not exist", path.display())),
        _ => Failure::usage(format!("{}: {error}", path.display())),
    })?;
    Ok(key)
}

fn write_private_file(path: &Path, line: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(OWNER_ONLY).open(path)?;
    writeln!(file, "{line}")?;
    file.sync_all()
}
