//! Runs HashiCorp memberlist nodes as child processes: the Go program in `tests/real_time/slow/interop/go`, which is
//! built on demand, and Debian's Serf and Alertmanager.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use memberlist_tests::process::Process;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

/// Timeout for an expected event, long enough for a slow machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether tests may start third-party programs. If not, prints the reason once.
pub fn allowed() -> bool {
    static ALLOWED: OnceLock<bool> = OnceLock::new();
    *ALLOWED.get_or_init(|| {
        let asked = std::env::var("INTEROP").is_ok_and(|asked| !asked.is_empty() && asked != "0");
        if !asked {
            // The test harness would capture `eprintln!` and hide it for a passing test.
            let _ = writeln!(
                std::io::stderr(),
                "interop: skipped; set INTEROP=1 to test against HashiCorp's memberlist (requires \
                    Go), Serf and Alertmanager (require the Debian packages serf and \
                    prometheus-alertmanager)"
            );
        }
        asked
    })
}

/// Returns a loopback address that no other test in this process uses.
///
/// Unlabelled clusters must not reuse each other's ports, because a node that reconnects to a dead member
/// would join the other cluster.
pub fn host() -> Ipv4Addr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    Ipv4Addr::new(127, 0, 7, NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Builds the Go program once and returns its path.
fn program() -> &'static PathBuf {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        let exe = std::env::current_exe().expect("the test binary should have a path");
        let program = exe.with_file_name("memberlist-partner");
        let built = Command::new("go")
            .args(["build", "-o"])
            .arg(&program)
            .arg(".")
            .env("CGO_ENABLED", "0")
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/interop/go"))
            .status()
            .expect("INTEROP=1 needs Go");
        assert!(built.success(), "failed to build the Go program");
        program
    })
}

/// A node of HashiCorp's memberlist.
pub struct GoNode {
    process: Process,
    lines: mpsc::UnboundedReceiver<String>,
    /// The node's name.
    pub name: String,
    /// The node's address.
    pub addr: SocketAddr,
    /// The events received so far.
    pub events: Vec<Value>,
}

impl GoNode {
    /// Starts a node on loopback with additional flags.
    ///
    /// # Panics
    ///
    /// Panics if the node does not start.
    pub async fn start(name: &str, flags: &[String]) -> Self {
        let (sender, lines) = mpsc::unbounded_channel();
        let mut command = Command::new(program());
        command.args(["-name", name]).args(flags).stderr(Stdio::null());
        let process = Process::reading(&mut command, move |line| sender.send(line).is_ok());
        let addr = SocketAddr::from(([0; 4], 0));
        let mut partner = Self { process, lines, name: name.into(), addr, events: Vec::new() };
        let ready = partner.wait("is ready", |event| event["event"] == "ready").await;
        partner.addr = ready["addr"].as_str().and_then(|addr| addr.parse().ok()).expect("an address");
        partner
    }

    async fn next(&mut self) -> Option<Value> {
        let line = timeout(TIMEOUT, self.lines.recv()).await.ok()??;
        Some(serde_json::from_str(&line).unwrap_or_else(|_| panic!("invalid JSON: {line}")))
    }

    /// Returns the first event that satisfies `wanted`, waiting for one if necessary.
    ///
    /// # Panics
    ///
    /// Panics if no such event arrives.
    pub async fn wait(&mut self, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        if let Some(event) = self.events.iter().find(|event| wanted(event)) {
            return event.clone();
        }

        // One deadline for all events, because the node keeps reporting its periodic merges.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let Ok(Some(event)) = timeout_at(deadline, self.next()).await else {
                panic!("timed out waiting until {} {what}; events so far: {:#?}", self.name, self.events);
            };
            self.events.push(event.clone());
            if wanted(&event) {
                return event;
            }
        }
    }

    /// Waits until the node has received a user message with this text.
    pub async fn wait_for_message(&mut self, text: &str) {
        self.wait(&format!("receives {text:?}"), |event| event["text"] == text).await;
    }

    /// Sends a command to the node and waits for the reply.
    ///
    /// # Panics
    ///
    /// Panics if the node does not reply or replies with an error.
    pub async fn tell(&mut self, command: &str) -> Value {
        writeln!(self.process.input(), "{command}").expect("the node should accept commands");
        loop {
            let event = self.next().await.unwrap_or_else(|| panic!("{}: no answer to {command}", self.name));
            if event["event"] == "done" {
                assert_eq!(event["error"], Value::Null, "{}: {command}", self.name);
                return event;
            }
            self.events.push(event);
        }
    }

    /// Returns the name and metadata of each member that the node considers alive, sorted by name.
    pub async fn members(&mut self) -> Vec<(String, String)> {
        let answer = self.tell("members").await;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let alive = |member: &&Value| member["state"] == "alive";
        let members = answer["members"].as_array().cloned().unwrap_or_default();
        members.iter().filter(alive).map(|m| (text(&m["name"]), text(&m["meta"]))).collect()
    }
}
