//! Nodes of the real memberlist, as processes: the Go program in `tests/slow/interop/go`, built here, and the clients that
//! Debian has.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::timeout;

pub use memberlist_full_tests::process::Process;

/// Time for anything that does happen, on a slow machine.
pub const SOON: Duration = Duration::from_secs(30);

/// Whether tests may start programs of others. If not, the reason is printed, once.
pub fn allowed() -> bool {
    static ALLOWED: OnceLock<bool> = OnceLock::new();
    *ALLOWED.get_or_init(|| {
        let asked = std::env::var("INTEROP").is_ok_and(|asked| !asked.is_empty() && asked != "0");
        if !asked {
            // Not `eprintln!`, which nobody sees of a test that passes.
            let _ = writeln!(
                std::io::stderr(),
                "interop: left out; with INTEROP=1 nodes of HashiCorp's memberlist take part, which needs Go, and Serf \
                 and Alertmanager, which needs Debian's packages serf and prometheus-alertmanager"
            );
        }
        asked
    })
}

/// An address of loopback that no other test of this process has. Clusters without labels must not
/// get each other's ports: a node that tries to reconnect to a dead member would find the other
/// cluster.
pub fn host() -> Ipv4Addr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    Ipv4Addr::new(127, 0, 7, NEXT.fetch_add(1, Ordering::Relaxed))
}

/// The Go program, freshly built.
fn program() -> &'static PathBuf {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        let exe = std::env::current_exe().expect("this test has a path");
        let program = exe.with_file_name("memberlist-partner");
        let built = Command::new("go")
            .args(["build", "-o"])
            .arg(&program)
            .arg(".")
            .env("CGO_ENABLED", "0")
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/interop/go"))
            .status()
            .expect("INTEROP=1 needs Go");
        assert!(built.success(), "the Go program does not build");
        program
    })
}

/// A node of HashiCorp's memberlist.
pub struct Partner {
    process: Process,
    lines: mpsc::UnboundedReceiver<String>,
    /// Its name.
    pub name: String,
    /// Its address.
    pub addr: SocketAddr,
    /// The events so far.
    pub events: Vec<Value>,
}

impl Partner {
    /// Starts it on loopback, with further flags.
    ///
    /// # Panics
    ///
    /// If it does not start.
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
        let line = timeout(SOON, self.lines.recv()).await.ok()??;
        Some(serde_json::from_str(&line).unwrap_or_else(|_| panic!("no JSON: {line}")))
    }

    /// Waits for an event. Earlier events count, too.
    ///
    /// # Panics
    ///
    /// If it does not come.
    pub async fn wait(&mut self, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        if let Some(event) = self.events.iter().find(|event| wanted(event)) {
            return event.clone();
        }
        loop {
            let Some(event) = self.next().await else {
                panic!("{} never says that it {what}; so far {:#?}", self.name, self.events);
            };
            self.events.push(event.clone());
            if wanted(&event) {
                return event;
            }
        }
    }

    /// Waits until it has received these bytes of a user.
    pub async fn hears(&mut self, text: &str) {
        self.wait(&format!("hears {text:?}"), |event| event["text"] == text).await;
    }

    /// Sends it a command, and waits for the answer.
    ///
    /// # Panics
    ///
    /// If there is none, or it is an error.
    pub async fn tell(&mut self, command: &str) -> Value {
        writeln!(self.process.input(), "{command}").expect("it listens");
        loop {
            let event = self.next().await.unwrap_or_else(|| panic!("{}: no answer to {command}", self.name));
            if event["event"] == "done" {
                assert_eq!(event["error"], Value::Null, "{}: {command}", self.name);
                return event;
            }
            self.events.push(event);
        }
    }

    /// The members that it holds for alive, by name, each with its metadata.
    pub async fn members(&mut self) -> Vec<(String, String)> {
        let answer = self.tell("members").await;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let alive = |member: &&Value| member["state"] == "alive";
        let members = answer["members"].as_array().cloned().unwrap_or_default();
        members.iter().filter(alive).map(|m| (text(&m["name"]), text(&m["meta"]))).collect()
    }
}
