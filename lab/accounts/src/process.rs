//! The processes that the program starts. Each is this program again, gets orders on its standard input, reports on
//! its standard output, and ends with the first process.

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

/// The variable with the role of a process. Unlike an argument, it hides the connection string from other users.
const ROLE: &str = "ACCOUNTS_ROLE";

/// What a started process is.
#[derive(Serialize, Deserialize)]
pub(crate) enum Role {
    Storage,
    Node(Settings),
}

impl Role {
    /// The role of this process, which from then on follows its orders. The first process has none.
    pub(crate) fn of_this_process() -> Result<Option<Self>, Error> {
        let Ok(role) = std::env::var(ROLE) else { return Ok(None) };
        // A frozen process does not see the end of its input. Other systems send it SIGHUP, as its group is orphaned.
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

/// A line from a started process to the first one.
#[derive(Serialize, Deserialize)]
pub(crate) enum Report {
    Listening(SocketAddr),
    Note(Note),
}

impl Report {
    /// Sends it. Once this returns, it arrives even if the process is killed.
    pub(crate) fn send(&self) {
        if write_line(io::stdout(), self).is_err() {
            std::process::exit(0);
        }
    }
}

/// A signal of the chaos.
pub(crate) enum Signal {
    Stop,
    Continue,
    Terminate,
}

/// A started process. It is killed when this is dropped.
pub(crate) struct Process {
    child: Child,
    reader: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts a process, whose notes go to `notes`. Returns it with the address that it listens on.
    pub(crate) async fn start(role: &Role, notes: Notes) -> Result<(Self, SocketAddr), Error> {
        let mut command = Command::new(std::env::current_exe()?);
        command.env(ROLE, serde_json::to_string(role)?).stdin(Stdio::piped()).stdout(Stdio::piped());
        // Ctrl-C is for the first process alone, which needs storage for its summary.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let mut process = Self { child: command.spawn()?, reader: None };
        let output = BufReader::new(process.child.stdout.take().ok_or("a process has no output")?);
        let (listening, addr) = oneshot::channel();
        let mut listening = Some(listening);
        process.reader = Some(thread::Builder::new().name("reports".into()).spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                match serde_json::from_str(&line) {
                    Ok(Report::Listening(addr)) => _ = listening.take().map(|to| to.send(addr)),
                    Ok(Report::Note(note)) => notes.add(note),
                    Err(error) => eprintln!("a report is unreadable: {error}"),
                }
            }
        })?);
        Ok((process, addr.await.map_err(|_| "a process has ended at its start")?))
    }

    /// Orders the process to cut itself off, or to end that.
    pub(crate) fn cut(&mut self, cut: Cut) -> Result<(), Error> {
        Ok(write_line(self.child.stdin.as_mut().ok_or("a process has no input")?, &cut)?)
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
        Err("this system has no signals".into())
    }

    /// Its exit status, if it has ended.
    pub(crate) fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    pub(crate) fn was_killed(&self) -> bool {
        self.reader.is_none()
    }

    /// Kills it, and waits until its last notes are read.
    pub(crate) fn kill(&mut self) {
        // These fail only if it has ended already.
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

/// A value as a line of JSON.
pub(crate) fn line(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}

/// Writes a line of JSON in one piece.
fn write_line(mut to: impl Write, value: &impl Serialize) -> io::Result<()> {
    to.write_all(&line(value)?)
}
