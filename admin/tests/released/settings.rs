//! The settings file. The fixture has lines of TOML, which `memberlist check` must still accept.

use std::collections::BTreeMap;

use actix_memberlist::Config;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cli::{Cli, TOKEN};
use crate::fixtures::{self, Facts};

#[allow(dead_code, reason = "only the names of the fields are needed")]
#[path = "../../src/bin/memberlist/file.rs"]
mod file;

/// The settings that a serialized [`Config`] lacks, and other choices and notations for those that it has.
const SAMPLES: &str = r#"
accept_labels = ["old"]
advertise = "127.0.0.1"
bind = "127.0.0.1:7946"
cluster.cidrs_allowed = ["127.0.0.0/8", "::1"]
cluster.frozen_host_limit = "1m"
cluster.max_message_size = "20 MiB"
cluster.preset = "lan"
cluster.preset = "local"
cluster.preset = "wan"
cluster.wire = "hashicorp"
http.bind = "127.0.0.1:8946"
http.token_file = "token"
join = ["127.0.0.1", "localhost:7947"]
key_file = "key"
keyring_file = "keyring"
label = "shop"
leave_on_terminate = false
log = "warn,actix_memberlist=debug"
name = "n1"
plaintext = false
rejoin_file = "members"
socket = "socket"
tags.role = "web"
tcp_only = false
tls.authorities = "node.pem"
tls.certificates = "node.pem"
tls.key = "node.key"
tls.name = "shop.internal"
tls.use = "heard"
tls.use = "required"
tls.use = "spoken"
"#;

fn current() -> Facts {
    let mut lines: Facts = SAMPLES.trim().lines().map(str::to_owned).collect();
    add_lines("cluster", &json!(Config::lan()), &mut lines);
    lines
}

fn add_lines(name: &str, value: &Value, lines: &mut Facts) {
    match value {
        Value::Null => {}
        Value::Object(table) => {
            table.iter().for_each(|(key, value)| add_lines(&format!("{name}.{key}"), value, lines));
        }
        // These values have the same notation in JSON and in TOML.
        _ => _ = lines.insert(format!("{name} = {value}")),
    }
}

/// Builds as many files as are needed to use each line, because a file has only one value for a setting.
fn files(lines: &Facts) -> Vec<String> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for line in lines {
        by_name.entry(line.split(' ').next()).or_default().push(line);
    }
    let count = by_name.values().map(Vec::len).max().unwrap();
    let file =
        |n: usize| by_name.values().map(|choices| format!("{}\n", choices[n % choices.len()])).collect();
    (0..count).map(file).collect()
}

fn assert_accepted(version: &str, lines: &Facts) {
    let cli = Cli::new();
    let certified = rcgen::generate_simple_self_signed(["shop.internal".to_owned()]).unwrap();
    cli.directory.write("node.pem", certified.cert.pem());
    cli.directory.write("node.key", certified.signing_key.serialize_pem());
    cli.directory.write("token", TOKEN);

    for file in files(lines) {
        cli.directory.write("settings.toml", file);
        let output = cli.run("check settings.toml");
        assert_eq!(output.status, 0, "the settings of {version} are refused:\n{}", output.stderr);
    }
}

/// Returns the field names of a type, from serde's error for an unknown field.
fn field_names<T: DeserializeOwned>(table: &str) -> Vec<String> {
    let error = serde_json::from_str::<T>(r#"{"":0}"#).err().unwrap().to_string();
    let names: Vec<_> = error.split('`').skip(3).step_by(2).map(|name| format!("{table}{name}")).collect();
    assert!(!names.is_empty(), "{error}");
    names
}

#[test]
fn released_settings_are_accepted() {
    let lines = current();
    assert_accepted("this version", &lines);
    if fixtures::record("settings.txt", &lines) {
        return;
    }
    for (version, lines) in fixtures::released("settings.txt") {
        assert_accepted(&version, &lines);
    }
}

#[test]
fn every_setting_has_a_sample() {
    let config = json!(Config::lan());
    let names = [
        field_names::<file::File>(""),
        field_names::<file::Http>("http."),
        field_names::<file::TlsFiles>("tls."),
        config.as_object().unwrap().keys().map(|name| format!("cluster.{name}")).collect(),
    ];
    let lines = current();
    for name in names.concat() {
        let has_sample = lines
            .iter()
            .any(|line| line.strip_prefix(&name).is_some_and(|rest| rest.starts_with([' ', '.'])));
        assert!(has_sample, "add the setting {name} to SAMPLES");
    }
}
