//! Child processes with line-based output.

use std::io::{BufRead, BufReader, Read};
use std::ops::{Deref, DerefMut};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc;
use std::thread;

#[cfg(unix)]
pub use nix::sys::signal::Signal;
#[cfg(unix)]
use nix::{sys::signal::kill, unistd::Pid};

use crate::loopback::WAIT_LIMIT;

/// A process that is killed on drop.
pub struct Process(Child);

impl Process {
    /// Starts a command with the standard streams that the caller has configured.
    ///
    /// # Panics
    ///
    /// Panics if the program cannot be started.
    pub fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    /// Starts a command and ignores its output.
    ///
    /// # Panics
    ///
    /// Panics if the program cannot be started.
    pub fn start(command: &mut Command) -> Self {
        Self::reading(command.stderr(Stdio::null()), |_| true)
    }

    /// Starts a command, and calls `line` for each output line until `line` returns false.
    ///
    /// # Panics
    ///
    /// Panics if the program cannot be started.
    pub fn reading(command: &mut Command, line: impl FnMut(String) -> bool + Send + 'static) -> Self {
        let mut process = Self::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        read_lines(process.stdout.take().expect("the stream should be piped"), line);
        process
    }

    /// Takes the standard output of the process, and returns its lines. Dropping the iterator closes the pipe.
    ///
    /// # Panics
    ///
    /// Panics if standard output is not piped, or was already taken.
    pub fn lines(&mut self) -> impl Iterator<Item = String> + Send + use<> {
        BufReader::new(self.stdout.take().expect("the stream should be piped")).lines().map_while(Result::ok)
    }

    /// Returns the standard input of the process.
    ///
    /// # Panics
    ///
    /// Panics if standard input is not piped.
    pub fn input(&mut self) -> &mut ChildStdin {
        self.stdin.as_mut().expect("the stream should be piped")
    }

    /// Sends a signal to the process.
    ///
    /// # Panics
    ///
    /// Panics if the process has exited and been reaped.
    #[cfg(unix)]
    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.id().try_into().expect("an id")), signal).expect("the process should run");
    }
}

impl Deref for Process {
    type Target = Child;
    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
        let _ = self.wait();
    }
}

/// Calls `line` for each line, on a thread of its own, until it returns false.
pub fn read_lines(from: impl Read + Send + 'static, line: impl FnMut(String) -> bool + Send + 'static) {
    thread::spawn(move || BufReader::new(from).lines().map_while(Result::ok).all(line));
}

/// Echoes the piped standard error of a process. The returned function waits for the next log line with the given
/// words, and returns the loopback address in that line.
///
/// # Panics
///
/// Panics if standard error is not piped. The returned function panics if no such line arrives.
pub fn logged_addrs(process: &mut Process) -> impl Fn(&str) -> String + use<> {
    let (sender, log) = mpsc::channel();
    read_lines(process.stderr.take().expect("standard error should be piped"), move |line| {
        eprintln!("{line}");
        let _ = sender.send(line);
        true
    });

    move |words| loop {
        let line = log.recv_timeout(WAIT_LIMIT).expect(words);
        if line.contains(words) {
            let addr = line.split([' ', '=']).find(|word| word.starts_with("127.0.0.1:"));
            break addr.expect("the line should have an address").to_owned();
        }
    }
}
