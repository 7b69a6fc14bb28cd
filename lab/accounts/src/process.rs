//! Child processes. Each child runs this same executable, reads commands from standard input, reports on
//! standard output, and exits with the harness.

use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::{self, JoinHandle};

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::Error;
use crate::cut::{self, Cut};
use crate::node::Settings;
use crate::notes::{Note, Notes};

/// The environment variable that holds a child's role. Unlike an argument, a variable hides the connection
/// string from other users.
const ROLE: &str = "ACCOUNTS_ROLE";

/// The role of a child process.
#[derive(Serialize, Deserialize)]
pub(crate) enum Role {
    Storage,
    Node(Box<Settings>),
}

impl Role {
    /// Returns this process's role, or `None` in the harness. In a child process, also starts reading
    /// commands from standard input.
    pub(crate) fn of_this_process() -> Result<Option<Self>, Error> {
        let Ok(role) = std::env::var(ROLE) else { return Ok(None) };
        // A paused process cannot notice that its input was closed. On systems other than Linux, the process
        // receives SIGHUP because its process group is orphaned.
        #[cfg(target_os = "linux")]
        nix::sys::prctl::set_pdeathsig(nix::sys::signal::SIGKILL)?;
        thread::Builder::new().name("orders".into()).spawn(|| {
            let orders = io::stdin().lines().map_while(Result::ok);
            orders.filter_map(|order| serde_json::from_str(&order).ok()).for_each(cut::set);
            std::process::exit(0);
        })?;
        Ok(Some(serde_json::from_str(&role)?))
    }
}

/// A message from a child process to the harness.
#[derive(Serialize, Deserialize)]
pub(crate) enum Report {
    Listening(SocketAddr),
    Note(Note),
}

impl Report {
    /// Sends the report. Once this method returns, the report arrives even if the process is killed.
    pub(crate) fn send(&self) {
        if write_line(io::stdout(), self).is_err() {
            std::process::exit(0);
        }
    }
}

/// A signal that the harness sends to a node.
pub(crate) enum Signal {
    Stop,
    Continue,
    Terminate,
}

/// A child process, which is killed on drop.
pub(crate) struct Process {
    child: Child,
    reader: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts a child process whose deposit records are added to `notes`. Returns the process and its
    /// listening address.
    pub(crate) async fn start(role: &Role, notes: Notes) -> Result<(Self, SocketAddr), Error> {
        let mut command = Command::new(std::env::current_exe()?);
        command.env(ROLE, serde_json::to_string(role)?).stdin(Stdio::piped()).stdout(Stdio::piped());
        // Only the harness may receive Ctrl-C, because it still needs the storage process for the summary.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let mut process = Self { child: command.spawn()?, reader: None };
        let output =
            BufReader::new(process.child.stdout.take().ok_or("the child process has no standard output")?);
        let (listening, addr) = oneshot::channel();
        let mut listening = Some(listening);
        process.reader = Some(thread::Builder::new().name("reports".into()).spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                match serde_json::from_str(&line) {
                    Ok(Report::Listening(addr)) => _ = listening.take().map(|to| to.send(addr)),
                    Ok(Report::Note(note)) => notes.add(note),
                    Err(error) => eprintln!("failed to parse a report: {error}"),
                }
            }
        })?);
        Ok((process, addr.await.map_err(|_| "a child process exited during startup")?))
    }

    /// Sets the process's simulated partition. `Cut::NONE` heals the partition.
    pub(crate) fn cut(&mut self, cut: Cut) -> Result<(), Error> {
        Ok(write_line(self.child.stdin.as_mut().ok_or("the child process has no standard input")?, &cut)?)
    }

    #[cfg(unix)]
    pub(crate) fn signal(&self, signal: Signal) -> Result<(), Error> {
        use nix::sys::signal::{SIGCONT, SIGSTOP, SIGTERM, kill};
        let signal = match signal {
            Signal::Stop => SIGSTOP,
            Signal::Continue => SIGCONT,
            Signal::Terminate => SIGTERM,
        };
        Ok(kill(nix::unistd::Pid::from_raw(self.child.id().try_into()?), signal)?)
    }

    #[cfg(not(unix))]
    pub(crate) fn signal(&self, _: Signal) -> Result<(), Error> {
        Err("signals are not supported on this system".into())
    }

    /// Returns the exit status if the process has exited.
    pub(crate) fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    pub(crate) fn was_killed(&self) -> bool {
        self.reader.is_none()
    }

    /// Kills the process and waits until its remaining reports have been read.
    pub(crate) fn kill(&mut self) {
        // These calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = self.reader.take().map(JoinHandle::join);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Serializes a value as a line of JSON.
pub(crate) fn line(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}

/// Writes a line of JSON with a single `write_all`.
fn write_line(mut to: impl Write, value: &impl Serialize) -> io::Result<()> {
    to.write_all(&line(value)?)
}
