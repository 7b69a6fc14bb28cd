//! Child processes with line-based output, and a minimal HTTP client.

use std::io::{self, BufRead, BufReader, Read, Write};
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

/// A process that is killed on drop.
pub struct Process(pub Child);

impl Process {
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
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = piped.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        read_lines(child.stdout.take().expect("the stream should be piped"), line);
        Self(child)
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

/// The response of a web server.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

/// Sends one request on a new connection. Each line of `headers` must end with CRLF.
///
/// # Errors
///
/// If the connection fails, or no complete response arrives within a minute.
pub fn try_http(addr: &str, method: &str, path: &str, headers: &str, body: &str) -> io::Result<Response> {
    let mut stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    let head = format!("{method} {path} HTTP/1.1\r\nhost: {addr}\r\nconnection: close\r\n{headers}");
    stream.write_all(format!("{head}content-length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let response = text.split_once("\r\n\r\n").and_then(|(head, body)| {
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(Response { status, head: head.to_owned(), body: body.to_owned() })
    });
    response.ok_or_else(|| io::Error::other(format!("incomplete response: {text:?}")))
}

/// Sends one request, and returns the status line with the headers in lower case, and the body.
///
/// # Panics
///
/// If [`try_http`] fails.
pub fn http(addr: &str, method: &str, path: &str, body: &str) -> (String, String) {
    let response = try_http(addr, method, path, "", body).expect("the server responds");
    (response.head.to_lowercase(), response.body)
}
