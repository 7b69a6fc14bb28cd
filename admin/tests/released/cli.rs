//! Runs the CLI in a temporary directory, and waits for its results.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use memberlist_tests::directory::Directory;
use memberlist_tests::process::Process;

pub(crate) const TOKEN: &str = "0123456789abcdef0123";
pub(crate) const KEY: &str = "8f3a1c5e7b9d2f4061a3c5e7092b4d6f8e1a3c5b7d9f20416385a7c9eb0d2f41";
pub(crate) const NEW_KEY: &str = "17c9e2b4d6f80a1c3e5b7d9f2a4c6e8013579bdf2468ace0f1d3b59785a6c4e2";

/// The limit of each wait. It is longer than any timeout of the CLI, and only keeps a broken test from hanging.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Calls `attempt` until it succeeds. The delays grow, so that a long wait adds little load.
pub(crate) fn wait_for<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let begin = Instant::now();
    let mut first_error = None;
    loop {
        let error = match attempt() {
            Ok(value) => return value,
            Err(error) => error,
        };
        // A change that failed halfway makes the later attempts fail for another reason.
        let first = first_error.get_or_insert_with(|| error.clone());
        assert!(begin.elapsed() < WAIT_LIMIT, "timed out: {error}\nfirst attempt: {first}");
        thread::sleep(POLL_INTERVAL + begin.elapsed() / 10);
    }
}

#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) status: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// The CLI, with its own working directory and socket directory. The file `key` contains [`KEY`].
pub(crate) struct Cli {
    pub(crate) directory: Directory,
}

impl Cli {
    pub(crate) fn new() -> Self {
        let directory = Directory::new();
        // `doctor` reports a key file that other users can read.
        fs::set_permissions(directory.write("key", KEY), Permissions::from_mode(0o600)).unwrap();
        Self { directory }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_memberlist"));
        command.args(line.split_whitespace()).current_dir(self.directory.path());
        command.env_clear().env("XDG_RUNTIME_DIR", self.directory.path()).env("MEMBERLIST_TOKEN", TOKEN);
        command
    }

    /// Runs a command that ends by itself.
    pub(crate) fn run(&self, line: &str) -> Output {
        let [stdout, stderr] = ["stdout", "stderr"].map(|name| self.directory.file(name));
        let mut command = self.command(line);
        command.stdout(File::create(&stdout).unwrap()).stderr(File::create(&stderr).unwrap());
        let status = exit_status(&mut Process::spawn(&mut command), line);
        Output {
            status,
            stdout: fs::read_to_string(stdout).unwrap(),
            stderr: fs::read_to_string(stderr).unwrap(),
        }
    }

    /// Runs a command that must succeed, and returns what it has printed.
    pub(crate) fn print(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.status, 0, "memberlist {line}: {}", output.stderr);
        output.stdout
    }

    /// Starts a command that keeps running.
    pub(crate) fn start(&self, line: &str) -> Running {
        let log = self.directory.file("log");
        let log = File::options().create(true).append(true).open(log).unwrap();
        let (sender, lines) = mpsc::channel();
        let process = Process::reading(self.command(line).stderr(log), move |line| sender.send(line).is_ok());
        Running { process, lines }
    }

    /// Returns the standard error of all commands from [`start`](Self::start).
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.directory.file("log")).unwrap()
    }
}

pub(crate) struct Running {
    pub(crate) process: Process,
    lines: Receiver<String>,
}

impl Running {
    /// Skips to the next line that contains `text`. Returns `None` if the command does not print such a line.
    pub(crate) fn line_with(&self, text: &str) -> Option<String> {
        let begin = Instant::now();
        loop {
            let line = self.lines.recv_timeout(WAIT_LIMIT.checked_sub(begin.elapsed())?).ok()?;
            if line.contains(text) {
                return Some(line);
            }
        }
    }
}

pub(crate) fn exit_status(process: &mut Process, name: &str) -> i32 {
    let status = wait_for(|| process.try_wait().unwrap().ok_or_else(|| format!("`{name}` is still running")));
    status.code().unwrap_or_else(|| panic!("`{name}` ended with {status}"))
}
