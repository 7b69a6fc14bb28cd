//! The example `web_service`, and services like it, as processes behind a load balancer.

mod added_fields;
#[cfg(target_os = "linux")]
mod incidents;
mod on_call;
mod one_replica;
mod operations;
mod replicas;
mod runtimes;
mod short;
mod traffic;
mod websockets;

use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use memberlist_tests::directory::Directory;
use memberlist_tests::http::{http, try_http};
use memberlist_tests::programs;

use self::replicas::{Deployment, KEY, Replica, wait_until};
use self::traffic::Client;

/// actix-server logs this line if it accepts a connection just after its workers have stopped. Readiness probes
/// continue until the port closes, so they can cause it. If the connection were a client's, that client would fail.
const CONNECTION_WHILE_STOPPING: &str = "ERROR actix_server::accept: No workers";

/// Ends the traffic when it is dropped, so that a failed deploy does not leave the test hanging.
struct StopTraffic<'a>(&'a AtomicBool);

impl Drop for StopTraffic<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Replaces all replicas three times, and returns the last ones.
fn deploy_in_three_ways(deployment: &Deployment, replicas: Vec<Replica>) -> Vec<Replica> {
    // As a StatefulSet does: each replica stops, and starts again with its name, address and disk.
    let mut restarted = Vec::new();
    for old in replicas {
        let identity = old.identity();
        old.terminate();
        restarted.extend(deployment.start(&[identity]));
    }

    // As a Deployment does: a replica with a new name is ready before an old one stops.
    let mut replacements = Vec::new();
    for (old, identity) in restarted.into_iter().zip(3..6) {
        replacements.extend(deployment.start(&[identity]));
        old.terminate();
    }

    // As a blue-green deploy does: all new replicas start, and then all old ones stop together.
    let new = deployment.start(&[6, 7, 8]);
    terminate_all(replacements);
    new
}

fn terminate_all(replicas: Vec<Replica>) {
    thread::scope(|scope| {
        for replica in replicas {
            scope.spawn(|| replica.terminate());
        }
    });
}

#[test]
fn deploys_under_traffic_cause_no_error_and_lose_nothing() {
    let deployment = Deployment::new(1);
    let replicas = deployment.start(&[0, 1, 2]);
    wait_until("the first run of the job", || !deployment.finished_jobs().is_empty());

    let is_done = AtomicBool::new(false);
    let client = Client { addr: deployment.balancer.addr(), is_done: &is_done };
    let _replicas = thread::scope(|scope| {
        let stop = StopTraffic(&is_done);
        let clients = [
            scope.spawn(|| client.use_sessions()),
            scope.spawn(|| client.fill_carts("ann")),
            scope.spawn(|| client.fill_carts("bob")),
            scope.spawn(|| client.exceed_rate_limits()),
            scope.spawn(|| client.change_flags()),
        ];
        let replicas = deploy_in_three_ways(&deployment, replicas);
        drop(stop);
        // A client's own panic message may be far up in the log, so it is repeated at the end.
        let panics = clients.into_iter().filter_map(|client| client.join().err());
        let failures: Vec<_> = panics.map(|panic| panic.downcast::<String>()).collect();
        assert!(failures.is_empty(), "clients failed: {failures:?}");
        replicas
    });

    let runs = deployment.finished_jobs().len();
    wait_until("a run of the job on the last replicas", || deployment.finished_jobs().len() > runs);
    let finished = deployment.finished_jobs();
    assert!(finished.windows(2).all(|pair| pair[1] == pair[0] + 1), "skipped or repeated runs: {finished:?}");
    for words in ["ERROR", "were lost", "lost messages to remote Recipients", "has not stopped in time"] {
        let mut lines = deployment.log_lines_with(words);
        lines.retain(|line| !line.ends_with(CONNECTION_WHILE_STOPPING));
        assert_eq!(lines, [""; 0]);
    }
}

#[test]
fn ten_kills_in_turn_under_traffic_lose_no_acknowledged_cart_item() {
    kill_in_turn_under_traffic(&Deployment::new(4), 10);
}

/// Kills and restarts one of three replicas after the other, while clients fill their carts and check them.
fn kill_in_turn_under_traffic(deployment: &Deployment, kills: usize) {
    const KILL_INTERVAL: Duration = Duration::from_secs(5);
    let mut replicas = deployment.start(&[0, 1, 2]);
    let is_done = AtomicBool::new(false);
    let client = Client { addr: deployment.balancer.addr(), is_done: &is_done };
    thread::scope(|scope| {
        let stop = StopTraffic(&is_done);
        let clients =
            ["ann", "bob", "eve"].map(|family| scope.spawn(|| client.fill_carts_despite_crashes(family)));

        let mut last_kill = Instant::now();
        for _ in 0..kills {
            thread::sleep(KILL_INTERVAL.saturating_sub(last_kill.elapsed()));
            // On a busy machine, the backups may not be restored yet. A second crash may then lose carts.
            let is_protected =
                |replica: &Replica| replica.cart_metric("memberlist_keyed_unprotected_states") == 0;
            wait_until("the backups", || replicas.iter().all(is_protected));
            wait_until("carts on the victim", || replicas[0].carts() > 0);

            let carts = replicas[0].carts();
            let identity = replicas[0].identity();
            eprintln!(
                "killing web-{identity} with {carts} carts, {:?} after the last kill",
                last_kill.elapsed()
            );
            drop(replicas.remove(0));
            last_kill = Instant::now();
            replicas.extend(deployment.start(&[identity]));
        }

        drop(stop);
        let panics: Vec<_> = clients.into_iter().filter_map(|client| client.join().err()).collect();
        let failures: Vec<_> = panics.iter().map(|panic| panic.downcast_ref::<String>()).collect();
        assert!(failures.is_empty(), "{failures:?}");
    });

    let losses = deployment.log_lines_with("without their states");
    assert_eq!(losses.iter().filter(|line| line.contains("cart")).count(), 0);
}

#[test]
fn sessions_and_flags_survive_a_stop_and_then_a_crash_of_all_replicas() {
    let deployment = Deployment::new(2);
    let mut replicas = deployment.start(&[0, 1, 2]);
    for (value, stop_all) in [("dark", terminate_all as fn(_)), ("light", drop)] {
        let (head, _) = http(&replicas[0].http_addr, "PUT", "/flags/theme", value);
        assert!(head.starts_with("http/1.1 200"), "{head}");
        let post = |number: usize, path: &str, cookie: &str| {
            try_http(&replicas[number].http_addr, "POST", path, cookie, "").unwrap()
        };
        let [kept, ended, phone, laptop] = ["ann", "bob", "eve", "eve"].map(|user| {
            let response = post(0, &format!("/login/{user}"), "");
            format!("cookie: {}\r\n", response.header("set-cookie").unwrap().split(';').next().unwrap())
        });
        assert_eq!(
            (post(1, "/logout", &ended).status, &*post(2, "/logout-everywhere", &laptop).body),
            (200, "2")
        );
        stop_all(replicas);

        replicas = deployment.start(&[0, 1, 2]);
        for replica in &replicas {
            assert_eq!(http(&replica.http_addr, "GET", "/flags/theme", "").1, value);
            let status =
                |cookie: &String| try_http(&replica.http_addr, "GET", "/me", cookie, "").unwrap().status;
            // The replica that has saved the login may be the last to start.
            wait_until("the login", || status(&kept) == 200);
            assert_eq!([&ended, &phone, &laptop].map(status), [401; 3]);
        }
    }
}

#[test]
fn carts_move_on_drain_and_before_the_server_stops_so_a_kill_then_loses_none() {
    let deployment = Deployment::new(3);
    let [mut stopping, drained, last] = deployment.start(&[0, 1, 2]).try_into().ok().unwrap();
    let paths = (0..60).map(|user| format!("/carts/user-{user}"));
    for path in paths.clone() {
        assert_eq!(http(&last.http_addr, "POST", &format!("{path}/tea"), "").1, r#"["tea"]"#);
    }
    wait_until("carts on each replica", || stopping.carts() > 0 && drained.carts() > 0);

    deployment.command(&drained, "drain");
    wait_until("the handoff of the drained replica", || drained.carts() == 0);
    let members = deployment.command(&last, "members");
    let idle: Vec<_> = members.lines().filter(|line| line.contains("gets no work")).collect();
    assert!(
        matches!(idle[..], [line] if line.starts_with("web-1") && line.ends_with(": drained")),
        "{members}"
    );

    // Each of these keeps one of the replica's servers from stopping.
    let _streams = (deployment.open_event_stream(&stopping), stopping.begin_endless_request());
    stopping.begin_shutdown();
    wait_until("the handoff of the stopping replica", || stopping.carts() == 0);
    wait_until("all carts on the last replica", || last.carts() == paths.len());
    drop(stopping);
    for path in paths {
        assert_eq!(http(&last.http_addr, "GET", &path, "").1, r#"["tea"]"#);
    }
}

#[test]
fn quotes_around_the_data_directory_are_removed() {
    let dir = Directory::new();
    let mut command = Command::new(programs::example("web_service"));
    // The wrong address ends the process after it has read its settings.
    command.env_clear().current_dir(dir.file(".")).env("MEMBERLIST_BIND", "127.0.0.1:70000");
    for (quote, name) in [('"', "double"), ('\'', "single")] {
        command.env("DATA_DIR", format!("{quote}{name}{quote}")).output().unwrap();
        assert!(std::fs::exists(dir.file(name)).unwrap(), "{quote}");
    }
}

#[test]
fn wrong_environment_ends_the_process_with_the_name_of_the_variable() {
    let short_key = &KEY[1..];
    for (variable, value) in [
        ("MEMBERLIST_KEY", short_key),
        ("MEMBERLIST_NAME", "web "),
        ("MEMBERLIST_DRAIN_DELAY", "6"),
        ("MEMBERLIST_DEAD_RETENTION", "3600"),
        ("MEMBERLIST_SHUTDOWN_DEADLINE", KEY),
        ("MEMBERLIST_BIND", "127.0.0.1:70000"),
        ("MEMBERLIST_JOIN", "127.0.0.1:port"),
        ("MEMBERLIST_PRESET", KEY),
        ("MEMBERLIST_HTTP", "0.0.0.0:0"),
        ("HTTP_ADDR", "8080"),
        ("DATA_DIR", "/dev/null/data"),
        ("JOB_PERIOD_SECS", "0"),
        ("JOB_WORK_SECS", "1s"),
    ] {
        let mut command = Command::new(programs::example("web_service"));
        command.env_clear().env("MEMBERLIST_NAME", "web").env("MEMBERLIST_BIND", "127.0.0.1:0");
        let output = command.env("HTTP_ADDR", "127.0.0.1:0").env(variable, value).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{variable}: {stderr}");
        assert!(
            stderr.lines().any(|line| line.starts_with("Error: ") && line.contains(variable)),
            "{stderr}"
        );
        assert!(!stderr.contains(short_key), "{variable}: {stderr}");
    }
}
