//! Child processes of tests, whose output is read line by line, and requests to the web servers in them.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::ops::{Deref, DerefMut};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread;
use std::time::Duration;

#[cfg(unix)]
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// A process that is killed when this is dropped, if it still runs.
pub struct Process(pub Child);

impl Process {
    /// Starts a command whose output does not matter.
    ///
    /// # Panics
    ///
    /// If there is no such program.
    pub fn start(command: &mut Command) -> Self {
        Self::reading(command.stderr(Stdio::null()), |_| true)
    }

    /// Starts a command, and calls `line` for each line of its output, until that returns false.
    ///
    /// # Panics
    ///
    /// If there is no such program.
    pub fn reading(command: &mut Command, line: impl FnMut(String) -> bool + Send + 'static) -> Self {
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = piped.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        read_lines(child.stdout.take().expect("it is piped"), line);
        Self(child)
    }

    /// Its standard input.
    ///
    /// # Panics
    ///
    /// If that is not piped.
    pub fn input(&mut self) -> &mut ChildStdin {
        self.stdin.as_mut().expect("it is piped")
    }

    /// Sends it a signal.
    ///
    /// # Panics
    ///
    /// If it has ended, and was waited for.
    #[cfg(unix)]
    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.id().try_into().expect("an id")), signal).expect("it runs");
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

/// What a web server answers: the status and the headers in lower case, and the body.
///
/// # Panics
///
/// If it does not answer within a minute.
pub fn http(addr: &str, method: &str, path: &str, body: &str) -> (String, String) {
    let mut stream = TcpStream::connect(addr).expect("it listens");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a time");
    let head = format!("{method} {path} HTTP/1.1\r\nhost: {addr}\r\nconnection: close");
    write!(stream, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).expect("it reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("it answers");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    (head.to_lowercase(), body.to_owned())
}
