//! Uses every command and every route, and compares their statuses and their JSON with the fixtures.
//!
//! The text of a step is part of its facts. Add steps for new features, but do not change the released steps.

use std::thread;

use memberlist_tests::process::Signal;

use crate::application::{self, LONG_TIMEOUTS};
use crate::cli::{Cli, wait_for};
use crate::fixtures::{self, Facts};
use crate::options::all_commands;
use crate::transcript::{Target, Transcript};

/// The settings of a node that must detect a crash. A false suspicion before the crash changes no fact.
const QUICK_DETECTION: &str = r#"
probe_interval = "200ms"
probe_timeout = "100ms"
flap_probation = "0s"
flap_limit = 0
tcp_timeout = "60s"
join_timeout = "60s"
stall_after = "60s"
"#;

#[test]
fn commands_and_routes_keep_their_statuses_and_json() {
    let scenarios = [without_a_node, crash, membership, data, raft_and_keys];
    let threads = scenarios.map(|scenario| {
        thread::spawn(move || {
            let mut transcript = Transcript::new();
            scenario(&mut transcript);
            (transcript.commands, transcript.routes)
        })
    });

    // All threads must end before a panic, so that each of them stops its processes.
    let mut commands = Facts::new();
    let mut routes = Facts::new();
    for result in threads.map(thread::JoinHandle::join) {
        let facts = result.unwrap();
        commands.extend(facts.0);
        routes.extend(facts.1);
    }

    assert_every_command_is_used(&commands);
    assert_every_route_is_used(&routes);
    fixtures::check(&[("commands.txt", &commands), ("routes.txt", &routes)]);
}

fn assert_every_command_is_used(facts: &Facts) {
    for command in all_commands(&Cli::new()).keys() {
        // Arguments can come between the names, as in `maps flags get`.
        let is_used = facts.iter().any(|fact| {
            let mut words = fact.split(' ').take_while(|word| *word != "|");
            command.split_whitespace().all(|name| words.any(|word| word == name))
        });
        assert!(is_used, "add a step for `memberlist{command}` to a scenario");
    }
}

fn assert_every_route_is_used(facts: &Facts) {
    let source = include_str!("../../src/routes.rs");
    let patterns: Vec<_> =
        source.split("path(\"/").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert!(patterns.contains(&"v1/info"), "the routes are no longer listed in src/routes.rs");

    let used: Vec<_> =
        facts.iter().filter_map(|fact| fact.strip_prefix("OPTIONS /")?.split(' ').next()).collect();
    for pattern in patterns {
        let matches = |path: &&str| {
            let mut segments = pattern.split('/').zip(path.split('/'));
            pattern.split('/').count() == path.split('/').count()
                && segments.all(|(expected, actual)| expected == actual || expected.starts_with('{'))
        };
        assert!(used.iter().any(matches), "add a step for the route /{pattern} to a scenario");
    }
}

fn start_application(run: &mut Transcript) -> Target {
    let node = application::start(run.cli.directory.path());
    run.seed = node.cluster.to_string();
    Target { options: format!("--url {}", node.http), http: node.http }
}

fn without_a_node(run: &mut Transcript) {
    run.cli.directory.write("valid.toml", "name = \"n1\"");
    run.cli.directory.write("invalid.toml", "nmae = \"n1\"");
    for line in ["init", "rules", "completions bash", "keygen", "keygen generated", "check valid.toml"] {
        run.local(0, line);
    }
    // The dashboard is JSON too, but its keys belong to Grafana.
    run.commands.insert(format!("dashboard | exit {}", run.cli.run("dashboard").status));

    run.local(2, "members --no-such-option");
    run.local(2, "check invalid.toml");
    run.local(2, "agent --config invalid.toml");
    run.local(3, "members --socket missing");
    run.local(3, "members --node missing");
}

/// An agent is alone at first, and then sees a peer join and crash.
fn crash(run: &mut Transcript) {
    let agent = run.start_agent("survivor", QUICK_DETECTION);
    let node = &agent.target;
    run.command(node, 0, "status");
    run.command(node, 0, "doctor");
    run.command(node, 1, "wait --members 2 --timeout 10ms");
    run.seed = agent.addr.clone();
    run.local(1, "agent --name second --bind $SEED");

    let events = run.stream(node, "events");
    run.line(&events, "events", "snapshot");
    let victim = run.start_agent("victim", LONG_TIMEOUTS);
    run.command(&victim.target, 0, "join $SEED");
    run.line(&events, "events", "joined");
    drop(victim);
    run.line(&events, "events", "dead");
    wait_for(|| {
        let listed = run.cli.run("members --state dead --node survivor");
        if listed.stdout.contains("victim") { Ok(()) } else { Err(format!("victim is not dead: {listed:?}")) }
    });

    run.command(node, 0, "members");
    run.command(node, 0, "why victim");
    run.command(node, 1, "status");
    run.command(node, 1, "doctor");
    run.command(node, 1, "keys rotate new-key");
    for path in ["/v1/members", "/v1/members/victim", "/v1/members/victim/why?compare=always", "/v1/doctor"] {
        run.request(node, 200, &format!("GET {path}"));
    }
    run.first_event(node, "/v1/events?since=1h");
    run.first_event(node, "/v1/logs?level=info&follow=false");
    run.line(&run.stream(node, "monitor"), "monitor", "info");

    run.request(node, 200, r#"POST /v1/force-leave {"name":"victim"}"#);
    run.command(node, 0, "force-leave victim");
    agent.running.process.signal(Signal::SIGTERM);
    run.agent_exits(agent, "SIGTERM");
}

/// An agent joins another agent, changes its tags and leaves.
fn membership(run: &mut Transcript) {
    let first = run.start_agent("first", LONG_TIMEOUTS);
    let node = &first.target;
    run.seed = first.addr.clone();
    for path in ["/", "/livez", "/readyz", "/metrics", "/v1/info"] {
        run.request(node, 200, &format!("GET {path}"));
    }
    for line in ["info", "metrics", "debug", "bootstrap", "tags set zone=a", "tags delete zone"] {
        run.command(node, 0, line);
    }
    run.line(&run.stream(node, "top"), "top", "alive");
    run.request(node, 200, "POST /v1/bootstrap");
    run.request(node, 200, r#"POST /v1/tags {"set":{"zone":"a"}}"#);
    run.request(node, 200, r#"POST /v1/tags {"delete":["zone"]}"#);

    run.command(node, 0, "drain");
    run.request(node, 503, "GET /readyz");
    run.command(node, 0, "drain --off");
    run.request(node, 200, r#"POST /v1/drain {"on":false}"#);

    run.cli.directory.write("wrong-token", "abcdef0123456789abcdef");
    let over_http = Target { options: format!("--url {}", node.http), http: node.http };
    run.command(&over_http, 1, "info --token-file wrong-token");
    run.command(node, 1, "why nobody");
    run.request(node, 404, "GET /v1/members/nobody");
    run.request(node, 405, "POST /v1/info");
    run.request(node, 400, r#"POST /v1/drain {"no_such_field":true}"#);

    let events = run.stream(node, "events");
    run.line(&events, "events", "snapshot");
    let second = run.start_agent("second", LONG_TIMEOUTS);
    run.request(&second.target, 200, r#"POST /v1/join {"seeds":["$SEED"]}"#);
    run.command(node, 0, "wait --members 2 --agree");
    run.request(node, 200, "GET /v1/members?compare=always");
    run.command(node, 0, "rtt second");
    run.request(node, 200, "GET /v1/members/second/rtt");

    run.command(&second.target, 0, "tags set role=db");
    run.line(&events, "events", "updated");
    run.command(&second.target, 0, "leave");
    run.agent_exits(second, "leave");
    run.line(&events, "events", "left");
    run.command(node, 0, "members");

    run.request(node, 200, "POST /v1/leave");
}

fn data(run: &mut Transcript) {
    let node = &start_application(run);
    run.cli.directory.write("flags.json", r#"{"beta":true}"#);
    run.command(node, 0, "members");

    for line in ["", " flags", " flags get beta", " flags export", " flags set new true", " flags delete new"]
    {
        run.command(node, 0, &format!("maps{line}"));
    }
    run.command(node, 0, "maps flags import flags.json --replace");
    run.command(node, 1, "maps private export");
    run.command(node, 2, "maps export");
    for path in ["", "/flags", "/flags?key=beta", "/flags/export"] {
        run.request(node, 200, &format!("GET /v1/maps{path}"));
    }
    run.request(node, 200, r#"POST /v1/maps/flags/set {"key":"new","value":true}"#);
    run.request(node, 200, r#"POST /v1/maps/flags/delete {"key":"new"}"#);
    run.request(node, 200, r#"POST /v1/maps/flags/import?replace=true {"beta":true}"#);
    run.request(node, 403, "GET /v1/maps/private/export");

    // The later steps list this completed run, whether or not their own runs have ended.
    run.command(node, 0, "jobs run report --wait");
    run.command(node, 1, "jobs run broken --wait");
    run.command(node, 0, "jobs pause report --for 2h");
    run.request(node, 200, r#"POST /v1/jobs/report/pause {"seconds":7200}"#);
    run.command(node, 0, "jobs");
    run.request(node, 200, "GET /v1/jobs");
    run.request(node, 200, "GET /v1/doctor");
    run.command(node, 0, "jobs resume report");
    run.request(node, 200, "POST /v1/jobs/report/resume");
    run.command(node, 0, "jobs run report");
    run.request(node, 200, "POST /v1/jobs/report/run");

    for line in ["sessions", "sessions end user=ann", "actors", "actors cart ann", "topics"] {
        run.command(node, 0, line);
    }
    for path in ["/v1/sessions", "/v1/actors", "/v1/actors/cart?key=ann", "/v1/topics"] {
        run.request(node, 200, &format!("GET {path}"));
    }
    run.request(node, 200, r#"POST /v1/sessions/end {"field":"user","value":"ann"}"#);
    run.command(node, 0, "sessions end --all");
    run.request(node, 200, "POST /v1/sessions/end-all");
    run.command(node, 0, "actors cart ann --delete");
    run.request(node, 200, r#"POST /v1/actors/cart/delete {"key":"ann"}"#);

    for line in ["rate-limits", "rate-limits logins ann", "rate-limits logins ann --reset"] {
        run.command(node, 0, line);
    }
    run.request(node, 200, "GET /v1/rate-limits");
    run.request(node, 200, "GET /v1/rate-limits/logins?key=ann");
    run.request(node, 200, r#"POST /v1/rate-limits/logins/reset {"key":"ann"}"#);
}

fn raft_and_keys(run: &mut Transcript) {
    let node = &start_application(run);
    for name in ["old", "new"] {
        application::start_spare(name, run.cli.directory.path(), run.seed.parse().unwrap());
    }

    // The leader stays the same, because an election can leave the outcome of a change unknown.
    for line in ["raft add old", "raft", "raft replace old new", "raft remove new"] {
        run.command(node, 0, line);
    }
    run.command(node, 1, "raft --group missing");
    run.request(node, 200, r#"POST /v1/raft/voters {"add":"old"}"#);
    run.request(node, 200, "GET /v1/raft");
    run.request(node, 200, r#"POST /v1/raft/voters {"remove":"old"}"#);

    for line in ["list", "install new-key", "use key", "remove new-key", "rotate new-key"] {
        run.command(node, 0, &format!("keys {line}"));
    }
    run.request(node, 200, "GET /v1/keys");
    run.request(node, 200, r#"POST /v1/keys/install {"key":"$KEY"}"#);
    run.request(node, 200, r#"POST /v1/keys/use {"id":"$NEW_KEY"}"#);
    run.request(node, 200, r#"POST /v1/keys/remove {"id":"$KEY"}"#);
    run.request(node, 200, r#"POST /v1/keys/rotate {"key":"$KEY","within_seconds":50}"#);
    run.command(node, 0, "label shop");
    run.request(node, 200, r#"POST /v1/label {"label":"store","within_seconds":50}"#);
}
