//! Tests of the messages about an invalid settings file.

use super::*;

/// Parses `text` as a settings file. The file name is removed from the error.
fn read(text: &str, preset: Option<Preset>) -> Result<File, String> {
    let path = std::env::temp_dir().join(format!("memberlist-{}-{:p}.toml", std::process::id(), text));
    std::fs::write(&path, text).unwrap();
    let ParsedFile { file, problems, .. } = super::read(&path, preset).unwrap();
    std::fs::remove_file(&path).unwrap();

    match problems.into_result() {
        Ok(()) => Ok(file),
        Err(failure) => Err(failure.why().replace(&format!("{}: ", path.display()), "")),
    }
}

#[test]
fn settings_file_may_have_a_bom_and_crlf() {
    let file = read(
        "\u{feff}name = \"n1\"\r\njoin = [\"n2\"]\r\n[tags]\r\nrole = \"web\"\r\n[cluster]\r\ngossip_nodes = 5\r\n",
        None,
    );
    let file = file.unwrap();
    assert_eq!((file.name.as_deref(), file.join.len(), file.cluster.gossip_nodes), (Some("n1"), 1, 5));
}

#[test]
fn preset_leaves_the_other_settings_as_they_are() {
    let file = read("name = \"n1\"\n[cluster]\ngossip_nodes = 5\n", Some(Preset::Wan)).unwrap();
    assert_eq!(
        (file.name.as_deref(), file.cluster),
        (Some("n1"), Config { gossip_nodes: 5, ..Config::wan() })
    );
    // A value that is out of range for one preset can be valid for another.
    let slow = "[cluster]\nprobe_timeout = \"2s\"";
    assert!(read(slow, None).is_err() && read(slow, Some(Preset::Wan)).is_ok());
}

#[test]
fn all_problems_are_reported_with_lines_and_suggestions() {
    let text = r#"join = "n2, n3"
bind = 10.0.0.1:7946
probe_interval = "2s"
lable = "hidden"
key = "hidden"
plaintext = "yes"
accept_labels = ["a", 5]

[tags]
role = 5

[http]
token = "hidden"

[cluster]
probe_timeout = "5 parsecs"
gossip_nodes = 65
suspicion_mult = 0
gossip_interval = 5
udp_bufer_size = 1400
label = "hidden"
restarts.imediate = 3

[restarts]
window = "1s"

[cluster.delegate_version]
min = 1
"#;
    let error = read(text, None).unwrap_err();
    let expected = [
        r#"line 1: join: expected a list, such as ["a", "b"]"#,
        "line 2: bind: the value must be quoted",
        "line 3: unknown field `probe_interval`: it belongs in [cluster]",
        "line 4: unknown field `lable`: did you mean `label`?",
        "line 5: unknown field `key`: did you mean `key_file`?",
        "line 6: plaintext: expected true or false",
        "line 7: accept_labels: expected a quoted string",
        "line 10: [tags] role: expected a quoted string",
        "line 12: [http] is missing `bind` (fields: bind, token_file)",
        "line 13: [http] unknown field `token`: did you mean `token_file`?",
        "line 16: [cluster] probe_timeout: \"5 parsecs\" is not a valid duration",
        "line 17: [cluster] gossip_nodes is 65; allowed: 0 to 64",
        "line 18: [cluster] suspicion_mult is 0; allowed: 1 to 64",
        "line 19: [cluster] gossip_interval: \"5\" is not a valid duration",
        "line 20: [cluster] unknown field `udp_bufer_size`: did you mean `udp_buffer_size`?",
        "line 21: [cluster] unknown field `label`: it belongs above the first table",
        "line 22: [cluster.restarts] unknown field `imediate`: did you mean `immediate`?",
        "line 24: unknown field `restarts`: write [cluster.restarts]",
        "line 27: [cluster.delegate_version] is missing `max` (fields: min, max, current)",
    ];
    let lines: Vec<_> = error.lines().collect();
    for (line, expected) in lines.iter().zip(expected) {
        assert!(line.starts_with(expected), "{line}\n{expected}\n\n{error}");
    }
    assert!(lines.len() == expected.len() && !error.contains("hidden"), "{error}");
}

#[test]
fn conflict_is_reported_at_the_setting_in_the_file() {
    let error = read("[cluster]\n\nprobe_interval = \"100ms\"\n", None).unwrap_err();
    assert!(error.starts_with("line 3: [cluster] probe_timeout is 500ms; allowed"), "{error}");
}

#[test]
fn problems_never_reveal_possible_keys() {
    let key = "00112233445566778899aabbccddeeff";
    for text in [
        format!("{key} = 1"),
        key.to_owned(),
        format!("join = \"{key}\""),
        format!("tls = \"{key}\""),
        format!("plaintext = {key}"),
        format!("plaintext = \"{key}\""),
        "bind = \"ABEiM0RVZneImaq7zN3u/w==\"".to_owned(),
        format!("[cluster]\nprobe_interval = \"{key}\""),
        format!("[cluster]\npreset = \"{key}\""),
        format!("[cluster]\n{key} = 1"),
        // A key with one character missing.
        format!("probe = \"{}\"\n{} = 1", &key[1..], &key[1..]),
    ] {
        let error = read(&text, None).unwrap_err();
        assert!(!error.contains("0011223344") && !error.contains("ABEiM0RV"), "{text}: {error}");
    }
}

#[test]
fn number_of_problems_is_limited() {
    let text: String = (0..500).map(|n| format!("x{n} = 1\n")).collect();
    assert_eq!(read(&text, None).unwrap_err().lines().count(), MAX_PROBLEMS);
    // A log file passed by mistake.
    let text: String =
        (0..50_000).map(|n| format!("Dec 23 09:00 host app[{n}]: it is = {n} now\n")).collect();
    assert!(read(&text, None).unwrap_err().lines().count() <= MAX_PROBLEMS);
}
