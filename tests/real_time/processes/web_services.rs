//! The example `axum` as processes: after SIGTERM under load its node leaves, and no acknowledged write is lost.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use memberlist_tests::http::{Connection, http};
use memberlist_tests::process::Process;
use memberlist_tests::programs;
use nix::sys::signal::Signal;
use serde_json::Value;

/// Timeout for each wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of times that a service is stopped.
const STOPS: usize = 20;

/// How long a service gets writes before it is stopped.
const LOAD: Duration = Duration::from_millis(300);

/// The delay between two writes of each of the four writers.
const WRITE_INTERVAL: Duration = Duration::from_millis(2);

struct Service {
    process: Process,
    /// The node's address.
    addr: String,
    /// The web server's address.
    http: String,
}

impl Service {
    fn start(program: &Path, name: &str, seeds: &str) -> Self {
        let mut command = Command::new(program);
        command
            .env("MEMBERLIST_NAME", name)
            .env("MEMBERLIST_BIND", "127.0.0.1:0")
            .env("MEMBERLIST_JOIN", seeds)
            .env("MEMBERLIST_KEY", "000102030405060708090a0b0c0d0e0f")
            .env("MEMBERLIST_DRAIN_DELAY", "0.5s")
            .env("HTTP_ADDR", "127.0.0.1:0")
            .env("NO_COLOR", "1")
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut process = Process::spawn(&mut command);
        let mut lines = BufReader::new(process.stderr.take().unwrap()).lines().map_while(Result::ok);
        let serving = lines.find(|line| line.contains("serving HTTP")).unwrap_or_default();
        let http = serving.split(' ').find_map(|field| field.strip_prefix("addr=")).map(str::to_owned);
        let http = http.unwrap_or_else(|| panic!("{name} ends before it serves"));
        // Drain the output, so that the process does not block.
        thread::spawn(move || lines.for_each(drop));
        let own = members(&http).into_iter().find(|member| member["name"] == name).unwrap();
        Self { process, addr: own["addr"].as_str().unwrap().to_owned(), http }
    }

    /// Waits until the service sees `count` live members.
    fn wait_for_members(&self, count: usize) {
        wait(|| self.states().iter().filter(|(_, state)| state == "alive").count() == count);
    }

    fn states(&self) -> Vec<(String, String)> {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        members(&self.http).iter().map(|member| (text(&member["name"]), text(&member["state"]))).collect()
    }

    fn has_words(&self, paths: &[String]) -> bool {
        let words: BTreeSet<String> = serde_json::from_str(&http(&self.http, "GET", "/words", "").1).unwrap();
        paths.iter().all(|path| words.contains(path.trim_start_matches("words/")))
    }
}

fn members(http_addr: &str) -> Vec<Value> {
    let (_, body) = http(http_addr, "GET", "/members", "");
    let view: Value = serde_json::from_str(&body).unwrap_or_else(|error| panic!("{error}: {body}"));
    view["members"].as_array().unwrap().clone()
}

fn wait(mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !done() {
        assert!(Instant::now() < deadline, "timed out waiting for the condition");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Writes names until the server stops responding, and returns the acknowledged names. Every second writer
/// uses keep-alive.
fn write_until_it_stops(http: &str, writer: usize, path: &str) -> Vec<String> {
    let mut acknowledged = Vec::new();
    let mut kept = None;
    for i in 0.. {
        let name = format!("{path}-{writer}-{i}");
        let Some(mut connection) = kept.take().or_else(|| Connection::open(http).ok()) else { break };
        let Ok(response) = connection.request("PUT", &format!("/{name}"), "", "text") else { break };
        match response.status {
            204 => acknowledged.push(name),
            status => assert_eq!(status, 503, "{response:?}"),
        }
        kept = writer.is_multiple_of(2).then_some(connection);
        thread::sleep(WRITE_INTERVAL);
    }
    acknowledged
}

#[test]
fn axum_service_on_plain_tokio_leaves_at_each_stop_and_loses_no_write() {
    let program = programs::example("axum");
    let a = Service::start(&program, "a", "");
    let b = Service::start(&program, "b", &a.addr);
    a.wait_for_members(2);
    let mut ends = Vec::new();
    for i in 0..STOPS {
        let name = format!("c{i}");
        let mut c = Service::start(&program, &name, &format!("{},{}", a.addr, b.addr));
        c.wait_for_members(3);
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let (http, path) = (c.http.clone(), format!("words/{name}"));
                thread::spawn(move || write_until_it_stops(&http, writer, &path))
            })
            .collect();
        thread::sleep(LOAD);
        let start = Instant::now();
        c.process.signal(Signal::SIGTERM);
        assert!(c.process.wait().unwrap().success(), "{name}");
        ends.push(start.elapsed());
        let acknowledged: Vec<String> =
            writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
        assert!(acknowledged.len() > 4, "{name} was not under load: {acknowledged:?}");
        for other in [&a, &b] {
            wait(|| other.states().iter().any(|(known, state)| *known == name && state != "alive"));
            assert!(other.states().contains(&(name.clone(), "left".into())), "{name}: {:?}", other.states());
            wait(|| other.has_words(&acknowledged));
        }
    }
    ends.sort();
    println!("stops under load took {ends:?}");
    // A server waits half a minute for connections that are not closed.
    assert!(ends[STOPS / 2] < Duration::from_secs(5), "{ends:?}");
}
