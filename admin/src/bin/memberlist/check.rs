//! The `check` command, which validates a settings file and describes the node that it configures.

use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::SocketAddr;
use std::path::Path;

use actix_memberlist::config::address::Host;
use actix_memberlist::internal::{keyring_error, start_errors};
use actix_memberlist::{DEFAULT_PORT, FileStore, Store, without_secrets};
use actix_memberlist_admin::internal::sockets;
use serde_json::json;

use crate::client::Target;
use crate::output::{Failure, print_object, sanitize};
use crate::problems::Problems;
use crate::settings::{Options, Settings};
use crate::startup::with_flags;

/// Runs the `check` command, which validates a settings file and the files that it refers to. The files are
/// read as if an agent had been started with only `--config`.
pub(crate) fn check(path: &Path, json: bool) -> Result<(), Failure> {
    let (settings, mut problems) = Settings::read(Options::with_only(path), &Target::default())?;
    check_files(&settings, &mut problems);
    let is_empty = settings.file.is_empty();
    let mut effects = effects(&settings);
    effects.extend(check_node(settings, &mut problems));
    problems.end()?;

    let effects: Vec<_> = effects.iter().map(|effect| without_secrets(effect)).collect();
    print_object(&json!({ "file": path, "fine": true, "empty": is_empty, "effects": effects }), json, |_| {
        let remark = if is_empty { ", but contains no settings" } else { "" };
        let list: String = effects.iter().map(|effect| format!("\n  - {}", sanitize(effect))).collect();
        format!(
            "{} is valid{remark}. Without further flags or variables, the agent would:{list}",
            path.display()
        )
    })
}

/// Runs the node's own checks. Returns the failure that another host may not have, as an effect.
fn check_node(settings: Settings, problems: &mut Problems) -> Option<String> {
    let addresses = settings.addresses.clone();
    let tags = settings.tags.clone();
    let builder =
        tags.into_iter().fold(settings.into_builder(), |builder, (name, value)| builder.tag(name, value));

    let mut effect = None;
    for error in start_errors(&builder) {
        let why = with_flags(&error);
        match error.field {
            // A key usually comes from a flag or a variable. The effects state that the file has none.
            "key" => {}
            field if addresses.depends_on_network(field) => {
                effect = Some(format!("fail to start on this host: {why}"))
            }
            "meta" => problems.add("tags", why),
            field @ ("cidrs_allowed" | "gossip_verify_incoming") => {
                problems.add(&format!("cluster.{field}"), why)
            }
            field => problems.add(field, why),
        }
    }
    effect
}

/// Checks the files that the agent writes.
fn check_files(settings: &Settings, problems: &mut Problems) {
    let path_of = |setting| settings.file.get(setting).and_then(toml::Value::as_str).map(Path::new);
    if let Some(path) = path_of("rejoin_file") {
        problems.check("rejoin_file", check_directory(path));
    }
    if let Some(path) = path_of("keyring_file") {
        problems.check("keyring_file", check_directory(path).and_then(|()| check_keyring(path)));
    }

    // The default path of the socket contains the node's name.
    let setting = if path_of("socket").is_some() { "socket" } else { "name" };
    problems.check(setting, check_socket(&settings.socket));
}

fn check_directory(path: &Path) -> Result<(), String> {
    match path.parent() {
        None => Err("expected the path of a file".to_owned()),
        Some(directory) if directory.as_os_str().is_empty() || directory.is_dir() => Ok(()),
        Some(directory) => Err(format!("directory {} does not exist", directory.display())),
    }
}

fn check_keyring(path: &Path) -> Result<(), String> {
    let error = match FileStore::new(path).load() {
        Ok(contents) => contents.and_then(|contents| keyring_error(&contents)),
        // The file is private to the agent's user, who may not be the current user.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
        Err(error) => Some(error.to_string()),
    };
    error.map_or(Ok(()), |error| Err(format!("{}: {error}", path.display())))
}

fn check_socket(path: &Path) -> Result<(), String> {
    SocketAddr::from_pathname(path)
        .map_err(|error| format!("cannot listen on {}: {error}", path.display()))?;
    if path.symlink_metadata().is_ok_and(|found| !found.file_type().is_socket()) {
        return Err(format!("{} exists and is not a socket", path.display()));
    }

    // The agent creates its default directory.
    if path.parent() == Some(&sockets::directory()) { Ok(()) } else { check_directory(path) }
}

/// Describes what an agent with these settings does. Each entry continues "the agent would".
fn effects(settings: &Settings) -> Vec<String> {
    let is_set = |setting: &str| settings.file.contains_key(setting);
    let is_loopback = |host: &Host| matches!(host, Host::Ip(ip) if ip.is_loopback());
    let (bind, advertise) = (&settings.addresses.bind.0, settings.addresses.advertise.as_ref());
    let is_local = is_loopback(&bind.host) && advertise.is_none_or(|addr| is_loopback(&addr.0.host));

    let origin = if is_set("name") { "" } else { ", which is the host name" };
    let name = format!("use the name {:?}{origin}", settings.name);

    let reach = match advertise {
        _ if is_local => ", where other hosts cannot reach it (set `bind`)".to_owned(),
        Some(addr) => format!(", and advertise {addr}"),
        None => String::new(),
    };
    let address = format!("listen on {}{reach}", bind.clone().or_port(DEFAULT_PORT));

    let seeds: Vec<_> = settings.seeds.lock().iter().map(ToString::to_string).collect();
    let seeds = match (seeds.is_empty(), is_set("rejoin_file")) {
        (false, _) => format!("join through {}", seeds.join(", ")),
        (true, true) => {
            "contact only the peers in its rejoin file, because it has no seeds (set `join`)".to_owned()
        }
        (true, false) => {
            "run alone until another node joins it, because it has no seeds (set `join`)".to_owned()
        }
    };

    let keyring = settings.file.get("keyring_file").and_then(toml::Value::as_str).map(Path::new);
    let allows_plaintext = settings.file.get("plaintext").and_then(toml::Value::as_bool) == Some(true);
    let encryption = match (settings.key.as_ref().map(|written| written.primary()), keyring) {
        (_, Some(file)) if file.exists() => format!("use the keys in {}", file.display()),
        (Some(key), _) => format!("use the key {}", key.id()),
        (None, None) if is_local || allows_plaintext => {
            "not encrypt its traffic, because it has no key (set `key_file`)".to_owned()
        }
        (None, _) => "refuse to start, because it has no key (set `key_file`, or pass --key-file)".to_owned(),
    };

    let mut effects = vec![name, address, seeds, encryption];
    if settings.key.is_some() && keyring.is_none() {
        effects
            .push("refuse `keys rotate`, because a restart would revert it (set `keyring_file`)".to_owned());
    }
    if !is_set("rejoin_file") {
        effects.push(
            "forget its peers and the tags set by commands when it restarts (set `rejoin_file`)".to_owned(),
        );
    }
    effects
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
