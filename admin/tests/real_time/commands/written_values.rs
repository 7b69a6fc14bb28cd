//! Variables and files as people write them.

use std::fs::File;
use std::process::Stdio;

use memberlist_tests::process::Process;

use crate::real_time::agents::{Agent, TestDir, count, first_line};

/// Starts an agent with the given variables, and returns its warnings.
fn warnings(variables: &[(&str, &str)]) -> Vec<String> {
    let dir = TestDir::new();
    let mut program = dir.program();
    program
        .args(["--json", "agent", "--name", "n1", "--bind", "127.0.0.1:0"])
        .envs(variables.iter().copied());
    let log = File::create(dir.file("n1.log")).unwrap();
    let mut agent = Process::spawn(program.stdout(Stdio::piped()).stderr(log));
    assert_eq!(first_line(&mut agent)["event"], "started");
    dir.log("n1").lines().filter(|line| line.contains("WARN")).map(str::to_owned).collect()
}

#[test]
fn agent_treats_empty_variables_as_unset() {
    let empty = "CONFIG ADVERTISE KEYRING_FILE REJOIN_FILE PRESET TCP_ONLY BOOTSTRAP HTTP TOKEN TOKEN_FILE \
        DEAD_RETENTION";
    let names: Vec<_> = empty.split(' ').map(|suffix| format!("MEMBERLIST_{suffix}")).collect();
    let mut variables: Vec<_> = names.iter().map(|name| (&**name, "")).collect();
    variables.extend([("MEMBERLIST_PORT", "tcp://10.0.0.1:7946"), ("MEMBERLIST_LOG", "info")]);
    assert_eq!(warnings(&variables), [""; 0]);

    let output = TestDir::new().program().arg("agent").env("MEMBERLIST_KEY", "").output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}

#[test]
fn agent_warns_about_likely_mistakes() {
    for (variable, value, expected) in [
        ("MEMBERLIST_PORT", "7000", "unknown environment variable"),
        ("MEMBERLIST_LABEL", "\"shop\"", r#"variable="MEMBERLIST_LABEL" character='"'"#),
        ("MEMBERLIST_LABEL", "shop\r", r"character='\r'"),
        ("MEMBERLIST_KEY", "CHANGE_ME_TO_A_RANDOM_SECRET_KEY", "looks like a phrase"),
    ] {
        let lines = warnings(&[(variable, value)]);
        assert!(
            matches!(&lines[..], [line] if line.contains(expected) && !line.contains("CHANGE")),
            "{lines:?}"
        );
    }
}

#[test]
fn dead_retention_variable_overrides_the_settings_file() {
    let dir = TestDir::new();
    let peer = Agent::start(&dir, "n2", "127.0.0.1:0", &[]);
    let settings = dir.file("n1.toml");
    std::fs::write(&settings, "[cluster]\npreset = 'local'\ndead_retention = '1day'").unwrap();
    let mut program = dir.program();
    program.args(["--json", "agent", "--name", "n1", "--bind", "127.0.0.1:0", "--join", &peer.addr]);
    program.args(["--config", &settings, "--key-file", &dir.file("key")]);

    program.env("MEMBERLIST_DEAD_RETENTION", "\"0.1 s\"\r");
    let mut agent = Process::spawn(program.stdout(Stdio::piped()).stderr(Stdio::null()));
    assert_eq!(first_line(&mut agent)["event"], "started");
    dir.until("n1", |answer| count(answer, "alive") == 2);

    drop(peer);
    dir.until("n1", |answer| answer["members"].as_array().unwrap().len() == 1);
}

#[test]
fn settings_and_key_files_may_be_in_utf16() {
    let dir = TestDir::new();
    let save = |name: &str, text: &str| {
        let bytes: Vec<_> = format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(dir.file(name), bytes).unwrap();
    };
    let key = std::fs::read_to_string(dir.file("key")).unwrap();
    save("key", key.trim());
    save("settings.toml", &format!("key_file = {:?}", dir.file("key")));
    let output = dir.ask(&["check", &dir.file("settings.toml")]);
    let id = key.parse::<actix_memberlist::Key>().unwrap().id();
    assert!(String::from_utf8_lossy(&output.stdout).contains(&format!("use the key {id}")), "{output:?}");
}

#[test]
fn key_in_a_wrong_variable_is_not_quoted() {
    let key = "0123456789abcdef".repeat(4);
    let dir = TestDir::new();
    for (variable, option) in
        [("MEMBERLIST_PRESET", "--preset"), ("MEMBERLIST_DEAD_RETENTION", "--dead-retention")]
    {
        let output = dir.program().arg("agent").env(variable, &key).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);

        assert_eq!(output.status.code(), Some(2));
        assert!(error.contains(option) && !error.contains(&key[..16]), "{error}");
    }
}
