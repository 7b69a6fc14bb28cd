//! Sessions, a scheduled job and persisted files in a cluster of `shop` processes, with and without UDP.

mod load;
mod password_changes;
mod rules;
mod services;

use std::collections::BTreeMap;
use std::time::SystemTime;

use memberlist_tests::agents::{Agents, NEWS, name};
use memberlist_tests::directory::Directory;
use memberlist_tests::http::{Response, try_http};
use memberlist_tests::process::Signal;
use memberlist_tests::programs::helper;
use serde_json::{Value, json};

use super::replicas::{REPLICAS, Version, poll};
use super::{file, released};

#[derive(Default)]
struct Shops {
    agents: Agents,
    is_tcp_only: bool,
    dir: Directory,
    /// The HTTP addresses of the running replicas.
    running: BTreeMap<usize, String>,
    /// The cookie header of each session, with its user. The user is `None` after a logout.
    sessions: Vec<(String, Option<String>)>,
    flags: BTreeMap<String, String>,
}

impl Shops {
    /// Starts three replicas of the release. The last replica does not run the job, so its crash repeats no run.
    fn new(is_tcp_only: bool) -> Self {
        let mut shops = Self { is_tcp_only, ..Self::default() };
        shops.start(&[0, 1], Version::Released);
        shops.check_job();
        shops.start(&[2], Version::Released);
        shops
    }

    /// Starts replicas with their earlier files, and waits until all replicas are ready.
    fn start(&mut self, numbers: &[usize], version: Version) {
        let program = match version {
            Version::Released => released("shop"),
            Version::Current => helper("shop"),
        };
        let from = self.agents.now();
        let mut seed = self.running.keys().next().copied();
        for number in numbers {
            let dir = file(&self.dir, *number, "data");
            let is_tcp_only = self.is_tcp_only.to_string();
            let options = ["--data-dir", dir.to_str().unwrap(), "--tcp-only", &is_tcp_only];
            self.agents.start(*number, &program, seed, &options);
            seed = seed.or(Some(*number));
        }

        let what = format!("the version {version:?} serves");
        self.agents.wait(&what, from, numbers.iter().copied(), NEWS, |line| line["event"] == "serving");
        for (number, line) in self.agents.said(from, "serving") {
            self.running.insert(number, line["addr"].as_str().unwrap().to_owned());
        }
        self.wait_until_settled();
    }

    fn leave(&mut self, number: usize) {
        let from = self.agents.now();
        self.agents.signal(number, Signal::SIGTERM);
        self.agents.wait_quietly("it has stopped", from, [number], NEWS, |line| line["event"] == "stopped");
        assert!(self.agents.end(number).success());
        self.running.remove(&number);
    }

    fn kill(&mut self, number: usize) {
        self.agents.signal(number, Signal::SIGKILL);
        self.agents.end(number);
        self.running.remove(&number);
    }

    fn send(&self, number: usize, method: &str, path: &str, cookie: &str, body: &str) -> Response {
        try_http(&self.running[&number], method, path, cookie, body).unwrap()
    }

    fn change(&self, number: usize, method: &str, path: &str, cookie: &str, body: &str) -> Response {
        let response = self.send(number, method, path, cookie, body);
        assert_eq!(response.status, 200, "{method} {path} on {}: {response:?}", name(number));
        response
    }

    fn statuses(&self) -> Vec<Value> {
        let status =
            |number: &usize| serde_json::from_str(&self.send(*number, "GET", "/status", "", "").body);
        self.running.keys().map(status).map(Result::unwrap).collect()
    }

    fn wait_until_settled(&self) {
        let is_settled = |status: &Value| status["is_ready"] == true && status["alive"] == self.running.len();
        poll("the running replicas are ready", || self.statuses(), |all| all.iter().all(is_settled));
    }

    fn log_in(&mut self, number: usize, user: &str, old_cookie: &str) {
        let response = self.change(number, "POST", &format!("/login/{user}"), old_cookie, "");
        self.sessions.push((cookie_header(&response), Some(user.to_owned())));
    }

    /// On each replica: logs two users in, sets two flags, and ends the oldest session and the oldest flag.
    fn write(&mut self) {
        for number in Vec::from_iter(self.running.keys().copied()) {
            for _ in 0..2 {
                let user = format!("user-{:03}", self.sessions.len());
                self.log_in(number, &user, "");
                self.change(number, "PUT", &format!("/flags/{user}"), "", &name(number));
                self.flags.insert(user, name(number));
            }
            let oldest = self.sessions.iter().position(|(_, user)| user.is_some()).unwrap();
            self.change(number, "POST", "/logout", &self.sessions[oldest].0, "");
            self.sessions[oldest].1 = None;
            let (flag, _) = self.flags.pop_first().unwrap();
            self.change(number, "PUT", &format!("/flags/{flag}"), "", "");
        }
    }

    fn check_sessions(&self) {
        for number in self.running.keys() {
            for (cookie, user) in &self.sessions {
                let response = self.send(*number, "GET", "/me", cookie, "");
                let expected = user.as_deref().map_or((401, "not logged in"), |user| (200, user));
                assert_eq!((response.status, &*response.body), expected, "a session on {}", name(*number));
            }
        }
    }

    /// Passes a session from each replica to the next: it is changed, ended, and then stays ended.
    fn check_updates_and_revocations(&self) {
        for first in REPLICAS {
            let call = |step: usize, method: &str, key: &str| {
                self.change((first + step) % REPLICAS.len(), "POST", &format!("/store/{method}"), "", key)
                    .body
            };
            let key = call(0, "save", "");
            for (step, method, expected) in [
                (1, "shorten", r#"{"step":"saved"}"#),
                (2, "update", r#"{"step":"updated"}"#),
                (0, "delete", "null"),
                (1, "update", "null"),
            ] {
                call(step, method, &key);
                assert_eq!(REPLICAS.map(|step| call(step, "load", &key)), [expected; 3], "after {method}");
            }
        }
    }

    fn check_flags(&self) {
        for status in self.statuses() {
            assert_eq!(status["flags"], json!(self.flags));
            assert_eq!(status["udp_bytes"] == 0, self.is_tcp_only, "{status}");
            // Retries and anti-entropy can hide a broken message type, but this counter reveals it.
            assert_eq!(status["undecodable"], 0);
        }
    }

    /// Waits for a run that is not due yet. Checks that each occurrence so far has run once, and that each run
    /// knew its predecessor from the job's record.
    fn check_job(&mut self) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let runs = || {
            let lines = self.agents.said(0, "run").into_iter();
            Vec::from_iter(lines.map(|(_, run)| (run["due"].as_u64().unwrap(), run["previous"].as_u64())))
        };
        let mut runs = poll("the job runs", runs, |runs| runs.iter().any(|(due, _)| *due > now));
        runs.sort_unstable();
        for (&(before, _), &run) in runs.iter().zip(&runs[1..]) {
            assert_eq!(run, (before + 1, Some(before)), "{runs:?}");
        }
    }
}

/// Returns the header with which a client sends the cookie of a response.
fn cookie_header(response: &Response) -> String {
    let cookie = response.header("set-cookie").unwrap().split(';').next().unwrap();
    format!("cookie: {cookie}\r\n")
}

/// Upgrades all replicas and rolls them back, with their files and under load. Then checks that each version detects a crash of the other.
fn upgrade_and_roll_back(mut shops: Shops) {
    shops.write();
    for version in [Version::Current, Version::Released] {
        for number in REPLICAS {
            shops.replace_under_load(number, version);
            shops.check_sessions();
            shops.write();
            shops.check_sessions();
            shops.check_updates_and_revocations();
            shops.check_flags();
            shops.check_job();
        }
    }
    for version in [Version::Current, Version::Released] {
        shops.leave(0);
        shops.start(&[0], Version::Current);
        let victim = match version {
            Version::Current => 0,
            Version::Released => 1,
        };
        shops.kill(victim);
        shops.wait_until_settled();
        shops.start(&[victim], version);
        shops.check_sessions();
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn sessions_flags_and_a_job_survive_a_rolling_upgrade_and_a_rollback() {
    upgrade_and_roll_back(Shops::new(false));
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn sessions_flags_and_a_job_survive_a_rolling_upgrade_and_a_rollback_without_udp() {
    upgrade_and_roll_back(Shops::new(true));
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn map_files_job_records_and_peers_files_of_the_release_are_read() {
    let mut shops = Shops::new(false);
    shops.kill(2);
    shops.wait_until_settled();
    shops.write();
    shops.check_job();
    for number in [0, 1] {
        let path = file(&shops.dir, number, "data").join("members.peers");
        let read = || std::fs::read_to_string(&path).unwrap_or_default();
        poll("the death is saved", read, |text| text.contains("\ndead "));
    }

    // No process survives, so the files are the only source. The last replica has the latest job record.
    shops.leave(0);
    shops.leave(1);
    shops.start(&[1, 0], Version::Current);
    shops.check_flags();
    shops.check_job();
    for status in shops.statuses() {
        assert_eq!(status["expected_back"], json!([name(2)]));
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn sessions_of_the_release_can_be_ended_by_user_on_all_versions() {
    let mut shops = Shops::new(false);
    shops.write();
    shops.leave(0);
    shops.start(&[0], Version::Current);
    let user = shops.sessions.last_mut().unwrap().1.take().unwrap();
    assert_eq!(shops.change(0, "POST", "/store/end", "", &user).body, "1");
    shops.check_sessions();
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn the_release_finds_all_entries_of_a_map_that_had_a_journal() {
    let mut shops = Shops::default();
    shops.start(&[0], Version::Current);
    for number in 0..8 {
        let flag = format!("flag-{number}");
        let value = "x".repeat(200_000);
        shops.change(0, "PUT", &format!("/flags/{flag}"), "", &value);
        shops.flags.insert(flag, value);
    }
    assert!(file(&shops.dir, 0, "data").join("flags.journal").exists());
    shops.leave(0);
    shops.start(&[0], Version::Released);
    assert!(shops.statuses()[0]["flags"] == json!(shops.flags));
}
