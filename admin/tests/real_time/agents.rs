//! Fixtures for tests that run the CLI and agents on loopback.

use std::fmt::Debug;
use std::fs::File;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use memberlist_tests::directory::Directory;
use memberlist_tests::loopback::{PATIENT_SETTINGS, WAIT_LIMIT};
use memberlist_tests::process::{Process, Signal};
use serde_json::Value;

/// Returns a CLI command that inherits no `MEMBERLIST_*` variables.
pub(crate) fn program() -> Command {
    let mut program = Command::new(env!("CARGO_BIN_EXE_memberlist"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("MEMBERLIST_") {
            program.env_remove(name);
        }
    }
    program
}

/// A temporary directory for the sockets and files of one test.
pub(crate) struct TestDir(Directory);

impl TestDir {
    pub(crate) fn new() -> Self {
        let dir = Self(Directory::new());
        dir.make_key();
        dir.0.write("patient.toml", format!("[cluster]\n{PATIENT_SETTINGS}"));
        dir
    }

    /// Generates a new key for the agents.
    pub(crate) fn make_key(&self) {
        let _ = std::fs::remove_file(self.file("key"));
        assert!(self.ask(&["keygen", &self.file("key")]).status.success());
    }

    /// Returns the log of an agent.
    pub(crate) fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(&format!("{name}.log"))).unwrap()
    }

    pub(crate) fn file(&self, name: &str) -> String {
        self.0.file(name).to_str().unwrap().to_owned()
    }

    /// Returns a CLI command that has its sockets in this directory.
    pub(crate) fn program(&self) -> Command {
        let mut program = program();
        program.env("XDG_RUNTIME_DIR", self.0.path());
        program
    }

    pub(crate) fn ask(&self, args: &[&str]) -> Output {
        self.program().args(args).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its JSON output.
    pub(crate) fn json(&self, node: &str, args: &[&str]) -> Value {
        let output = self.ask(&[&["--json", "--node", node], args].concat());
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Generates a self-signed certificate.
    pub(crate) fn certificate(&self, name: &str) -> String {
        let generated = rcgen::generate_simple_self_signed(["shop.internal".to_owned()]).unwrap();
        let certificate = generated.cert.pem();
        let private_key = generated.signing_key.serialize_pem();

        std::fs::write(self.file(&format!("{name}.pem")), &certificate).unwrap();
        std::fs::write(self.file(&format!("{name}.private")), private_key).unwrap();
        certificate
    }

    /// Writes a settings file that uses the given certificate, and returns its path. `first` begins the file, and
    /// `last` ends its `[tls]` table.
    pub(crate) fn settings(&self, name: &str, first: &str, certificate: &str, last: &str) -> String {
        let text = format!(
            "{first}\n[tls]\nname = \"shop.internal\"\ncertificates = {:?}\nkey = {:?}\nauthorities = {:?}\n{last}\n\
             [cluster]\n{PATIENT_SETTINGS}",
            self.file(&format!("{certificate}.pem")),
            self.file(&format!("{certificate}.private")),
            self.file("authorities.pem")
        );
        let path = self.file(&format!("{name}.toml"));
        std::fs::write(&path, text).unwrap();
        path
    }

    /// Waits until the node's member list satisfies `wanted`.
    pub(crate) fn until(&self, node: &str, wanted: impl Fn(&Value) -> bool) {
        wait_until(|| Some(self.json(node, &["members"])).filter(|answer| !wanted(answer)));
    }
}

/// Waits until `missing` returns `None`. Any other result describes what is still wrong, and is shown on a timeout.
pub(crate) fn wait_until<T: Debug>(mut missing: impl FnMut() -> Option<T>) {
    let begin = Instant::now();
    while let Some(missing) = missing() {
        assert!(begin.elapsed() < WAIT_LIMIT, "{missing:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Counts the members that have this state in the output of `members`.
pub(crate) fn count(output: &Value, state: &str) -> usize {
    output["members"].as_array().unwrap().iter().filter(|member| member["state"] == state).count()
}

/// Parses the first line of a process's output as JSON.
pub(crate) fn first_line(process: &mut Process) -> Value {
    serde_json::from_str(&process.lines().next().unwrap()).unwrap()
}

/// A running agent, which is killed if the test fails.
pub(crate) struct Agent {
    pub(crate) process: Process,
    pub(crate) addr: String,
}

impl Agent {
    /// Starts an agent with a key, a keyring file and a rejoin file. The agent has long failure timeouts, unless
    /// `more` selects its settings.
    pub(crate) fn start(dir: &TestDir, name: &str, bind: &str, more: &[&str]) -> Self {
        let mut program = dir.program();
        program.args(["--json", "agent", "--name", name, "--bind", bind]);
        if !more.contains(&"--config") && !more.contains(&"--preset") {
            program.args(["--config", &dir.file("patient.toml")]);
        }
        program.args(["--key-file", &dir.file("key"), "--keyring-file", &dir.file(&format!("{name}.keys"))]);
        program.args(["--rejoin-file", &dir.file(&format!("{name}.members"))]).args(more);

        let log = File::create(dir.file(&format!("{name}.log"))).unwrap();
        let mut process = Process::spawn(program.stdout(Stdio::piped()).stderr(log));
        let started = first_line(&mut process);
        Self { process, addr: started["addr"].as_str().unwrap().to_owned() }
    }

    /// Sends a signal that stops the agent. Returns whether the agent exited successfully.
    pub(crate) fn stop(&mut self, signal: Signal) -> bool {
        self.process.signal(signal);
        self.wait_for_exit()
    }

    /// Sends SIGHUP and waits until the agent has reloaded its settings.
    pub(crate) fn reload(&self, dir: &TestDir, name: &str) {
        let reloads = || dir.log(name).matches("settings reloaded").count();
        let before = reloads();
        self.process.signal(Signal::SIGHUP);
        wait_until(|| (reloads() == before).then(|| dir.log(name)));
    }

    /// Waits for the agent to exit. Returns whether it exited successfully.
    pub(crate) fn wait_for_exit(&mut self) -> bool {
        self.process.wait().unwrap().success()
    }
}
