//! Tests of the settings and errors that environment variables produce.

use super::*;

const SECRET: &str = "8f1c5be2a97d4e0b6c3f2a1d9e8b7c60";

fn variables(environment: &[(&str, &str)]) -> Variables {
    Variables::new(environment.iter().map(|(name, value)| (name.into(), value.into())))
}

fn builder(environment: &[(&str, &str)]) -> Result<ClusterBuilder, EnvError> {
    variables(environment).into_builder()
}

#[test]
fn each_variable_reaches_its_setting() {
    let all = [
        (NAME, "web-1"),
        (HOSTNAME, "host"),
        (BIND, ":7001"),
        (ADVERTISE, "10.0.0.1"),
        (JOIN, "10.0.0.2:7001, web.example"),
        (LABEL, "shop"),
        (KEY, &format!("{SECRET}\n")),
        (KEYRING_FILE, "keys"),
        (REJOIN_FILE, "members"),
        (PRESET, "WAN"),
        (BOOTSTRAP, "true"),
    ];
    let plan = builder(&all).unwrap().plan;
    assert_eq!((&*plan.name, &*plan.labels.own), ("web-1", "shop"));
    assert_eq!(plan.bind.to_string(), "0.0.0.0:7001");
    assert_eq!(plan.advertise.unwrap().ip().to_string(), "10.0.0.1");
    assert_eq!(plan.seed_sources[0].fixed(), ["10.0.0.2:7001", "web.example"]);
    assert_eq!(plan.keyring.unwrap().list(), [SECRET.parse::<Key>().unwrap()]);
    assert!(plan.keyring_file.is_some() && plan.store.is_some() && plan.bootstraps);
    assert_eq!(*plan.config, Config::wan());
}

#[test]
fn dead_retention_changes_one_setting_of_the_preset() {
    let config = |text| builder(&[(PRESET, "wan"), (DEAD_RETENTION, text)]).unwrap().plan.config;
    let expected = Config { dead_retention: Duration::from_secs(5400), ..Config::wan() };
    for text in ["90m", "1h30m", "1.5H", "1 hour 30 minutes", "\"90min\"", " 5400s\r\n"] {
        assert_eq!(*config(text), expected, "{text:?}");
    }
    assert_eq!(*config(""), Config::wan());
}

#[test]
fn dead_retention_needs_a_unit_and_a_value_in_its_range() {
    for text in ["1ms", "366days"] {
        assert!(builder(&[(DEAD_RETENTION, text)]).is_ok(), "{text}");
    }
    for text in ["0", "366days 1s", "3600", "-1h"] {
        let error = builder(&[(DEAD_RETENTION, text)]).unwrap_err();
        assert_eq!(error.variables().collect::<Vec<_>>(), [DEAD_RETENTION], "{text}");
    }
}

#[test]
fn state_variables_are_optional() {
    for (machine, accepts, expected) in
        [("", "", (None, false)), ("m1", "false", (Some("m1"), false)), ("", "true", (None, true))]
    {
        let states = builder(&[(MACHINE, machine), (ACCEPT_UNREADABLE_STATES, accepts)]).unwrap().plan.states;
        assert_eq!((states.machine.as_deref(), states.accepts_unreadable), expected);
    }
}

#[test]
fn invalid_state_variables_are_refused() {
    assert!(builder(&[(MACHINE, &"m".repeat(255))]).is_ok());

    let error = builder(&[(MACHINE, &"m".repeat(256)), (ACCEPT_UNREADABLE_STATES, "cart")]).unwrap_err();
    assert_eq!(error.variables().collect::<Vec<_>>(), [MACHINE, ACCEPT_UNREADABLE_STATES]);
}

#[test]
fn name_defaults_to_the_hostname_variable_and_then_to_the_name_of_the_host() {
    let plan = builder(&[(HOSTNAME, "pod-1"), (JOIN, "")]).unwrap().plan;
    assert_eq!((&*plan.name, plan.seed_sources.len()), ("pod-1", 0));
    assert_eq!(*builder(&[]).unwrap().plan.name, *gethostname::gethostname());
}

#[test]
fn empty_variables_are_unset() {
    let names = [NAME, BIND, ADVERTISE, KEYRING_FILE, REJOIN_FILE, PRESET, TCP_ONLY, BOOTSTRAP];
    let mut environment = names.map(|name| (name, "")).to_vec();
    environment.push((HOSTNAME, "pod-1"));

    let plan = builder(&environment).unwrap().plan;
    assert_eq!((&*plan.name, &*plan.bind.to_string()), ("pod-1", "127.0.0.1:7946"));
    assert!(plan.advertise.is_none() && plan.keyring_file.is_none() && plan.store.is_none());
}

#[test]
fn empty_key_file_variable_is_refused() {
    let error = builder(&[(NAME, "a"), (KEY_FILE, "")]).unwrap_err();
    assert!(error.to_string().contains("empty"));
}

#[test]
fn all_wrong_variables_are_reported_together() {
    let all = [
        (NAME, "web-1\r"),
        (PRESET, "fast"),
        (BIND, "http://0.0.0.0:7946"),
        (ADVERTISE, "10.0.0.1:99999"),
        (JOIN, "10.0.0.0/8"),
        (KEY, ""),
        (KEYRING_FILE, "keys "),
        (REJOIN_FILE, "'members'"),
    ];
    let error = builder(&all).unwrap_err();
    assert_eq!(error.variables().collect::<Vec<_>>(), all.map(|(name, _)| name));
    assert_eq!(error.to_string().lines().count(), all.len(), "{error}");
    assert!(error.to_string().contains("write 0.0.0.0:7946"), "{error}");
}

#[test]
fn literal_values_with_stray_characters_are_refused() {
    for variable in [NAME, LABEL, MACHINE, KEY_FILE, KEYRING_FILE, REJOIN_FILE] {
        for (value, cause) in [("prod\r", "line break"), (" prod", "space"), ("\"prod\"", "quotes")] {
            let message = builder(&[(HOSTNAME, "a"), (variable, value)]).unwrap_err().to_string();
            assert!(message.starts_with(variable) && message.contains(cause), "{message}");
        }
    }
}

#[test]
fn inner_spaces_and_paths_that_resemble_keys_are_accepted() {
    let environment = [(NAME, "web 1"), (LABEL, ""), (REJOIN_FILE, "/var/lib/memberlist/memberslist1")];
    let plan = builder(&environment).unwrap().plan;
    assert_eq!((&*plan.name, &*plan.labels.own), ("web 1", ""));
}

#[test]
fn key_in_a_wrong_place_is_not_shown() {
    let truncated = &SECRET[1..];
    let url = format!("http://{SECRET}");
    for wrong in [
        (KEY, truncated),
        (KEY_FILE, SECRET),
        (KEYRING_FILE, SECRET),
        (PRESET, SECRET),
        (DEAD_RETENTION, SECRET),
        (BIND, &url),
        (JOIN, &url),
    ] {
        let message = builder(&[(NAME, "a"), wrong]).unwrap_err().to_string();
        assert!(message.starts_with(wrong.0) && !message.contains(&SECRET[8..24]), "{message}");
    }
}

#[test]
fn key_file_takes_precedence_and_names_its_path_if_it_is_wrong() {
    let path = std::env::temp_dir().join(format!("memberlist-env-key-{}", std::process::id()));
    let all = [(NAME, "a"), (KEY, "ignored"), (KEY_FILE, path.to_str().unwrap())];
    std::fs::write(&path, format!("\u{feff}{SECRET}\r\n")).unwrap();
    let keyring = builder(&all).unwrap().plan.keyring.unwrap();
    assert_eq!(keyring.list(), [SECRET.parse::<Key>().unwrap()]);

    std::fs::remove_file(&path).unwrap();
    let message = builder(&all).unwrap_err().to_string();
    assert!(message.starts_with(KEY_FILE) && message.contains("memberlist-env-key"), "{message}");
}

#[actix::test]
async fn errors_of_the_start_name_the_variable() {
    let long_label = "x".repeat(300);
    for (wrong, expected) in
        [((BIND, "10.0.0.1"), KEY), ((ADVERTISE, "0.0.0.0"), ADVERTISE), ((LABEL, &*long_label), LABEL)]
    {
        let error = builder(&[(NAME, "a"), wrong]).unwrap().start().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn only_likely_mistakes_count_as_unknown() {
    let all = variables(&[
        ("MEMBERLIST_SEEDS", "10.0.0.1"),
        ("MEMBERLIST_CONFIG", "memberlist.toml"),
        ("MEMBERLIST_PORT", "7000"),
        ("MEMBERLIST_BIND_PORT", "7000"),
        ("MEMBERLIST_TOKEN", SECRET),
        ("MEMBERLIST_SERVICE_HOST", "10.0.0.1"),
        ("MEMBERLIST_SERVICE_PORT_GOSSIP", "7946"),
        ("MEMBERLIST_ADMIN_PORT", "tcp://10.0.0.1:7947"),
        ("MEMBERLIST_PORT_7946_UDP_PROTO", "udp"),
        (HOSTNAME, "a"),
        (MACHINE, "m1"),
        (ACCEPT_UNREADABLE_STATES, "true"),
        ("PATH", "/bin"),
    ]);
    let unknown = ["MEMBERLIST_BIND_PORT", "MEMBERLIST_CONFIG", "MEMBERLIST_PORT", "MEMBERLIST_SEEDS"];
    assert_eq!(all.unknown().collect::<Vec<_>>(), unknown);
}
