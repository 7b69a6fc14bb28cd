//! An operator uses the CLI beside three replicas, and rotates their key.

use std::process::Stdio;

use memberlist_tests::directory::Directory;
use memberlist_tests::http::{Connection, Response, try_http};
use memberlist_tests::process::Process;
use serde_json::{Value, json};

use super::replicas::{Deployment, KEY, Replica, wait_until};
use super::terminate_all;

const RULES: &str = include_str!("../../../../admin/deploy/rules.yaml");

fn request(replica: &Replica, method: &str, path: &str, cookie: &str) -> Response {
    try_http(&replica.http_addr, method, path, &format!("cookie: {cookie}\r\n"), "").unwrap()
}

/// Returns the session's cookie.
fn log_in(replica: &Replica, user: &str) -> String {
    let response = request(replica, "POST", &format!("/login/{user}"), "none=1");
    response.header("set-cookie").unwrap().split(';').next().unwrap().to_owned()
}

fn on_all(replicas: &[Replica], path: &str, cookie: &str) -> Vec<(u16, String)> {
    let mut responses: Vec<_> =
        replicas.iter().map(|replica| request(replica, "GET", path, cookie)).collect();
    responses.dedup_by(|one, other| (one.status, &one.body) == (other.status, &other.body));
    responses.into_iter().map(|response| (response.status, response.body)).collect()
}

fn ask(deployment: &Deployment, replica: &Replica, arguments: &str) -> Value {
    serde_json::from_str(&deployment.command(replica, &format!("{arguments} --json"))).unwrap()
}

fn failure(deployment: &Deployment, replica: &Replica, arguments: &str) -> (Option<i32>, String) {
    let output = deployment.cli(replica).args(arguments.split(' ')).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

fn restore_flags(deployment: &Deployment, replicas: &[Replica]) {
    let run = |arguments: &str| deployment.command(&replicas[0], arguments);
    let files = Directory::new();
    assert_eq!(run("maps flags set beta true"), "set 1 key on web-0, web-1, web-2\n");
    run("maps flags set <script>\u{1b}[2J \u{9b}é");
    assert_eq!(
        run("maps flags"),
        "KEY                VALUE\n<script>\\u{1b}[2J  \\u{9b}é\nbeta               true\n"
    );
    let backup = run("maps flags export");
    assert_eq!(backup, "{\n  \"<script>\\u001b[2J\": \"\\u009bé\",\n  \"beta\": \"true\"\n}\n");

    run("maps flags delete beta");
    run("maps flags set added 1");
    let damaged = files.write("damaged.json", "{\n\"beta\": \"true\",\n\"limit\": 5\n}");
    let (status, error) =
        failure(deployment, &replicas[1], &format!("maps flags import {}", damaged.display()));
    assert!(status == Some(1) && error.starts_with("line 3, key \"limit\": invalid type"), "{error}");
    assert_eq!(on_all(replicas, "/flags/beta", "")[0].0, 404);

    let file = files.write("flags.json", &backup);
    let import = |options: &str| run(&format!("maps flags import {}{options}", file.display()));
    let planned = "would set 1 key and delete 1 key\n1 key already had the value in the file\n";
    assert_eq!(import(" --replace --dry-run"), planned);
    let printed = import("");
    assert!(printed.starts_with("set 1 key on") && printed.contains("kept 1 key"), "{printed}");
    assert!(import("").starts_with("nothing changed\n"));
    assert_eq!(on_all(replicas, "/flags/beta", ""), [(200, "true".into())]);
    import(" --replace");
    assert_eq!(deployment.command(&replicas[2], "maps flags export"), backup);

    assert!(run("maps actix-session").contains("private"));
    let (status, error) = failure(deployment, &replicas[0], "maps actix-session export");
    assert!(status == Some(1) && error.contains("does not expose"), "{error}");
}

fn end_sessions(deployment: &Deployment, replicas: &[Replica]) {
    let cookies = [(0, "ann"), (1, "ann"), (2, "bob")].map(|(at, user)| log_in(&replicas[at], user));
    assert_eq!(ask(deployment, &replicas[0], "sessions")["stores"][0]["sessions"], 3);
    for field in ["usr", "/user/id"] {
        let error = format!("no session has the field {field:?} (fields: \"user\")\n");
        assert_eq!(failure(deployment, &replicas[0], &format!("sessions end {field}=ann")), (Some(1), error));
    }
    assert_eq!(ask(deployment, &replicas[0], "sessions end /user=eve")["ended"], 0);

    assert_eq!(deployment.command(&replicas[2], "sessions end user=ann"), "ended 2 sessions\n");
    assert_eq!(
        cookies.map(|cookie| on_all(replicas, "/me", &cookie)).map(|all| (all.len(), all[0].0)),
        [(1, 401), (1, 401), (1, 200)]
    );
    assert_eq!(ask(deployment, &replicas[1], "sessions")["stores"][0]["sessions"], 1);

    let cookie = log_in(&replicas[0], "eve");
    for mistake in ["sessions end", "sessions end user=eve --all"] {
        assert_eq!(failure(deployment, &replicas[0], mistake).0, Some(2), "{mistake}");
    }
    assert_eq!(deployment.command(&replicas[1], "sessions end --all"), "ended 2 sessions\n");
    for (cookie, status) in [(cookie, 401), (log_in(&replicas[2], "eve"), 200)] {
        let statuses = Vec::from_iter(on_all(replicas, "/me", &cookie).iter().map(|response| response.0));
        assert_eq!(statuses, [status]);
    }
}

fn reset_rate_limit(deployment: &Deployment, replicas: &[Replica]) {
    let response = request(&replicas[0], "GET", "/limited/ann", "");
    assert_eq!(response.header("ratelimit-policy"), Some(r#""requests";q=100;w=60"#));

    // These commands fail if a replica is late, which can happen on a busy machine.
    for (arguments, expected) in [
        ("rate-limits requests ann --reset", "the key has its whole burst again\n"),
        ("rate-limits requests ann", "100 requests remain\n"),
    ] {
        let run = || deployment.cli(&replicas[1]).args(arguments.split(' ')).output().unwrap();
        wait_until(arguments, || run().stdout == expected.as_bytes());
    }
}

fn find_actors_and_topics(deployment: &Deployment, replicas: &[Replica]) {
    assert_eq!(request(&replicas[0], "POST", "/carts/user-42/tea", "").status, 200);
    let carts = || ask(deployment, &replicas[1], "actors cart")["actors"][0].take();
    wait_until("the cart's metrics", || carts()["keys"] == 1);
    assert_eq!(carts()["hosts"][deployment.command(&replicas[2], "actors cart user-42").trim()], 1);
    assert_eq!(failure(deployment, &replicas[0], "actors carts user-42").0, Some(1));

    let mut socket = Connection::open(&replicas[1].http_addr).unwrap();
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                   sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
    assert_eq!(socket.begin("GET", "/online/ann", upgrade, 0, "").unwrap().status, 101);
    wait_until("a message on the topic", || {
        request(&replicas[0], "POST", "/announcements", "");
        let topic = ask(deployment, &replicas[2], "topics")["topics"][0].take();
        topic["subscribers"] == 1 && topic["received"].as_u64() > Some(0) && topic["missed"] == json!({})
    });
}

/// Runs each command that a runbook names.
fn follow_runbooks(deployment: &Deployment, replica: &Replica) {
    let runbooks = RULES.lines().filter_map(|line| line.trim().strip_prefix("runbook: "));
    let mut commands: Vec<_> = runbooks
        .flat_map(|runbook| runbook.split("memberlist ").skip(1))
        .map(|rest| {
            let rest = rest.replace("{{ $labels.member }}", "web-2").replace("{{ $labels.name }}", "report");
            let words: Vec<_> = rest.split([' ', ',', ';', '"']).collect();
            let is_argument =
                |word: &&&str| ["web-2", "report", "run", "resume", "list", "rotate", "--off"].contains(word);
            words[..=words[1..].iter().take_while(is_argument).count()].join(" ")
        })
        .collect();
    commands.sort();
    commands.dedup();
    assert!(commands.len() >= 12, "{commands:?}");
    // The diagnosis fails until the dead member is removed.
    commands.sort_by_key(|command| !command.starts_with("why") && !command.starts_with("force-leave"));
    let files = Directory::new();
    for command in commands {
        let mut cli = deployment.cli(replica);
        match &*command {
            "monitor" => assert!(
                Process::spawn(cli.arg("monitor").stdout(Stdio::piped()))
                    .lines()
                    .any(|line| line.contains("operator command"))
            ),
            "keys rotate" => {
                let rotate = format!("{command} {}", files.file("key").display());
                let (status, error) = failure(deployment, replica, &rotate);
                assert!(status == Some(1) && error.contains("three rollouts"), "{error}");
                deployment.command(replica, &format!("{rotate} --force"));
            }
            // These report the recent warnings of this test with status 1.
            "doctor" | "status" => {
                let output = cli.arg(&command).output().unwrap();
                assert!(output.status.code() < Some(2) && !output.stdout.is_empty(), "{output:?}");
            }
            _ => drop(deployment.command(replica, &command)),
        }
    }
}

#[test]
fn cli_answers_the_questions_of_on_call_and_follows_the_runbooks() {
    let deployment = Deployment::new(10);
    let mut replicas = deployment.start(&[0, 1, 2]);
    restore_flags(&deployment, &replicas);
    end_sessions(&deployment, &replicas);
    reset_rate_limit(&deployment, &replicas);
    find_actors_and_topics(&deployment, &replicas);
    for path in ["/v1/maps", "/v1/maps/flags", "/v1/jobs", "/v1/sessions"] {
        assert_eq!(request(&replicas[0], "GET", path, "").status, 404, "{path}");
    }
    assert_eq!(deployment.log_lines_with("operator command: sessions end by user").len(), 1);

    drop(replicas.pop());
    wait_until("the crash", || deployment.command(&replicas[0], "members --state dead").contains("web-2"));
    follow_runbooks(&deployment, &replicas[0]);
}

#[test]
fn paused_job_stays_paused_through_a_stop_of_all_and_runs_on_request() {
    let deployment = Deployment::new(11);
    let replicas = deployment.start(&[0, 1, 2]);
    wait_until("the first run", || !deployment.finished_jobs().is_empty());
    assert!(deployment.command(&replicas[1], "jobs pause report --for 2h").contains("paused until 2"));
    terminate_all(replicas);
    let runs = deployment.finished_jobs().len();

    let replicas = deployment.start(&[0, 1, 2]);
    let doctor = deployment.cli(&replicas[0]).arg("doctor").output().unwrap().stdout;
    assert!(String::from_utf8(doctor).unwrap().contains("\"report\" is paused until"));
    let run = ask(&deployment, &replicas[2], "jobs run report --wait")["run"].take();
    assert_eq!((&run["outcome"], &run["scheduled_for"]), (&json!("completed"), &Value::Null));
    wait_until("the output of the run", || deployment.finished_jobs().len() > runs);
    let job = ask(&deployment, &replicas[0], "jobs")["jobs"][0].take();
    assert_eq!(
        (&job["paused"], &job["runs"][0], deployment.finished_jobs().len()),
        (&json!(true), &run, runs + 1)
    );

    deployment.command(&replicas[0], "jobs resume report");
    wait_until("a scheduled run", || deployment.finished_jobs().len() > runs + 1);
}

#[test]
fn key_rotation_by_three_rollouts_loses_no_session_cart_or_flag() {
    const NEW: &str = "r7WmK2cXq9Bd4Tn0Lh/vZg==";
    let mut deployment = Deployment::new(12);
    let mut replicas = deployment.start(&[0, 1, 2]);
    let (cookie, users) = (log_in(&replicas[0], "ann"), 0..20);
    users.clone().for_each(|user| drop(request(&replicas[1], "POST", &format!("/carts/{user}/tea"), "")));
    deployment.command(&replicas[2], "maps flags set beta on");
    let old_id = ask(&deployment, &replicas[0], "info")["keys"].take();

    // Each replica has a new name and an empty disk, so all state must arrive over the network.
    let mut identities = 3..;
    for keys in [format!("{KEY},{NEW}"), format!("{NEW},{KEY}"), NEW.to_owned()] {
        deployment.keys = keys;
        for identity in identities.by_ref().take(3) {
            replicas.extend(deployment.start(&[identity]));
            replicas.remove(0).terminate();
            assert_eq!(on_all(&replicas, "/me", &cookie), [(200, "ann".into())]);
            assert_eq!(on_all(&replicas, "/flags/beta", ""), [(200, "on".into())]);
            for user in users.clone() {
                assert_eq!(on_all(&replicas, &format!("/carts/{user}"), ""), [(200, r#"["tea"]"#.into())]);
            }
        }
    }
    let new_id = ask(&deployment, &replicas[0], "info")["keys"].take();
    assert!(new_id.as_array().unwrap().len() == 1 && new_id != old_id, "{new_id}");
    assert_eq!(deployment.log_lines_with("peer refused"), [""; 0]);
    assert_eq!(deployment.log_lines_with("installed manually"), [""; 0]);
}
