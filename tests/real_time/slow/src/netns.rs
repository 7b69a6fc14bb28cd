//! Virtual networks of hosts on one machine, built by the script `tests/support/scripts/netns`.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Instant;

use actix_memberlist::DEFAULT_PORT;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../support/scripts/netns");

/// The exit code of the script on a machine that cannot build networks.
const EXIT_UNSUPPORTED: i32 = 77;

/// Returns whether tests may build networks on this machine. If not, prints the reason once.
pub fn allowed() -> bool {
    static ALLOWED: OnceLock<bool> = OnceLock::new();
    *ALLOWED.get_or_init(|| {
        let mode = std::env::var("NETNS").unwrap_or_default();
        let Err(reason) = prepare_machine(&mode) else { return true };

        assert!(mode != "require", "namespaces: {reason}");
        // The test harness would capture `eprintln!` and hide it for a passing test.
        let _ = writeln!(std::io::stderr(), "namespaces: skipped; {reason}");
        false
    })
}

/// Prepares this machine for building networks, or returns why it cannot. `mode` is the value of `NETNS`.
fn prepare_machine(mode: &str) -> Result<(), String> {
    if mode.is_empty() || mode == "0" {
        return Err(
            "set NETNS=1 and run as root to build and partition virtual networks on this machine".into()
        );
    }

    let check = Command::new(SCRIPT).arg("check").output().unwrap();
    match check.status.code() {
        Some(0) => {
            // An earlier run may have left networks behind, if it was killed.
            assert!(Command::new(SCRIPT).arg("sweep").status().unwrap().success());
            Ok(())
        }
        Some(EXIT_UNSUPPORTED) => Err(String::from_utf8_lossy(&check.stdout).trim().to_owned()),
        _ => panic!("tests/support/scripts/netns failed: {check:?}"),
    }
}

/// A set of hosts. The script removes the hosts when this value is dropped or this process dies.
pub struct Network {
    id: String,
    /// The number of hosts. Hosts are numbered from 1.
    pub hosts: usize,
    holder: Child,
    uses_ipv6: bool,
}

impl Network {
    /// Builds a network with the given number of hosts.
    pub fn build(name: &str, hosts: usize) -> Self {
        let id = format!("{}-{name}", std::process::id());
        let mut holder = Command::new(SCRIPT)
            .args(["hold", &hosts.to_string()])
            .env("NETNS_ID", &id)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let is_ready = wait_until_ready(&mut holder);
        let network = Self { id, hosts, holder, uses_ipv6: false };
        assert!(is_ready, "tests/support/scripts/netns failed to build the network");
        network
    }

    /// Gives each host an IPv6 address, which [`Self::addr`] returns from then on.
    pub fn use_ipv6(&mut self) {
        self.run("ipv6");
        self.uses_ipv6 = true;
    }

    /// Returns a command that runs the script for this network.
    pub fn script(&self) -> Command {
        let mut command = Command::new(SCRIPT);
        command.env("NETNS_ID", &self.id);
        command
    }

    /// Returns a command that runs `program` on a host.
    pub fn exec(&self, host: usize, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.script();
        command.args(["exec", &host.to_string()]).arg(program);
        command
    }

    /// Runs a `tests/support/scripts/netns` command.
    pub fn run(&self, words: &str) {
        let status = self.script().args(words.split(' ')).status().unwrap();
        assert!(status.success(), "netns {words}");
    }

    /// Runs a `tests/support/scripts/netns` command that prints a number, and returns the number.
    pub fn count(&self, words: &str) -> u64 {
        let output = self.script().args(words.split(' ')).output().unwrap();
        let count = String::from_utf8_lossy(&output.stdout).trim().parse();
        count.unwrap_or_else(|_| panic!("netns {words}: {output:?}"))
    }

    /// Starts a `tests/support/scripts/netns` command that supports `NETNS_CUE`, without letting it take effect yet.
    pub fn prepare(&self, words: &str) -> Prepared {
        let mut command = self.script();
        command.args(words.split(' ')).env("NETNS_CUE", "1").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut script = command.spawn().unwrap();
        assert!(wait_until_ready(&mut script), "netns {words}");
        Prepared(script)
    }

    /// Returns a host's address with the default port.
    pub fn addr(&self, host: usize) -> String {
        if self.uses_ipv6 {
            format!("[fd77::{host}]:{DEFAULT_PORT}")
        } else {
            format!("10.77.0.{host}:{DEFAULT_PORT}")
        }
    }
}

/// Returns false if the script exits without printing "ready".
fn wait_until_ready(script: &mut Child) -> bool {
    let mut line = String::new();
    BufReader::new(script.stdout.take().unwrap()).read_line(&mut line).unwrap();
    line == "ready\n"
}

/// A `tests/support/scripts/netns` command that waits for its cue.
pub struct Prepared(Child);

impl Prepared {
    /// Gives the cue and waits for the command to finish. Returns the time of the cue.
    pub fn apply(mut self) -> Instant {
        let cue = Instant::now();
        writeln!(self.0.stdin.take().unwrap()).unwrap();
        assert!(self.0.wait().unwrap().success(), "tests/support/scripts/netns failed");
        cue
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        drop(self.holder.stdin.take());
        let _ = self.holder.wait();
    }
}
