//! Runs the processes of an operation under Callgrind.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use crate::operation::Operation;
use crate::{Error, preload};

/// How long a process may take to start, or the caller to make all calls. Either takes seconds on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(600);

const OPTIONS: [&str; 8] = [
    "--tool=callgrind",
    "--quiet",
    "--vgdb=no",
    "--instr-atstart=no",
    "--collect-systime=yes",
    "--collect-bus=yes",
    "--compress-strings=no",
    "--compress-pos=no",
];

/// With glibc's defaults, the cost of `malloc` depends on the heap that the startup has left, which changes the
/// instructions of a `send` by 5 %. These settings serve small blocks from each thread's cache instead.
const MALLOC_SETTINGS: &str = "glibc.malloc.tcache_count=1024:glibc.malloc.mxfast=0";

pub(crate) struct Callgrind {
    dir: TempDir,
    preload: PathBuf,
}

impl Callgrind {
    pub(crate) fn new() -> Result<Self, Error> {
        if let Err(error) = Command::new("valgrind").arg("--version").output() {
            return Err(format!("cannot run valgrind: {error}; install the package valgrind").into());
        }
        let dir = tempfile::tempdir()?;
        let preload = preload::build(dir.path())?;
        Ok(Self { dir, preload })
    }

    /// Returns each counted role with its profile.
    pub(crate) fn run(&self, operation: Operation) -> Result<Vec<(&'static str, String)>, Error> {
        let dir = tempfile::tempdir_in(&self.dir)?;

        // The caller starts last. Each process joins the one before it.
        let mut processes = Vec::new();
        let mut seed = None;
        for (number, role) in operation.roles().iter().enumerate().rev() {
            let mut command = self.command(dir.path(), number, role)?;
            command.args(["--process", role, operation.name()]);
            command.args(seed.iter().flat_map(|seed: &String| ["--seed", seed]));

            let mut process = Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
            seed = Some(process.first_line().map_err(|error| format!("the {role} {error}"))?);
            processes.push(process);
        }
        drop(processes);

        let mut profiles = Vec::new();
        for role in operation.counted_roles() {
            // Callgrind appends the number of the dump. The first dump has the warm-up.
            let profile = std::fs::read_to_string(dir.path().join(format!("{role}.2")));
            profiles.push((*role, profile.map_err(|error| format!("the {role} has no profile: {error}"))?));
        }
        Ok(profiles)
    }

    fn command(&self, dir: &Path, number: usize, role: &str) -> Result<Command, Error> {
        let mut command = Command::new("valgrind");
        command.args(OPTIONS).arg(format!("--callgrind-out-file={}", dir.join(role).display()));
        command.arg(std::env::current_exe()?);

        command.env("LD_PRELOAD", &self.preload);
        command.env("GLIBC_TUNABLES", MALLOC_SETTINGS);
        command.env("COUNT_SHARED_FILE", dir.join("shared"));
        command.env("COUNT_PROCESS", number.to_string());
        Ok(command)
    }
}

/// A child process that is killed when this value is dropped.
struct Process(Child);

impl Process {
    /// A server prints a line when it has started, and the caller when it has finished.
    fn first_line(&mut self) -> Result<String, Error> {
        let output = self.0.stdout.take().ok_or("has no standard output")?;
        let (sender, line) = mpsc::channel();
        thread::spawn(move || sender.send(BufReader::new(output).lines().next()));

        match line.recv_timeout(TIMEOUT) {
            Ok(Some(line)) => Ok(line?),
            Ok(None) => Err(format!("has failed ({})", self.0.wait()?).into()),
            Err(_) => Err(format!(
                "timed out after {TIMEOUT:?}; a call may be waiting for timers, or the machine is overloaded"
            )
            .into()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
