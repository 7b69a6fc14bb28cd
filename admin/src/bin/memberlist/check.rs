//! The `check` command, which validates a settings file and describes the node that it configures.
//!
//! The description is a list of effects. An effect is a phrase that continues "the agent would".

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::SocketAddr;
use std::path::Path;

use actix_memberlist::config::address::Host;
use actix_memberlist::internal::{keyring_error, start_errors, without_secrets};
use actix_memberlist::store::{FileStore, Store};
use actix_memberlist::{BindAddr, DEFAULT_PORT};
use actix_memberlist_admin::internal::sockets;
use serde_json::json;

use crate::client::Target;
use crate::output::{Failure, print_object, sanitize};
use crate::problems::Problems;
use crate::settings::{Addresses, Options, Settings};
use crate::startup::with_flags;

/// Runs the `check` command, which validates a settings file and the files that it refers to. The files are
/// read as if an agent had been started with only `--config`.
pub(crate) fn check(path: &Path, is_json: bool) -> Result<(), Failure> {
    let options = Options::with_only(path);
    let (settings, mut problems) = Settings::load_with_problems(options, &Target::default())?;
    check_files(&settings, &mut problems);

    let is_empty = settings.file.is_empty();
    let mut effects = effects(&settings);
    if let Some(failure_on_this_host) = check_node(settings, &mut problems) {
        effects.push(failure_on_this_host);
    }
    problems.into_result()?;

    let effects: Vec<_> = effects.iter().map(|effect| without_secrets(effect)).collect();
    let result = json!({ "file": path, "fine": true, "empty": is_empty, "effects": effects });
    print_object(&result, is_json, |_| {
        let remark = if is_empty { ", but contains no settings" } else { "" };
        let list: String = effects.iter().map(|effect| format!("\n  - {}", sanitize(effect))).collect();
        format!(
            "{} is valid{remark}. Without further flags or variables, the agent would:{list}",
            path.display()
        )
    })
}

/// Runs the checks with which a node starts, and records their errors as problems. An error that depends on this
/// host's network is returned as an effect instead, because the file may be valid on another host.
fn check_node(settings: Settings, problems: &mut Problems) -> Option<String> {
    let addresses = settings.addresses.clone();
    let tags = settings.tags.clone();
    let builder = settings.into_builder(&tags);

    let mut effect = None;
    for error in start_errors(&builder) {
        let why = with_flags(&error);
        match error.field {
            // A key usually comes from a flag or a variable. The effects state that the file has none.
            "key" => {}
            field if addresses.depends_on_network(field) => {
                effect = Some(format!("fail to start on this host: {why}"));
            }
            // The remaining errors are problems, each under the name that its field has in the settings file.
            "meta" => problems.add("tags", why),
            field @ ("cidrs_allowed" | "gossip_verify_incoming") => {
                problems.add(&format!("cluster.{field}"), why);
            }
            field => problems.add(field, why),
        }
    }
    effect
}

/// Checks the files that the agent writes.
fn check_files(settings: &Settings, problems: &mut Problems) {
    if let Some(path) = path_in_file(settings, "rejoin_file") {
        problems.check("rejoin_file", check_directory(path));
    }
    if let Some(path) = path_in_file(settings, "keyring_file") {
        problems.check("keyring_file", check_keyring(path));
    }

    // The default path of the socket contains the node's name, so a problem with that path is one with the name.
    let setting = if path_in_file(settings, "socket").is_some() { "socket" } else { "name" };
    problems.check(setting, check_socket(&settings.socket));
}

/// Returns the path that a top-level setting in the settings file names.
fn path_in_file<'a>(settings: &'a Settings, setting: &str) -> Option<&'a Path> {
    let path = settings.file.get(setting)?.as_str()?;
    Some(Path::new(path))
}

fn check_directory(path: &Path) -> Result<(), String> {
    match path.parent() {
        None => Err("expected the path of a file".to_owned()),
        Some(directory) if directory.as_os_str().is_empty() || directory.is_dir() => Ok(()),
        Some(directory) => Err(format!("directory {} does not exist", directory.display())),
    }
}

fn check_keyring(path: &Path) -> Result<(), String> {
    check_directory(path)?;

    let error = match FileStore::new(path).load() {
        Ok(contents) => contents.and_then(|contents| keyring_error(&contents)),
        // The file is private to the agent's user, who may not be the current user.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
        Err(error) => Some(error.to_string()),
    };
    match error {
        Some(error) => Err(format!("{}: {error}", path.display())),
        None => Ok(()),
    }
}

fn check_socket(path: &Path) -> Result<(), String> {
    SocketAddr::from_pathname(path)
        .map_err(|error| format!("cannot listen on {}: {error}", path.display()))?;
    if path.symlink_metadata().is_ok_and(|metadata| !metadata.file_type().is_socket()) {
        return Err(format!("{} exists and is not a socket", path.display()));
    }

    // The agent creates its default directory.
    if path.parent() == Some(&sockets::directory()) { Ok(()) } else { check_directory(path) }
}

/// Describes what an agent with these settings does.
fn effects(settings: &Settings) -> Vec<String> {
    let mut effects = vec![
        name_effect(settings),
        address_effect(&settings.addresses),
        seeds_effect(settings),
        encryption_effect(settings),
    ];

    if settings.keys.is_some() && path_in_file(settings, "keyring_file").is_none() {
        let effect = "refuse `keys rotate`, because a restart would revert it (set `keyring_file`)";
        effects.push(effect.to_owned());
    }
    if !settings.file.contains_key("rejoin_file") {
        let effect = "forget its peers and the tags set by commands when it restarts (set `rejoin_file`)";
        effects.push(effect.to_owned());
    }
    effects
}

fn name_effect(settings: &Settings) -> String {
    let origin = if settings.file.contains_key("name") { "" } else { ", which is the host name" };
    format!("use the name {:?}{origin}", settings.name)
}

fn address_effect(addresses: &Addresses) -> String {
    let BindAddr(bind) = addresses.bind.clone();
    let listen = format!("listen on {}", bind.or_port(DEFAULT_PORT));
    if is_loopback_only(addresses) {
        format!("{listen}, where other hosts cannot reach it (set `bind`)")
    } else if let Some(advertise) = &addresses.advertise {
        format!("{listen}, and advertise {advertise}")
    } else {
        listen
    }
}

fn seeds_effect(settings: &Settings) -> String {
    let seeds: Vec<_> = settings.seeds.lock().iter().map(ToString::to_string).collect();
    if !seeds.is_empty() {
        format!("join through {}", seeds.join(", "))
    } else if settings.file.contains_key("rejoin_file") {
        "contact only the peers in its rejoin file, because it has no seeds (set `join`)".to_owned()
    } else {
        "run alone until another node joins it, because it has no seeds (set `join`)".to_owned()
    }
}

fn encryption_effect(settings: &Settings) -> String {
    let keyring_file = path_in_file(settings, "keyring_file");
    if let Some(path) = keyring_file
        && path.exists()
    {
        return format!("use the keys in {}", path.display());
    }
    if let Some(keys) = &settings.keys {
        return format!("use the key {}", keys.primary().id());
    }

    let has_plaintext_setting = settings.file.get("plaintext").and_then(toml::Value::as_bool) == Some(true);
    let allows_plaintext = has_plaintext_setting || is_loopback_only(&settings.addresses);
    if allows_plaintext && keyring_file.is_none() {
        "not encrypt its traffic, because it has no key (set `key_file`)".to_owned()
    } else {
        "refuse to start, because it has no key (set `key_file`, or pass --key-file)".to_owned()
    }
}

fn is_loopback_only(addresses: &Addresses) -> bool {
    let is_loopback = |BindAddr(addr): &BindAddr| matches!(addr.host, Host::Ip(ip) if ip.is_loopback());
    is_loopback(&addresses.bind) && addresses.advertise.as_ref().is_none_or(is_loopback)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_reports_missing_files_with_the_other_problems() {
        let path = std::env::temp_dir().join(format!("memberlist-check-{}.toml", std::process::id()));
        let text = r#"key_file = "/nowhere/key"
keyring_file = "/nowhere/keys"
log = "verbose"
[http]
bind = "0.0.0.0:0"
token_file = "00112233445566778899aabbccddeef"
[tls]
name = "shop.internal"
certificates = "/nowhere/node.pem"
key = "/nowhere/node.key"
authorities = "/nowhere/ca.pem"
"#;
        std::fs::write(&path, text).unwrap();
        let error = check(&path, false).unwrap_err();
        std::fs::remove_file(&path).unwrap();
        let error = error.why().replace(&format!("{}: ", path.display()), "");
        let expected = [
            "line 1: key_file: /nowhere/key: No such file",
            "line 2: keyring_file: directory /nowhere does not exist",
            "line 3: log: \"verbose\" is not a log level",
            "line 6: [http] token_file: (not shown: it could be a key): No such file",
            "line 9: [tls] certificates: cannot read /nowhere/node.pem",
        ];
        for (line, expected) in error.lines().zip(expected) {
            assert!(line.starts_with(expected), "{line}\n{expected}\n\n{error}");
        }
        assert_eq!(error.lines().count(), expected.len(), "{error}");
    }
}
